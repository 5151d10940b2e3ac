//! The lessons and the lab's page in a real browser. `cargo xtask e2e lab-page-tests` runs these tests.

mod board;
mod lessons;
mod page;
mod story;
mod trace;
