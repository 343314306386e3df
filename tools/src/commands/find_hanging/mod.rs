//! `redrive find-hanging`: reports open transactions that no coordinator will complete.
//!
//! Such a transaction holds back its partition's last stable offset for ever, and so blocks `read_committed` consumers.
//!
//! `command` checks log directories, and `live` a running cluster. Both make a `report`, whose findings get their
//! remedies from `advice` and the [diagnosis](crate::diagnosis::hanging). `text` and `json` print it.

mod advice;
mod args;
mod command;
mod json;
mod live;
mod report;
mod text;

pub(crate) use args::FindHangingArgs;
pub(crate) use command::run;
