//! The `redrive` command line tool. [`run`] executes a command line.
//!
//! This crate has no stable Rust API. It exports only what this workspace's programs and tests use.
//!
//! | module | purpose |
//! |---|---|
//! | `cli` | parsing and dispatch |
//! | `commands` | the subcommands |
//! | `diagnosis` | the findings and advice that several commands share |
//! | `input` | paths, the load of a coordinator's log, and the coverage of an answer |
//! | `output` | text that is safe for a terminal, JSON, HTML and files |
//! | `cluster` | the client for a live cluster |
//! | `mirror` | copies of a live cluster's topics |
//! | `generator` | synthetic logs |
//! | `failure` | errors and exit statuses |
//!
//! | exit status | meaning |
//! |---|---|
//! | 0 | no problem found; a torn tail is tolerated, since a broker truncates it |
//! | 1 | problem found: a refused partition, corruption, a hanging transaction, an unknown id |
//! | 2 | invalid usage |
//! | 3 | the input could not be read or is not enough for an answer, or the output could not be written |
//! | 130 | interrupted by SIGINT, SIGTERM or SIGHUP |

#![deny(unsafe_code)]

// It has no code, and only selects the features of other dependencies.
#[cfg(feature = "default")]
use redrive_features as _;

mod cli;
mod cluster;
mod commands;
mod decoders;
mod diagnosis;
mod exit;
mod failure;
mod generator;
mod input;
mod load_model;
mod mirror;
mod output;
mod parallel;
mod process;
mod progress;
mod restart;

pub use cli::{run, run_bounded};
pub use load_model::{scattered_updates, scrubbed_collections};
pub use output::{html, text};

/// Writes reproducible coordinator logs of any size. The output does not depend on the number of threads.
pub mod generate {
    pub use crate::generator::{
        EndShares, GenerateError, IdShape, Observer, OffsetsSpec, PARTITIONS_MAX, PartitionSummary, Progress,
        Scenario, Spec, Summary, ValueVersions, Volume, generate, generate_into, generate_offsets,
        generate_offsets_into,
    };
}

/// What the tests call in their own process.
#[doc(hidden)]
pub mod internals {
    pub use crate::cli::run_into;
    pub use crate::commands::dump::{DumpArgs, dump_files};
    pub use crate::failure::Status;
    pub use crate::output::json::write_line;
    pub use crate::output::row::Row;
}
