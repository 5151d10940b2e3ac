//! Service discovery with Consul's API and DNS.

mod answers;
mod checks;
mod commands;
mod dns;
mod frontend;
mod platforms;
mod programs;
