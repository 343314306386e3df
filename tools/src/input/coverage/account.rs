//! The coverage of one partition: the offsets that a command saw, and the gaps, which are the offsets that it did not
//! see. Each gap has a reason, from which its warning, its JSON and the command's exit status follow.

use std::fmt::Display;
use std::ops::Range;

use redrive::Error;
use redrive::log::LogOffsets;
use redrive::producer_state::Isolation;
use redrive::types::{Offset, TopicPartition};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::failure::{Failure, Status};
use crate::output::console::{Console, Style};
use crate::process::memory;

/// Why a command did not see some offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Reason {
    /// They are below the log start offset.
    Deleted,
    /// They are below the log start offset of a coordinator's log. They may have been live state, which a running
    /// coordinator still holds in memory.
    #[serde(rename = "deleted")]
    DeletedState,
    /// An append did not finish.
    TornTail,
    /// Their records have an unknown version. Kafka's coordinator skips those records too.
    UnknownVersion,
    /// They are at or above the last stable offset.
    OpenTransaction,
    /// The cleaner removed them before a mirror could copy them, and one may have been a tombstone.
    MissedByMirror,
    /// They are before the first segment, and no file shows whether they were deleted.
    UnknownStart,
    /// The input is only some segments of the partition.
    NotGiven,
    /// They are [unapplied](crate::input::journal): only in a crashed store's journal, or a crashed server's Raft log.
    Journal,
    /// They are in the log, but before its first local segment.
    Remote,
    /// Other files show that their segments existed.
    Lost,
    /// Their batches are corrupt, or could not be read.
    Unreadable,
}

impl Reason {
    /// Whether a gap with this reason may hide records that would change the command's answer.
    fn hides_records(self) -> bool {
        !matches!(self, Self::Deleted | Self::TornTail | Self::UnknownVersion)
    }

    /// Whether the user has already been warned about this reason, once for all partitions. That happens when the input is
    /// resolved, but a server may stop or restart later.
    fn is_announced(self, console: &Console) -> bool {
        self == Self::NotGiven || (self == Self::Journal && console.has_warned_about_unapplied)
    }

    fn status(self) -> Status {
        match self {
            Self::Lost | Self::Unreadable => Status::FoundWrong,
            Self::Remote | Self::Journal | Self::UnknownStart => Status::Unreadable,
            _ => Status::Fine,
        }
    }
}

/// Offsets that were not seen. A bound is `None` if it is unknown.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Gap {
    reason: Reason,
    start_offset: Option<i64>,
    /// Exclusive.
    end_offset: Option<i64>,
    message: String,
    #[serde(skip)]
    status: Status,
}

/// The offsets of a partition that a command saw, and the gaps in and around them.
#[derive(Clone, Debug)]
pub(crate) struct Coverage {
    name: TopicPartition,
    /// `None` if the partition was refused, which means that it could not be loaded at all.
    seen: Option<Range<Offset>>,
    gaps: Vec<Gap>,
}

impl Coverage {
    pub(crate) fn new(name: &TopicPartition, seen: Option<Range<Offset>>) -> Self {
        Self { name: name.clone(), seen, gaps: Vec::new() }
    }

    pub(crate) fn add(&mut self, reason: Reason, offsets: Range<Option<Offset>>, message: impl Display) {
        self.add_as(reason.status(), reason, offsets, message);
    }

    /// Like [`Self::add`], but with an exit status that differs from the usual one for `reason`.
    pub(super) fn add_as(
        &mut self,
        status: Status,
        reason: Reason,
        offsets: Range<Option<Offset>>,
        message: impl Display,
    ) {
        self.gaps.push(Gap {
            reason,
            start_offset: offsets.start.map(|offset| offset.0),
            end_offset: offsets.end.map(|offset| offset.0),
            message: message.to_string(),
            status,
        });
    }

    /// Adds the offsets that an error is about.
    pub(crate) fn add_error(&mut self, error: &Error, message: impl Display) {
        match error {
            Error::MissingRecords(lost) => {
                self.add(Reason::Lost, Some(lost.offsets.start)..Some(lost.offsets.end), message);
            }
            Error::Corrupt(at) => self.add(Reason::Unreadable, Some(at.offset)..None, message),
            _ => self.add_as(Status::of_error(error), Reason::Unreadable, None..None, message),
        }
    }

    /// Records a failure that ended the read at the offset `at`. With `None`, the failure refused the whole partition.
    pub(crate) fn fail(&mut self, at: Option<Offset>, failure: &Failure) {
        let mut message = failure.to_string();
        if let Some(advice) = memory::advice().filter(|_| memory::is_cause_of(failure)) {
            message = format!("{message}; {advice}");
        }
        match at {
            Some(offset) => self.end_at(offset),
            None => {
                self.seen = None;
                message = format!("{} was refused: {message}", self.name);
            }
        }
        // Exit status 1 means that something is wrong with the data.
        let status = if failure.code() == 1 { Status::FoundWrong } else { Status::Unreadable };
        self.add_as(status, Reason::Unreadable, at..None, message);
    }

    /// Marks the deleted offsets as possibly lost state, because this is a coordinator's log. Compaction never moves a
    /// log's start, so retention has deleted them, whether or not they were live.
    pub(super) fn count_deleted_as_state(&mut self) {
        for gap in self.gaps.iter_mut().filter(|gap| gap.reason == Reason::Deleted) {
            gap.reason = Reason::DeletedState;
            gap.message += "; what was last written there is missing here, although a running coordinator may still hold it";
        }
    }

