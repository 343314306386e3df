//! The fast path for the two kinds of batches that coordinators write: one record, or only tombstones.
//!
//! Checking one batch after another mispredicts about twice per batch: at the end of the CRC loop and at the end of
//! the topic loop. So a group of batches that fits the L1 cache is checked in three passes:
//!
//! 1. framing, offsets and keys, in log order;
//! 2. checksums, ordered by batch size;
//! 3. values, ordered by number of topics.
//!
//! The fast path reports no errors. It leaves whatever it does not accept to the slow path.

use std::ops::{Range, RangeInclusive};

use crate::batch::{
    BatchFrame, CRC_START, Compression, HEADER_LEN, SingleRecord, has_valid_crc, read_varint, read_varlong,
    short_varint, single_record_unverified,
};
use crate::hash::IdHasher;
use crate::machine::cpu::{Cpu, Work};
use crate::machine::prefetch::{prefetch_ahead, prefetch_at};
use crate::map::{Candidate, IdShape, Mark, Newest};
use crate::transaction_log::{Value, peek_state, plain_state};

/// Bytes after which a group ends. A batch has at least 72 bytes, so a group has fewer than [`GROUP`] batches.
const GROUP_BYTES: usize = 24 << 10;
const GROUP: usize = 512;
const CLASSES: usize = 32;

/// Bytes of a segment, and where their records go.
pub(super) struct Input<'a> {
    pub(super) window: &'a [u8],
    /// Address of the window's first byte.
    pub(super) address: u64,
    pub(super) hasher: &'a IdHasher,
    pub(super) candidates: &'a mut Vec<Candidate>,
}

impl Input<'_> {
    /// Adds a candidate if the key has version 0 and is exactly one id in valid UTF-8.
    #[inline(always)]
    fn push(&mut self, cpu: impl Cpu, key_at: usize, key_len: usize, at: usize, mark: Mark) -> Option<()> {
        let (head, id) = self.window.get(key_at..)?.split_first_chunk()?;
        let len = u32::from_be_bytes(*head) as usize;
        if len + 4 != key_len {
            return None;
        }
        let (hash, is_ascii) = self.hasher.hash_prefix(cpu, id, len);
        if !is_ascii && !is_utf8(id, len) {
            return None;
        }
        let newest = Newest::new(self.address + at as u64, mark);
        self.candidates.push(Candidate {
            hash,
            newest,
            id_at: key_at as u32 + 4,
            id: IdShape::new(len, false),
        });
        Some(())
    }
}

#[cold]
fn is_utf8(bytes: &[u8], len: usize) -> bool {
    bytes.get(..len).is_some_and(|id| str::from_utf8(id).is_ok())
}

/// Byte ranges sorted into classes, as one linked list per class.
#[derive(Debug)]
pub(super) struct ByClass {
    /// The last item of each class. Items are numbered from 1.
    heads: [u32; CLASSES],
    /// Start, end, and the previous item of the class.
    items: [[u32; 3]; GROUP],
}

impl Default for ByClass {
    fn default() -> Self {
        Self { heads: [0; CLASSES], items: [[0; 3]; GROUP] }
    }
}

impl ByClass {
    #[inline(always)]
    fn push(&mut self, item: usize, class: usize, start: usize, len: usize) {
        let previous = std::mem::replace(&mut self.heads[class % CLASSES], item as u32);
        self.items[item % GROUP] = [start as u32, (start + len) as u32, previous];
    }

    /// Visits and removes all ranges, class by class.
    #[inline(always)]
    fn drain(&mut self, mut visit: impl FnMut(Range<usize>)) {
        for head in &mut self.heads {
            let mut item = std::mem::take(head);
            while item != 0 {
                let [start, end, previous] = self.items[item as usize % GROUP];
                visit(start as usize..end as usize);
                item = previous;
            }
        }
    }
}

/// Reads one group of single-record batches.
pub(super) struct ReadGroup<'a> {
    pub(super) input: Input<'a>,
    /// The positions in the window at which a batch may start. The first one is at the start.
    pub(super) positions: Range<usize>,
    /// The permitted offsets, below `i64::MAX`. Gaps are counted from the start.
    pub(super) offsets: RangeInclusive<i64>,
    pub(super) lists: &'a mut [ByClass; 2],
}

