//! The latest committed value of each key of a topic.
//!
//! Writers know nothing of tables. A read first compares the log with the snapshot that it has, and scans what is new, so
//! it sees every commit that has returned. A thread does the same periodically, and writes checkpoints.
//!
//! | file | job |
//! |---|---|
//! | `partition` | keeps one partition's snapshot current, and checkpoints it |
//! | `shared_keys` | decides between partitions that have the same key |
//! | `state` | one table, with all its partitions |
//! | `registry` | the tables of a store, and their thread |
//! | `table`, `snapshot`, `options` | the public types |

mod options;
mod partition;
mod registry;
mod shared_keys;
mod snapshot;
mod state;
mod table;

pub use options::TableOptions;
pub(super) use registry::Tables;
pub use snapshot::{PartitionSnapshot, TableIter};
pub use table::{Table, TableStats};
