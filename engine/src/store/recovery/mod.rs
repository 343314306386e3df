//! Opening a directory: the checks that refuse it, and the work that a crash left unfinished.

pub(super) mod consistency;
mod interrupted;
pub(super) mod read_only;
mod recovery;
pub(super) mod reserve;

pub(super) use recovery::{
    Recovered, create_directory, find_topics, finish_transactions, forget_deleted, open_root,
    state_partitions, unfinished,
};
