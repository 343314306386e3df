//! Three server processes under kills, pauses and network partitions.

mod checker;
mod cluster;
mod exactly_once;
mod groups;
mod proxy;
mod scenarios;
mod workload;
