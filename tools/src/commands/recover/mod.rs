//! `redrive recover`: runs or previews the recovery of a broker's or a store's directory.
//!
//! `command` chooses between `broker` and `store`. Either fills in a `report`, which `text` or `json` prints. First,
//! `removals` finds what a recovery would remove, and keeps it.

mod broker;
mod command;
mod control_records;
mod json;
mod removals;
mod report;
mod salvage;
mod store;
mod text;

pub(crate) use command::{EXIT_STATUS, RecoverArgs, run};
