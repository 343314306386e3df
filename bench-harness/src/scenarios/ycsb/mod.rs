//! YCSB's workloads A, B, C and F and one hot counter, against the transactions of fjall and redb.
//!
//! `scenario` has the cases, `workload` their requests, and `subject` and `peers` the engines that serve them.

#[cfg(feature = "peers")]
mod peers;
mod scenario;
mod subject;
mod workload;

pub(super) use scenario::BENCHMARK;
