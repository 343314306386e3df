//! The fast path for the two kinds of batches that coordinators write: one record, or only tombstones.
//!
//! Checking one batch after another waits for the CRC instruction's latency and mispredicts the end of the CRC loop.
//! So a group of batches that fits the L1 cache is checked in five loops:
//!
//! 1. headers and offsets, in log order, which also sorts the batches into size classes;
//! 2. for each class, the checksums of three batches at a time;
//! 3. for each class, record framing, keys and values;
//! 4. merging the records of recent ids;
//! 5. hashing the ids that are left.
//!
//! The loops share the prefetching of the next group, into the L2 cache because L1 cannot hold both groups. They report
//! no errors: whatever they do not accept is left to the slow path.

use std::ops::{Range, RangeInclusive};

use crate::batch::{
    BatchFrame, CRC_START, Compression, HEADER_LEN, LOG_OVERHEAD, SINGLE_BYTES_MAX, SINGLE_HEADER,
    has_valid_crc, only_record, read_varint, read_varlong, short_varint, single_header_on,
};
use crate::hash::{IdHash, IdHasher, short_hash};
use crate::machine::cpu::{BLOCK, Cpu, Work};
use crate::machine::prefetch::{prefetch_ahead, prefetch_at, prefetch_far};
use crate::replay::index::{Candidate, IdShape, Mark, MergeRecent, Newest, RecentIds};
use crate::transaction_log::{Value, is_common_tags, plain_state};

/// Bytes after which a group ends, and the prefetch distance.
const GROUP_BYTES: usize = 18 << 10;
/// Upper bounds for the batches and the bytes of a group.
const BATCHES: usize = (GROUP_BYTES / HEADER_LEN).next_power_of_two();
const SPAN: usize = (GROUP_BYTES + SINGLE_BYTES_MAX).next_power_of_two();
/// The size class of a batch is the number of 32-byte blocks under its CRC, at most [`LARGE`].
const CLASSES: usize = 16;
const LARGE: usize = CLASSES - 1;

/// Bytes before a group's first batch that the CRC may read as padding.
const LEAD: usize = 16;
/// The largest batch of [`common_record`].
const COMMON_BYTES_MAX: usize = 1024;

/// The bytes of a group. The size is fixed and has slack, so a position below [`SPAN`] plus a few one-byte lengths needs
/// no bounds check. Lengths are checked against their batch after they were followed.
type View = [u8; SPAN + size_of::<BatchView>()];
/// The same for one batch.
type BatchView = [u8; 2 * COMMON_BYTES_MAX];

#[inline(always)]
fn bytes<const N: usize>(view: &[u8], at: usize) -> &[u8; N] {
    &view[at..at + N].as_chunks().0[0]
}

#[inline(always)]
fn batch_size(view: &[u8], start: usize) -> usize {
    LOG_OVERHEAD + u32::from_be_bytes(*bytes(view, start + 8)) as usize
}

/// Bytes of a segment, and where their records go.
pub(crate) struct Input<'a> {
    pub(crate) window: &'a [u8],
    /// Address of the window's first byte.
    pub(crate) address: u64,
    pub(crate) hasher: &'a IdHasher,
    pub(crate) candidates: &'a mut Vec<Candidate>,
}

/// The positions of a group's batches, by size class.
#[derive(Debug)]
struct BySize {
    counts: [usize; CLASSES],
    /// The extra 32 keep the rows in different cache sets.
    starts: [[u16; BATCHES + 32]; CLASSES],
}

/// Memory that is reused from group to group.
#[derive(Debug)]
pub(crate) struct Scratch {
    by_size: BySize,
    /// A copy of the group, if the window does not have a whole [`View`] around it.
    padded: View,
    recent: RecentIds,
}

impl Default for Scratch {
    fn default() -> Self {
        Self {
            by_size: BySize { counts: [0; _], starts: [[0; _]; _] },
            padded: [0; _],
            recent: RecentIds::default(),
        }
    }
}

/// Reads one group of single-record batches.
pub(crate) struct ReadGroup<'a> {
    pub(crate) input: Input<'a>,
    /// The positions in the window at which a batch may start. The first one is at the start.
    pub(crate) positions: Range<usize>,
    /// The permitted offsets, below `i64::MAX`. Gaps are counted from the start.
    pub(crate) offsets: RangeInclusive<i64>,
    pub(crate) scratch: &'a mut Scratch,
}

