//! One module per subcommand, and four that several commands share:
//!
//! - `facts` gathers a topic's settings, replicas and other facts that its records do not show.
//! - `markers` implements the `--markers` option.
//! - `memory_flags` declares the `--memory` option.
//! - `temporary_mirror` copies a live cluster's log, so that a command can read it as files.

pub mod abort;
pub(crate) mod checkpoint;
pub mod compact;
pub mod describe;
pub mod describe_producers;
pub mod dump;
mod facts;
pub mod find_hanging;
pub mod generate;
pub mod list;
pub mod markers;
pub(crate) mod memory_flags;
pub(crate) mod mirror;
pub(crate) mod offsets;
pub(crate) mod probe;
pub mod profile;
pub mod read;
pub mod recover;
pub mod replay;
mod temporary_mirror;
pub mod verify;
