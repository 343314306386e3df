//! Index checkpoints: a load from one must equal a full replay.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::io::{FileSystem, Storage};
use redrive::replay::{Checkpoints, CpuPath, Identity, IoChoice, Replay, ReplayedPartition};
use redrive::transaction_log::TransactionState::{Ongoing, PrepareAbort, PrepareCommit};
use redrive_tests::logs::{
    BatchSpec, RecordSpec, Rng, SegmentFile, Shape, TransactionValue, encode_key, random_log,
};
use redrive_tests::scale::scaled;

use redrive_tests::harness::replay::{self as harness, PARTITION, ROOT, Root, run_one};

use super::support::{TORN_TAIL, batch_starts, offset_checkpoint, overwrite, threads};

const FILE: &str = "__transaction_state-0/redrive-checkpoint";

/// The size of a block of the table that ends a checkpoint file.
const TABLE_BLOCK_BYTES: usize = 512;

fn unpaced(_: u64) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn write_checkpoint(replay: &Replay) {
    run_one(replay).write_checkpoint(&Checkpoints::Auto, &unpaced).unwrap();
}

/// Loads from the checkpoint, without the counts that would read more of the log.
fn resumed(replay: &Replay) -> Arc<ReplayedPartition> {
    run_one(&replay.clone().checkpoints(Checkpoints::Auto).counts_states(false).counts_live_bytes(false))
}

/// Compares the queries that a checkpoint answers without a full replay. `others` are more ids to look up.
#[track_caller]
fn assert_same(found: &ReplayedPartition, full: &ReplayedPartition, others: &BTreeSet<String>) {
    assert_eq!(found.error().map(Error::to_string), full.error().map(Error::to_string));
    let (Ok((map, stats)), Ok((expected, full_stats))) = (&found.result, &full.result) else { return };

    for id in harness::entries(expected).keys().chain(others) {
        assert_eq!(map.get(id).unwrap(), expected.get(id).unwrap(), "{id:?}");
    }

    let states = [PrepareAbort, Ongoing, PrepareCommit];
    assert!(map.in_states(&states).map(Result::unwrap).eq(expected.in_states(&states).map(Result::unwrap)));
    let [open, expected_open] =
        [map, expected].map(|map| map.select(&states, |one| one.offset().0 % 2 == 0).unwrap());
    assert!(open.range(0..usize::MAX).eq(expected_open.range(0..usize::MAX)));

    // The statistics are equal, apart from times and memory. The states are counted on demand.
    let mut stats = stats.clone();
    stats.wait = full_stats.wait;
    stats.elapsed = full_stats.elapsed;
    stats.phases = full_stats.phases;
    stats.map_bytes = full_stats.map_bytes;
    stats.by_state = map.by_state().unwrap();
    assert_eq!(&stats, full_stats);
}

/// The log up to a random batch boundary.
fn prefix(segments: &[SegmentFile], rng: &mut Rng) -> Vec<SegmentFile> {
    let mut segments = segments[..=rng.below(segments.len() as u64) as usize].to_vec();
    let bytes = &mut segments.last_mut().unwrap().bytes;
    let mut boundaries = Vec::from_iter(batch_starts(bytes).chain([bytes.len()]));
    // Longest prefix first.
    boundaries.reverse();
    bytes.truncate(*rng.pick(&boundaries));
    segments
}

fn checkpoint_of(segments: &[SegmentFile]) -> Vec<u8> {
    let storage = Root::of(segments).in_memory();
    write_checkpoint(&harness::open(storage.clone()));
    storage.open(&Path::new(ROOT).join(FILE)).unwrap().map().unwrap().to_vec()
}