    /// Marks the deleted offsets as harmless again, once it is known that the coordinator needs none of their records.
    pub(crate) fn confirm_state(&mut self) {
        for gap in self.gaps.iter_mut().filter(|gap| gap.reason == Reason::DeletedState) {
            gap.reason = Reason::Deleted;
            gap.message = format!(
                "{}: the records before the log start offset were deleted, and none is needed",
                self.name
            );
        }
    }

    /// For `read_committed`, adds a gap from the last stable offset to the high watermark.
    pub(crate) fn add_open_transaction_gap(&mut self, isolation: Isolation, offsets: LogOffsets) {
        let LogOffsets { last_stable_offset: stable, high_watermark: end, .. } = offsets;
        if isolation == Isolation::ReadUncommitted || stable >= end {
            return;
        }
        let message = format!(
            "{}: an open transaction hides offsets {stable} to {} from read-committed; if it stays open, run \
             `redrive find-hanging`",
            self.name,
            end.0 - 1
        );
        self.add(Reason::OpenTransaction, Some(stable)..Some(end), message);
        if let Some(seen) = &mut self.seen {
            seen.end = stable;
        }
    }

    /// Notes that the read began at an offset because the user asked for that.
    pub(crate) fn start_at(&mut self, offset: Offset) {
        self.ignore_before(offset);
        if let Some(seen) = &mut self.seen {
            seen.start = seen.start.max(offset).min(seen.end);
        }
    }

    /// Drops the gaps before `offset`, because the answer does not depend on those records. Gaps from damage are kept.
    pub(crate) fn ignore_before(&mut self, offset: Offset) {
        self.gaps.retain(|gap| {
            gap.status == Status::FoundWrong || gap.end_offset.is_none_or(|end| end > offset.0)
        });
    }

    /// Notes that the read stopped before `offset`, and drops the gaps from there on. Gaps from lost segments are kept.
    pub(crate) fn end_at(&mut self, offset: Offset) {
        self.gaps.retain(|gap| {
            gap.reason == Reason::Lost || gap.start_offset.is_none_or(|start| start < offset.0)
        });
        if let Some(seen) = &mut self.seen {
            seen.end = seen.end.min(offset).max(seen.start);
        }
    }

    pub(crate) fn has(&self, reason: Reason) -> bool {
        self.gaps.iter().any(|gap| gap.reason == reason)
    }

    /// The reasons of the gaps that may hide records which would change the command's answer.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = Reason> {
        self.gaps.iter().map(|gap| gap.reason).filter(|reason| reason.hides_records())
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.hidden().next().is_none()
    }

    /// The worst status of a gap.
    pub(crate) fn status(&self) -> Status {
        self.gaps.iter().map(|gap| gap.status).fold(Status::Fine, Status::worst)
    }

    /// Prints the gaps on standard error, except the deleted offsets, which most logs have.
    pub(crate) fn report(&self, console: &mut Console) {
        self.report_if(|reason| reason != Reason::Deleted, console);
    }

    /// Like [`Self::report_if`] for a whole topic. Two reasons tend to affect every partition. For each of those, only
    /// the worst partition is named, followed by the number of affected partitions.
    pub(crate) fn report_all(all: &[Self], is_wanted: impl Fn(Reason) -> bool, console: &mut Console) {
        let common = [
            (Reason::MissedByMirror, "the mirror missed offsets in"),
            (Reason::DeletedState, "retention has deleted the start of"),
        ];
        let is_common = |reason| common.iter().any(|(other, _)| *other == reason);
        for coverage in all {
            coverage.report_if(|reason| !is_common(reason) && is_wanted(reason), console);
        }
        for (reason, summary) in common {
            let affected = all.iter().filter(|coverage| coverage.has(reason));
            if let Some(worst) = affected.clone().max_by_key(|coverage| coverage.status().code()) {
                worst.report_if(|other| other == reason, console);
            }
            // For example: "the mirror missed offsets in 12 partitions; --format json lists them".
            let count = affected.count();
            if count > 1 {
                console
                    .say(Style::Warning, format!("{summary} {count} partitions; --format json lists them"));
            }
        }
    }

    /// Prints some of the gaps on standard error.
    pub(crate) fn report_if(&self, is_wanted: impl Fn(Reason) -> bool, console: &mut Console) {
        for gap in self.gaps.iter().filter(|gap| is_wanted(gap.reason)) {
            if !gap.reason.is_announced(console) {
                console
                    .say(if gap.status == Status::Fine { Style::Warning } else { Style::Bad }, &gap.message);
                console.has_warned_about_unapplied |= gap.reason == Reason::Journal;
            }
        }
    }
}

impl Serialize for Coverage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("topic", &self.name.topic)?;
        map.serialize_entry("partition", &self.name.partition)?;
        map.serialize_entry("complete", &self.is_complete())?;
        map.serialize_entry("startOffset", &self.seen.as_ref().map(|seen| seen.start.0))?;
        map.serialize_entry("endOffset", &self.seen.as_ref().map(|seen| seen.end.0))?;
        map.serialize_entry("gaps", &self.gaps)?;
        map.end()
    }
}
