//! Copies topics from a live cluster into a log directory, which is then called a *mirror*.
//!
//! The work runs in rounds of about a second, with one thread per leader. Between rounds, the main thread refreshes the
//! leaders, empties the copies that have become invalid, and saves the progress.
//!
//! `run` starts the main loop in `rounds`. Each thread runs a `fetcher`, which hands the responses to each
//! partition's copy in `replica`. `gaps` decides whether compaction has made a copy wrong. `directory` keeps the
//! files, and `space` limits a temporary mirror.
//!
//! Records from an earlier run or a complete copy are [backed up](crate::output::backup) before any event removes them,
//! except the segments that the topic's own `retention` has expired.
//!
//! # Events
//!
//! | event | behaviour |
//! |---|---|
//! | a leader changes | continues at the same offset on the new leader |
//! | a partition is unavailable | exits with 3 after `--timeout` (30 s); once `--follow` has caught up, it keeps retrying |
//! | SASL authentication fails | exits with 3, unless it has succeeded before in this run; then the partition counts as unavailable |
//! | the leader's log was truncated, or the local copy lost records | copies that partition again |
//! | a batch is corrupt | exits with 3 without storing it |
//! | the leader's log start offset rises | hides the earlier records, and deletes the segments that have only those |
//! | the cluster id or a topic id differs, or the partition count of a coordinator's topic | refuses the directory, which keeps the old records |
//! | a server, store or broker has used the directory, or opening it would truncate saved records | refuses the directory |
//! | a client quota applies | waits for the throttle time; a partition that gets nothing counts as unavailable |
//! | the leader names a preferred read replica | stays with the leader |
//! | the leader returns no records below its high watermark | skips the offsets only if they are not in remote storage and ListOffsets finds no newer record; otherwise the partition counts as unavailable |
//!
//! These apply to the topics in `--topic`:
//!
//! | event | behaviour |
//! |---|---|
//! | a transaction is open | the copy's last stable offset stays at its start until a later run fetches its marker |
//! | partitions are added, or the log start offset rises | `--follow` sees that within 30 s |
//! | the log start offset passes the end of the copy | copies that partition again |
//! | the topic is deleted, or created again | exits with 3 and keeps the old records; `--follow` waits while the topic is absent |
//!
//! If retention has deleted every record of an open transaction before the first copy, the copy's last stable offset
//! does not wait for it. On Kafka 3.0, and where a leader names a preferred read replica, a topic that is created again
//! during a run can leave the mirror incomplete.

mod directory;
mod fetcher;
mod gaps;
mod replica;
mod retention;
mod rounds;
mod run;
mod space;
mod topic_ids;

pub(crate) use rounds::{CopyFlags, Scope};
pub(crate) use run::{copy, leaders, update};
pub(crate) use space::unusable;
