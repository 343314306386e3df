//! One partition on several threads: the map equals the reference model's, whatever the offset index holds.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use redrive::Error;
use redrive::internals::index::OffsetIndexEntry;
use redrive::replay::{Identity, IoChoice, Replay, ReplayedPartition};
use redrive::types::Offset;
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::replay::{self as harness, PARTITION, ReferenceDir, Root};
use redrive_tests::logs::{
    BatchSpec, RandomLog, Rng, SegmentFile, Shape, TopicPartitions, TransactionValue, encode_key, random_log,
};
use redrive_tests::scale::scaled;
use redrive_tests::thread_probe::{ThreadProbe, eventually};

use super::support::{
    BASE_OFFSET, HEADER_BYTES, LAST_OFFSET_DELTA, READABLE_PREFIX, WHOLE_LOG, assert_equals_reference, batch,
    batch_starts, segment_of, threads,
};

/// Byte positions at which batches of a segment begin, with their last offsets.
fn batches(segment: &SegmentFile) -> Vec<(u64, i64)> {
    let field = |at: usize, range: Range<usize>| {
        segment.bytes[at..][range].iter().fold(0i64, |n, byte| n << 8 | i64::from(*byte))
    };
    let with_last_offset = |at| (at as u64, field(at, BASE_OFFSET) + field(at, LAST_OFFSET_DELTA));
    batch_starts(&segment.bytes).map(with_last_offset).collect()
}

fn index(base_offset: i64, entries: impl Iterator<Item = (u64, i64)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Brokers do not index the first batch, and an entry (0, 0) is preallocation.
    for (position, offset) in entries.filter(|(position, _)| *position > 0) {
        let entry = OffsetIndexEntry { offset: Offset(offset), position: position as i32 };
        entry.encode(Offset(base_offset), &mut bytes).expect("an offset of this segment");
    }
    bytes
}

fn with_indexes(log: &[SegmentFile], mut make: impl FnMut(&SegmentFile) -> Vec<u8>) -> Root {
    log.iter().fold(Root::of(log), |root, segment| {
        root.file(&format!("{PARTITION}/{:020}.index", segment.base_offset), make(segment))
    })
}

/// A log directory whose indexes list every batch.
pub(super) fn with_dense_indexes(log: &[SegmentFile]) -> Root {
    with_indexes(log, |segment| index(segment.base_offset, batches(segment).into_iter()))
}

/// Loads the log in each combination of I/O mode, chunk size, thread count and id comparison, with a label for each.
fn outcomes(root: &Root) -> Vec<(String, Arc<ReplayedPartition>)> {
    let mut outcomes = Vec::new();
    for io in [IoChoice::Mmap, IoChoice::Pread] {
        for chunk in [HEADER_BYTES, 700, 4096] {
            for (count, identity) in [(2, Identity::Exact), (5, Identity::Hash)] {
                let replay = root.replay().io(io).chunk_bytes(chunk).identity(identity);
                let what = format!("{io:?}, chunks of {chunk}, {count} threads, {identity:?}");
                outcomes.push((what, harness::run_one(&replay.threads(threads(count)))));
            }
        }
    }
    outcomes
}

fn random(seed: u64) -> RandomLog {
    random_log(seed, &Shape { segments_max: 3, batches_per_segment_max: 60, ..Shape::default() })
}

#[track_caller]
fn assert_matches_reference(root: &Root, log: &[SegmentFile], dir: &ReferenceDir, what: &str) {
    let reference = dir.load(log, WHOLE_LOG).unwrap_or_else(|error| panic!("{what}: {error}"));
    for (how, outcome) in outcomes(root) {
        assert_equals_reference(&outcome, &reference, &format!("{what}, {how}"));
    }
}

#[test]
fn a_dense_index_gives_the_reference_map() {
    let dir = ReferenceDir::new();
    for seed in 0..12 {
        let log = random(seed).segments;
        assert_matches_reference(&with_dense_indexes(&log), &log, &dir, &format!("seed {seed}"));
    }
}

