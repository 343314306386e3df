//! The calls that open a log directory, and how they decide about a log that may have lost records.

use std::path::Path;
use std::sync::Arc;

use super::admission::{Admission, Admitted, OpenPlan};
use super::log_manager::{LogDirRecovery, LogManager, OpenOptions};
use crate::error::Error;
use crate::io::Storage;
use crate::log::{Damage, Opener};
use crate::log_dir::JournalRecovery;
use crate::log_dir::view::{LogDir, PartitionDir};

impl LogManager {
    /// **Unlike [`Logs::open`](crate::Logs::open), this misses a removed partition and lost segments without a manifest, and
    /// truncates a log at a corrupt flushed batch.** It has no reserve for a full disk, no limit on descriptors and no upkeep.
    ///
    /// Opens or creates a log directory. Takes the lock, removes the clean-shutdown marker and recovers every
    /// partition. After an unclean shutdown, `-future`, `-stray` and `-delete` logs are also recovered, but not kept
    /// open. The journal of a crashed [`Store`](crate::Store) is applied first, and then removed.
    ///
    /// A log records its sealed segments in `redrive-manifest`. It is refused, and listed in [`failed`](Self::failed), if
    /// one of them is missing or shorter, if another segment has records, or if it ends before its recovery point and
    /// `may_reset` is off.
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

    /// **Unlike [`Logs::open`](crate::Logs::open), this misses a removed partition, and truncates a log at a corrupt flushed
    /// batch.** It has no reserve for a full disk, no limit on descriptors and no upkeep.
    ///
    /// Like [`open`](Self::open), but calls `check` before opening each partition. A rejected partition is reported in
    /// [`failed`](Self::failed), and its files and checkpoint entries stay unchanged.
    ///
    /// Pass [`LogDir::check_complete`] to refuse a log without a manifest that has lost segments. Open
    /// that `LogDir` just before this call, so that its checkpoints are current. If the check finds only an offset gap,
    /// which a healthy log can have too, or a loss that a power failure explains, the log is opened, and that is among the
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
        let resumes = false;
        Self::open_with_check(storage, path, options, check, resumes)
    }

    /// **Unlike [`Logs::open`](crate::Logs::open), this misses a removed partition, and truncates a log at a corrupt flushed
    /// batch that it scans.** It has no reserve for a full disk, no limit on descriptors and no upkeep.
    ///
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
        let resumes = true;
        Self::open_with_check(storage, path, options, check, resumes)
    }

    fn open_with_check(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
        check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
        resumes: bool,
    ) -> Result<(Self, LogDirRecovery), Error> {
        let admit = |dir: &LogDir, partition: &PartitionDir| {
            // The check has a reader's view, to which even a gap is a loss. So the admission decides about what it finds.
            let uses_guesses = match check(partition) {
                Err(Error::MissingRecords(loss)) if loss.directory == partition.path => true,
                checked => checked.map(|()| false)?,
            };
            // A caller that may reset a log has replicas, and accepts one that only ends too early.
            let checks_end = uses_guesses || !options.may_reset;
            Admission { checks_end, uses_guesses, ..Admission::new(dir, Opener::Manager) }.admit(partition)
        };
        Self::open_with(storage, path, options, Opener::Manager, &mut take_over, &mut |dir, plan| {
            plan.resumes = resumes;
            plan.admit_all(dir.partitions(), options.threads.get(), |partition| admit(dir, partition));
            Ok(())
        })
    }
}

/// Like [`LogManager::open_checked`], but `check` decides about each loss, also about an offset gap. To accept the loss of a
/// recorded segment, it must [discard the manifest](crate::internals::discard_manifest). It cannot accept an unrecorded
/// segment, or a hole in a replica.
///
/// # Errors
/// As [`LogManager::open`].
pub fn open_for_recovery(
    storage: Arc<dyn Storage>,
    path: &Path,
    options: &OpenOptions<'_>,
    check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
) -> Result<(LogManager, LogDirRecovery), Error> {
    LogManager::open_with(storage, path, options, Opener::Manager, &mut take_over, &mut |dir, plan| {
        // A store that is recovered by Kafka's rules has no journal, and so may be a replica that has not recorded that.
        let is_replica = dir.is_recorded_as_replica()? || dir.is_only_run_by_store()?;
        let opener = if is_replica { Opener::Replica } else { Opener::Manager };
        let admission =
            Admission { accepts_loss: !is_replica, uses_guesses: false, ..Admission::new(dir, opener) };
        plan.admit_all(dir.partitions(), options.threads.get(), |partition| {
            let Admitted { keeps, .. } = admission.admit(partition).map_err(|error| match error {
                // A caller takes `MissingRecords` for a loss that its check may accept.
                Error::MissingRecords(hole) => {
                    let cause = format!(
                        "a replica would join the ISR without the offsets from {}",
                        hole.offsets.start
                    );
                    opener.inconsistent(Damage::Hole, hole.directory, &cause)
                }
                error => error,
            })?;
            check(partition).map(|()| Admitted { keeps, ..Admitted::default() })
        });
        Ok(())
    })
}

/// Applies and removes the journal of a crashed store. Returns no ends that the logs must reach, because recovery by
/// Kafka's rules may truncate a log anywhere.
pub(crate) fn take_over(dir: &LogDir) -> Result<OpenPlan, Error> {
    let accepts_loss = false;
    JournalRecovery::take_over(dir, accepts_loss)?;
    Ok(OpenPlan::default())
}
