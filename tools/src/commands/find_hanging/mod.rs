//! `redrive find-hanging`: reports open transactions that no coordinator will complete.
//!
//! Such a transaction holds back its partition's last stable offset for ever, and so blocks `read_committed` consumers.
//!
//! `command` checks log directories, and `live` a running cluster. Both make a `report`, whose findings get their
//! remedies from `advice`. `text` and `json` print it.

mod advice;
mod args;
mod command;
mod json;
mod live;
mod report;
mod step;
mod text;

pub(crate) use advice::{Connection, advice, commit_warning};
pub(crate) use args::FindHangingArgs;
pub(crate) use command::{nothing_checked, run, withhold_verdicts};
pub(crate) use live::log_ranges;
pub(crate) use report::{reason, shown_id, state_of};
pub(crate) use step::Step;
