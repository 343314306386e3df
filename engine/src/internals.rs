//! Items that redrive's own programs and tests need, and that an embedder should not.

mod coordinator_steps;
mod methods;

pub use coordinator_steps::{StateManagerSteps, SteppedCoordinator};

pub use crate::compaction::choice::LogToClean;
pub use crate::coordinator::loading::{
    Election, HeldRequest, PartitionLoad, StandbyConfig, StateManagerConfig,
};
pub use crate::coordinator::markers::{MarkerChannels, MarkerConfig, MarkerStats};
pub use crate::coordinator::shard::{
    Answer, DecidedTransaction, Leadership, PendingAnswer, Reply, Shard, Truncated,
};
pub use crate::coordinator::state_machine::{exhausted_epoch, is_valid_transition, known, transactional_id};
pub use crate::coordinator::transaction_coordinator::{Services, TransactionCoordinatorConfig};
pub use crate::format::batch::coordinator::CoordinatorBatches;
pub use crate::format::batch::cursor::{Frame, FrameAt};
pub use crate::format::batch::marker::{MARKER_LEN, MarkerBatches};
pub use crate::format::batch::mutable::MutableBatch;
pub use crate::format::offsets_log::load_check::{LoadCheck, LoadEffect, LoadFailure};
pub use crate::format::offsets_log::schema::{Message, Token, Visitor};
pub use crate::format::offsets_log::tables::{group_record, kraft_record};
pub use crate::format::transaction_log::outline::ValueOutline;
pub use crate::format::transaction_log::partitioner::java_string_hash;
pub use crate::format::transaction_log::value::status_code;
pub use crate::log::append::CoordinatorRecord;
pub use crate::log::journal::parse_journal;
pub use crate::log::manifest_file::discard_manifest;
pub use crate::log::owner::LogOwner;
pub use crate::log::producer_state::append::{AppendAnalysis, DuplicateBatch};
pub use crate::log::producer_state::entry::CachedBatch;
pub use crate::log::producer_state::reload::{
    Reload, ReplayRange, gets_snapshot_on_rebuild, stray_snapshots,
};
pub use crate::log::producer_state::rules::ProducerAppendOrigin;
pub use crate::log::producer_state::transactions::CompletedTransaction;
pub use crate::log::producer_state::verification::VerificationStateEntry;
pub use crate::log::recovery::LogState;
pub use crate::log::segment::config::SegmentConfig;
pub use crate::log::segment::index::live::{IndexRefusal, LiveOffsetIndex, LiveTimeIndex};
pub use crate::log::segment::name::{SegmentFileName, SegmentFileState};
pub use crate::log::segment::reader::{Access, Next, SegmentReader};
pub use crate::log::segment::recover::{Recovered, RecoveryError};
pub use crate::log::segment::segment::{BatchPosition, Segment, SegmentRead, TimestampOffset};
pub use crate::log::segment::torn_tail::has_intact_batch;
pub use crate::log::segment::writer::{BatchFacts, Incoming, RollReason, SegmentAppendError, SegmentWriter};
pub use crate::log::validate::follower::{FollowerAppend, FollowerScan, StoredBatch};
pub use crate::log::validate::leader::{LeaderAppend, LogValidator, ValidatedBatch};
pub use crate::log_dir::changed_files::{ChangeTracker, FileChange};
pub use crate::log_dir::files::directory_name::{DirectoryName, DirectoryState};
pub use crate::log_dir::files::guard::GUARD;
pub use crate::log_dir::files::identity::java_properties;
pub use crate::log_dir::files::identity::{CleanShutdown, PartitionMetadata};
pub use crate::log_dir::files::offset_checkpoint::OffsetCheckpoint;
pub use crate::log_dir::journal_recovery::mark_compacted_copy;
pub use crate::log_dir::manager::{
    LockedDirectory, LogDirRecovery, LogManager, OpenOptions, open_for_recovery, open_like_kafka,
};
pub use crate::logs::recover_logs;
pub use crate::repair::inspect::assignment::topic_ids_in;
pub use crate::repair::inspect::batches::{BatchRange, PrefetchingRecords};
pub use crate::repair::inspect::server_nodes::is_replicated_by_servers;
pub use crate::repair::inspect::truncations::truncations;
pub use crate::repair::salvage::{
    SalvageReport, SalvagedLog, can_salvage, check_stored_partitions, recover_store, refuse_damaged, salvage,
};
pub use crate::repair::{inspect, verify};
pub use crate::replay::table::{
    TableCheckpoint, TableCounts, TableRecord, TableRecords, TableSettings, TableSnapshot, TableSummary,
};
pub use crate::replay::transactions::batches::floor::check_crcs;
pub use crate::replay::transactions::loaded::walk::{LogWalk, SharedWalk, WalkBuffers, WalkedRecord};
pub use crate::replay::transactions::query::LivePosition;
pub use crate::runtime::checkpoint::{AfterDamage, Checkpoint, FileFacts, StoreFileKind};
pub use crate::runtime::pool::{map_with_progress, pool};
pub use crate::store::config::file::stored_topics;
pub use crate::store::partition::partitioner::partition_for as partition_for_key;
pub use crate::store::recovery::{RecoverOptions, RecoveredLog, StoreRecovery, check_store_recovery};
pub use crate::store::table::tombstones::ExpiredTombstones;
pub use crate::sys::cold::{ColdCollect, ColdSort};
pub use crate::sys::io::crash::Sabotage;
pub use crate::sys::io::crash::copy::{Crash, content_hash, crashed_copy, unsynced_names};
pub use crate::sys::io::overlay::Overlay;
pub use crate::sys::io::storage::{ReplaceError, read_full_at, read_small, remove_if_there, replace_file};
pub use crate::sys::lock_order::call_user;
pub use crate::sys::machine::acl::has_acl;
pub use crate::sys::machine::lease::{FileUsers, is_open_elsewhere};
pub use crate::sys::machine::mapping::evict_file;
pub use crate::sys::machine::memory::{free_container_memory, memory_limit};
pub use crate::sys::machine::memory_bound::{
    BoundedAllocator, bound_memory, lift_memory_bound, memory_headroom, refuse_if_bounded,
};
pub use crate::sys::machine::residency::{exact_residency, has_seccomp_filter};
pub use crate::sys::machine::signals::{exit_on_bus_error, is_signal_ignored};
pub use crate::sys::machine::sync::set_preemption_hook;
pub use crate::sys::machine::uring::probe as probe_uring;
pub use crate::sys::threshold::vary_thresholds;

