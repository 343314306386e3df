//! Commands that connect to a cluster, against mock brokers and, in deep runs, real ones.
//!
//! Four modules support the tests:
//!
//! - [`session`] runs command lines, in which `@` stands for the options that connect to the cluster.
//! - [`mock`] is a cluster of two brokers, and [`issuer`] is an OAuth token endpoint.
//! - [`protocol`] names Kafka's error codes and other numbers.
//!
//! All tests in [`advice`], [`kafka`] and [`oracle`] need real brokers. Most others use the mocks.
//!
//! The number in `expect` and `says` is the exit status: 0 for success, 1 for a finding or a failed check, 2 for wrong
//! usage, 3 if the command could not do its work, and 130 after an interrupt.
//!
//! A *window* is a period in which a coordinator is unavailable. The *gate* is `probe --wait-for`, which opens, by
//! exiting with 0, once the cluster is ready.

mod advice;
mod connect;
mod elections;
mod facts;
mod groups;
mod hanging;
mod hidden;
mod issuer;
mod kafka;
mod live;
mod loading;
mod login;
mod mirror;
mod mirror_topics;
mod mock;
mod monitoring;
mod oracle;
mod probe;
pub(crate) mod protocol;
mod readiness;
mod retries;
mod safety;
mod session;