/// The result of [`ReadGroup`].
#[derive(Debug, Default)]
pub(crate) struct Group {
    /// The position after the last batch.
    pub(crate) end: usize,
    /// The slow path must read these batches. No candidate was added, and the counts do not apply.
    pub(crate) is_rejected: bool,
    pub(crate) batches: usize,
    pub(crate) tombstones: u64,
    pub(crate) odd_values: u64,
    pub(crate) gaps: u64,
    /// The offset after the last batch, and the one after the batch before it.
    pub(crate) next_offsets: [i64; 2],
}

impl Work for ReadGroup<'_> {
    type Output = Group;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Group {
        let Self { input, positions, offsets, scratch: Scratch { by_size, padded, recent } } = self;
        let rest = &input.window[positions.start..];
        if single_header_on(rest, cpu).is_none() {
            return Group::default();
        }
        // A prefetch of an unmapped page is dropped, so take the next group's page fault now.
        std::hint::black_box(rest.get(2 * GROUP_BYTES).copied());
        let (view_at, len) = (positions.start.wrapping_sub(LEAD), rest.len().min(SPAN - LEAD));
        let view = input.window.get(view_at..).and_then(<[u8]>::first_chunk).unwrap_or_else(|| {
            padded[LEAD..][..len].copy_from_slice(&rest[..len]);
            padded
        });
        let (until, first_offset) = (LEAD + positions.len(), *offsets.start());
        let mut group = cpu.call(
            #[inline(always)]
            || find_batches(cpu, view, LEAD + len, until, first_offset, by_size),
        );
        group.end = group.end.wrapping_add(view_at);
        group.is_rejected = group.next_offsets[0].wrapping_sub(1) > *offsets.end();

        let first = input.candidates.len();
        input.candidates.resize(first + group.batches, Candidate::default());
        let mut candidates = &mut input.candidates[first..];
        let (address, hasher) = (input.address.wrapping_add(view_at as u64), input.hasher);
        let reader = Reader { view, view_at, address };
        for (class, (starts, count)) in by_size.starts.iter_mut().zip(by_size.counts).enumerate() {
            if count == 0 {
                continue;
            }
            let (starts, slots) =
                (&mut starts[..count], candidates.split_off_mut(..count).unwrap_or_default());
            let left = cpu.call(
                #[inline(always)]
                || {
                    group.is_rejected |= !reader.check_sums(cpu, class, starts);
                    if class == LARGE { count } else { reader.common_batches(starts, slots) }
                },
            );
            for (start, slot) in starts[..left].iter().zip(slots.iter_mut().rev()) {
                match reader.any_batch(usize::from(*start), &mut group) {
                    Some(candidate) => *slot = candidate,
                    None => group.is_rejected = true,
                }
            }
        }
        if !group.is_rejected {
            // Every batch is valid by now. If an id is not UTF-8, the slow path adds the merged records again, to no effect.
            let merge = MergeRecent { recent, window: input.window, candidates: input.candidates, first };
            cpu.call(
                #[inline(always)]
                || merge.run(cpu),
            );
            group.is_rejected = !cpu.call(
                #[inline(always)]
                || reader.hash(cpu, hasher, &mut input.candidates[first..]),
            );
        }
        if group.is_rejected {
            input.candidates.truncate(first);
        }
        group
    }
}

/// Checks the headers and offsets of the batches that start before `until` and end within `len` bytes.
#[inline(always)]
fn find_batches(
    cpu: impl Cpu,
    view: &View,
    len: usize,
    until: usize,
    first_offset: i64,
    by_size: &mut BySize,
) -> Group {
    let (mut start, mut gaps, mut previous) = (LEAD, 0, [first_offset - 1; 2]);
    by_size.counts = [0; CLASSES];
    while start < until && start < GROUP_BYTES {
        prefetch_far(view, start + GROUP_BYTES, 1);
        // From L2 to L1: each length is needed to find the next one.
        prefetch_ahead(view, start + 768);
        let (offset, size) = (i64::from_be_bytes(*bytes(view, start)), batch_size(view, start));
        if offset <= previous[0]
            || !(HEADER_LEN..=SINGLE_BYTES_MAX).contains(&size)
            || start + size > len
            || !cpu.is_like(bytes(view, start), &SINGLE_HEADER.0, &SINGLE_HEADER.1)
        {
            break;
        }
        let class = ((size - CRC_START + 31) >> 5).min(LARGE);
        by_size.starts[class][by_size.counts[class] % BATCHES] = start as u16;
        by_size.counts[class] += 1;
        gaps += u64::from(offset != previous[0] + 1);
        (start, previous) = (start + size, [offset, previous[0]]);
    }
    let next_offsets = [previous[0].wrapping_add(1), previous[1] + 1];
    Group { end: start, batches: by_size.counts.iter().sum(), gaps, next_offsets, ..Group::default() }
}

