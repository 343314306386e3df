//! `redrive probe`: records when the coordinators of a live cluster are unavailable.
//!
//! `command` starts a `poller`, whose threads send each coordinator a [question](crate::diagnosis::question). They record the periods without a
//! good answer as `windows`. `discovery` and `names` find the coordinators, and `elections` and `last_commit` decide
//! whether an answer can be trusted. `gate` and `restart` implement `--wait-for`. `formats` and `http`
//! present the result.

mod command;
mod discovery;
mod elections;
mod formats;
mod gate;
mod http;
mod last_commit;
mod names;
mod poller;
mod restart;
mod windows;

pub(crate) use command::{ProbeArgs, run};
