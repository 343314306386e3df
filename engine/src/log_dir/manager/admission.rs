//! The *admission*: the decision, before any file changes, whether and how each log is opened.
//!
//! Every open of a managed log passes [`Admission::admit`], and so does a reopen. It examines the log's files, names the
//! [`Damage`], and takes the [`Action`] of its [`Opener`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use crate::format::error::{Error, MissingRecords};
use crate::format::types::{Offset, TopicPartition};
use crate::log::manifest::MANIFEST_WITNESS;
use crate::log::segment::SegmentFileKind;
use crate::log::{Action, Damage, Keeps, Log, LogRecovery, Opener};
use crate::log_dir::AcknowledgedEnds;
use crate::log_dir::files::layout::{HIGH_WATERMARKS, LEADER_EPOCHS, RECOVERY_POINTS};
use crate::log_dir::view::{Examined, LogDir, PartitionDir};
use crate::runtime::pool::map_on_threads;
use crate::sys::io::storage::file_exists;

#[derive(Clone, Copy)]
pub(crate) struct Admission<'a> {
    /// The directory, as the holder of its lock sees it.
    pub(crate) dir: &'a LogDir,
    pub(crate) opener: Opener,
    pub(crate) accepts_loss: bool,
    /// Whether the log must reach its recovery point. If not, a lost end is only reported, after recovery.
    pub(crate) checks_end: bool,
    /// Whether a log without a valid manifest is judged by its other files.
    pub(crate) uses_guesses: bool,
}

/// A log that may be opened.
#[derive(Debug, Default)]
pub(crate) struct Admitted {
    pub(crate) keeps: Keeps,
    /// The first loss for which the action is to cut.
    pub(crate) end_at: Option<Offset>,
    pub(crate) reports: Vec<MissingRecords>,
}

/// What was found out about a directory before its logs are opened.
#[derive(Debug, Default)]
pub(crate) struct OpenPlan {
    /// Whether crash recovery starts at each log's recovery checkpoint.
    pub(crate) resumes: bool,
    /// Whether a log that recovery refuses fails the whole open.
    pub(crate) needs_all: bool,
    pub(crate) admitted: BTreeMap<TopicPartition, Admitted>,
    pub(crate) refused: BTreeMap<TopicPartition, Error>,
    /// The ends of the logs in a store's journal.
    pub(crate) acknowledged: AcknowledgedEnds,
}

impl OpenPlan {
    /// Decides about the partitions in parallel.
    pub(crate) fn admit_all(
        &mut self,
        partitions: &[PartitionDir],
        threads: usize,
        admit: impl Fn(&PartitionDir) -> Result<Admitted, Error> + Sync,
    ) {
        for (partition, result) in partitions.iter().zip(map_on_threads(partitions, threads, admit)) {
            let name = partition.topic_partition.clone();
            match result {
                Ok(admitted) => _ = self.admitted.insert(name, admitted),
                Err(error) => _ = self.refused.insert(name, error),
            }
        }
    }

    /// Fails with the first refusal, for an opener that needs all logs.
    pub(crate) fn require_all(&mut self) -> Result<(), Error> {
        self.refused.pop_first().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// The losses of a recovered log: those that were admitted, and what its `recovery` has cut or not found. `before` is the
    /// directory as it was before that.
    pub(super) fn take_losses(
        &mut self,
        before: &LogDir,
        log: &Log,
        recovery: &LogRecovery,
    ) -> Result<Vec<MissingRecords>, Error> {
        let name = log.topic_partition();
        let mut losses = self.admitted.remove(name).unwrap_or_default().reports;
        let mut add = |offsets: Range<Offset>, evidence: PathBuf, may_be_unflushed: bool| {
            let overlaps = |known: &&mut MissingRecords| {
                known.offsets.start < offsets.end && offsets.start < known.offsets.end
            };
            match losses.iter_mut().find(overlaps) {
                Some(known) => {
                    known.offsets = known.offsets.start.min(offsets.start)..known.offsets.end.max(offsets.end)
                }
                None => {
                    losses.push(MissingRecords::new(log.directory(), offsets, evidence, may_be_unflushed))
                }
            }
        };

        for cut in recovery.segments.iter().filter(|segment| segment.leaves_gap) {
            let view = log.view();
            if let Some([kept, next]) =
                view.segments().windows(2).find(|pair| pair[0].base_offset() == cut.base_offset)
            {
                add(kept.end()?.0..next.base_offset(), next.path(SegmentFileKind::Log), false);
            }
        }

        let end = log.log_end_offset();
        let flushed = before.recovery_points.get(name);
        let acknowledged = self.acknowledged.get(name).map(|end| end.offset);
        // A broker does not lower its high watermarks before it truncates a log.
        let published = before.high_watermarks.get(name).filter(|_| before.meta_properties().is_none());
        let claims =
            [(published, HIGH_WATERMARKS), (flushed, RECOVERY_POINTS), (acknowledged, "redrive-journal")];
        if let Some((Some(claimed), file)) =
            claims.into_iter().max().filter(|(claimed, _)| *claimed > Some(end))
        {
            add(end..claimed, before.root().join(file), Some(end) >= flushed.max(acknowledged));
        }
        Ok(losses)
    }
}

impl<'a> Admission<'a> {
    pub(crate) fn new(dir: &'a LogDir, opener: Opener) -> Self {
        Self { dir, opener, accepts_loss: false, checks_end: opener != Opener::Replica, uses_guesses: true }
    }

