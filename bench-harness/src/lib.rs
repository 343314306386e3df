//! The benchmark harness after the `bench` command.
//!
//! | module | purpose |
//! |---|---|
//! | [`scenario`], [`data`] | load scenarios and their cached log directories |
//! | [`page_cache`], [`cores`], [`facts`] | control and record the environment |
//! | [`mod@read`], [`broker`] | baselines: read bandwidth and a real broker |
//! | [`job`], [`answer`] | one measurement in a fresh process, and its result digest |
//! | [`mod@run`], [`result`], [`table`] | interleaved rounds and their reports |
//! | [`shapes`], [`queries`] | replay on production log shapes; `list` and `verify` |
//! | [`store`], [`durable`] | appends, reads, recovery and group commit |
//! | [`markers`], [`broker_markers`] | transaction markers |
//! | [`clean`] | compaction |
//! | [`coordinator`] | state changes, commits and load windows |
//! | [`committed`] | `read_committed` reads and header scans |
//! | [`mod@compare`] | regression detection |
//! | [`dataset`], [`summary`] | support for the Criterion benches |

#![deny(unsafe_code)]

pub mod answer;
pub mod broker;
pub mod broker_markers;
pub mod clean;
pub mod committed;
pub mod compare;
pub mod coordinator;
pub mod cores;
pub mod data;
pub mod dataset;
pub mod durable;
pub mod error;
pub mod facts;
pub mod job;
pub mod markers;
pub mod page_cache;
pub mod queries;
pub mod read;
pub mod report;
pub mod result;
pub mod run;
pub mod scenario;
pub mod scenarios;
pub mod shapes;
pub mod store;
pub mod suite;
pub mod summary;
pub mod table;
