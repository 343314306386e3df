//! Three server processes under kills, pauses and network partitions.

mod checker;
mod cluster;
mod proxy;
mod scenarios;
mod workload;
