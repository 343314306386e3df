//! The model: each batch that was sent, what its sender was promised, and what may have removed it.
//!
//! A write enters the ledger before its call, and a removal counts as possible from its start. So the ledger is right
//! at every moment, also in the middle of a call.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::RangeInclusive;

use crate::scheduler::START;

pub(super) const PARTITIONS: usize = 2;
pub(super) const NOW_MS: i64 = START.as_millis() as i64;
/// The prepared records are twice as old, and the others a few seconds.
pub(super) const RETENTION_MS: i64 = 3_600_000;
/// The last digits of a record's timestamp are its serial number. A marker has no other field for that.
const SERIALS_MAX: i64 = 1000;

#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    /// By serial number.
    pub(super) writes: Vec<Write>,
    /// The number of writes from before the first operation, once that has started.
    pub(super) prepared: Option<usize>,
    pub(super) ownership: Ownership,
    /// By partition, the highest log start offset that was asked for.
    pub(super) start_max: [i64; PARTITIONS],
    /// Whether a compaction pass may have started.
    pub(super) may_be_compacted: bool,
    /// The partition and the first offset of each removal in progress.
    removals: Vec<(usize, i64)>,
    /// The leader epoch of new batches.
    pub(super) epoch: i32,
    /// Whether a batch may have followed one with a newer epoch, which rewrites the epochs as in Kafka.
    pub(super) has_stale_epoch: bool,
    /// By partition, the deletions that have begun and not succeeded.
    pub(super) unfinished_deletions: [usize; PARTITIONS],
    /// Whether the disk was full, after which a log may go without its manifest.
    pub(super) was_full: bool,
    /// Whether a sync has failed. The page cache may then have bytes that no later sync writes.
    pub(super) has_failed_sync: bool,
    pub(super) publishing: [Publishing; PARTITIONS],
}

/// The calls that decide which records of a bare log are visible after a crash.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Publishing {
    /// The calls that have begun, and those of them that have ended. A call promises something only if none overlaps it.
    begun: usize,
    ended: usize,
    /// Whether `sync_and_publish` was ever called.
    was_unreplicated: bool,
    /// Whether the log has got replicas since, so that new records must wait for them.
    hides_new_writes: bool,
}

/// The kinds of those calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Publisher {
    SyncAndPublish,
    /// It sets the high watermark, or appends as a follower.
    Replicas,
    Removal,
}

/// Where a write must be after a crash, if the log has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Place {
    Anywhere,
    BelowHighWatermark,
    AboveHighWatermark,
    BelowLogStart,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) partition: usize,
    pub(super) content: Content,
    /// The number of the handle that took it.
    pub(super) handle: usize,
    /// Known once the call has returned `Ok`.
    pub(super) offsets: Option<RangeInclusive<i64>>,
    pub(super) is_in_call: bool,
    pub(super) has_pending_ticket: bool,
    pub(super) survives: Survives,
    pub(super) removal: Removal,
    pub(super) place: Place,
    /// Whether a call that has raised the log start offset past it has succeeded.
    pub(super) is_deleted: bool,
    /// The lowest offset of the removals that have run during its call or since.
    overlapped: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Plain {
        key: u8,
    },
    Transactional {
        key: u8,
        producer: i64,
    },
    Marker {
        producer: i64,
    },
    /// One of the two records of a store's commit. `partner` is the serial number of the other.
    Committed {
        key: u8,
        partner: usize,
    },
}

/// What the directory must say about its owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Ownership {
    /// It is new or from an earlier release, and no open has returned since.
    #[default]
    Unrecorded,
    Recorded,
    /// No open has returned since Kafka had it, so the next one adopts it.
    Kafkas,
    Adopted,
}

/// The worst crash that a write was promised to survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Survives {
    Nothing,
    Kill,
    PowerLoss,
}

/// Whether a truncation, a reset or the deletion of its partition has removed a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Removal {
    None,
    Possible,
    Certain,
}

pub(super) fn commits(producer: i64) -> bool {
    producer % 2 == 1
}

/// Returns `None` for a marker that a store has written.
pub(super) fn serial_of(timestamp: i64) -> Option<usize> {
    (timestamp < NOW_MS).then_some((timestamp % SERIALS_MAX) as usize)
}

impl Content {
    /// The key, if a `read_committed` reader is meant to see the record.
    pub(super) fn visible_key(self) -> Option<u8> {
        match self {
            Self::Plain { key } | Self::Committed { key, .. } => Some(key),
            Self::Transactional { key, producer } => commits(producer).then_some(key),
            Self::Marker { .. } => None,
        }
    }

    pub(super) fn is_aborted(self) -> bool {
        matches!(self, Self::Transactional { producer, .. } if !commits(producer))
    }
}

impl Write {
    pub(super) fn last_offset(&self) -> Option<i64> {
        self.offsets.as_ref().map(|offsets| *offsets.end())
    }

    pub(super) fn has_met_removal(&self) -> bool {
        self.overlapped < i64::MAX
    }

    pub(super) fn promise(&mut self, survives: Survives) {
        self.survives = self.survives.max(survives);
    }
}

impl Ledger {
    /// Adds a write before its call, and returns its serial number.
    pub(super) fn begin_write(&mut self, partition: usize, handle: usize, content: Content) -> usize {
        let removals = self.removals.iter().filter(|(other, _)| *other == partition);
        let is_hidden = self.publishing[partition].hides_new_writes;
        self.writes.push(Write {
            partition,
            content,
            handle,
            offsets: None,
            is_in_call: true,
            has_pending_ticket: false,
            survives: Survives::Nothing,
            removal: Removal::None,
            place: if is_hidden { Place::AboveHighWatermark } else { Place::Anywhere },
            is_deleted: false,
            overlapped: removals.map(|(_, from)| *from).min().unwrap_or(i64::MAX),
        });
        self.writes.len() - 1
    }

