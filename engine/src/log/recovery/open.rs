//! The entry points that open a log. `loader` has the steps.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::loader::LogLoader;
use super::log_state::LogState;
use super::opener::{LogPlan, Opener};
use super::report::LogRecovery;
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::checkpoint_source::RecoveryCheckpointHealth;
use crate::log::journal::WITNESS;
use crate::log::manifest::MANIFEST_WITNESS;
use crate::log::manifest_file::Recording;
use crate::log::segment::OPENING_WITNESS;
use crate::log::segment::failed_syncs::note_if_failed_sync;
use crate::log::unreplicated::UNREPLICATED;
use crate::log::{Log, LogConfig};
use crate::sys::io::Storage;

impl Log {
    /// Opens or creates a partition directory, and recovers the log by Kafka's rules. That takes no lock and notices no lost
    /// records, so it is only for logs that nobody serves: an inactive one, a reader's copy, or one in memory.
    ///
    /// Index files that contradict their segment are rebuilt, and overlapping segments are repaired.
    ///
    /// The last 512 entries of each offset and time index, and every transaction index entry, are checked against the
    /// end of their segment. A mismatch never truncates the log. If the repair of an overlap truncates a segment, it
    /// first copies the segment to `redrive-overlap-*`, which you must delete yourself.
    ///
    /// Cost: after a clean shutdown, the end of each segment and of its indexes, and the batches after the latest
    /// producer snapshot. After a crash, also one scan of the segments at or after the recovery point. Rebuilding lost
    /// indexes takes linear time, even if the producer snapshots are lost too.
    ///
    /// # Errors
    /// [`Error::Config`]; [`Error::Io`]; [`Error::Corrupt`] for corruption that would also stop a broker;
    /// [`Error::Checkpoint`] for malformed leader epochs; [`Error::EndsBelowLogStart`].
    pub(crate) fn open(
        storage: Arc<dyn Storage>,
        directory: &Path,
        topic_partition: TopicPartition,
        config: LogConfig,
        state: &LogState,
    ) -> Result<(Self, LogRecovery), Error> {
        Self::open_recording(Recording::Never, storage, directory, topic_partition, config, state)
    }

    /// Like [`open`](Self::open), for a log that may keep a manifest.
    pub(crate) fn open_recording(
        recording: Recording,
        storage: Arc<dyn Storage>,
        directory: &Path,
        topic_partition: TopicPartition,
        config: LogConfig,
        state: &LogState,
    ) -> Result<(Self, LogRecovery), Error> {
        config.check().map_err(|fault| Error::Config { reason: fault.to_string() })?;
        match storage.create_dir(directory) {
            Ok(()) => {}
            Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
            Err(e) => return Err(Error::io("create", directory)(e)),
        }
        Self::open_as(
            LogPlan::new(Opener::Standalone, recording),
            storage,
            directory,
            topic_partition,
            config,
            state,
        )
    }

    /// Like [`open_recording`](Self::open_recording), but for any [`Opener`], and the directory must exist.
    pub(crate) fn open_as(
        plan: LogPlan,
        storage: Arc<dyn Storage>,
        directory: &Path,
        topic_partition: TopicPartition,
        config: LogConfig,
        state: &LogState,
    ) -> Result<(Self, LogRecovery), Error> {
        let LogPlan { opener, recording, resumes, is_name_synced, .. } = plan;
        config.check().map_err(|fault| Error::Config { reason: fault.to_string() })?;
        // Kafka checkpoints the log start offset of every tiered partition.
        let may_be_tiered =
            state.log_start_offset.is_some() && topic_partition.topic != TRANSACTION_STATE_TOPIC;
        // A store keeps a witness file in its transaction log; see `log_dir::journal_recovery`. The file is named like
        // a deleted segment, but the store's own open must keep it, and has already removed the outdated ones. In any
        // other partition, a witness file is left from a topic's deletion, and is removed. The manifest has a witness
        // file of its own, which stays if this log is going to keep the manifest up to date.
        let witnesses: &[&str] = match recording {
            _ if opener.is_store() && topic_partition.topic == TRANSACTION_STATE_TOPIC => {
                &[MANIFEST_WITNESS, OPENING_WITNESS, WITNESS]
            }
            Recording::Never => &[],
            _ => &[MANIFEST_WITNESS],
        };
        // The record that the log has no replicas is named in the same way, and stays true unless a replica opens the log.
        let unreplicated = (opener != Opener::Replica).then_some(UNREPLICATED);
        let witnesses = Vec::from_iter(witnesses.iter().copied().chain(unreplicated));

        // A failed sync leaves a marker file, which makes the next open rewrite the unflushed data.
        let note_failed_sync = |error| note_if_failed_sync(&*storage, directory, None, error);
        // Opens the log. `checkpoint` is `None` if the recovery checkpoint is to be ignored.
        let attempt = |checkpoint: Option<&Arc<RecoveryCheckpointHealth>>| {
            let config = config.clone();
            let mut loader = LogLoader::new(
                Arc::clone(&storage),
                directory,
                config,
                *state,
                may_be_tiered,
                &witnesses,
                plan,
            )
            .map_err(note_failed_sync)?;
            loader.load_first().map_err(note_failed_sync)?;

            // The partition directory's name must be durable before its first segment is created. The name may be
            // unsynced in two cases. A directory without a segment is new, or an earlier open has failed at this sync.
            // And after a crash, the directory may come from another program that did not sync it.
            let may_be_unsynced = !is_name_synced && (loader.segments.is_empty() || !state.clean_shutdown);
            if may_be_unsynced && let Some(parent) = directory.parent() {
                storage.sync_directory(parent).map_err(Error::sync(parent))?;
            }

            if let Some(status) = checkpoint {
                loader.load_recovery_checkpoint(status)?;
            }
            loader.recover().map_err(note_failed_sync)?;
            let (log, recovery) = loader.finish(topic_partition.clone()).map_err(note_failed_sync)?;
            // A store sets its high watermarks by itself.
            if !state.clean_shutdown && !opener.is_store() {
                log.publish_recovered()?;
            }
            Ok::<_, Error>((log, recovery))
        };

        // If the recovery checkpoint turns out to be damaged beyond repair, try again without it.
        let status = RecoveryCheckpointHealth::new();
        match attempt(resumes.then_some(&status)) {
            Err(error) if status.is_discarded() && !error.is_failed_sync() => {
                // The second attempt does not know which file names the first attempt has changed, so sync them now.
                storage
                    .sync_directory(directory)
                    .map_err(Error::sync(directory))
                    .map_err(note_failed_sync)?;
                attempt(None)
            }
            opened => opened,
        }
    }
}
