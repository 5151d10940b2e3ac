//! How nodes form a cluster, join it and leave it.

mod catch_up;
mod cluster;
mod discovery;
mod founding;
mod identities;
mod join;
mod nodes;
mod options;
