//! `redrive recover`: runs or previews a broker's log recovery, or the salvage of a store.

mod command;
mod control_records;
mod json;
mod report;
mod salvage;
mod text;

pub use command::{EXIT_STATUS, RecoverArgs, run};
pub(crate) use command::{RecoverFlags, run_with};
