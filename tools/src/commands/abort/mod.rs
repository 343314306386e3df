//! `redrive abort`: aborts a hanging transaction in a stopped broker's log directory.
//!
//! `command` makes the checks and writes the marker. Its result is an `aborted` transaction or a `refusal`, which
//! `text` and `json` print.

mod aborted;
mod command;
mod json;
mod refusal;
mod text;

pub use command::{AbortArgs, EXIT_STATUS, run};
pub(crate) use command::{AbortFlags, run_with};
