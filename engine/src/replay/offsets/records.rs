//! Reads the batches of `__consumer_offsets` into updates. This file has the slow path, which reads any batch, and the
//! implementation of [`Candidates`], through which the scan calls both it and the [fast path](super::fast_path).
//!
//! The hash table has three kinds of keys, all in Kafka's format:
//!
//! | key | value | deleted by |
//! |---|---|---|
//! | the key of an offset commit, as record type 1 | the commit | its tombstone |
//! | the key of a classic group, used for a group of any type | the record type, and the metadata if the group is classic | the tombstone of the group |
//! | the key of a member, in the other types of group | empty | its tombstone |
//!
//! Keys that differ only in their last four bits share a [row](super::row). That suits offset commits, whose keys end
//! with the partition. The other two kinds have [`OWN_ROW`] appended, so that each key gets a row of its own.

use std::ops::Range;

use super::candidates::OffsetCandidates;
use super::fast_path::ReadOffsetBatches;
use super::row::hash_key;
use super::transactions::ProducerEvent;
use super::update::{Effect, Update};
use crate::format::batch::{Batch, ControlRecord, Record};
use crate::format::error::Reason;
use crate::format::offsets_log::tables::group_record;
use crate::format::offsets_log::{
    ClassicGroup, FormatError, GroupType, Key, OffsetCommit, OffsetKey, encode_group_key,
};
use crate::format::transaction_log::decode_utf8;
use crate::format::types::{Offset, ProducerId};
use crate::replay::scan::stats::UnknownKind;
use crate::replay::scan::{
    BatchFailure, BatchScanner, Candidates, FastRead, ScanError, ScanWindow, SegmentContext,
};
use crate::sys::hash::IdHasher;

/// The record types of the members of consumer, share and streams groups.
const MEMBER_RECORDS: [i16; 3] = [5, 10, 19];

/// With this many [held](super::transactions) updates, copying them costs more than a short [step](crate::replay::scan) saves.
/// It is about a twentieth of a short step's records.
const HELD_UPDATES_MAX: usize = 128;
/// The size of a short step of the scan.
const SHORT_STEP_BYTES: usize = 256 << 10;

/// The size of the record type, with which every key starts.
const RECORD_TYPE_BYTES: usize = 2;

/// The last byte of a key that has no partition. The whole key then names a [row](super::row), with its value in the
/// first column.
pub(super) const OWN_ROW: u8 = 0;

/// Whether a record about a group decides its type or deletes it, and so replaces any classic metadata. Any value
/// decides the type. A tombstone deletes the group only if its record type is the main one for that type of group.
pub(crate) fn replaces_group(record_type: i16, value: Option<&[u8]>) -> bool {
    value.is_some() || GroupType::of_record(record_type).map(GroupType::main_record) == Some(record_type)
}

impl OffsetCandidates {
    /// Copies a key and a value to `self.copied`, and returns their update. `write_key` appends the key. The value is
    /// given in two parts, which are concatenated, or is `None` for a tombstone.
    fn copy(
        &mut self,
        hasher: &IdHasher,
        offset: Offset,
        write_key: impl FnOnce(&mut Vec<u8>) -> Result<(), FormatError>,
        value: Option<[&[u8]; 2]>,
    ) -> Result<Update, ScanError> {
        let key_at = self.copied.len();
        // Encoding can fail, because replacing malformed UTF-8 makes a name up to three times as long.
        write_key(&mut self.copied).map_err(|fault| undecodable(offset, "key", fault))?;
        let value_at = self.copied.len();
        value.into_iter().flatten().for_each(|part| self.copied.extend_from_slice(part));
        if u32::try_from(self.copied.len()).is_err() {
            return Err(ScanError::Unsupported("more than 4 GiB of records in one batch".to_owned()));
        }

        Ok(Update {
            hash: hash_key(hasher, &self.copied[key_at..value_at]),
            offset,
            key_at: key_at as u32,
            key_len: (value_at - key_at) as u32,
            value_len: (self.copied.len() - value_at) as u32,
            gap: 0,
            last_byte: self.copied[value_at - 1],
            is_copied: true,
            effect: if value.is_some() { Effect::Commit } else { Effect::Delete },
        })
    }
}