#[test]
fn a_checkpoint_of_any_prefix_gives_the_map_of_a_full_replay() {
    let cpus: Vec<_> = CpuPath::ALL.into_iter().filter(|cpu| cpu.is_supported()).collect();
    let mut refused = 0;
    for seed in 0..scaled(60, 3000) {
        let shape = if seed % 2 == 0 { Shape::broker_like() } else { Shape::default() };
        let mut log = random_log(seed, &Shape { unknown_versions: false, ..shape });
        let rng = &mut Rng::new(seed);
        let covered = prefix(&log.segments, rng);
        let ids =
            harness::entries(run_one(&Root::of(&covered).replay()).map().unwrap()).into_keys().collect();
        if rng.once_in(4) {
            log.segments.last_mut().unwrap().bytes.extend(TORN_TAIL);
        }

        let root = Root::of(&log.segments).file(FILE, checkpoint_of(&covered));
        let replay = if rng.once_in(2) { root.clean() } else { root }.replay().cpu(*rng.pick(&cpus));
        let replay = replay.io(*rng.pick(&[IoChoice::Mmap, IoChoice::Pread])).chunk_bytes(1 << rng.below(16));
        let replay = replay.threads(threads(1 + seed as usize % 3));

        let found = resumed(&replay);
        let full = run_one(&replay);
        assert_same(&found, &full, &ids);
        let Some(map) = found.map() else {
            refused += 1;
            continue;
        };

        assert!(found.checkpoint().is_used, "seed {seed}: {:?}", found.checkpoint());
        assert_eq!(map.sorted().unwrap(), full.map().unwrap().sorted().unwrap());
        assert_eq!(map.tombstones().unwrap(), full.map().unwrap().tombstones().unwrap());

        let counted = run_one(&replay.checkpoints(Checkpoints::Auto));
        assert_eq!(counted.live_bytes(), full.live_bytes());
        assert_eq!(counted.stats().unwrap().by_state, map.by_state().unwrap());
    }
    assert!(refused > 0, "a torn tail after a clean shutdown is refused");
}

/// One record for each of `ids`, in all states by turn.
fn segment(base_offset: i64, ids: std::ops::Range<i64>, partition_leader_epoch: i32) -> SegmentFile {
    let batches = ids.zip(base_offset..).flat_map(|(id, offset)| {
        let status = 1 + (offset % 5) as i8;
        let value = TransactionValue { status, partitions: Some(Vec::new()), ..TransactionValue::default() };
        let key = encode_key(0, format!("{id:04}").as_bytes());
        BatchSpec { partition_leader_epoch, ..BatchSpec::single(offset, key, Some(value.encode())) }.encode()
    });
    SegmentFile { base_offset, bytes: batches.collect() }
}

fn ids() -> BTreeSet<String> {
    (0..200).map(|id| format!("{id:04}")).collect()
}

#[test]
fn batched_tombstones_in_the_tail_hide_covered_ids() {
    let mut log = [segment(0, 0..40, 0), SegmentFile { base_offset: 40, bytes: Vec::new() }];
    let file = checkpoint_of(&log);
    for first in [0, 10] {
        let key = |delta| encode_key(0, format!("{:04}", first + delta).as_bytes());
        let records = (0..10).map(|delta| RecordSpec::new(delta, key(delta), None)).collect();
        log[1].bytes.extend(
            BatchSpec { base_offset: 40 + i64::from(first), records, ..BatchSpec::default() }.encode(),
        );
    }
    log[1].bytes.extend(segment(60, 8..12, 0).bytes);

    let replay = Root::of(&log).file(FILE, file).replay();
    let found = resumed(&replay);
    assert_same(&found, &run_one(&replay), &ids());

    // Of 40 ids, 20 were deleted, and four of those came back.
    assert_eq!(found.map().unwrap().len().unwrap(), 24);
    assert!(found.checkpoint().is_used);
}

/// Enough ids in the tail for the radix sort and the mapped reads, and few enough that lookups beat a replay.
#[test]
fn counts_after_a_long_scattered_tail_are_exact_without_a_replay() {
    const COVERED: i64 = 24_000;
    let mut log = vec![segment(0, 0..9_000, 0), segment(9_000, 9_000..COVERED, 0)];
    let dir = tempfile::tempdir().unwrap();
    Root::of(&log).clean().on_disk(dir.path());
    write_checkpoint(&redrive::replay(dir.path()).unwrap());
    let file = fs::read(dir.path().join(FILE)).unwrap();

    let rng = &mut Rng::new(1);
    let mut tail = SegmentFile { base_offset: COVERED, bytes: Vec::new() };
    for offset in COVERED..COVERED + 1_700 {
        // Some ids are new, and some come twice.
        let id = rng.below(COVERED as u64 + 3_000) as i64;
        tail.bytes.extend(if rng.once_in(8) {
            BatchSpec::single(offset, encode_key(0, format!("{id:04}").as_bytes()), None).encode()
        } else {
            segment(offset, id..id + 1, 0).bytes
        });
    }
    fs::write(dir.path().join(PARTITION).join(tail.file_name()), &tail.bytes).unwrap();
    log.push(tail);

    let on_disk = redrive::replay(dir.path()).unwrap();
    let full = run_one(&on_disk);
    // Mapped, by short reads, and by the long reads for a log that may not be cached.
    let replays = [on_disk.clone(), on_disk.io(IoChoice::Pread), Root::of(&log).file(FILE, file).replay()];
    for replay in replays {
        let found = run_one(&replay.checkpoints(Checkpoints::Auto));
        assert_eq!(found.stats().unwrap().by_state, full.stats().unwrap().by_state);
        assert_eq!(found.live_bytes(), full.live_bytes());
        assert!(found.checkpoint().is_used, "{:?}", found.checkpoint());
        assert!(found.map().unwrap().bytes() < full.map().unwrap().bytes() / 2, "the log was not replayed");
    }

    // The lookups would exceed this budget, and so would the replay that takes their place.
    let within_budget = redrive::replay(dir.path()).unwrap().memory_budget(Some(150_000));
    let found = run_one(&within_budget.checkpoints(Checkpoints::Auto).counts_states(false));
    let counts = found.map().unwrap().by_state();
    assert!(matches!(counts, Err(Error::Memory { .. })), "{counts:?}");
}

