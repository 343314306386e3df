//! The configuration of a store and its topics.
//!
//! `options` has what a program chooses each time it opens a store. `config` parses the properties, which have Kafka's
//! names, and `file` keeps them in the log directory. `policies` copies those that delete records to the journal.
//! Of the store, this directory uses only `error` and `task`.

mod config;
pub(crate) mod file;
pub(super) mod options;
pub(crate) mod policies;
pub(super) mod verification_sender;

pub(super) use config::Settings;
pub use config::TopicConfig;