/// Kafka's message formats 0 and 1.
pub mod legacy {
    pub use crate::format::batch::legacy::*;
}

/// The formats of a segment's indexes.
pub mod index {
    pub use crate::log::segment::index::*;
}

/// Recovers one partition by Kafka's rules, as a [`LogCopy`](crate::log_dir::LogCopy) does. The tests of those rules use it.
pub fn recover_partition(
    storage: std::sync::Arc<dyn crate::sys::io::Storage>,
    directory: &std::path::Path,
    topic_partition: crate::TopicPartition,
    config: crate::log::LogConfig,
    state: &LogState,
) -> Result<(crate::log::Log, crate::log::LogRecovery), crate::Error> {
    crate::log::Log::open(storage, directory, topic_partition, config, state)
}

/// Runs one pass with the method that background compaction takes.
pub fn clean_fastest(
    cleaner: &mut crate::compaction::Cleaner,
    log: &crate::log::Log,
    range: crate::compaction::CleaningRange,
    now_ms: i64,
) -> Result<crate::compaction::CleaningReport, crate::Error> {
    cleaner.clean_fastest(log, range, now_ms, &|_| std::ops::ControlFlow::Continue(()))
}

/// Returns an [`Error::Unsupported`](crate::Error::Unsupported) for a limit or a missing codec.
pub fn unsupported(
    path: std::path::PathBuf,
    offset: crate::format::types::Offset,
    position: u64,
    reason: String,
) -> crate::Error {
    crate::Error::unsupported(path, offset, position, reason)
}

/// Returns a handle for one request of the transactional id `id`. That request counts as having arrived now, and not at its
/// call, so its handler may wait for something else first.
pub fn note_arrival(broker: &crate::Broker, id: &[u8]) -> crate::Broker {
    broker.with_arrival(id)
}
