//! `redrive abort`: aborts a hanging transaction in a stopped broker's log directory.
//!
//! `command` makes the checks and writes the marker. Its result is an `aborted` transaction or a `refusal`, which
//! `text` and `json` print.
//!
//! The marker goes into a new segment, and no existing file changes, except that an empty last segment is replaced. The
//! command exits with 3 if it cannot read the number of nodes from a server's `redrive-raft-state`, or if that file is
//! over 64 MiB.

mod aborted;
mod command;
mod json;
mod refusal;
mod text;

pub(crate) use command::{AbortArgs, EXIT_STATUS, run};
