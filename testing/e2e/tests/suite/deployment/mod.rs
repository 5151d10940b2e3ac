//! The Helm chart, and nodes that all start with the same arguments.

mod helm;
mod node_set;
mod pods;
