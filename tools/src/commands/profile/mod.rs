//! `redrive profile`: estimates the load windows of Kafka's coordinators, explains them, and times redrive on the
//! same logs.
//!
//! `command` first looks for a load in progress. For each log, `measure` then gathers the `statistics`, derives the
//! `explanation` and repeats the load for `timing`. `presentation` prints the result.

mod args;
mod command;
mod explanation;
mod measure;
mod presentation;
mod statistics;
mod timing;

pub(crate) use args::ProfileArgs;
pub(crate) use command::run;
