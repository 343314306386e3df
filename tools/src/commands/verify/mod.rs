//! `redrive verify`: checks whether a broker will start on its log directories with all its data.

mod checks;
mod command;
mod configuration;
mod fields;
mod json;
mod order;
mod remedy;
mod report;
mod retention;
mod running_broker;
mod space;
mod startup;
mod store;
mod text;

pub(crate) use command::run_with;
pub use command::{VerifyArgs, run};
