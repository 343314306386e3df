//! The calls that open a log directory, and how they decide about a log that may have lost records.

use std::path::Path;
use std::sync::Arc;

use super::log_manager::{Admission, LogDirRecovery, LogManager, OpenOptions, OpenPlan};
use crate::error::Error;
use crate::io::Storage;
use crate::io::storage::file_exists;
use crate::log::Opener;
use crate::log::manifest::MANIFEST_WITNESS;
use crate::log_dir::JournalRecovery;
use crate::log_dir::view::{LogDir, PartitionDir};

impl LogManager {
    /// Opens or creates a log directory. Takes the lock, removes the clean-shutdown marker and recovers every
    /// partition. After an unclean shutdown, `-future`, `-stray` and `-delete` logs are also recovered, but not kept
    /// open. The journal of a crashed [`Store`](crate::Store) is applied first, and then removed.
    ///
    /// A log records its sealed segments in `redrive-manifest`. It is refused, and listed in [`failed`](Self::failed), if
    /// one of them is missing or shorter, or if it ends before its recovery point and `may_reset` is off. Delete that
    /// file to accept the loss.
    ///
    /// **A log without a valid manifest is accepted as a broker accepts it, and the checkpoints that show a loss are
    /// overwritten.** That is a log that has never had a sealed segment, or that a broker or a release up to 0.8.0 has
    /// opened last. Use [`open_checked`](Self::open_checked) unless it can be fetched again from a leader.
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::NotALogDirectory`] for the parent of a log directory; [`Error::Checkpoint`]
    /// for a malformed checkpoint, in which case the logs and the marker are unchanged; [`Error::Inconsistent`];
    /// [`Error::Io`].
    pub fn open(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
    ) -> Result<(Self, LogDirRecovery), Error> {
        Self::open_checked(storage, path, options, &|_| Ok(()))
    }

    /// Like [`open`](Self::open), but calls `check` before opening each partition. A rejected partition is reported in
    /// [`failed`](Self::failed), and its files and checkpoint entries stay unchanged.
    ///
    /// Pass [`LogDir::check_complete`] to refuse a log without a manifest that has lost segments. Open
    /// that `LogDir` just before this call, so that its checkpoints are current. If the check finds only an offset gap,
    /// which a healthy log can have too, the log is opened, and the gap is among the
    /// [`suspected_losses`](Self::suspected_losses).
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_checked(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
        check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
    ) -> Result<(Self, LogDirRecovery), Error> {
        Self::open_as(Opener::Manager { resumes: false, keeps_flushed: false }, storage, path, options, check)
    }

    /// Like [`open_checked`](Self::open_checked), but crash recovery scans only the batches after each log's last
    /// [recovery checkpoint](crate::log::Log::checkpoint_recovery). Earlier batches are trusted, as those in flushed segments
    /// always are. A log without a matching checkpoint is recovered as usual.
    ///
    /// A checkpoint does not match if its checksum is wrong, the batches just before its position have changed, an
    /// index has lost entries, or a sync has failed. A truncation below its position, or one that removes whole
    /// segments, deletes it.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_resuming(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
        check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
    ) -> Result<(Self, LogDirRecovery), Error> {
        Self::open_as(Opener::Manager { resumes: true, keeps_flushed: false }, storage, path, options, check)
    }

    pub(crate) fn open_as(
        opener: Opener,
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
        check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
    ) -> Result<(Self, LogDirRecovery), Error> {
        let admit = |dir: &LogDir, partition: &PartitionDir| admit(dir, partition, check, options.may_reset);
        Self::open_with(storage, path, options, Some(&admit), opener, &mut take_over)
    }
}

/// Like [`LogManager::open_checked`], but `check` alone decides, also about an offset gap. To accept the loss of a
/// recorded segment, it must [discard the manifest](crate::internals::discard_manifest).
///
/// # Errors
/// As [`LogManager::open`].
pub fn open_for_recovery(
    storage: Arc<dyn Storage>,
    path: &Path,
    options: &OpenOptions<'_>,
    check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
) -> Result<(LogManager, LogDirRecovery), Error> {
    let admit = |_: &LogDir, partition: &PartitionDir| check(partition).map(|()| None);
    LogManager::open_with(
        storage,
        path,
        options,
        Some(&admit),
        Opener::Manager { resumes: false, keeps_flushed: false },
        &mut take_over,
    )
}

/// Applies the caller's `check` and the manifest's rule to a partition. `dir` was read under the lock.
fn admit(
    dir: &LogDir,
    partition: &PartitionDir,
    check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
    may_reset: bool,
) -> Admission {
    match check(partition) {
        Ok(()) => check_recorded(dir, partition, may_reset).map(|()| None),
        // The check has a reader's view, to which even a gap is a loss. Only what an open also counts refuses the log.
        Err(Error::MissingRecords(reported)) if reported.directory == partition.path => {
            let checks_end = true;
            let examined = dir.examine_before_open(partition, checks_end)?;
            let confirmed = examined.losses.iter().find(|loss| loss.offsets == reported.offsets);
            match confirmed.or(examined.losses.first()) {
                Some(loss) => Err(Error::MissingRecords(Box::new(loss.clone()))),
                None => Ok(examined.gap),
            }
        }
        Err(error) => Err(error),
    }
}

/// Fails if the log has a valid manifest, and has lost records that were durable. A caller that `may_reset` a log has
/// replicas, and accepts one that only ends too early.
fn check_recorded(dir: &LogDir, partition: &PartitionDir, may_reset: bool) -> Result<(), Error> {
    let witness = partition.path.join(MANIFEST_WITNESS);
    if !file_exists(&**dir.storage(), &witness).map_err(Error::io("read", witness))? {
        return Ok(());
    }
    let losses = match dir.examine_before_open(partition, !may_reset) {
        Ok(examined) if examined.is_exact => examined.losses,
        Err(error @ Error::Io { .. }) => return Err(error),
        // Recovery repairs or reports any other damage.
        _ => return Ok(()),
    };
    let certain = losses.into_iter().find(|loss| !loss.may_be_unflushed);
    certain.map_or(Ok(()), |loss| Err(Error::MissingRecords(Box::new(loss))))
}

/// Applies and removes the journal of a crashed store. Returns no ends that the logs must reach, because recovery by
/// Kafka's rules may truncate a log anywhere.
fn take_over(dir: &LogDir) -> Result<OpenPlan, Error> {
    let accepts_loss = false;
    JournalRecovery::take_over(dir, accepts_loss)?;
    Ok(OpenPlan::default())
}
