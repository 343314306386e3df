//! One module per subcommand, and three that several commands share:
//!
//! - `facts` gathers a topic's settings, replicas and other facts that its records do not show.
//! - `markers` implements the `--markers` option.
//! - `temporary_mirror` copies a live cluster's log, so that a command can read it as files.

pub(crate) mod abort;
pub(crate) mod checkpoint;
pub(crate) mod compact;
pub(crate) mod describe;
pub(crate) mod describe_producers;
pub(crate) mod dump;
mod facts;
pub(crate) mod find_hanging;
pub(crate) mod generate;
pub(crate) mod list;
pub(crate) mod markers;
pub(crate) mod mirror;
pub(crate) mod offsets;
pub(crate) mod probe;
pub(crate) mod profile;
pub(crate) mod read;
pub(crate) mod recover;
pub(crate) mod replay;
mod temporary_mirror;
pub(crate) mod verify;
