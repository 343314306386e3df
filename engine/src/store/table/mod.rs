//! Tables, which give the latest committed value of each key of a topic.
//!
//! Writers know nothing of tables. A read first compares the log with the table's snapshot of it, and scans any new
//! records, so it sees every commit that has returned. Work that grows with the number of keys runs in the background.
//!
//! Readers get a *version*: the immutable index of one partition at one moment, which is a stack of
//! [layers](crate::replay::table). *Catching up* adds a layer for the new records, and publishes a new version. A *load* makes
//! a whole index while readers wait, and a *rebuild* makes one while they still use the old index.
//!
//! Each version knows the [placement](crate::replay::table::Placement) of its keys once that is checked, which can let lookups
//! skip the partition. A *shared key* has records in several partitions. Only the newest of them counts, and its live
//! records in the other partitions are *hidden*.
//!
//! Start with [`Table`](crate::Table), and follow a read through `state` to `partition`. Tables may use the store's
//! [partitions](super::partition) and what is below them.
//!
//! | file | job |
//! |---|---|
//! | `partition` | keeps one partition's snapshot current |
//! | `upkeep` | merges, rebuilds and checkpoints its index |
//! | `budget` | the memory limit |
//! | `shared_keys` | decides between partitions that have the same key |
//! | `hidden_keys` | holds the results of `shared_keys`, for counting and iterating |
//! | `state` | one table, with all its partitions |
//! | `skip` | tells which partitions cannot have a key |
//! | `unstable` | makes a read on a replicated leader wait for acknowledged commits |
//! | `tombstones` | finds the tombstones that compaction must keep |
//! | `reader` | tells a transaction whether a key has changed |
//! | `registry` | the open tables of a store |
//! | `snapshot`, `options` | the public types |
//!
//! # A read
//!
//! 1. A read compares the log's offsets and segments with those of the table's snapshot. If they are equal, it uses the
//!    snapshot, and takes no lock.
//! 2. If the tail after the snapshot is short and has only committed, uncompressed batches, a lookup searches a list of
//!    its records before the snapshot. That takes no lock of the table either.
//! 3. For any other tail, the read scans it into a new snapshot, which shares the old one's index. Entries below the
//!    log start offset are hidden. A reader makes only small merges, and leaves larger ones to background jobs.
//! 4. It loads the partition again only after a truncation, or if the log has lost batches that the table has not read.

mod budget;
mod hidden_keys;
pub(crate) mod options;
mod partition;
pub(crate) mod reader;
mod registry;
pub(crate) mod shared_keys;
mod skip;
pub(crate) mod snapshot;
pub(crate) mod state;
pub(crate) mod tombstones;
mod unstable;
mod upkeep;

pub use options::TableOptions;
pub(super) use reader::{KeyVersion, TableReader};
pub(super) use registry::Tables;
pub use snapshot::{PartitionSnapshot, TableIter, TopicSnapshot};