    /// `offsets` is `None` if the call has failed.
    pub(super) fn end_write(&mut self, serial: usize, offsets: Option<RangeInclusive<i64>>) {
        let write = &mut self.writes[serial];
        write.is_in_call = false;
        write.offsets = offsets;
        if write.last_offset().is_some_and(|last| last >= write.overlapped) {
            write.removal = write.removal.max(Removal::Possible);
        }
    }

    pub(super) fn timestamp_of(&self, serial: usize) -> i64 {
        let is_prepared = self.prepared.is_none_or(|count| serial < count);
        let age_ms = if is_prepared { 2 * RETENTION_MS } else { 10 * SERIALS_MAX };
        NOW_MS - age_ms + serial as i64
    }

    /// A key that no write has. It is no letter.
    pub(super) fn new_key(&self) -> u8 {
        u8::try_from(128 + self.writes.len()).expect("a short schedule")
    }

    pub(super) fn is_disowned(&self) -> bool {
        matches!(self.ownership, Ownership::Unrecorded | Ownership::Kafkas)
    }

    /// Notes that an open has returned.
    pub(super) fn end_open(&mut self) {
        self.ownership = match self.ownership {
            Ownership::Unrecorded | Ownership::Recorded => Ownership::Recorded,
            Ownership::Kafkas | Ownership::Adopted => Ownership::Adopted,
        };
    }

    pub(super) fn start_epoch(&mut self) {
        self.has_stale_epoch |= self.writes.iter().any(|write| write.is_in_call);
        self.epoch += 1;
    }

    /// The serial numbers of the writes whose calls have succeeded, and that `is_wanted` accepts.
    pub(super) fn appended(&self, is_wanted: impl Fn(&Write) -> bool) -> Vec<usize> {
        let is_listed =
            |serial: &usize| self.writes[*serial].offsets.is_some() && is_wanted(&self.writes[*serial]);
        (0..self.writes.len()).filter(is_listed).collect()
    }

    /// Notes that a call starts to remove the batches from offset `from` on. Returns those that it must remove.
    pub(super) fn begin_removal(&mut self, partition: usize, from: i64) -> Vec<usize> {
        // Another removal may have taken a write already, or may still fail to.
        let doomed = self.appended(|write| {
            write.partition == partition
                && write.last_offset() >= Some(from)
                && write.removal == Removal::None
        });
        self.removals.push((partition, from));
        for write in self.writes.iter_mut().filter(|write| write.partition == partition) {
            write.overlapped = write.overlapped.min(from);
            if write.last_offset().is_none_or(|last| last >= from) && !write.is_in_call {
                write.removal = write.removal.max(Removal::Possible);
            }
        }
        doomed
    }

    /// `removed` is the result of [`begin_removal`](Self::begin_removal) if the call has succeeded, and otherwise empty.
    pub(super) fn end_removal(&mut self, partition: usize, from: i64, removed: &[usize]) {
        let position = self.removals.iter().position(|removal| *removal == (partition, from));
        self.removals.remove(position.expect("a removal in progress"));
        removed.iter().for_each(|serial| self.writes[*serial].removal = Removal::Certain);
    }

    /// Notes the start of a call, and withdraws the promises that it may break. Returns the value for
    /// [`end_publishing`](Self::end_publishing).
    pub(super) fn begin_publishing(&mut self, partition: usize, call: Publisher) -> usize {
        for write in self.writes.iter_mut().filter(|write| write.partition == partition) {
            let stays = match write.place {
                Place::BelowHighWatermark => call == Publisher::SyncAndPublish,
                Place::BelowLogStart => call != Publisher::Removal,
                Place::Anywhere | Place::AboveHighWatermark => false,
            };
            if !stays {
                write.place = Place::Anywhere;
            }
            write.is_deleted &= call != Publisher::Removal;
        }

        let calls = &mut self.publishing[partition];
        calls.was_unreplicated |= call == Publisher::SyncAndPublish;
        calls.hides_new_writes = false;
        calls.begun += 1;
        calls.ended
    }

    /// Notes the end of that call. Returns whether it has succeeded alone, and so has made its promise.
    pub(super) fn end_publishing(
        &mut self,
        partition: usize,
        call: Publisher,
        ended_before: usize,
        is_ok: bool,
    ) -> bool {
        let calls = &mut self.publishing[partition];
        calls.ended += 1;
        let has_promised = is_ok && calls.begun == ended_before + 1;
        calls.hides_new_writes = has_promised && call == Publisher::Replicas && calls.was_unreplicated;
        has_promised
    }

    /// A hash of what the ledger demands after a crash of this kind.
    pub(super) fn demands(&self, crash: Survives) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (serial, write) in self.writes.iter().enumerate() {
            let is_needed = write.survives >= crash && write.removal == Removal::None;
            if is_needed || write.removal == Removal::Certain {
                (serial, write.last_offset(), write.removal).hash(&mut hasher);
            }
            if write.place != Place::Anywhere {
                (serial, write.last_offset(), write.place).hash(&mut hasher);
            }
        }
        (self.start_max, self.has_stale_epoch, self.unfinished_deletions, self.was_full).hash(&mut hasher);
        (self.may_be_compacted, self.ownership).hash(&mut hasher);
        hasher.finish()
    }
}
