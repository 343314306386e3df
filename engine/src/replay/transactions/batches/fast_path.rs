//! The fast path for the batches of one record that coordinators write.
//!
//! # The simple loop
//!
//! It has the effect of this loop, which is what the slow path runs:
//!
//! ```text
//! while the next batch starts before the end of the chunk:
//!     check its length and header, and that its offset is above the previous one
//!     check its CRC
//!     parse its record, and validate the key and the value
//!     hash the id, and add a candidate: id, address of the batch, state
//! ```
//!
//! # Why the code differs
//!
//! That loop waits for the CRC instruction's latency, and mispredicts the end of the inner loops over a batch's bytes
//! and its topics. So the fast path takes a whole run, and gives each of the four steps a loop of its own:
//!
//! 1. `framing`: headers, offsets and record framing, in log order. It sorts the batches by size and by number of
//!    topics;
//! 2. `checksums`, for one size after another;
//! 3. `values`, for one number of topics after another;
//! 4. `recent`: merging the records of recent ids, and hashing the ids that are left.
//!
//! The loops share the prefetching of the next run, into the L2 cache because L1 cannot hold both. They report no
//! errors: if one of them cannot accept a batch, the whole run is declined, and the slow path reads it again. A test
//! compares the two paths on batches with each byte changed.
//!
//! # Why it cannot read past its chunk
//!
//! The loops follow lengths before they have checked them, and load 64 bytes to use fewer. Three limits make that
//! harmless:
//!
//! ```text
//!  0    RUN_START             until       log_end                     size_of::<RunView>()
//!  │ any │ batch │ batch │ … │ batch │ bat│ any bytes                                     │
//! ```
//!
//! - **Every load is inside the [`RunView`],** an array of fixed size. The view is borrowed from the window if the
//!   window has enough bytes. If not, it is a padded copy, the [`WindowCopy`]. The loops are safe Rust, so a load
//!   outside the view would be a panic, not a stray read. No such load happens: a position has 16 bits, and the view
//!   extends past the largest position by more than any loop reads ahead. Each loop asserts its reach at compile time
//!   with [`is_in_view`](super::layout::is_in_view). The compiler can then drop most bounds checks, which is the
//!   purpose of the fixed size.
//! - **No batch is taken that starts at or after `until`,** the end of the chunk, **or that ends after `log_end`,** the
//!   end of the segment's bytes in the window. `FramedRun::find` checks both for each batch. The last batch may end
//!   after `until`: a batch belongs to the chunk in which it starts.
//! - **No byte outside a batch decides that it is accepted.** Lengths only lead forward, and the last one that is
//!   followed must lead exactly to the end of the batch: `common_record` and `values::is_common` check that, and
//!   `only_record` and the parser of values get only the batch's own bytes. Wide loads of the CRC and of ids are masked
//!   to their lengths.
//!
//! Prefetches do go past the view. They are hints, which cannot fault and return nothing.

use std::ops::{Range, RangeInclusive};

use super::framing::{FramedRun, RunOffsets, Single};
use super::layout::{RUN_START, RunPrefetcher, RunView, SPAN, bytes};
use super::recent::{RecentIds, RunRecords};
use super::tag_patterns::TagPatterns;
use super::{checksums, values};
use crate::format::batch::single_header_on;
use crate::replay::scan::ScanWindow;
use crate::replay::transactions::index::CandidateList;
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::{Cpu, Work, loops};
use crate::sys::machine::prefetch::fault_ahead;

/// Bytes of a segment, and where their records go.
pub(crate) struct Input<'a> {
    pub(crate) window: &'a [u8],
    /// Address of the window's first byte.
    pub(crate) address: u64,
    pub(crate) hasher: &'a IdHasher,
    pub(crate) list: &'a mut CandidateList,
}

/// Memory that is reused from run to run.
#[derive(Debug, Default)]
pub(crate) struct RunScratch {
    batches: FramedRun,
    copy: WindowCopy,
    tags: TagPatterns,
    recent: RecentIds,
    /// The mean size of the last run's batches, which sets the step of the prefetches.
    batch_bytes: usize,
}

impl RunScratch {
    /// Allocates the scratch memory. It is large and is built on the stack first, so this must not be inlined: the
    /// caller would then touch dozens of pages of its frame for every run.
    #[cold]
    #[inline(never)]
    pub(crate) fn boxed() -> Box<Self> {
        Box::default()
    }