/// The result of [`ReadGroup`].
#[derive(Debug, Default)]
pub(super) struct Group {
    /// The position after the last batch.
    pub(super) end: usize,
    /// A checksum or value is wrong. No candidate was added, and the counts do not apply.
    pub(super) is_corrupt: bool,
    pub(super) batches: usize,
    pub(super) tombstones: u64,
    pub(super) odd_values: u64,
    pub(super) gaps: u64,
    /// The offset after the last batch, and the one after the batch before it.
    pub(super) next_offsets: [i64; 2],
}

impl Work for ReadGroup<'_> {
    type Output = Group;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Group {
        let Self { mut input, positions, offsets, lists: [batches, values] } = self;
        let (window, first) = (input.window, input.candidates.len());
        let until = positions.end.min(positions.start + GROUP_BYTES);
        let mut group =
            Group { end: positions.start, next_offsets: [*offsets.start(); 2], ..Group::default() };
        while group.end < until {
            let (at, expected) = (group.end, group.next_offsets[0]);
            // The next group streams into the cache while this one is checked.
            prefetch_ahead(window, at + GROUP_BYTES);
            let Some(record) = single_record_unverified(&window[at..], cpu) else { break };
            let SingleRecord { size, offset, key: (key_at, key_len), value } = record;
            if offset < expected || offset > *offsets.end() {
                break;
            }
            let item = group.batches + 1;
            let mark = match value {
                None => Mark::Tombstone,
                Some((value_at, len)) => {
                    let value = window.get(at + value_at..at + value_at + len);
                    let Some((state, class)) = value.and_then(peek_state) else { break };
                    values.push(item, class, at + value_at, len);
                    Mark::State(state)
                }
            };
            if input.push(cpu, at + key_at, key_len, at, mark).is_none() {
                // The slow path validates this value.
                let previous = values.items[item % GROUP][2];
                values
                    .heads
                    .iter_mut()
                    .filter(|head| **head == item as u32)
                    .for_each(|head| *head = previous);
                break;
            }
            batches.push(item, (size - CRC_START) / 16, at, size);
            group.batches = item;
            group.tombstones += u64::from(mark == Mark::Tombstone);
            group.gaps += u64::from(offset != expected);
            group.next_offsets = [offset + 1, expected];
            group.end += size;
        }
        if group.batches == 0 {
            return group;
        }
        batches.drain(
            #[inline(always)]
            |batch| {
                let mut line = batch.start + 256;
                while line < batch.end {
                    prefetch_at(window, line + GROUP_BYTES);
                    line += 64;
                }
                group.is_corrupt |= !has_valid_crc(&window[batch], cpu);
            },
        );
        values.drain(
            #[inline(always)]
            |value| {
                let value = &window[value];
                if plain_state(value).is_none() {
                    match has_warnings(value) {
                        Some(is_odd) => group.odd_values += u64::from(is_odd),
                        None => group.is_corrupt = true,
                    }
                }
            },
        );
        if group.is_corrupt {
            input.candidates.truncate(first);
        }
        group
    }
}

/// Validates an uncommon value with the full parser. `None` if it is invalid.
#[cold]
fn has_warnings(value: &[u8]) -> Option<bool> {
    let Ok(Value::Known(fields)) = Value::parse(value) else { return None };
    fields.transaction().ok().map(|_| !fields.warnings.is_empty())
}

/// Reads the records of a verified batch if all are tombstones, as id expiry writes them. Otherwise returns false and
/// adds no candidate.
pub(super) struct ReadTombstones<'a> {
    pub(super) input: Input<'a>,
    pub(super) frame: &'a BatchFrame<'a>,
    /// Position of the batch in the window.
    pub(super) at: usize,
}

impl Work for ReadTombstones<'_> {
    type Output = bool;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> bool {
        let first = self.input.candidates.len();
        let is_read = self.frame.compression() == Ok(Compression::None) && self.read(cpu).is_some();
        if !is_read {
            self.input.candidates.truncate(first);
        }
        is_read
    }
}