#[test]
fn damage_anywhere_in_the_file_is_reported_and_changes_no_answer() {
    let log = [segment(0, 0..10, 0), segment(10, 5..12, 0)];
    let file = checkpoint_of(&log[..1]);
    let full = run_one(&Root::of(&log).replay());
    // The table of ten ids has one block. The zeros before it are padding, in which damage may go unnoticed.
    let table_start = file.len() - TABLE_BLOCK_BYTES;

    let mut detected_after_load = 0;
    for at in (0..file.len()).step_by(scaled(13, 1)) {
        let mut flipped = file.clone();
        flipped[at] ^= 1 << (at % 8);
        let is_padding = file.get(at..table_start).is_some_and(|rest| rest.iter().all(|byte| *byte == 0));

        for damaged in [&flipped[..], &file[..at]] {
            let found = resumed(&Root::of(&log).file(FILE, damaged).replay());
            // The load reads only part of the file. If it accepts the checkpoint, the queries of `assert_same` reach
            // the damage and cause the rejection.
            detected_after_load += u32::from(found.checkpoint().is_used && !is_padding);
            assert_same(&found, &full, &BTreeSet::new());
            assert!(found.checkpoint().rejected.is_some() || is_padding, "byte {at}");
        }
    }
    assert!(detected_after_load > 30, "{detected_after_load}");
}