    /// Runs only the framing and CRC loops, for readers of a log that is already loaded. The run starts at `at` in the
    /// window. Returns a view in which the run starts at [`RUN_START`], the run's batches, and the prefetcher.
    ///
    /// Returns `None` if the first batch does not suit the fast path, or if a CRC is wrong. The prefetcher expects four
    /// loops over the run, so the caller should take the steps of the loops that did not run here.
    #[inline(always)]
    pub(crate) fn frame<'a>(
        &'a mut self,
        cpu: impl Cpu,
        window: ScanWindow<'a>,
        at: usize,
        checks_crcs: bool,
    ) -> Option<(&'a RunView, &'a [Single], RunPrefetcher)> {
        let Self { batches, copy, batch_bytes, .. } = self;
        let rest = &window.log()[at..];
        single_header_on(rest, cpu)?;
        fault_ahead(rest, 0);

        let view = copy.view_in(window.bytes, at..window.len, window.at);
        let log_end = RUN_START + rest.len().min(SPAN);
        let (end, mut prefetcher) = cpu.call(
            loops::FrameBatches,
            #[inline(always)]
            || batches.find(cpu, view, log_end, log_end, RunPrefetcher::new(*batch_bytes)),
        );
        *batch_bytes = end / batches.singles().len().max(1);

        if checks_crcs {
            prefetcher = cpu.call(
                loops::CheckCrcs,
                #[inline(always)]
                || checksums::check(cpu, view, batches, prefetcher),
            )?;
        }
        Some((view, batches.singles(), prefetcher))
    }

    /// The sizes of the batches in the run that was just accepted, which has `run_bytes` in all.
    pub(super) fn sizes(&self, run_bytes: usize) -> impl Iterator<Item = u16> {
        let start = |single: &Single| single.start() as u16;
        let singles = self.batches.singles();
        let last = singles.last().map(|last| (RUN_START + run_bytes) as u16 - start(last));
        singles.windows(2).map(move |pair| start(&pair[1]) - start(&pair[0])).chain(last)
    }

    pub(super) fn is_merging(&self) -> bool {
        self.recent.is_merging()
    }

    /// Invalidates the copy of the window's end. Call this before scanning a window that may have other bytes at the
    /// same address.
    pub(crate) fn forget_window(&mut self) {
        self.copy.addresses = 0..0;
    }
}

/// A copy of a part of a window that has no whole [`RunView`] around it, usually its end.
#[derive(Debug, Default)]
struct WindowCopy {
    bytes: Vec<u8>,
    /// The addresses of the bytes that were copied.
    addresses: Range<u64>,
}

impl WindowCopy {
    /// A view of the range `rest` of a window that starts at `address`. It is a copy only if necessary.
    #[inline(always)]
    fn view_in<'a>(&'a mut self, window: &'a [u8], rest: Range<usize>, address: u64) -> &'a RunView {
        // A view starts `RUN_START` bytes before `rest`. If the window lacks those, the subtraction wraps and `get`
        // fails.
        match window.get(rest.start.wrapping_sub(RUN_START)..).and_then(<[u8]>::first_chunk) {
            Some(view) => view,
            None => self.copied_view(&window[rest.clone()], address + rest.start as u64),
        }
    }

    /// A view with a copy of the first [`SPAN`] bytes of `rest` at position [`RUN_START`]. `address` is that of `rest`
    /// in the log.
    fn copied_view(&mut self, rest: &[u8], address: u64) -> &RunView {
        // One copy serves several runs, so copy again only if it lacks bytes of this run.
        if address < self.addresses.start || address + rest.len().min(SPAN) as u64 > self.addresses.end {
            let rest = &rest[..rest.len().min(size_of::<RunView>())];
            if self.bytes.is_empty() {
                self.bytes = vec![0; 2 * size_of::<RunView>()];
            }
            self.bytes[RUN_START..][..rest.len()].copy_from_slice(rest);
            self.addresses = address..address + rest.len() as u64;
        }
        // At most one view's length was copied, so a view that starts within it ends within `bytes`.
        let at = (address - self.addresses.start) as usize;
        debug_assert!(at <= size_of::<RunView>());
        bytes(&self.bytes, at)
    }
}