/// The error for a record whose `part`, the key or the value, cannot be decoded.
fn undecodable(offset: Offset, part: &'static str, fault: FormatError) -> ScanError {
    match fault {
        FormatError::Version(version) => ScanError::UnknownVersion(format!(
            "the value of the record at offset {offset} has version {version}, which Kafka 4.4 does not define"
        )),
        _ => Reason::GroupRecord { offset, part, fault }.into(),
    }
}

/// Checks that a load can read a record. `stored` is the bytes of its key, and `key` is their parsed form. An error
/// names the part that is invalid.
pub(crate) fn check_record(
    key: Key<'_>,
    stored: &[u8],
    value: Option<&[u8]>,
) -> Result<(), (&'static str, FormatError)> {
    let bad_value = |fault| ("value", fault);
    match key {
        Key::Offset(_) => value.map_or(Ok(()), OffsetCommit::check).map_err(bad_value),
        Key::Group { record_type, .. } => {
            let Some((key_table, value_table)) = group_record(record_type) else { return Ok(()) };
            let key_version = 0;
            key_table
                .visit(key_version, &stored[RECORD_TYPE_BYTES..], &mut ())
                .map_err(|fault| ("key", fault))?;
            let check = |value| match GroupType::of_record(record_type) {
                // Parse a classic group fully, because the map decodes it later and must not fail then.
                Some(GroupType::Classic) => ClassicGroup::parse(value).map(drop),
                _ => value_table.check_value(value),
            };
            value.map_or(Ok(()), check).map_err(bad_value)
        }
        Key::Unknown { .. } => Ok(()),
    }
}

/// Validates a record, and adds its updates with copies of its key and value.
fn read_record(scan: &mut BatchScanner<'_, OffsetCandidates>, record: &Record<'_>) -> Result<(), ScanError> {
    let offset = record.offset;
    let value = record.value;
    let found = &mut scan.found;
    let stored = record.key.ok_or(Reason::NullKey(offset))?;
    let key = Key::parse(stored).map_err(|fault| undecodable(offset, "key", fault))?;
    check_record(key, stored, value).map_err(|(part, fault)| undecodable(offset, part, fault))?;

    match key {
        Key::Offset(OffsetKey { group, topic, partition }) => {
            // Encode the key again, as record type 1 and with valid UTF-8, so that equal keys have equal bytes.
            let group = decode_utf8(group);
            let topic = decode_utf8(topic);
            let key = OffsetKey { group: group.as_bytes(), topic: topic.as_bytes(), partition };
            let parts: Option<[&[u8]; 2]> = value.map(|value| [value, &[]]);
            let update = found.copy(scan.hasher, offset, |out| key.encode(out), parts)?;
            found.updates.push(update);
        }
        Key::Group { record_type, group } => {
            read_group_record(found, scan.hasher, record, stored, record_type, group)?;
        }
        Key::Unknown { record_type } => {
            scan.note_unknown(offset, UnknownKind::Key(record_type));
            return Ok(());
        }
    }

    scan.stats.tombstones += u64::from(value.is_none());
    Ok(())
}

