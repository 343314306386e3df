//! Three server processes under kills, pauses and network partitions.

mod checker;
mod cluster;
mod exactly_once;
mod full_disks;
mod groups;
mod inspection;
mod isolation;
mod proxy;
mod scenarios;
mod upgrade;
mod workload;
