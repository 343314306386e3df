//! Runs Apache Kafka's brokers and tools from the Maven jars, on loopback.
//!
//! Every wait is bounded, and a [`Broker`] is killed when it is dropped. Errors say what the machine lacks, or quote
//! the end of the broker's log.

mod broker;
mod cluster;
mod kafka;
mod process;

pub use broker::Broker;
pub use cluster::{Cluster, Controllers};
pub use kafka::{Jvm, Kafka, QUIET, VERSION};
pub use nix::sys::signal::Signal;
pub use process::{Process, free_port, output, wait_for};