/// Adds the updates of a valid record about a group: at most one for the group, and one for a member. `stored` is the
/// bytes of its key, from which `record_type` and `group` were parsed.
#[inline(always)]
fn read_group_record(
    found: &mut OffsetCandidates,
    hasher: &IdHasher,
    record: &Record<'_>,
    stored: &[u8],
    record_type: i16,
    group: &[u8],
) -> Result<(), ScanError> {
    let offset = record.offset;
    let value = record.value;
    let group_type = GroupType::of_record(record_type);

    if replaces_group(record_type, value) {
        let write_key = |out: &mut Vec<u8>| {
            encode_group_key(decode_utf8(group).as_bytes(), out)?;
            out.push(OWN_ROW);
            Ok(())
        };
        // The stored value is the record type, followed by the metadata if the group is classic.
        let is_classic = group_type == Some(GroupType::Classic);
        let parts = value.map(|value| {
            let metadata: &[u8] = if is_classic { value } else { &[] };
            [&stored[..RECORD_TYPE_BYTES], metadata]
        });
        let update = found.copy(hasher, offset, write_key, parts)?;
        found.group_updates.push(update);
    }

    if MEMBER_RECORDS.contains(&record_type) {
        let write_key = |out: &mut Vec<u8>| {
            out.extend_from_slice(stored);
            out.push(OWN_ROW);
            Ok(())
        };
        // Members are only counted, so the stored value is empty.
        let parts: Option<[&[u8]; 2]> = value.map(|_| Default::default());
        let update = found.copy(hasher, offset, write_key, parts)?;
        found.group_updates.push(update);
    }

    found.group_records += 1;
    Ok(())
}

/// Adds the event for a control record, if that record is a transaction marker.
fn read_control_record(
    found: &mut OffsetCandidates,
    producer_id: ProducerId,
    record: &Record<'_>,
) -> Result<(), ScanError> {
    let control = ControlRecord::parse(record)
        .map_err(|fault| Reason::Records(format!("the record at offset {}: {fault}", record.offset)))?;
    if let Some(marker) = control.marker {
        found.events.push(ProducerEvent::Marker { producer_id, committed: marker.committed });
    }
    Ok(())
}

impl Candidates for OffsetCandidates {
    /// The size of a [step](crate::replay::scan) of the scan, in bytes. A short step keeps its records in the L2 cache until
    /// they are applied. But the end of each step copies the commits of all open transactions. If those are many, it is
    /// faster to scan the whole range that the thread has claimed in one step.
    fn step_bytes(&self) -> usize {
        if self.ended.copies.updates.len() < HELD_UPDATES_MAX { SHORT_STEP_BYTES } else { usize::MAX }
    }

    fn read_fast(
        scan: &mut BatchScanner<'_, Self>,
        segment: &SegmentContext<'_>,
        window: ScanWindow<'_>,
        positions: Range<usize>,
    ) -> FastRead {
        // The offsets of a segment are at most `i32::MAX` above its base offset.
        let last_offset = Offset(segment.base_offset.0.saturating_add(i32::MAX.into()));
        scan.config.cpu.run(ReadOffsetBatches { scan, window: window.log(), positions, last_offset })
    }

    fn read_batch(
        scan: &mut BatchScanner<'_, Self>,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        _: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure> {
        let frame = batch.frame();
        let found = &scan.found;
        let updates_before = found.updates.len();
        let group_updates_before = found.group_updates.len();
        let events_before = found.events.len();
        let group_records_before = found.group_records;

        let read = scan.each_record(batch, segment, position, |scan, record| {
            let read = if frame.is_control() {
                read_control_record(&mut scan.found, frame.producer_id(), record)
            } else {
                read_record(scan, record)
            };
            // A failure can name the record in question, but this log provides no names.
            let record_name = None;
            read.map_err(|fault| (fault, record_name))
        });

        // A batch with an error adds nothing.
        let found = &mut scan.found;
        match read {
            Ok(()) if frame.is_control() => scan.stats.control_batches += 1,
            Ok(()) => found.end_batch(frame, updates_before),
            Err(_) => {
                found.updates.truncate(updates_before);
                found.group_updates.truncate(group_updates_before);
                found.events.truncate(events_before);
                found.group_records = group_records_before;
            }
        }
        read
    }

    fn len(&self) -> usize {
        self.updates.len() + self.group_updates.len() + self.events.len()
    }

    fn is_full(&self) -> bool {
        self.copied.len() >= Self::COPIED_BYTES_MAX
    }

    fn clear(&mut self) {
        self.updates.clear();
        self.runs.clear();
        self.group_updates.clear();
        self.copied.clear();
        self.events.clear();
        self.group_records = 0;
    }
}
