//! The options of a store, its properties and those of its topics, and the file that keeps them.

mod config;
pub(crate) mod file;
pub(super) mod options;

pub(super) use config::Settings;
pub use config::TopicConfig;