/// Turns batches with a valid header into candidates.
#[derive(Clone, Copy)]
struct Reader<'a> {
    view: &'a View,
    /// The position of the view in the window, and its address. Both wrap below zero.
    view_at: usize,
    address: u64,
}

impl Reader<'_> {
    #[inline(always)]
    fn batch_at(&self, start: u16) -> &BatchView {
        bytes(self.view, usize::from(start) % SPAN)
    }

    /// Whether the batches of one size class have correct CRCs.
    #[inline(always)]
    fn check_sums(self, cpu: impl Cpu, blocks: usize, starts: &[u16]) -> bool {
        let mut wrong = 0;
        if blocks >= LARGE {
            for &start in starts {
                let batch = &self.view[start.into()..][..batch_size(self.view, start.into())];
                (0..batch.len()).step_by(256).for_each(|at| prefetch_far(batch, GROUP_BYTES + 64 + at, 4));
                wrong |= u32::from(!has_valid_crc(batch, cpu));
            }
            return wrong == 0;
        }
        let message = |start: u16| {
            let lead = self.batch_at(start - LEAD as u16);
            prefetch_far(lead, LEAD + GROUP_BYTES + 64, 1);
            prefetch_far(lead, LEAD + GROUP_BYTES + 192, 1);
            if blocks > 7 {
                prefetch_far(lead, LEAD + GROUP_BYTES + 256, 4);
            }
            let padding = CRC_START.wrapping_sub(batch_size(lead, LEAD)) % 32;
            (
                (bytes(lead, LEAD + CRC_START - padding), padding),
                u32::from_be_bytes(*bytes(lead, LEAD + CRC_START - 4)),
            )
        };
        for three in starts.chunks(3) {
            // A last, shorter chunk repeats a batch.
            let (a, b, c) =
                (message(three[0]), message(three[three.len() / 2]), message(three[three.len() - 1]));
            let sums = cpu.crc32c_padded([a.0, b.0, c.0], blocks);
            wrong |= (sums[0] ^ a.1) | (sums[1] ^ b.1) | (sums[2] ^ c.1);
        }
        wrong == 0
    }

    /// Fills `slots` from the front. Moves the batches that it does not accept to the front of `starts`, and returns
    /// their number.
    #[inline(always)]
    fn common_batches(self, starts: &mut [u16], slots: &mut [Candidate]) -> usize {
        let mut left = 0;
        for number in 0..starts.len() {
            let (start, batch) = (starts[number], self.batch_at(starts[number]));
            prefetch_far(batch, GROUP_BYTES + 128, 1);
            if let Some((id_at, id_len, value_at, end)) = common_record(batch)
                && is_common_value(batch, value_at, end)
            {
                let address = self.address.wrapping_add(start.into());
                let newest = Newest::with_status(address, batch[value_at + 16]);
                let id_at = self.view_at.wrapping_add(usize::from(start) + id_at) as u32;
                let hash = provisional_hash(batch, value_at);
                slots[number - left] = Candidate { hash, newest, id_at, id: IdShape::new(id_len, false) };
            } else {
                starts[left] = start;
                left += 1;
            }
        }
        left
    }

    /// Replaces the provisional hashes. False if an id is not valid UTF-8.
    #[inline(always)]
    fn hash(self, cpu: impl Cpu, hasher: &IdHasher, candidates: &mut [Candidate]) -> bool {
        let short_keys = hasher.short_keys().copied();
        for slot in candidates {
            let (at, len) = (slot.id_at as usize, slot.id.len());
            let id = &self.view[at.wrapping_sub(self.view_at) % SPAN..];
            if let (Some(keys), ..=BLOCK) = (&short_keys, len)
                && let (hash, true) = short_hash(cpu, keys, bytes(id, 0), len)
            {
                slot.hash = hash;
            } else if let Some(hashed) = candidate(cpu, hasher, id, at, len, slot.newest) {
                *slot = hashed;
            } else {
                return false;
            }
        }
        true
    }

    /// Reads a batch with a long id, a wide transaction, a tombstone or anything else that is less common.
    #[inline(always)]
    fn any_batch(self, start: usize, group: &mut Group) -> Option<Candidate> {
        let batch = &self.view[start..][..batch_size(self.view, start)];
        let ((key_at, key_len), value) = only_record(batch)?;
        let address = self.address.wrapping_add(start as u64);
        let newest = if let Some((at, len)) = value {
            let value = &batch[at..at + len];
            if plain_state(value).is_none() {
                group.odd_values += u64::from(has_warnings(value)?);
            }
            Newest::with_status(address, value[16])
        } else {
            group.tombstones += 1;
            Newest::new(address, Mark::Tombstone)
        };
        let (id_at, len) = (start + key_at + 4, id_len(batch, key_at, key_len)?);
        let hash = provisional_hash(batch, value.map_or(0, |(at, _)| at));
        Some(Candidate {
            hash,
            newest,
            id_at: self.view_at.wrapping_add(id_at) as u32,
            id: IdShape::new(len, false),
        })
    }
}

