//! `redrive abort`: aborts a hanging transaction in a stopped broker's log directory.

mod aborted;
mod command;
mod json;
mod refusal;
mod text;

pub use command::{AbortArgs, EXIT_STATUS, run};
pub(crate) use command::{AbortFlags, run_with};
