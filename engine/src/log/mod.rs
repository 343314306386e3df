//! The log of one partition: appends, reads, truncation, retention and recovery. Get one from [`Logs`](crate::Logs), as
//! [the crate's example](crate#use-all-five-parts) does.
//!
//! # Defaults
//!
//! A log has Kafka's defaults, except that [retention](LogConfig::retention_ms) is unlimited. A [`Store`](crate::Store)
//! differs as follows:
//!
//! | subject | a `Log` | a `Store` |
//! |---|---|---|
//! | [transaction verification](Log::set_transaction_verification) | off | on |
//! | settings | only the [policy](crate::LogsOptions) is stored | stored |
//! | the high watermark | [the caller's task](Log::sync_and_publish) | automatic |
//!
//! To free a prefix whatever its age, call [`Log::increment_log_start_offset`], [`Log::delete_segments_below_start`]
//! and [`Log::remove_deleted`].
//!
//! # Syncs in every mode
//!
//! A truncation, retention and a close are durable when they return. A roll syncs the producer snapshot and any
//! manifest, and in the synced modes the previous segment too. Compaction, or a truncation below the cleaner offset, syncs
//! `cleaner-offset-checkpoint`.
//!
//! A new leader epoch is synced before its first batch is written. A replicated `Store` that does not sync writes the
//! epoch about a second later, so that a failover does not wait, and crash recovery rebuilds the entry.
//!
//! Appends wait for a producer snapshot only if the log has no [recovery checkpoint](Log::checkpoint_recovery), if it
//! rolls again before the last snapshot is written, or if the log start offset has reached the segment that is rolled.
//!
//! # Failures
//!
//! After a failed write or sync, a log rejects changes with [`Poisoned`](crate::Error::Poisoned) until it is reopened,
//! but stays readable. A full disk, a read-only file system or a missing directory gives [`Io`](crate::Error::Io), and
//! after a full disk, earlier appends can still become durable. A failed sync fails the waiting tickets.
//!
//! An operation that fails only because a file cannot be opened, as with EMFILE, can be retried. It
//! [poisons](Log::is_poisoned) the log only in the middle of a change: during a truncation, a segment swap or a close,
//! between a synced append and its directory sync, or while coalesced or journaled appends are written. A failed
//! recovery, truncation or creation can be repeated, in the same process or after a restart.
//!
//! # Resources
//!
//! On ext4, an active segment of 1 MiB or more gets its blocks ahead of the appends (`fallocate` with
//! `FALLOC_FL_KEEP_SIZE`), which makes them faster. The file's length and bytes are the same as Kafka's, but `du` shows
//! up to an eighth more, and at most 8 MiB. A roll, a clean shutdown or crash recovery frees the rest. If the disk is
//! too full for this, appends allocate their own blocks.
//!
//! The active segment's indexes are in memory, at 8 bytes per offset entry and 12 per time entry. Other indexes are
//! loaded on first use and stay loaded. Each segment holds up to four file descriptors, unless the storage is a
//! [`FileCache`](crate::io::FileCache).

// To read this directory, start with `log`, whose state is in `writer` (under the writer lock) and `core` (shared).
// Writes are in `append`, `markers` and `roll`, and reads in `view`, `fetch` and `records`. `truncate`, `retention` and
// `replace` remove data, and `manifest` records the segments that remain. `upkeep` serves the background jobs, `journaled`,
// `facts`, `foresight` and `store_guard` serve a `Store`. `recovery` opens a log, `close` ends it, and `inherited` has the
// syncs that an open leaves for later. `producer_replay` derives the producers from batches, starting at a snapshot or at
// the `recovery_checkpoint`.
//
// Below all of these are the directories `producer_state`, `journal` and `segment`. This layer may use `read_committed`
// and those below it.

mod abort_counts;
mod addresses;
pub(crate) mod append;
mod append_error;
mod changes;
mod checkpoint_source;
mod checkpoints;
mod cleaned_transactions;
mod close;
mod compaction_gate;
mod compaction_marker;
pub mod config;
pub(crate) mod core;
mod directory_storage;
mod end_evidence;
pub mod epochs;
mod facts;
mod fetch;
mod foresight;
mod inherited;
pub(crate) mod journal;
mod journaled;
pub(crate) mod leader_epoch_file;
mod listing;
mod log;
pub(crate) mod manifest;
pub(crate) mod manifest_file;
mod markers;
mod offsets;
pub(crate) mod owner;
mod producer_replay;
pub(crate) mod producer_state;
mod producers;
mod reclaim;
mod records;
pub(crate) mod recovery;
mod recovery_checkpoint;
mod replace;
mod retention;
mod roll;
mod savepoints;
pub(crate) mod segment;
mod segment_list;
mod state_files;
mod store_guard;
#[cfg(test)]
mod tests;
mod truncate;
mod unreplicated;
mod upkeep;
pub mod validate;
mod view;
mod watermarks;
mod writer;

pub(crate) use addresses::Addresses;
pub(crate) use changes::{LogChange, LogVersion};
pub(crate) use close::create_owed_markers;
pub(crate) use compaction_gate::KeptTombstones;
pub(crate) use compaction_marker::{compacting_below, marker_path, raise_marker};
pub(crate) use inherited::Inherited;
pub(crate) use journaled::{BYPASS_BYTES_MIN, Verified};
pub(crate) use recovery::{Action, Damage, Keeps, LogPlan, LogState, Opener, without_remedy};
pub(crate) use recovery_checkpoint::{FILE as RECOVERY_CHECKPOINT, resume_point};
pub(crate) use replace::LastRecords;
pub(crate) use state_files::{list_snapshots, read_epochs};
pub(crate) use unreplicated::UNREPLICATED;
pub(crate) use view::OffsetsWatch;

pub use append::{AppendInfo, Appended, LeaderRequest};
pub use append_error::{AppendError, MarkersAppended};
pub use config::{CleanupPolicy, LogConfig};
pub use epochs::LeaderEpochFileCache;
pub use fetch::{Fetch, FetchLimits};
pub use leader_epoch_file::{CheckpointError, LeaderEpochCheckpoint, LeaderEpochEntry};
pub use listing::{LogListing, RecoveryPoint, RecoveryState, SegmentInfo, retry_if_changed};
pub use log::Log;
pub use markers::MarkerRequest;
pub use offsets::LogOffsets;
pub use producer_replay::ProducerReport;
pub use records::LogRecords;
pub use recovery::{LogRecovery, RecoveryReason, SegmentRecovery};
pub use retention::{DeletedSegments, SegmentsSize};
pub use view::{LogRead, LogView, ReadUpTo};
