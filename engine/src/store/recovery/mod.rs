//! Opening a directory: the checks that refuse it, and the work that a crash left unfinished.

pub(super) mod consistency;
mod copied;
mod interrupted;
mod leftovers;
mod phases;
pub(super) mod policies;
pub(super) mod read_only;
mod recovery;
pub(super) mod reserve;

pub(super) use interrupted::Interrupted;
pub(super) use leftovers::Leftovers;
pub(super) use phases::Phases;
pub(super) use recovery::{
    Recovered, create_directory, find_topics, finish_transactions, forget_deleted, missing_partitions,
    open_root, state_partitions, unfinished,
};
