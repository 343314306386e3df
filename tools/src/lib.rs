//! What the `redrive` command is made of: a module per subcommand, and what they share.
//!
//! | module | gives |
//! |---|---|
//! | [`cli`] | the command line as a whole |
//! | [`console`] | standard output and error, and what a terminal may be sent |
//! | [`failure`] | why a command stops, and the exit status |
//! | [`text`] | ids, sizes, times and durations for people |
//! | [`json`] | JSON that is safe to look at |
//! | [`load`] | the options of every command that loads, and the load with its progress |
//! | [`row`] | one transactional id in JSON |
//! | [`partition`] | the log of one partition, open for reading |
//! | [`markers`] | which partitions have the markers of transactions that are being completed |
//! | [`replay`], [`list`], [`describe`], [`read`], [`describe_producers`], [`find_hanging`], [`abort`], [`dump`], [`mod@generate`], [`profile`], [`verify`], [`recover`], [`compact`], [`manual`] | the subcommands |
//!
//! Exit status of every command:
//!
//! | status | meaning |
//! |---|---|
//! | 0 | ran, nothing wrong; a forgiven tail is nothing wrong, since a broker cuts it as well |
//! | 1 | ran, and found something wrong: a refused partition, damage, a hanging transaction, an id that is not there |
//! | 2 | bad usage |
//! | 3 | the input could not be read, or the output not written |
//! | 130 | interrupted |

#![deny(unsafe_code)]

pub mod cli;
mod commands;
pub mod failure;
mod input;
mod output;
mod parallel;
mod progress;

pub use cli::run;
pub use commands::{
    abort, compact, describe, describe_producers, dump, find_hanging, generate, list, manual, markers,
    profile, read, recover, replay, verify,
};
pub use input::{load, partition};
pub use output::{console, json, row, text};
