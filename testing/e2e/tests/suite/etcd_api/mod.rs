//! etcd's API and commands, mostly compared with a real etcd.

mod bad_input;
mod differential;
mod etcdctl;
mod gateway;
mod leases;
mod quorate_commands;
mod random_commands;
mod streams;
mod watch;
