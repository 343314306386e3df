//! `redrive abort`: ends a hanging transaction in the directory of a broker that does not run.

mod command;
mod json;
mod refusal;
mod text;

pub use command::{AbortArgs, EXIT_STATUS, run};
pub(crate) use command::{AbortFlags, run_with};
