//! The `redrive` command line tool. [`run`] executes a command line.
//!
//! | modules | purpose |
//! |---|---|
//! | [`cli`] | parsing and dispatch |
//! | [`replay`], [`list`], [`describe`], [`read`], [`describe_producers`], [`find_hanging`], [`abort`], [`dump`], [`mod@generate`], [`profile`], [`verify`], [`recover`], [`compact`], [`manual`] | the subcommands |
//! | [`load`], [`partition`] | input: loading the transaction log, opening one partition |
//! | [`console`], [`text`], [`json`], [`row`], [`markers`] | output that is safe for a terminal |
//! | [`failure`] | errors and exit statuses |
//!
//! | exit status | meaning |
//! |---|---|
//! | 0 | no problem found; a torn tail is tolerated, since a broker truncates it |
//! | 1 | problem found: a refused partition, corruption, a hanging transaction, an unknown id |
//! | 2 | invalid usage |
//! | 3 | the input could not be read or is not enough for an answer, or the output could not be written |
//! | 130 | interrupted by SIGINT, SIGTERM or SIGHUP |

#![deny(unsafe_code)]

pub mod cli;
mod cluster;
mod commands;
mod decoders;
mod exit;
pub mod failure;
mod generator;
mod input;
mod load_model;
mod output;
mod parallel;
mod process;
mod progress;
mod restart;

pub use cli::{manual, run};
pub use commands::{
    abort, compact, describe, describe_producers, dump, find_hanging, generate, list, markers, profile, read,
    recover, replay, verify,
};
pub use input::{load, partition};
#[doc(hidden)]
pub use load_model::{scattered_updates, scrubbed_collections};
#[doc(hidden)]
pub use output::html;
pub use output::{console, json, row, text};
