//! `redrive profile`: estimates the load windows of Kafka's coordinators, explains them, and times redrive on the
//! same logs.

mod args;
mod command;
mod explanation;
mod presentation;
mod statistics;
mod timing;

pub use args::ProfileArgs;
pub(crate) use args::ProfileFlags;
pub use command::run;
pub(crate) use command::run_with;
