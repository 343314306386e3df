//! Fixtures and reference models shared by the workspace's tests.
//!
//! - [`corpus`]: log directories written by real brokers.
//! - [`files`]: lists, reads and copies directories.
//! - [`rows`]: data of table-driven tests.
//! - [`vectors`]: small inputs with results from Kafka's own classes.
//! - [`naive`]: the reference loader.
//! - [`models`]: reference models of a partition, producer state and compaction.
//! - [`harness`]: helpers that drive the engine.
//! - [`workload`]: random operations on a log and its model.
//! - [`logs`]: an independent writer of batches and random transaction logs.
//! - [`scale`], [`kernel_probe`]: run sizes and kernel features.
//! - [`isolation`]: a process for one test.
//! - [`thread_probe`]: waits for a condition or a blocked thread.
//! - [`seccomp`]: the system call filter of a hardened service.
//!
//! Only `harness` and `workload` use the engine, so a bug in it cannot also hide in the oracle. For the same reason, `naive` and
//! `logs` share no code with each other.

#![deny(unsafe_code)]

pub mod corpus;
pub mod files;
pub mod harness;
pub mod isolation;
#[path = "../../engine/src/sys/machine/kernel_probe.rs"]
pub mod kernel_probe;
pub mod logs;
pub mod models;
pub use redrive_naive as naive;
pub mod rows;
pub mod scale;
pub mod seccomp;
#[path = "../../engine/src/sys/machine/thread_probe.rs"]
pub mod thread_probe;
pub mod vectors;
pub mod workload;

#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct ReadmeExamples;

#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding/replay.md")]
struct ReplayExamples;

#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding/store.md")]
struct StoreExamples;

#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding/logs.md")]
struct LogsExamples;

#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding/broker.md")]
struct BrokerExamples;

#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding/transactions.md")]
struct TransactionsExamples;

#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding/tables.md")]
struct TablesExamples;

#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding/running.md")]
struct RunningExamples;
