//! Access to the machine for the deterministic crates.
//!
//! The crates below `node` do not open files themselves, so that tests can run them on a simulated disk. They use the
//! trait [`Disk`], which has three implementations:
//!
//! - [`RealDisk`] is the file system of the operating system.
//! - [`ReadOnlyDisk`] is that file system without any way to change it.
//! - [`SimDisk`] keeps all files in memory. After a simulated crash, it has lost what a real disk may lose. It also
//!   returns errors on request. A seed determines all of this.
//!
//! [`replace_file`] and [`Replacement`] replace a file atomically and durably, on any disk. [`FileHeader`] names the kind and the
//! version of a file.
//!
//! The crates below `node` read no clocks and use no unseeded random numbers either. They need no trait for that:
//! callers pass the time and the seed as parameters. The crate `random` generates random numbers from a seed.

pub mod disk;
mod header;
mod replace;

pub use disk::{Disk, DiskFile, Misread, ReadOnlyDisk, RealDisk, SimDisk};
pub use header::{FileHeader, HeaderError};
pub use replace::{Replacement, replace_file};
