//! The web page of the lab, and a small HTTP server for it. The server is for a single user and listens on loopback.
//!
//! The first page plays a [`lesson`], and [`export()`] writes it for other servers. `lab.html` has all controls.
//!
//! The files of the page are part of the binary (`assets`). The crate `lab` executes the requests of the page (`api`).
//! The server keeps no state between two requests: the page stores the description of a run in its URL. The server can
//! also provide a [`Trace`] of the simulator, which the page displays. Other web pages have no access (`access`).
//!
//! Compiled to WebAssembly, this crate has no server, and an exported page calls the API directly (`wasm`).

#![cfg_attr(target_family = "wasm", expect(dead_code, reason = "only the server uses some parts"))]

#[cfg(not(target_family = "wasm"))]
mod access;
mod api;
mod assets;
mod export;
pub mod lesson;
#[cfg(not(target_family = "wasm"))]
mod server;
mod trace;
#[cfg(any(test, target_family = "wasm"))]
mod wasm;

#[cfg(not(target_family = "wasm"))]
pub use access::HostNames;
pub use export::{DocsLink, WasmModule, export};
#[cfg(not(target_family = "wasm"))]
pub use server::serve;
pub use trace::{TRACE_BYTES_MAX, Trace, TraceError};
