//! Limits for memory, threads and imported data, and the clients that try to exceed them.

mod counts;
mod hostile;
mod imports;
mod memory;
mod pools;