    /// Decides about one log. It only reads.
    pub(crate) fn admit(self, partition: &PartitionDir) -> Result<Admitted, Error> {
        let Self { dir, opener, .. } = self;
        let witness = partition.path.join(MANIFEST_WITNESS);
        dir.refuse_symlink(partition)?;
        if !self.uses_guesses
            && !file_exists(&**dir.storage(), &witness).map_err(Error::io("read", witness))?
        {
            return Ok(Admitted::default());
        }

        let recovery_point = dir.recovery_points.get(&partition.topic_partition);
        let keeps = match opener {
            Opener::Logs => Keeps::Flushed(recovery_point.unwrap_or_default()),
            Opener::Replica => Keeps::NoHole,
            // A store takes this from its journal.
            Opener::Standalone | Opener::Kafka | Opener::Store => Keeps::Nothing,
        };
        let mut admitted = Admitted { keeps, ..Admitted::default() };
        let examined = match dir.examine_before_open(partition, self.checks_end) {
            Ok(examined) if examined.is_exact || self.uses_guesses => examined,
            Ok(_) => return Ok(Admitted::default()),
            // Recovery overwrites the evidence of a loss, so an error that may not recur must not skip the examination.
            Err(error) if matches!(error, Error::Io { .. }) || opener == Opener::Logs => return Err(error),
            // Recovery repairs or reports any other damage.
            Err(_) => return Ok(admitted),
        };

        // This comes first, because recovery must not run on these files even if a loss is accepted.
        if let Some(cause) = examined.describe_unrecorded() {
            return Err(opener.inconsistent(Damage::Unrecorded, partition.path.clone(), &cause));
        }
        let losses =
            examined.losses.iter().map(|loss| (self.classify(&examined, loss, recovery_point), loss));
        for (damage, loss) in losses.chain(examined.gap.iter().map(|gap| (Damage::Gap, gap))) {
            let loss = opener.advise(damage, loss.clone());
            match opener.action(damage, self.accepts_loss) {
                Action::Refuse => return Err(Error::MissingRecords(Box::new(loss))),
                Action::Cut => {
                    admitted.end_at = admitted.end_at.into_iter().chain([loss.offsets.start]).min()
                }
                Action::Report => {}
            }
            admitted.reports.push(loss);
        }
        Ok(admitted)
    }

    fn classify(self, examined: &Examined, loss: &MissingRecords, recovery_point: Option<Offset>) -> Damage {
        let is_hole = examined.last_base > Some(loss.offsets.start);
        // A replica that took a guess for a power loss would delete its later segments, so it needs better evidence.
        if self.opener == Opener::Replica && is_hole && !examined.is_exact {
            // Kafka's retention can leave a leader epoch before the first segment.
            if loss.evidence.ends_with(LEADER_EPOCHS) {
                return Damage::Gap;
            }
            // Without a recovery point, every loss after a crash looks unflushed.
            if recovery_point.is_none() {
                return Damage::Hole;
            }
        }
        match (loss.may_be_unflushed, is_hole) {
            (true, _) => Damage::Unflushed,
            (false, true) => Damage::Hole,
            (false, false) => Damage::LostEnd,
        }
    }
}
