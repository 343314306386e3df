//! The log of one partition: appends, reads, truncation, retention and recovery. Start with [`Log::open`].
//!
//! # Write and read a transaction
//!
//! Records become visible to `read_committed` readers once the commit marker is replicated.
//!
//! ```
//! # use std::{path::Path, sync::Arc};
//! # use redrive::batch::*;
//! # use redrive::testing::MemoryStorage;
//! # use redrive::log::*;
//! # use redrive::log_dir::*;
//! # use redrive::producer_state::Isolation;
//! # use redrive::types::*;
//! # let storage = Arc::new(MemoryStorage::new());
//! # let directory = Path::new("/logs/orders-0");
//! # storage.create_directory("/logs");
//! # let producer_id = ProducerId(4000);
//! # let now_ms = 1_700_000_000_000;
//! let partition = TopicPartition::new("orders", 0);
//! let (log, _) = Log::open(storage, directory, partition.clone(), LogConfig::default(), &LogState::default())?;
//! let mut batch = BatchBuilder::new(Offset(0));
//! batch.producer(producer_id, 0, 0).transactional();
//! batch.push(&NewRecord { value: Some(b"12 apples"), ..NewRecord::default() })?;
//! log.append_as_leader(&mut batch.build()?, &LeaderRequest::new(0, now_ms))?;
//!
//! let end = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
//! let marker = TransactionMarker { producer_id, producer_epoch: 0, end };
//! let ended = EndedTransaction { marker, transaction_version: 0, partitions: vec![partition] };
//! let led = LedLog { log: Arc::new(log), leader_epoch: 0 };
//! end_transactions(&[ended], now_ms, |_| Ok(led.clone()), |_, _| {});
//! led.log.update_high_watermark(led.log.log_end_offset())?;
//! let mut committed = led.log.records(Offset(0), Isolation::ReadCommitted);
//! assert_eq!(committed.next()?.unwrap().value, Some(&b"12 apples"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod abort_counts;
mod addresses;
pub(crate) mod append;
mod checkpoints;
mod compaction_gate;
mod compaction_marker;
mod compat;
pub mod config;
pub(crate) mod core;
mod directory_storage;
pub mod epochs;
mod fetch;
mod journaled;
pub(crate) mod leader_epoch_file;
mod listing;
mod log;
mod markers;
mod offsets;
mod reclaim;
mod records;
mod recovery;
mod replace;
mod retention;
mod savepoints;
mod state_files;
#[cfg(test)]
mod tests;
mod truncate;
pub mod validate;
mod view;
mod writer;

pub(crate) use addresses::Addresses;
pub(crate) use compaction_gate::KeptTombstones;
pub(crate) use compaction_marker::{compacting_below, marker_path};
pub(crate) use journaled::{BYPASS_BYTES_MIN, Verified};
pub(crate) use recovery::{Opener, RECOVERY_CHECKPOINT, resume_point};
pub(crate) use replace::LastRecords;
pub(crate) use state_files::{note_if_failed_sync, read_epochs};
pub(crate) use view::OffsetsWatch;

pub use append::{AppendError, AppendInfo, Appended, LeaderRequest};
pub use config::{CleanupPolicy, LogConfig};
pub use epochs::LeaderEpochFileCache;
pub use fetch::{Fetch, FetchLimits};
pub use leader_epoch_file::{CheckpointError, LeaderEpochCheckpoint, LeaderEpochEntry};
pub use listing::{LogListing, RecoveryPoint, RecoveryState, SegmentInfo, retry_if_changed};
pub use log::Log;
pub use markers::{MarkerRequest, MarkersAppended};
pub use offsets::LogOffsets;
pub use records::LogRecords;
pub use recovery::{LogRecovery, LogState, ProducerReport, RecoveryReason, SegmentRecovery};
pub use retention::{DeletedSegments, SegmentsSize};
pub use view::{LogRead, LogView, ReadUpTo};

#[doc(hidden)]
pub use compat::*;