/// Reads one run of single-record batches.
pub(crate) struct ReadRun<'a> {
    pub(crate) input: Input<'a>,
    /// The number of bytes in the window that belong to the segment.
    pub(crate) len: usize,
    /// The positions in the window at which a batch may start. The run's first batch is at the start of this range.
    pub(crate) positions: Range<usize>,
    /// The permitted offsets, below `i64::MAX`. A first batch above the start of this range counts as a gap.
    pub(crate) offsets: RangeInclusive<i64>,
    pub(crate) scratch: &'a mut RunScratch,
}

/// The result of [`ReadRun`].
#[derive(Debug)]
pub(crate) enum RunResult {
    Accepted(AcceptedRun),
    /// No candidate was added. The slow path must read the next batch, and all others that start before `until`.
    Declined {
        until: usize,
    },
}

/// The counts of an accepted run, which has at least one batch.
#[derive(Debug)]
pub(crate) struct AcceptedRun {
    /// The position after the last batch.
    pub(crate) end: usize,
    pub(crate) batches: u64,
    pub(crate) tombstones: u64,
    /// The values that are valid but have warnings.
    pub(crate) odd_values: u64,
    pub(super) offsets: RunOffsets,
}

impl Work for ReadRun<'_> {
    type Output = RunResult;
    type Loop = loops::ReadRun;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> RunResult {
        let Self { input: Input { window, address, hasher, list }, len, positions, offsets, scratch } = self;
        let RunScratch { batches, copy, tags, recent, batch_bytes } = scratch;
        let rest = &window[positions.start..len];
        if single_header_on(rest, cpu).is_none() {
            return RunResult::Declined { until: positions.start };
        }
        fault_ahead(rest, 0);

        // The first batch is at `RUN_START` in the view. Near the start of a window, `view_at` wraps below zero. The
        // view is then a copy, and adding a position in it to `view_at` wraps back.
        let view_at = positions.start.wrapping_sub(RUN_START);
        let log_end = RUN_START + rest.len().min(SPAN);
        let view = copy.view_in(window, positions.start..len, address);
        let until = RUN_START + positions.len();
        let prefetcher = RunPrefetcher::new(*batch_bytes);

        // 1. Headers, offsets and record framing.
        let ((end_in_view, prefetcher), run_offsets) = cpu.call(
            loops::FrameBatches,
            #[inline(always)]
            || (batches.find(cpu, view, until, log_end, prefetcher), batches.check_offsets(*offsets.start())),
        );
        debug_assert!(end_in_view <= log_end);
        let singles = batches.singles();
        let tombstones = batches.tombstones;
        *batch_bytes = end_in_view / singles.len().max(1);
        let end = end_in_view.wrapping_add(view_at);
        let declined = RunResult::Declined { until: end };
        let Some(run_offsets) = run_offsets else { return declined };
        // The offsets rise, so only the last one can be too large.
        let last_offset = run_offsets.after_last.wrapping_sub(1);
        if last_offset > *offsets.end() {
            return declined;
        }

        // 2. CRCs.
        let Some(prefetcher) = cpu.call(
            loops::CheckCrcs,
            #[inline(always)]
            || checksums::check(cpu, view, batches, prefetcher),
        ) else {
            return declined;
        };

        // 3. Values.
        let Some((odd_values, prefetcher)) = cpu.call(
            loops::CheckValues,
            #[inline(always)]
            || values::count_odd(view, batches, tags, prefetcher),
        ) else {
            return declined;
        };

        // 4. Candidates. This is the first step that changes anything outside the scratch memory.
        let size_before = list.size();
        let view_address = address.wrapping_add(view_at as u64);
        let records = RunRecords { view, address: view_address, singles, hasher, prefetcher };
        let added = recent.add(cpu, records, list);
        if added.is_none() {
            // An id is not UTF-8. Merges into earlier candidates are not undone, which is harmless: the slow path adds
            // the same records again.
            list.truncate(size_before);
            return declined;
        }
        RunResult::Accepted(AcceptedRun {
            end,
            batches: singles.len() as u64,
            tombstones,
            odd_values,
            offsets: run_offsets,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::{BatchBuilder, BatchFrame, CRC_START, Decompressor, Limits, NewRecord};
    use crate::format::transaction_log::{
        Key, TaggedField, TopicPartitions, TransactionMetadata, TransactionState, Value, ValueVersion,
        encode_key,
    };
    use crate::format::types::{Offset, ProducerId};
    use crate::replay::transactions::batches::tombstones::ReadTombstones;
    use crate::replay::transactions::index::RecordKind;
    use crate::sys::machine::cpu::{BLOCK, CpuKind};

    /// The id and kind of each record, the size of the batch, and whether a value has warnings.
    type Parsed = (Vec<(Vec<u8>, RecordKind)>, usize, bool);

    fn fast_path(hasher: &IdHasher, scratch: &mut RunScratch, window: &[u8]) -> Option<Parsed> {
        scratch.forget_window();
        let list = &mut CandidateList::default();
        let len = window.len();
        let input = Input { window, address: 0, hasher, list };
        let read = ReadRun { input, len, positions: 0..1, offsets: 0..=i64::MAX - 1, scratch };
        let (size, is_odd) = match hasher.cpu().run(read) {
            RunResult::Accepted(run) => {
                assert_eq!(run.offsets.after_last, i64::from_be_bytes(*window.first_chunk()?) + 1);
                assert_eq!(run.offsets.after_previous, 0);
                (run.end, run.odd_values > 0)
            }
            RunResult::Declined { .. } => {
                assert!(list.candidates().is_empty());
                let frame = &BatchFrame::parse(window).ok()?.0;
                frame.verify().ok().filter(|_| frame.records_count() > 1 && !frame.is_control())?;
                let input = Input { window, address: 0, hasher, list };
                hasher.cpu().run(ReadTombstones { input, frame, at: 0 }).then_some((frame.size(), false))?
            }
        };

        let candidates = list.candidates();
        let long_ids = &list.long_ids;
        assert!(candidates.iter().all(|found| found.hash == hasher.hash(found.id(long_ids))));
        let records = candidates.iter().map(|found| (found.id(long_ids).to_vec(), found.newest.kind()));
        Some((records.collect(), size, is_odd))
    }

    fn slow_path(bytes: &[u8]) -> Option<Parsed> {
        let (frame, _) = BatchFrame::parse(bytes).ok()?;
        let batch = frame.verify().ok().filter(|_| !frame.is_control())?;

        let mut found = Vec::new();
        let mut is_odd = false;
        let mut next = frame.base_offset();
        for record in batch.records(&mut Decompressor::new(), &Limits::default()).ok()? {
            let record =
                record.ok().filter(|record| (next..=frame.last_offset()).contains(&record.offset))?;
            next = record.offset.next();
            let Ok(Key::TransactionalId(id)) = Key::parse(record.key?) else { return None };
            let kind = match record.value.map(Value::parse) {
                None if frame.records_count() > 1 => RecordKind::BatchedTombstone,
                None => RecordKind::Tombstone,
                Some(Ok(Value::Known(fields))) => {
                    is_odd |= !fields.warnings.is_empty();
                    RecordKind::State(fields.transaction().ok()?.state())
                }
                Some(_) => return None,
            };
            found.push((str::from_utf8(id).ok()?.into(), kind));
        }

        (found.len() > 1 || frame.last_offset() == frame.base_offset()).then_some((
            found,
            frame.size(),
            is_odd,
        ))
    }

    fn batch(id: &[u8], topics: &[&str], state: Option<TransactionState>, version: ValueVersion) -> Vec<u8> {
        let mut key = Vec::new();
        let mut value = Vec::new();
        encode_key(id, &mut key).unwrap();
        if let Some(state) = state {
            let topic = |topic: &&str| TopicPartitions {
                topic: topic.as_bytes().to_vec(),
                partition_ids: vec![0, 1],
                unknown_tagged_fields: Vec::new(),
            };
            let tagged = |tag, size| TaggedField { tag, data: vec![1; size] };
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
                // Those of a later Kafka, and more than a pattern holds.
                unknown_tagged_fields: match (version, id.len()) {
                    (ValueVersion::V1, 1) => vec![tagged(4, 2)],
                    (ValueVersion::V1, 18) => vec![tagged(4, 2), tagged(77, 9)],
                    (ValueVersion::V1, 59) => vec![tagged(5, 60)],
                    _ => Vec::new(),
                },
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
        let mut scratch = RunScratch::default();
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
                    // The next change then meets the pattern of the sample's tagged fields.
                    if at + BLOCK > sample.len() {
                        accepts(&followed(sample));
                    }
                }
                accepts(&sample[..at]);
            }
        }
        assert!(accepted > 100, "{accepted} changed batches were accepted");
    }
}