/// A hash of the value's producer id. Records of one transaction share it, which is enough for [`MergeRecent`].
#[inline(always)]
fn provisional_hash(batch: &[u8], value_at: usize) -> IdHash {
    IdHash {
        position: u64::from_be_bytes(*bytes(batch, value_at + 2)).wrapping_mul(0x9e37_79b9_7f4a_7c15),
        identity: 0,
    }
}

/// The eight bytes after a record's length, by id length: zero attributes and deltas, the key length, key version 0 and
/// as much of the id length as fits.
static KEY_PREFIXES: [[u8; 8]; BLOCK + 1] = {
    let (mut prefixes, mut len) = ([[0; 8]; _], 0);
    while len <= BLOCK as u8 {
        let key = 2 * (len + 4);
        prefixes[len as usize] =
            if key < 0x80 { [0, 0, 0, key, 0, 0, 0, len] } else { [0, 0, 0, key, 1, 0, 0, 0] };
        len += 1;
    }
    prefixes
};

/// Checks the framing of the most common record: a length of two bytes, an id of at most one block, a value and no
/// headers. Returns the position and length of the id, and the start and end of the value.
#[inline(always)]
fn common_record(batch: &BatchView) -> Option<(usize, usize, usize, usize)> {
    let id_at = HEADER_LEN + 10 + usize::from(batch[HEADER_LEN + 5] >> 7);
    let (end, id_len) = ((batch_size(batch, 0) - 1) % COMMON_BYTES_MAX, usize::from(batch[id_at - 1]));
    // Varints stay zigzag-encoded: 2n for n bytes.
    let record_len = (usize::from(batch[HEADER_LEN]) ^ 0x80) + (usize::from(batch[HEADER_LEN + 1]) << 7);
    if KEY_PREFIXES.get(id_len)? != bytes(batch, HEADER_LEN + 2)
        || batch[HEADER_LEN] < 0x80
        || record_len + 2 * (HEADER_LEN + 1) != 2 * end
    {
        return None;
    }
    let (value_len, value_at) = short_varint(batch, id_at + id_len)?;
    (2 * value_at + value_len == 2 * end && batch[end] == 0).then_some((id_at, id_len, value_at, end))
}

/// [`plain_state`], with fewer instructions for version 1 with one-byte lengths and the common tags.
#[inline(always)]
fn is_common_value(batch: &BatchView, at: usize, end: usize) -> bool {
    // A compact length is stored plus one.
    let is_short = |length: u8| length.cast_signed() > 0;
    if *bytes(batch, at) != [0, 1] || !(1..8).contains(&batch[at + 16]) || !is_short(batch[at + 17]) {
        return plain_state(&batch[at..end]).is_some();
    }
    // The last byte that was read: the topic count, then each topic's count of tagged fields.
    let mut last = at + 17;
    for _ in 1..batch[last] {
        let name = batch[last + 1];
        let ids = batch[last + 1 + usize::from(name)];
        last += usize::from(name) + 4 * usize::from(ids);
        if !is_short(name) || !is_short(ids) || last - 2 >= COMMON_BYTES_MAX || batch[last - 2] != 0 {
            return false;
        }
        last -= 2;
    }
    is_common_tags(*bytes(batch, (end - 16) % COMMON_BYTES_MAX), end.wrapping_sub(last + 17))
}

/// The length of the id in a key that has version 0 and nothing after the id.
#[inline(always)]
fn id_len(bytes: &[u8], key_at: usize, key_len: usize) -> Option<usize> {
    let len = u32::from_be_bytes(*bytes.get(key_at..key_at + 4)?.first_chunk()?) as usize;
    (len + 4 == key_len).then_some(len)
}