#[test]
fn a_corrupt_index_gives_the_reference_map() {
    let dir = ReferenceDir::new();
    for seed in 100..114 {
        let log = random(seed);
        let mut rng = Rng::new(seed);
        let root = with_indexes(&log.segments, |segment| {
            // Ascending positions, of which about one in three is a batch boundary.
            let right = batches(segment);
            let mut position = 0;
            let mut entries = Vec::new();
            for offset in segment.base_offset.. {
                position += 1 + rng.below(200);
                if position >= segment.bytes.len() as u64 {
                    break;
                }
                let next = right.iter().map(|(at, _)| *at).find(|at| *at >= position);
                position = if rng.once_in(3) { next.unwrap_or(position) } else { position };
                entries.push((position, offset));
            }
            index(segment.base_offset, entries.into_iter())
        });
        assert_matches_reference(&root, &log.segments, &dir, &format!("seed {seed}"));
    }
}

#[test]
fn an_index_entry_that_points_at_a_batch_inside_a_value_is_ignored() {
    let dir = ReferenceDir::new();
    let value = |producer_id| TransactionValue { producer_id, ..TransactionValue::default() };

    let mut bytes = Vec::new();
    let mut hidden = Vec::new();
    for offset in 0..40i64 {
        // A topic name can hold any bytes.
        let hide = batch(offset + 1, &format!("hidden-{offset}"));
        let topic = TopicPartitions { topic: hide.clone(), partition_ids: vec![1], tags: vec![] };
        let outer = TransactionValue { status: 1, partitions: Some(vec![topic]), ..value(offset) };
        let key = encode_key(0, format!("id-{}", offset % 7).as_bytes());
        let batch = BatchSpec::single(offset, key, Some(outer.encode())).encode();
        let at = batch.windows(hide.len()).position(|window| window == hide).expect("inside");
        hidden.push(((bytes.len() + at) as u64, offset));
        bytes.extend(batch);
    }

    let log = [SegmentFile { base_offset: 0, bytes }];
    for step in [1, 3] {
        let root = with_indexes(&log, |segment| {
            index(segment.base_offset, hidden.iter().copied().skip(1).step_by(step))
        });
        assert_matches_reference(&root, &log, &dir, &format!("every {step}"));
    }
}

#[test]
fn truncation_in_any_chunk_gives_the_result_of_a_sequential_load() {
    let dir = ReferenceDir::new();
    for seed in 200..204 {
        let log = random(seed);
        let Some((last, earlier)) = log.segments.split_last() else { continue };
        for (at, _) in batches(last).into_iter().step_by(scaled(23, 1)) {
            for kept in [at + 1, at + 20, at + 60] {
                let kept = (kept as usize).min(last.bytes.len().saturating_sub(1));
                let bytes = last.bytes[..kept].to_vec();
                let segments = [earlier, &[SegmentFile { base_offset: last.base_offset, bytes }]].concat();
                let whole = with_dense_indexes(&log.segments);
                let root = whole.partition(PARTITION, &segments);

                let reference = dir.load(&segments, READABLE_PREFIX).expect("a readable prefix");
                for root in [root.clone(), root.clean()] {
                    let sequential = load_sequentially(&root);
                    for (how, outcome) in outcomes(&root) {
                        let what = format!("seed {seed}, truncated at {kept}, {how}");
                        assert_same_outcome(&outcome, &sequential, &what);
                        if let Some(map) = outcome.map() {
                            harness::assert_same_entries(&harness::entries(map), &reference.entries, &what);
                        }
                    }
                }
            }
        }
    }
}

#[test]
fn corruption_in_any_chunk_gives_the_result_of_a_sequential_load() {
    for seed in 300..304 {
        let log = random(seed);
        let mut rng = Rng::new(seed);
        for number in 0..log.segments.len() {
            for (at, _) in batches(&log.segments[number]).into_iter().step_by(scaled(7, 1)) {
                let mut segments = log.segments.clone();
                let within = rng.below(HEADER_BYTES as u64) as usize;
                segments[number].bytes[at as usize + within] ^= 1 << rng.below(8);
                let indexed = with_dense_indexes(&log.segments);
                let root = indexed.partition(PARTITION, &segments).clean();

                let sequential = load_sequentially(&root);
                for (how, outcome) in outcomes(&root) {
                    let what = format!("seed {seed}, segment {number}, byte {at} + {within}, {how}");
                    assert_same_outcome(&outcome, &sequential, &what);
                }
            }
        }
    }
}

/// Loads the log without index entries, at which it could be divided into chunks.
fn load_sequentially(root: &Root) -> Arc<ReplayedPartition> {
    let mut root = root.clone();
    root.0.retain(|name, _| !name.ends_with(".index"));
    harness::run_one(&root.with_empty_indexes().replay())
}