impl ReadTombstones<'_> {
    #[inline(always)]
    fn read(&mut self, cpu: impl Cpu) -> Option<()> {
        let bytes = self.input.window.get(..self.at + self.frame.size())?;
        let last_delta = self.frame.last_offset().0.checked_sub(self.frame.base_offset().0)?;
        let (mut at, mut next_delta) = (self.at + HEADER_LEN, 0);
        for _ in 0..self.frame.records_count() {
            prefetch_at(bytes, at + GROUP_BYTES);
            let (record_len, body_at) = short_varint(bytes, at)?;
            // Any attributes and timestamp delta are valid.
            let mut rest = bytes.get(body_at + 1..)?;
            read_varlong(&mut rest)?;
            let delta = i64::from(read_varint(&mut rest)?);
            let (key_len, key_at) = short_varint(bytes, bytes.len() - rest.len())?;
            let end = body_at + record_len / 2;
            // Zigzag-encoded lengths of at most two bytes; then a null value and no headers.
            if (record_len | key_len) & !0x3ffe != 0
                || !(next_delta..=last_delta).contains(&delta)
                || bytes.get(key_at + key_len / 2..end)? != [1, 0]
            {
                return None;
            }
            self.input.push(cpu, key_at, key_len / 2, at - HEADER_LEN, Mark::BatchedTombstone)?;
            (at, next_delta) = (end, delta + 1);
        }
        (at == bytes.len()).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, BatchFrame, CRC_START, Decompressor, Limits, NewRecord};
    use crate::machine::cpu::CpuKind;
    use crate::map::IdBytes;
    use crate::transaction_log::{
        Key, TopicPartitions, TransactionMetadata, TransactionState, Value, ValueVersion, encode_key,
    };
    use crate::types::{Offset, ProducerId};

    /// The id and mark of each record, the size of the batch, and whether a value has warnings.
    type Parsed = (Vec<(Vec<u8>, Mark)>, usize, bool);

    fn fast_path(hasher: &IdHasher, lists: &mut [ByClass; 2], window: &[u8]) -> Option<Parsed> {
        let mut candidates = Vec::new();
        let input = Input { window, address: 0, hasher, candidates: &mut candidates };
        let group = hasher.cpu().run(ReadGroup { input, positions: 0..1, offsets: 0..=i64::MAX - 1, lists });
        let mut size = group.end;
        if candidates.is_empty() {
            let frame = &BatchFrame::parse(window).ok()?.0;
            frame.verify().ok().filter(|_| frame.records_count() > 1 && !frame.is_control())?;
            let input = Input { window, address: 0, hasher, candidates: &mut candidates };
            size = hasher.cpu().run(ReadTombstones { input, frame, at: 0 }).then_some(frame.size())?;
        } else {
            assert_eq!(group.next_offsets, [i64::from_be_bytes(*window.first_chunk()?) + 1, 0]);
        }
        let ids = IdBytes { window, extra: &[] };
        let records = candidates.iter().map(|found| (ids.id(found).to_vec(), found.newest.mark()));
        Some((records.collect(), size, group.odd_values > 0))
    }

    fn slow_path(bytes: &[u8]) -> Option<Parsed> {
        let (frame, _) = BatchFrame::parse(bytes).ok()?;
        let batch = frame.verify().ok().filter(|_| !frame.is_control())?;
        let (mut found, mut is_odd, mut next) = (Vec::new(), false, frame.base_offset());
        for record in batch.records(&mut Decompressor::new(), &Limits::default()).ok()? {
            let record =
                record.ok().filter(|record| (next..=frame.last_offset()).contains(&record.offset))?;
            next = record.offset.next();
            let Ok(Key::TransactionalId(id)) = Key::parse(record.key?) else { return None };
            let mark = match record.value.map(Value::parse) {
                None if frame.records_count() > 1 => Mark::BatchedTombstone,
                None => Mark::Tombstone,
                Some(Ok(Value::Known(fields))) => {
                    is_odd |= !fields.warnings.is_empty();
                    Mark::State(fields.transaction().ok()?.state())
                }
                Some(_) => return None,
            };
            found.push((str::from_utf8(id).ok()?.into(), mark));
        }
        (found.len() > 1 || frame.last_offset() == frame.base_offset()).then_some((
            found,
            frame.size(),
            is_odd,
        ))
    }

    fn batch(id: &[u8], topics: &[&str], state: Option<TransactionState>, version: ValueVersion) -> Vec<u8> {
        let (mut key, mut value) = (Vec::new(), Vec::new());
        encode_key(id, &mut key).unwrap();
        if let Some(state) = state {
            let topic = |topic: &&str| TopicPartitions {
                topic: topic.as_bytes().to_vec(),
                partition_ids: vec![0, 1],
                unknown_tagged_fields: Vec::new(),
            };
            let metadata = TransactionMetadata {
                producer_id: ProducerId(9),
                producer_epoch: 1,
                transaction_timeout_ms: 60_000,
                state,
                partitions: (state != TransactionState::Empty).then(|| topics.iter().map(topic).collect()),
                last_update_timestamp_ms: 1_700_000_000_000,
                start_timestamp_ms: 1_700_000_000_000,
                previous_producer_id: ProducerId::NONE,
                next_producer_id: ProducerId::NONE,
                next_producer_epoch: -1,
                client_transaction_version: if version == ValueVersion::V1 { 2 } else { 0 },
                unknown_tagged_fields: Vec::new(),
            };
            metadata.encode(version, &mut value).unwrap();
        }
        let mut builder = BatchBuilder::new(Offset(77));
        let value = state.is_some().then_some(&value[..]);
        builder.push(&NewRecord { timestamp: 5, key: Some(&key), value, headers: &[] }).unwrap();
        builder.leader_epoch(3).build().unwrap()
    }

    fn samples() -> Vec<Vec<u8>> {
        let mut samples = Vec::new();
        let long = "long".repeat(30);
        for id in [&b""[..], b"a", b"payments-service-3", &[b'x'; 59], &[b'x'; 60], &[b'x'; 61], &[b'y'; 300]]
        {
            for version in [ValueVersion::V0, ValueVersion::V1] {
                let states = [None, Some(TransactionState::Empty), Some(TransactionState::CompleteCommit)];
                samples.extend(states.map(|state| batch(id, &[], state, version)));
                samples.push(batch(id, &["orders", "b"], Some(TransactionState::Ongoing), version));
                samples.push(batch(id, &[&long], Some(TransactionState::PrepareAbort), version));
            }
        }
        let mut tombstones = BatchBuilder::new(Offset(77));
        for (timestamp, id) in [(5, "a"), (700, "käse"), (5, &long[..]), (5, "")] {
            let mut key = Vec::new();
            encode_key(id.as_bytes(), &mut key).unwrap();
            tombstones.push(&NewRecord { timestamp, key: Some(&key), ..NewRecord::default() }).unwrap();
        }
        samples.push(tombstones.build().unwrap());
        samples.push(batch(
            "käse".as_bytes(),
            &[&"t".repeat(130)],
            Some(TransactionState::Ongoing),
            ValueVersion::V1,
        ));
        samples
    }

    /// As bytes lie in a log: more follows.
    fn followed(batch: &[u8]) -> Vec<u8> {
        [batch, &[0x5a; 100]].concat()
    }

    /// Returns whether the fast path accepts a batch. If so, it must agree with the slow path.
    fn oracle() -> impl FnMut(&[u8]) -> bool {
        let hashers: Vec<_> = CpuKind::all().into_iter().map(|cpu| IdHasher::new(false, cpu)).collect();
        let mut lists = Default::default();
        move |bytes| {
            let found = fast_path(&hashers[0], &mut lists, bytes);
            assert!(found.is_none() || found == slow_path(bytes), "{found:?}: {bytes:02x?}");
            assert!(hashers[1..].iter().all(|hasher| fast_path(hasher, &mut lists, bytes) == found));
            found.is_some()
        }
    }

    #[test]
    fn what_coordinators_write_is_accepted() {
        let mut accepts = oracle();
        for sample in samples() {
            assert!(accepts(&followed(&sample)), "{sample:02x?}");
            // Where nothing follows, the long way is taken.
            accepts(&sample);
        }
    }

    /// Every byte of every sample changed under a right checksum, and every cut.
    #[test]
    fn whatever_is_accepted_equals_the_slow_path() {
        let mut accepts = oracle();
        let (step, every) = if cfg!(miri) { (101, 17) } else { (1, 1) };
        let mut accepted = 0;
        for sample in samples().iter().step_by(every) {
            for at in (0..sample.len()).step_by(every) {
                let flips = (0..8).map(|bit| sample[at] ^ 1 << bit);
                for byte in flips.chain([0, 1, 2, 0x7f, 0x80, 0x81, 0xff]).step_by(step) {
                    let mut changed = followed(sample);
                    changed[at] = byte;
                    let crc = crc32c::crc32c(&changed[CRC_START..sample.len()]);
                    if !(17..CRC_START).contains(&at) {
                        changed[17..CRC_START].copy_from_slice(&crc.to_be_bytes());
                    }
                    accepted += usize::from(accepts(&changed));
                }
                accepts(&sample[..at]);
            }
        }
        assert!(accepted > 100, "{accepted} changed batches were accepted");
    }
}
