//! What the tests of more than one crate stand on.
//!
//! - [`corpus`]: log directories written by real brokers, and what Kafka makes of them.
//! - [`rows`]: the data of rows of Kafka's behaviour.
//! - [`scale`]: the switch between short and long runs.
//! - [`vectors`]: small inputs whose result was established with Kafka's own classes.
//! - [`naive`]: the slow twin, a loader so plain that it can judge the fast one.
//! - [`producer_twin`]: the slow twin of what a partition remembers of its producers.
//! - [`committed_twin`]: the slow twin of reading a log with transactions.
//! - [`cleaner_twin`]: the slow twin of the log cleaner.
//! - [`logs`]: a writer of batches and of whole random transaction logs.
//!
//! Nothing here uses the engine: a fault in it must not hide in what judges it. `naive` and `logs` share no
//! code with each other either, so that a reader and a writer cannot agree on the same mistake.

#![deny(unsafe_code)]

pub mod cleaner_twin;
pub mod committed_twin;
pub mod corpus;
#[path = "../../engine/src/machine/kernel_probe.rs"]
pub mod kernel_probe;
pub mod logs;
pub mod naive;
pub mod producer_twin;
pub mod rows;
pub mod scale;
pub mod vectors;