/// The candidate for the id at the front of `bytes`, which is at `at` in the window. `None` for invalid UTF-8.
#[inline(always)]
fn candidate(
    cpu: impl Cpu,
    hasher: &IdHasher,
    bytes: &[u8],
    at: usize,
    len: usize,
    newest: Newest,
) -> Option<Candidate> {
    #[cold]
    fn is_utf8(bytes: &[u8], len: usize) -> bool {
        str::from_utf8(&bytes[..len]).is_ok()
    }
    let (hash, is_ascii) = hasher.hash_prefix(cpu, bytes, len);
    (is_ascii || is_utf8(bytes, len)).then_some(Candidate {
        hash,
        newest,
        id_at: at as u32,
        id: IdShape::new(len, false),
    })
}

/// Validates an uncommon value with the full parser. `None` if it is invalid.
#[cold]
fn has_warnings(value: &[u8]) -> Option<bool> {
    let Ok(Value::Known(fields)) = Value::parse(value) else { return None };
    fields.transaction().ok().map(|_| !fields.warnings.is_empty())
}

/// Reads the records of a verified batch if all are tombstones, as id expiry writes them. Otherwise returns false and
/// adds no candidate.
pub(crate) struct ReadTombstones<'a> {
    pub(crate) input: Input<'a>,
    pub(crate) frame: &'a BatchFrame<'a>,
    /// Position of the batch in the window.
    pub(crate) at: usize,
}

impl Work for ReadTombstones<'_> {
    type Output = bool;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> bool {
        let first = self.input.candidates.len();
        let is_read = self.frame.compression() == Ok(Compression::None) && self.records(cpu).is_some();
        if !is_read {
            self.input.candidates.truncate(first);
        }
        is_read
    }
}

impl ReadTombstones<'_> {
    #[inline(always)]
    fn records(&mut self, cpu: impl Cpu) -> Option<()> {
        let bytes = self.input.window.get(..self.at + self.frame.size())?;
        let last_delta = self.frame.last_offset().0.checked_sub(self.frame.base_offset().0)?;
        let (mut at, mut next_delta) = (self.at + HEADER_LEN, 0);
        for _ in 0..self.frame.records_count() {
            prefetch_at(bytes, at + self.frame.size());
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
            let newest = Newest::new(self.input.address + (at - HEADER_LEN) as u64, Mark::BatchedTombstone);
            let (id, len) = (self.input.window.get(key_at + 4..)?, id_len(bytes, key_at, key_len / 2)?);
            self.input.candidates.push(candidate(cpu, self.input.hasher, id, key_at + 4, len, newest)?);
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
    use crate::replay::index::IdBytes;
    use crate::transaction_log::{
        Key, TopicPartitions, TransactionMetadata, TransactionState, Value, ValueVersion, encode_key,
    };
    use crate::types::{Offset, ProducerId};

    /// The id and mark of each record, the size of the batch, and whether a value has warnings.
    type Parsed = (Vec<(Vec<u8>, Mark)>, usize, bool);

    fn fast_path(hasher: &IdHasher, scratch: &mut Scratch, window: &[u8]) -> Option<Parsed> {
        let mut candidates = Vec::new();
        let input = Input { window, address: 0, hasher, candidates: &mut candidates };
        let group =
            hasher.cpu().run(ReadGroup { input, positions: 0..1, offsets: 0..=i64::MAX - 1, scratch });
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
        assert!(candidates.iter().all(|found| found.hash == hasher.hash(ids.id(found))));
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

    /// Appends filler, as more bytes follow a batch in a log.
    fn followed(batch: &[u8]) -> Vec<u8> {
        [batch, &[0x5a; 100]].concat()
    }

    /// Returns whether the fast path accepts a batch. If so, it must agree with the slow path.
    fn oracle() -> impl FnMut(&[u8]) -> bool {
        let hashers: Vec<_> = CpuKind::all().into_iter().map(|cpu| IdHasher::new(false, cpu)).collect();
        let mut scratch = Scratch::default();
        move |bytes| {
            let found = fast_path(&hashers[0], &mut scratch, bytes);
            assert!(found.is_none() || found == slow_path(bytes), "{found:?}: {bytes:02x?}");
            assert!(hashers[1..].iter().all(|hasher| fast_path(hasher, &mut scratch, bytes) == found));
            found.is_some()
        }
    }

    #[test]
    fn coordinator_batches_take_the_fast_path() {
        let mut accepts = oracle();
        for sample in samples() {
            assert!(accepts(&followed(&sample)), "{sample:02x?}");
            // At the very end of the input, either path may be taken.
            accepts(&sample);
        }
    }

    /// Mutates every byte of every sample under a valid CRC, and truncates at every byte.
    #[test]
    fn every_accepted_batch_matches_the_slow_path() {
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
