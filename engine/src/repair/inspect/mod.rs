//! Read-only diagnosis of log directories, whether or not a broker is running on them.
//!
//! | Question | Call |
//! |---|---|
//! | Which open transactions are hanging? | [`Inspector::open_transactions`] |
//! | Will a broker start, and do coordinator state and data agree? | [`Inspector::verify`], or [`Verify`](super::verify::Verify) for the files alone |
//! | Which markers does a prepared transaction wait for? | [`Inspector::markers`] |
//! | What happened to a transactional id? | [`IdHistory`] |
//! | Which brokers host a partition? | [`assigned_replicas`] |
//!
//! ```
//! # let log_dirs = ["../tests/fixtures/txn-state-50"];
//! use std::sync::Arc;
//! use redrive::internals::inspect::{Inspector, Verdict};
//! use redrive::io::FileSystem;
//!
//! let inspector = Inspector::open(Arc::new(FileSystem), log_dirs)?;
//! for open in inspector.open_transactions(|_partition| true)?.transactions {
//!     if open.verdict == Verdict::Hanging {
//!         println!("{} is blocked at {}", open.partition.topic_partition, open.transaction.first_offset);
//!     }
//! }
//! let (files, _cross_check) = inspector.verify(None, &mut |_progress| {})?;
//! // Notes count too: some name a wrong file, or an end that may be a loss.
//! files.all_findings().for_each(|finding| println!("{finding}"));
//! assert_eq!(files.errors(), 0);
//! # Ok::<(), redrive::Error>(())
//! ```

// Start with `inspector`, which picks and reads a replica of each partition. `producers` finds the open transactions of the
// data partitions, `coordinators` and `scan` find what the transaction log says about them, and `hanging` compares the two.
pub(crate) mod assignment;
pub(crate) mod batches;
mod contents;
pub(crate) mod coordinators;
pub(crate) mod hanging;
mod history;
pub(crate) mod inspector;
mod markers;
pub(crate) mod placement;
pub(crate) mod producers;
pub(crate) mod scan;
pub(crate) mod server_nodes;
pub(crate) mod truncations;

pub use assignment::{Assignments, assigned_replicas};
pub use coordinators::IdState;
pub use hanging::{CheckedReplica, Diagnosis, OpenTransactions, UndecidedReason, Verdict};
pub use history::{HistoryRecord, IdHistory};
pub use inspector::Inspector;
pub use markers::MarkerState;
pub use scan::Decision;

pub use crate::log_dir::view::Origin;
