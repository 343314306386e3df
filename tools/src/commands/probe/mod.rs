//! `redrive probe`: records when the coordinators of a live cluster are unavailable.

mod command;
mod discovery;
mod elections;
mod formats;
mod gate;
mod http;
mod names;
mod poller;
mod question;
mod restart;
mod windows;

pub(crate) use command::{ProbeArgs, run};
