//! The opens by Kafka's rules, which the commands use on a broker's directory.

use std::path::Path;
use std::sync::Arc;

use super::admission::{Admission, Admitted, OpenPlan};
use super::locked::LockedDirectory;
use super::log_manager::{LogDirRecovery, LogManager, OpenOptions};
use crate::format::error::Error;
use crate::log::{Damage, Opener};
use crate::log_dir::JournalRecovery;
use crate::log_dir::view::{LogDir, PartitionDir};
use crate::sys::io::Storage;

impl LockedDirectory {
    /// The first half of [`open_like_kafka`], for a caller that changes files before the logs are recovered.
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::NotALogDirectory`] for the parent of a log directory; [`Error::Inconsistent`];
    /// [`Error::Io`].
    pub fn lock_like_kafka(storage: Arc<dyn Storage>, path: &Path) -> Result<Self, Error> {
        let locked = Self::lock(storage, path, Opener::Kafka)?;
        take_over(&locked.list()?)?;
        Ok(locked)
    }

    /// The second half of [`open_like_kafka`].
    ///
    /// # Errors
    /// [`Error::Checkpoint`] for a malformed checkpoint, in which case the logs and the marker are unchanged; [`Error::Io`].
    pub fn recover_like_kafka(
        self,
        options: &OpenOptions<'_>,
    ) -> Result<(LogManager, LogDirRecovery), Error> {
        let examined = self.examine()?;
        let dir = &examined.found;

        // A caller that may reset a log has replicas, and accepts one that only ends too early.
        let checks_end = !options.may_reset;
        let admission = Admission { checks_end, uses_guesses: false, ..Admission::new(dir, Opener::Kafka) };
        let mut plan = OpenPlan::default();
        plan.admit_all(dir.partitions(), options.threads.get(), |partition| admission.admit(partition));
        LogManager::recover(examined, options, plan)
    }
}

/// Opens or creates a log directory as a starting broker does, so it truncates a log at a corrupt batch, also a flushed one.
/// It records no owner, keeps no reserve and runs no job, and the directory stays Kafka's.
///
/// The journal of a crashed [`Store`](crate::Store) is applied first, and then removed. After an unclean shutdown,
/// `-future`, `-stray` and `-delete` logs are also recovered, but not kept open.
///
/// A log with a valid `redrive-manifest` is refused, and listed in [`failed`](LogManager::failed), if one of its sealed
/// segments is missing or shorter, if another segment has records, or if it ends before its recovery point and `may_reset`
/// is off. Any other log is accepted, and the checkpoints that show its losses are overwritten.
///
/// # Errors
/// Those of [`LockedDirectory::lock_like_kafka`] and [`LockedDirectory::recover_like_kafka`].
pub fn open_like_kafka(
    storage: Arc<dyn Storage>,
    path: &Path,
    options: &OpenOptions<'_>,
) -> Result<(LogManager, LogDirRecovery), Error> {
    LockedDirectory::lock_like_kafka(storage, path)?.recover_like_kafka(options)
}

/// Like [`open_like_kafka`], but `check` decides about each loss, also about an offset gap. A partition that it rejects keeps
/// its files and checkpoint entries. To accept the loss of a recorded segment, it must
/// [discard the manifest](crate::internals::discard_manifest). It cannot accept an unrecorded segment, or a hole in a replica.
///
/// # Errors
/// As [`open_like_kafka`].
pub fn open_for_recovery(
    storage: Arc<dyn Storage>,
    path: &Path,
    options: &OpenOptions<'_>,
    check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
) -> Result<(LogManager, LogDirRecovery), Error> {
    let examined = LockedDirectory::lock_like_kafka(storage, path)?.examine()?;
    let dir = &examined.found;

    // A store that is recovered by Kafka's rules has no journal, and so may be a replica that has not recorded that.
    let is_replica = dir.is_recorded_as_replica()? || dir.is_only_run_by_store()?;
    let opener = if is_replica { Opener::Replica } else { Opener::Kafka };
    let admission =
        Admission { accepts_loss: !is_replica, uses_guesses: false, ..Admission::new(dir, opener) };

    let mut plan = OpenPlan::default();
    plan.admit_all(dir.partitions(), options.threads.get(), |partition| {
        let Admitted { keeps, .. } = admission.admit(partition).map_err(|error| match error {
            // A caller takes `MissingRecords` for a loss that its check may accept.
            Error::MissingRecords(hole) => {
                let cause =
                    format!("a replica would join the ISR without the offsets from {}", hole.offsets.start);
                opener.inconsistent(Damage::Hole, hole.directory, &cause)
            }
            error => error,
        })?;
        check(partition).map(|()| Admitted { keeps, ..Admitted::default() })
    });
    LogManager::recover(examined, options, plan)
}

/// Applies and removes the journal of a crashed store. No log then has to reach an end, because recovery by Kafka's rules
/// may truncate a log anywhere.
pub(crate) fn take_over(dir: &LogDir) -> Result<(), Error> {
    let accepts_loss = false;
    JournalRecovery::take_over(dir, accepts_loss).map(drop)
}