/// Two segments of 100 ids on disk, with a checkpoint.
fn on_disk() -> (tempfile::TempDir, Replay, [PathBuf; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let log = [segment(0, 0..100, 1), segment(100, 100..200, 1)];
    Root::of(&log).clean().on_disk(dir.path());
    let replay = redrive::replay(dir.path()).unwrap();
    write_checkpoint(&replay);
    let paths = log.map(|segment| dir.path().join(PARTITION).join(segment.file_name()));
    (dir, replay, paths)
}

/// Replaces a file as Kafka's cleaner does, keeping its name and modification time.
fn swap(path: &Path, bytes: &[u8]) {
    let new = path.with_extension("new");
    fs::write(&new, bytes).unwrap();
    File::open(&new).unwrap().set_modified(path.metadata().unwrap().modified().unwrap()).unwrap();
    fs::rename(new, path).unwrap();
}

#[test]
fn a_stale_checkpoint_is_rejected_with_the_reason() {
    /// Changes a log directory, given its path and those of its segments.
    type Change = fn(&Path, &[PathBuf; 2]);
    let changes: [(&str, Change); 8] = [
        ("0 has different content", |_, paths| swap(&paths[0], &segment(0, 300..400, 1).bytes)),
        ("0 has different content", |_, paths| {
            fs::write(&paths[0], segment(0, 300..400, 1).bytes).unwrap();
            File::open(&paths[0]).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }),
        ("0 was compacted or truncated", |_, paths| swap(&paths[0], &segment(0, 0..99, 1).bytes)),
        ("100 was compacted or truncated", |_, paths| fs::write(&paths[1], "").unwrap()),
        ("another leader epoch", |_, paths| fs::write(&paths[1], segment(100, 100..210, 2).bytes).unwrap()),
        ("100 was rewritten", |_, paths| fs::write(&paths[1], segment(100, 300..410, 1).bytes).unwrap()),
        ("100 is gone", |_, paths| fs::remove_file(&paths[1]).unwrap()),
        ("moved from 0 to 7", |root, _| {
            fs::write(root.join("log-start-offset-checkpoint"), offset_checkpoint(7)).unwrap();
        }),
    ];

    for (reason, change) in changes {
        let (dir, replay, paths) = on_disk();
        change(dir.path(), &paths);
        let found = resumed(&replay);
        let rejected = found.checkpoint().rejected.unwrap_or_default();
        assert!(rejected.contains(reason), "{reason}: {:?}", found.checkpoint());
        assert_same(&found, &run_one(&replay), &ids());
    }
}

#[test]
fn a_copy_is_verified_by_content() {
    let (_dir, replay, paths) = on_disk();
    paths.iter().for_each(|path| swap(path, &fs::read(path).unwrap()));
    let status = resumed(&replay).checkpoint();
    assert!(status.is_used);
    assert!(status.is_verified);
    assert_eq!(status.end_offset.0, 200);
}

#[test]
fn segments_are_skipped_only_if_their_files_have_birth_times() {
    let (_dir, replay, paths) = on_disk();
    let has_birth_times = paths[0].metadata().unwrap().created().is_ok();
    let was_skipped = !resumed(&replay).checkpoint().is_verified;
    assert_eq!(was_skipped, has_birth_times);
}

#[test]
#[ignore = "needs a file system with birth times; run by .ci/run external"]
fn corruption_in_a_skipped_segment_refuses_the_partition_once_it_is_read() {
    let (_dir, replay, paths) = on_disk();
    let intact = resumed(&replay);
    assert_same(&intact, &run_one(&replay), &ids());
    assert!(matches!(intact.verify_skipped(&|_| ControlFlow::Break(())), Err(Error::Cancelled)));
    assert!(!intact.checkpoint().is_verified, "these queries need no replay");
    intact.verify_skipped(&unpaced).unwrap();
    assert!(intact.checkpoint().is_verified);
    assert!(intact.checkpoint().is_used);

    let earlier = run_one(&replay);
    overwrite(&paths[0], 80, b"rot");
    assert!(matches!(earlier.write_checkpoint(&Checkpoints::Auto, &unpaced), Err(Error::Changed { .. })));

    let expected = run_one(&replay).error().unwrap().to_string();
    for by_lookup in [true, false] {
        let found = resumed(&replay);
        let map = found.map().unwrap();
        assert!(map.get("0150").unwrap().is_some());
        let error = if by_lookup { map.get("0000").map(drop) } else { found.verify_skipped(&unpaced) };
        assert_eq!(error.unwrap_err().to_string(), expected);
        assert!(map.get("0150").is_err());
        assert!(map.by_state().is_err());
        assert!(map.pending_completion().next().unwrap().is_err());
        assert!(!found.checkpoint().is_verified);
    }
}

#[test]
fn only_exact_maps_and_durable_records_are_written() {
    let mut log = [segment(0, 0..10, 0), segment(10, 10..20, 0)];
    let replicated = Root::of(&log).file("replication-offset-checkpoint", offset_checkpoint(15));
    let flushed = replicated.clone().recovery_point(7);

    // A checkpoint ends at the high watermark, or after a crash at the recovery point if that is lower.
    for (root, end) in [(Root::of(&log), 20), (replicated, 15), (flushed.clone(), 7), (flushed.clean(), 15)] {
        let replay = root.replay();
        write_checkpoint(&replay.clone().durable_only(true));
        assert_eq!(resumed(&replay).checkpoint().end_offset.0, end);
        assert_eq!(resumed(&replay).map().unwrap().len().unwrap(), 20);
    }

    // A map by hash, one with an unknown key version, and one that has skipped damage are not exact.
    let by_hash = Root::of(&log).replay().identity(Identity::Hash);
    let unknown =
        SegmentFile { base_offset: 0, bytes: BatchSpec::single(0, encode_key(9, b"a"), None).encode() };
    log[0].bytes[80] ^= 1;
    for replay in [by_hash, Root::of(&[unknown]).replay(), Root::of(&log).replay().lenient(true)] {
        let written = run_one(&replay).write_checkpoint(&Checkpoints::Auto, &unpaced);
        assert!(matches!(written, Err(Error::Config { .. })));
    }
}

#[test]
fn the_fixture_of_format_version_1_opens() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
    let replay = Replay::open(Arc::new(FileSystem), [fixtures.join("txn-state-50")]).unwrap().partitions([1]);
    let found = run_one(&replay.clone().checkpoints(Checkpoints::In(fixtures.join("checkpoint-v1"))));
    assert_same(&found, &run_one(&replay), &ids());
    assert!(found.checkpoint().is_used);
    assert!(!found.map().unwrap().is_empty().unwrap());
}
