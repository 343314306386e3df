//! Tests of `redrive-server` through its sockets.

mod clients;
mod differential;
mod disk_faults;
mod error_codes;
mod failover;
mod groups;
mod harness;
mod limits;
mod loading;
mod mini_broker;
mod program;
mod programs;
mod protocol;
mod released;
mod requests;
mod spread;
mod volume;