/// Fails unless both were refused for the same reason, or loaded to the same end.
#[track_caller]
fn assert_same_outcome(one: &ReplayedPartition, other: &ReplayedPartition, what: &str) {
    match (&one.result, &other.result) {
        (Ok((map, stats)), Ok((other_map, other_stats))) => {
            harness::assert_same_entries(&harness::entries(map), &harness::entries(other_map), what);
            assert_eq!(stats.tail, other_stats.tail, "{what}");
            assert_eq!(stats.log_start_offset, other_stats.log_start_offset, "{what}");
            assert_eq!(stats.log_end_offset, other_stats.log_end_offset, "{what}");
            assert_eq!(stats.batches, other_stats.batches, "{what}");
            assert_eq!(stats.records, other_stats.records, "{what}");
            assert_eq!(stats.bytes, other_stats.bytes, "{what}");
            assert_eq!(stats.gaps, other_stats.gaps, "{what}");
            assert_eq!(stats.gap_offsets, other_stats.gap_offsets, "{what}");
        }
        (Err(Error::Corrupt(one)), Err(Error::Corrupt(other))) => assert_eq!(one, other, "{what}"),
        (Err(one), Err(other)) => assert_eq!(one.to_string(), other.to_string(), "{what}"),
        (one, other) => panic!("{what}: {:?} against {:?}", one.as_ref().err(), other.as_ref().err()),
    }
}

/// Calls a function after each positioned read, with the path, the position, the bytes read, and the number of earlier
/// reads of `.log` files.
struct AfterRead<F> {
    hook: F,
    log_reads: AtomicUsize,
}

impl<F: Fn(&Path, u64, &mut [u8], usize) + Send + Sync + 'static> Hooks for AfterRead<F> {
    fn after_read(&self, path: &Path, position: u64, bytes: &mut [u8]) {
        let is_log = path.extension().is_some_and(|end| end == "log");
        let earlier_log_reads =
            if is_log { self.log_reads.fetch_add(1, Ordering::SeqCst) } else { usize::MAX };
        (self.hook)(path, position, bytes, earlier_log_reads);
    }
}

fn replay_with_hook(
    root: &Root,
    hook: impl Fn(&Path, u64, &mut [u8], usize) + Send + Sync + 'static,
) -> Replay {
    let storage = with_hooks(Arc::new(root.in_memory()), AfterRead { hook, log_reads: AtomicUsize::new(0) });
    Replay::open(storage, [harness::ROOT]).expect("a log directory").io(IoChoice::Pread)
}

#[test]
fn corruption_on_the_first_read_only_does_not_lose_later_segments() {
    let dir = ReferenceDir::new();
    let mut longer = 0;
    for seed in 400..410 {
        let log = random(seed);
        let reference = dir.load(&log.segments, WHOLE_LOG).expect("a whole log");

        for count in [1, 3] {
            // Each load needs a hook of its own, because clones of a `Replay` share the hook's count of reads.
            let replay = replay_with_hook(&Root::of(&log.segments), |_, _, bytes, earlier_log_reads| {
                // The CRC of the first batch covers byte 30.
                if earlier_log_reads == 0
                    && let Some(byte) = bytes.get_mut(30)
                {
                    *byte ^= 1;
                }
            });
            let outcome = harness::run_one(&replay.threads(threads(count)));
            assert_equals_reference(&outcome, &reference, &format!("seed {seed}"));
        }
        longer += usize::from(log.segments.len() > 1);
    }
    assert!(longer > 3, "{longer} logs of several segments");
}

#[test]
fn a_workers_panic_reaches_the_caller_without_a_hang() {
    let root = with_dense_indexes(&[segment_of(0..2000)]);

    let later_worker = Arc::new(OnceLock::<ThreadProbe>::new());
    let shared = Arc::clone(&later_worker);
    let replay = replay_with_hook(&root, move |path, position, _, _| {
        if path.extension().is_none_or(|end| end != "log") {
            return;
        }
        if position > 0 {
            shared.get_or_init(ThreadProbe::current);
            return;
        }
        // The first chunk panics once the worker of a later one waits for it.
        eventually(|| shared.get().is_some());
        shared.get().expect("a worker").wait_until_blocked();
        std::panic::resume_unwind(Box::new("of the storage"));
    });

    let replay = replay.threads(threads(3)).chunk_bytes(1000);
    let run = std::panic::AssertUnwindSafe(|| replay.run());
    assert!(std::panic::catch_unwind(run).is_err());
    assert!(later_worker.get().is_some(), "no other worker has read a chunk");
}
