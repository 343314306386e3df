//! `redrive read`: the records of a partition as a consumer gets them.

mod command;
mod record;

pub use command::{IsolationArg, ReadArgs, run};
pub(crate) use command::{ReadFlags, run_with};
