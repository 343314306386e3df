//! Compares segments of random batches with a plain list, under lookups, truncations, faults and concurrent readers.
//!
//! [`random_batches`] makes the list, which the tests call `known`. [`check_lookups`] compares a segment with it.

use std::fs;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use redrive::Error;
use redrive::batch::Limits;
use redrive::internals::index::{AbortedTransaction, OffsetIndexEntry};
use redrive::internals::{
    FrameAt, Segment, SegmentAppendError, SegmentConfig, SegmentFileState, SegmentWriter,
};
use redrive::io::{FileSystem, Region, Storage};
use redrive::segment::SegmentFileKind;
use redrive::testing::{Fault, MemoryStorage, Operation};
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{log_name, on_disk};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng};
use redrive_tests::scale::scaled;

use super::in_memory::{INDEXES, create, memory, no_producers, open, path};
use super::support::{AT_LEAST_ONE, DIRECTORY, SegmentDir, append, facts, interval};

/// The time around which the records' timestamps wander.
const START_MS: i64 = 1_000_000;
/// The base offset of the segments that do not start at 0.
const BASE: i64 = 100;
/// The default size of a preallocated index.
const INDEX_BYTES: usize = 10 << 20;

/// A batch and the expected results of lookups in it.
#[derive(Clone, Debug)]
struct ExpectedBatch {
    bytes: Vec<u8>,
    position: u64,
    /// Offset and timestamp of each record.
    records: Vec<(i64, i64)>,
    last_offset: i64,
    max_timestamp: i64,
}

impl ExpectedBatch {
    fn first_offset(&self) -> i64 {
        let (offset, _) = self.records[0];
        offset
    }
}

fn bytes_of(batches: &[ExpectedBatch]) -> Vec<u8> {
    batches.iter().flat_map(|batch| batch.bytes.clone()).collect()
}

/// Random batches with offset gaps and unordered timestamps.
fn random_batches(rng: &mut Rng, base: i64, count: usize) -> Vec<ExpectedBatch> {
    let mut next = base;
    let mut time = START_MS;
    let mut position = 0;
    (0..count)
        .map(|_| {
            next += if rng.once_in(4) { rng.below(30) as i64 } else { 0 };
            let records: Vec<_> = (0..1 + rng.below(4) as i64)
                .map(|delta| {
                    time += rng.below(30) as i64 - 12;
                    (next + delta, time)
                })
                .collect();

            // Half of the batches end two offsets after their last record, as after compaction.
            let last_offset_delta = (records.len() as i64 - 1 + rng.below(2) as i64 * 2) as i32;
            let specs = records.iter().map(|(offset, time)| {
                let value = vec![7; rng.below(120) as usize];
                RecordSpec {
                    timestamp_delta: time - records[0].1,
                    ..RecordSpec::new((offset - next) as i32, b"k".to_vec(), Some(value))
                }
            });
            let spec = BatchSpec {
                base_offset: next,
                base_timestamp: records[0].1,
                last_offset_delta: Some(last_offset_delta),
                records: specs.collect(),
                ..BatchSpec::default()
            };

            let bytes = spec.encode();
            let known = ExpectedBatch {
                position,
                last_offset: next + i64::from(last_offset_delta),
                max_timestamp: records.iter().map(|(_, time)| *time).max().expect("a record"),
                records,
                bytes,
            };
            position += known.bytes.len() as u64;
            next = known.last_offset + 1;
            known
        })
        .collect()
}

fn append_each(writer: &mut SegmentWriter, known: &[ExpectedBatch]) {
    known.iter().for_each(|batch| append(writer, &batch.bytes));
}

/// Appends up to five batches at a time.
fn append_in_random_groups(writer: &mut SegmentWriter, known: &[ExpectedBatch], rng: &mut Rng) {
    let mut rest = known;
    while !rest.is_empty() {
        let (now, later) = rest.split_at(1 + rng.below(5.min(rest.len() as u64)) as usize);
        let bytes = bytes_of(now);
        let position = writer.append(&bytes, &facts(&bytes)).expect("an append");
        assert_eq!(position, now[0].position);
        rest = later;
    }
}

/// Compares every kind of lookup with a linear scan of the batches.
fn check_lookups(segment: &Segment, known: &[ExpectedBatch], rng: &mut Rng) {
    let base = segment.base_offset().0;
    let end = known.last().map_or(base, |batch| batch.last_offset + 1);
    assert_eq!(segment.next_offset().expect("an offset").0, end);

    check_reads(segment, known, end, rng);
    check_visits(segment, known, end, rng);
    check_timestamps(segment, known, end, rng);
}

/// Reads at every offset up to and beyond `end`, with random limits.
fn check_reads(segment: &Segment, known: &[ExpectedBatch], end: i64, rng: &mut Rng) {
    let all = bytes_of(known);
    assert!(*segment.bytes().expect("bytes") == all);

    for offset in segment.base_offset().0..end + 3 {
        let expected = known.iter().find(|batch| batch.last_offset >= offset);
        let found = segment.find(Offset(offset)).expect("a search");
        assert_eq!(found.map(|found| found.position), expected.map(|batch| batch.position), "{offset}");

        let max_bytes = rng.below(400) as u32;
        let limit = rng.below(all.len() as u64 + 10);
        let at_least_one = rng.once_in(2);
        let read = segment.read(Offset(offset), max_bytes, Some(limit), at_least_one).expect("a read");
        assert_eq!(read.is_some(), expected.is_some());
        if let (Some(read), Some(batch)) = (read, expected) {
            let size = batch.bytes.len() as u64;
            let max_bytes = if at_least_one { u64::from(max_bytes).max(size) } else { max_bytes.into() };
            let end = (batch.position + max_bytes).min(limit).min(all.len() as u64).max(batch.position);
            assert!(*read.bytes == all[batch.position as usize..end as usize], "{offset}");
            assert_eq!(read.is_first_batch_incomplete, max_bytes > 0 && max_bytes < size);
        }
    }
}

fn check_visits(segment: &Segment, known: &[ExpectedBatch], end: i64, rng: &mut Rng) {
    let base = segment.base_offset().0;
    for _ in 0..10 {
        let from = base + rng.below((end - base + 2) as u64) as i64;
        let expected = known
            .iter()
            .filter(|batch| batch.last_offset >= from)
            .map(|batch| (batch.position, batch.bytes.len() as u64));

        let mut visited = Vec::new();
        let see = |found: &FrameAt<'_>| {
            visited.push((found.position, found.size));
            Ok(ControlFlow::Continue(()))
        };
        segment.visit_from(Offset(from), see).expect("batches");
        assert!(expected.eq(visited), "from {from}");
    }
}

fn check_timestamps(segment: &Segment, known: &[ExpectedBatch], end: i64, rng: &mut Rng) {
    let base = segment.base_offset().0;
    let max = known.iter().map(|batch| batch.max_timestamp).max().unwrap_or(-1);
    assert_eq!(segment.max_timestamp_so_far().expect("a time").timestamp, max);

    let limits = Limits::default();
    for _ in 0..40 {
        let time = START_MS + rng.below(1200) as i64 - 600;
        let start = base + rng.below((end - base + 2) as u64) as i64;
        let wanted = |&&(offset, record): &&(i64, i64)| record >= time && offset >= start;
        let expected = known.iter().find_map(|batch| batch.records.iter().find(wanted)).copied();
        let found = segment.find_by_timestamp(time, Offset(start), &limits).expect("a search");
        assert_eq!(
            found.map(|found| (found.offset.0, found.timestamp)),
            expected,
            "time {time} from {start}"
        );
    }

    let expected = known.iter().find_map(|batch| batch.records.iter().find(|record| record.1 == max));
    let found = segment.find_max_timestamp(&limits).expect("a search");
    assert_eq!(found.map(|found| (found.offset.0, found.timestamp)), expected.copied());
}

#[test]
fn searches_do_not_depend_on_the_index_interval() {
    for seed in 0..scaled(1, 12) {
        let mut rng = Rng::new(seed);
        let known = random_batches(&mut rng, BASE, 80);
        for interval in [0, 1, 150, 700, 4096, u32::MAX] {
            let config = SegmentConfig { index_interval_bytes: interval, ..SegmentConfig::default() };
            let storage = memory();
            let mut writer = create(&storage, BASE, &config);
            append_in_random_groups(&mut writer, &known, &mut rng);
            check_lookups(writer.segment(), &known, &mut rng);
            drop(writer.close().expect("closed"));
            let closed = INDEXES.map(|kind| storage.content(path(BASE, kind)));

            // Reopening changes no result. Recovery indexes the batches one by one, and must write the same files.
            check_lookups(&open(&storage, BASE), &known, &mut rng);
            let recovered = open(&storage, BASE).recover(&config, no_producers).expect("recovered");
            assert_eq!(recovered.cut, None);
            assert_eq!(recovered.batches, known.len() as u64);
            check_lookups(&recovered.segment, &known, &mut rng);
            assert_eq!(INDEXES.map(|kind| storage.content(path(BASE, kind))), closed);

            let writer = SegmentWriter::resume(recovered.segment, config, 0).expect("resumed");
            check_random_truncation(&storage, writer, &known, &mut rng);
        }
    }
}

/// Truncates at a random offset up to the segment's end. That must undo the later appends, except for the index interval
/// counter.
fn check_random_truncation(
    storage: &MemoryStorage,
    mut writer: SegmentWriter,
    known: &[ExpectedBatch],
    rng: &mut Rng,
) {
    let end = known.last().expect("a batch").last_offset + 1;
    let at = BASE + rng.below((end - BASE + 1) as u64) as i64;
    let kept = known.iter().take_while(|batch| batch.last_offset < at).count();
    let entries = |segment: &Segment| {
        let index = segment.offset_index().expect("an index");
        index.entries().filter(|entry| entry.offset.0 < at).collect::<Vec<_>>()
    };
    let before = entries(writer.segment());

    writer.truncate_to(Offset(at), 0).expect("a truncation");
    if kept == 0 {
        assert_eq!(writer.size(), 0);
        assert_eq!(writer.segment().next_offset().expect("an offset"), Offset(BASE));
    } else {
        check_lookups(writer.segment(), &known[..kept], rng);
    }
    assert_eq!(entries(writer.segment()), before);
    assert_eq!(writer.segment().offset_index().expect("an index").len(), before.len());
    assert_eq!(index_file(storage), encoded_index(writer.segment(), INDEX_BYTES));

    // Appending the removed batches again restores the segment.
    append_each(&mut writer, &known[kept..]);
    check_lookups(writer.segment(), known, rng);
    let segment = writer.close().expect("closed");
    assert_eq!(index_file(storage), encoded_index(&segment, 0));
    check_lookups(&open(storage, BASE), known, rng);
}

/// The offset index file of the segment at [`BASE`].
fn index_file(storage: &MemoryStorage) -> Vec<u8> {
    storage.content(path(BASE, SegmentFileKind::OffsetIndex)).expect("an index file")
}

/// Encodes a segment's offset index, padded to at least `bytes`.
fn encoded_index(segment: &Segment, bytes: usize) -> Vec<u8> {
    let mut file = Vec::new();
    let entries = segment.offset_index().expect("an index").entries();
    entries.for_each(|entry| entry.encode(segment.base_offset(), &mut file).expect("in reach"));
    file.resize(file.len().max(bytes), 0);
    file
}

/// The index interval of the segments on the file system.
const INTERVAL_BYTES: u32 = 500;

/// Writes a segment at offset 0 of the file system. Also returns the path of its log file.
fn write_on_disk(known: &[ExpectedBatch]) -> (SegmentDir, SegmentWriter, PathBuf) {
    let disk = SegmentDir::new(on_disk());
    let mut writer = disk.create(0, &interval(INTERVAL_BYTES));
    append_each(&mut writer, known);
    let log = disk.path(log_name(0));
    (disk, writer, log)
}

#[test]
fn borrowed_regions_survive_truncation_recovery_and_deletion() {
    let mut rng = Rng::new(7);
    let known = random_batches(&mut rng, 0, 400);
    let all = bytes_of(&known);
    let (disk, mut writer, log) = write_on_disk(&known);
    let read = |segment: &Segment, offset| {
        let found =
            segment.read(Offset(offset), u32::MAX, Some(segment.size()), AT_LEAST_ONE).expect("a read");
        found.expect("a batch").bytes
    };
    // Each borrowed region, with the bytes that it must still have at the end.
    let mut borrowed: Vec<(Region, Vec<u8>)> = vec![(read(writer.segment(), 0), all.clone())];

    // A reader that has the segment keeps all of it through a truncation.
    let reader = Arc::clone(writer.segment());
    writer.truncate_to(Offset(known[200].first_offset()), 0).expect("a truncation");
    let kept = known[200].position as usize;
    assert_eq!(fs::metadata(&log).expect("a file").len() as usize, kept);
    check_lookups(&reader, &known, &mut rng);
    check_lookups(writer.segment(), &known[..200], &mut rng);
    borrowed.push((read(writer.segment(), 0), all[..kept].to_vec()));

    // New appends do not change the old regions.
    append_each(&mut writer, &known[200..300]);
    check_lookups(writer.segment(), &known[..300], &mut rng);
    drop(writer.close().expect("closed"));

    // Recovery truncates at a damaged batch. Borrowed bytes cannot be overwritten, so a damaged copy replaces the file.
    let segment = disk.open(0);
    borrowed.push((read(&segment, 0), all[..known[300].position as usize].to_vec()));
    let damaged = disk.path("copy");
    fs::copy(&log, &damaged).expect("copied");
    let file = FileSystem.open_writable(&damaged).expect("opened");
    file.write_at(known[250].position + 30, &[0xff; 4]).expect("written");
    fs::rename(&damaged, &log).expect("renamed");

    let segment_again = disk.open(0);
    let before_damage =
        segment_again.read(Offset(0), 5000, Some(5000), AT_LEAST_ONE).expect("a read").expect("a batch");
    borrowed.push((before_damage.bytes, all[..5000].to_vec()));
    let recovered = segment_again.recover(&interval(INTERVAL_BYTES), no_producers).expect("recovered");
    assert_eq!(recovered.cut.expect("a truncation").position, known[250].position);
    check_lookups(&recovered.segment, &known[..250], &mut rng);
    borrowed.push((read(&recovered.segment, 0), all[..known[250].position as usize].to_vec()));

    // Renamed and removed.
    recovered.segment.rename(SegmentFileState::Deleted).expect("renamed");
    check_lookups(&recovered.segment, &known[..250], &mut rng);
    assert!(!log.exists());
    recovered.segment.delete().expect("removed");
    assert_eq!(disk.names(), [""; 0]);
    check_lookups(&recovered.segment, &known[..250], &mut rng);

    // The regions outlive every segment, and the reuse of the file name.
    let mut replacement = disk.create(0, &interval(INTERVAL_BYTES));
    append(&mut replacement, &BatchSpec::single(0, b"other".to_vec(), None).encode());
    drop((recovered.segment, segment, reader, replacement));
    for (region, bytes) in &borrowed {
        assert!(**region == **bytes, "a borrowed region of {} bytes", bytes.len());
    }
}

#[test]
fn truncation_replaces_the_file_only_while_a_reader_has_it() {
    let known = random_batches(&mut Rng::new(3), 0, 50);
    let (_disk, mut writer, log) = write_on_disk(&known);
    let inode = || fs::metadata(&log).expect("a file").ino();
    let before = inode();
    // Keeping the file open prevents reuse of its inode number.
    let _open = fs::File::open(&log).expect("opened");

    assert_eq!(writer.truncate_to(Offset(known[49].last_offset + 1), 0).expect("nothing to truncate"), 0);
    assert_eq!(inode(), before);

    // Without a reader, the file is truncated in place.
    writer.truncate_to(Offset(known[40].first_offset()), 0).expect("a truncation");
    assert_eq!(inode(), before);
    assert_eq!(writer.size(), known[40].position);

    // With one, it is replaced by a copy.
    let borrowed = writer.segment().bytes().expect("bytes");
    let bytes = bytes_of(&known[..40]);
    writer.truncate_to(Offset(known[30].first_offset()), 0).expect("a truncation");
    assert_ne!(inode(), before);
    assert!(*borrowed == *bytes);

    append_each(&mut writer, &known[30..]);
    check_lookups(writer.segment(), &known, &mut Rng::new(1));
}

#[test]
fn a_truncation_that_copies_a_segment_leaves_the_cleaners_output_alone() {
    let known = random_batches(&mut Rng::new(3), 0, 5);
    let (_disk, mut writer, log) = write_on_disk(&known);
    let output = log.with_extension("log.cleaned");
    fs::write(&output, "compacted").expect("a file");

    let _pinned = writer.segment().bytes().expect("bytes");
    writer.truncate_to(Offset(known[3].first_offset()), 0).expect("a truncation");
    assert_eq!(fs::read_to_string(output).ok().as_deref(), Some("compacted"));
}

#[test]
fn lookups_are_correct_despite_wrong_index_entries() {
    for seed in 0..scaled(6, 30) {
        let mut rng = Rng::new(seed);
        let known = random_batches(&mut rng, 0, 60);
        let config = SegmentConfig { index_interval_bytes: 300, ..SegmentConfig::default() };
        let storage = memory();
        let mut writer = create(&storage, 0, &config);
        append_each(&mut writer, &known);
        drop(writer.close().expect("closed"));

        let log_bytes = known.last().map_or(0, |batch| batch.position);
        // Rising offsets and positions that have nothing to do with the batches.
        let mut offset = 0;
        let mut position = 0;
        let mut index = Vec::new();
        for _ in 0..8 {
            offset += 1 + rng.below(20) as i64;
            position += 1 + rng.below(log_bytes / 9) as i32;
            let entry = OffsetIndexEntry { offset: Offset(offset), position };
            entry.encode(Offset(0), &mut index).expect("in reach");
        }
        storage.write(path(0, SegmentFileKind::OffsetIndex), index);

        let segment = open(&storage, 0);
        check_lookups(&segment, &known, &mut rng);
        assert!(segment.is_index_wrong());

        // Nothing can be appended to it before it is recovered.
        let resumed = SegmentWriter::resume(Arc::clone(&segment), config.clone(), 0);
        assert!(matches!(resumed, Err(Error::Index { .. })));

        // A time index with wrong timestamps.
        let mut times = Vec::new();
        for (at, batch) in known.iter().enumerate().step_by(9) {
            let entry = redrive::internals::index::TimeIndexEntry {
                timestamp: 999_000 + at as i64 * 40,
                offset: Offset(batch.last_offset),
            };
            entry.encode(Offset(0), &mut times).expect("in reach");
        }
        storage.write(path(0, SegmentFileKind::TimeIndex), times);

        let segment = open(&storage, 0);
        for time in (999_500..1_000_600).step_by(7) {
            let expected =
                known.iter().find_map(|batch| batch.records.iter().find(|record| record.1 >= time));
            let found = segment.find_by_timestamp(time, Offset(0), &Limits::default()).expect("a search");
            assert_eq!(found.map(|found| (found.offset.0, found.timestamp)), expected.copied(), "{time}");
        }
    }
}

/// Reads and looks up random batches of a growing segment. Some regions are kept, and checked again at the end.
fn read_until_done(segment: &Segment, known: &[ExpectedBatch], seed: u64, is_done: &AtomicBool) {
    let mut rng = Rng::new(seed);
    let mut borrowed = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        let size = segment.size();
        let appended = known.partition_point(|batch| batch.position < size);
        let batch = &known[rng.below(appended as u64) as usize];
        let read = segment.read(Offset(batch.last_offset), 2000, Some(size), AT_LEAST_ONE).expect("a read");
        let read = read.expect("a batch that was there");
        assert_eq!(read.position, batch.position);
        assert!(read.bytes.starts_with(&batch.bytes));

        if rng.once_in(50) {
            borrowed.push((read.bytes, batch));
        }
        let found = segment.find_by_timestamp(batch.max_timestamp, Offset(0), &Limits::default());
        assert!(found.expect("a search").is_some_and(|found| found.timestamp >= batch.max_timestamp));
    }
    for (bytes, batch) in borrowed {
        assert!(bytes.starts_with(&batch.bytes));
    }
}

#[test]
fn concurrent_readers_see_whole_batches() {
    let known = random_batches(&mut Rng::new(11), 0, 3000);
    let (disk, mut writer, _) = write_on_disk(&known[..1]);

    let segment = Arc::clone(writer.segment());
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for seed in 0..3 {
            let segment = &segment;
            let is_done = &is_done;
            let known = &known;
            scope.spawn(move || read_until_done(segment, known, seed, is_done));
        }

        for (number, batch) in known.iter().enumerate().skip(1) {
            append(&mut writer, &batch.bytes);
            if number % 100 == 0 {
                segment.flush().expect("flushed");
                std::thread::yield_now();
            }
        }
        is_done.store(true, Ordering::Relaxed);
    });

    drop(writer.seal().expect("sealed"));
    check_lookups(&disk.open(0), &known, &mut Rng::new(1));
}

#[test]
fn index_entries_are_written_in_batches() {
    let storage = memory();
    let config =
        SegmentConfig { index_interval_bytes: 0, index_bytes_max: 64 << 10, ..SegmentConfig::default() };
    let mut writer = create(&storage, 0, &config);
    let batch = |offset| BatchSpec::single(offset, b"k".to_vec(), None).encode();
    let written = || {
        let file = storage.content(path(0, SegmentFileKind::OffsetIndex))?;
        Some(file.as_chunks::<8>().0.iter().filter(|entry| **entry != [0; 8]).count())
    };

    for offset in 0..600 {
        append(&mut writer, &batch(offset));
        // 512 buffered entries are written before the next batch.
        assert_eq!(written(), (offset > 512).then_some(512), "{offset}");
    }

    writer.flush().expect("flushed");
    assert_eq!(written(), Some(599), "every batch but the first");
}

#[test]
fn a_failed_append_leaves_no_bytes_in_the_segment() {
    let batch = |offset| BatchSpec::single(offset, b"k".to_vec(), Some(vec![1; 50])).encode();
    let size = batch(0).len() as u64;
    // The write fails at the first byte of the third batch, in its header, or at its last byte.
    for failing_position in [2 * size, 2 * size + 20, 3 * size - 1] {
        let storage = memory();
        // The fault holds for files that are opened after it was injected.
        storage.inject(path(0, SegmentFileKind::Log), Fault::WriteAt(failing_position));
        let mut writer = create(&storage, 0, &SegmentConfig::default());
        (0..2).for_each(|offset| append(&mut writer, &batch(offset)));

        let third = batch(2);
        let refused = writer.append(&third, &facts(&third));
        assert!(matches!(refused, Err(SegmentAppendError::Storage(Error::Io { .. }))), "{refused:?}");
        assert_eq!(writer.size(), 2 * size);
        assert_eq!(writer.segment().next_offset().expect("an offset"), Offset(2));
        assert!(writer.segment().find(Offset(2)).expect("a search").is_none());
    }
}

#[test]
fn a_truncation_interrupted_at_any_operation_is_recoverable() {
    let mut rng = Rng::new(5);
    let known = random_batches(&mut rng, 0, 40);
    let config = SegmentConfig { index_interval_bytes: 200, ..SegmentConfig::default() };
    let at = known[25].first_offset();
    let mut step = 0;
    loop {
        let storage = memory();
        let mut writer = create(&storage, 0, &config);
        append_each(&mut writer, &known);

        // One aborted transaction ends before the truncation point, and one after it.
        for offset in [known[10].last_offset, known[30].last_offset] {
            let last_offset = Offset(offset);
            let producer_id = ProducerId(1);
            let entry = AbortedTransaction {
                producer_id,
                first_offset: Offset(0),
                last_offset,
                last_stable_offset: last_offset,
            };
            writer.append_aborted(&[entry]).expect("an entry");
        }
        writer.flush().expect("flushed");

        storage.refuse_from(storage.operations().len() + step, ErrorKind::Other);
        let result = writer.truncate_to(Offset(at), 0);
        storage.refuse_from(usize::MAX, ErrorKind::Other);
        drop(writer);

        // The log is either whole or truncated, and needs no repair.
        let segment = open(&storage, 0);
        let whole = segment.size() == known.iter().map(|batch| batch.bytes.len() as u64).sum::<u64>();
        let left = if whole { &known[..] } else { &known[..25] };
        assert!(whole || segment.size() == known[25].position, "step {step}");
        check_offset_lookups(&segment, left);
        drop(segment);

        let recovered = open(&storage, 0).recover(&config, no_producers).expect("recovered");
        assert!(recovered.cut.is_none());
        check_lookups(&recovered.segment, left, &mut rng);
        if result.is_ok() {
            assert!(!whole);
            break;
        }
        step += 1;
    }
    assert!(step > 8, "{step} steps");
}

/// Checks only offset lookups, because the time index may have lost its last entry.
fn check_offset_lookups(segment: &Segment, known: &[ExpectedBatch]) {
    for batch in known {
        let found = segment.find(Offset(batch.last_offset)).expect("a search").expect("a batch");
        assert_eq!(found.position, batch.position);
    }
}

#[test]
fn a_flush_during_a_truncation_does_not_restore_index_entries() {
    let known = random_batches(&mut Rng::new(9), BASE, 60);
    let config = SegmentConfig { index_interval_bytes: 0, ..SegmentConfig::default() };
    let storage = memory();
    let to_flush = Arc::new(OnceLock::<Weak<Segment>>::new());
    let segment = Arc::clone(&to_flush);
    // Another thread may flush the segment while a file is renamed.
    let flushing = hooked(Arc::new(storage.clone()), move |call, _| {
        if let ("rename", Some(segment)) = (call, segment.get().and_then(Weak::upgrade)) {
            segment.flush().expect("flushed");
        }
        Ok(())
    });

    let mut writer = SegmentDir::on(flushing).create(BASE, &config);
    append_each(&mut writer, &known);

    // A segment that is held is truncated by a copy and a rename.
    let held = Arc::clone(writer.segment());
    to_flush.set(Arc::downgrade(&held)).expect("set once");
    writer.truncate_to(Offset(known[20].last_offset), 0).expect("a truncation");
    assert_eq!(index_file(&storage), encoded_index(writer.segment(), INDEX_BYTES));

    append(&mut writer, &known[20].bytes);
    writer.flush().expect("flushed");
    assert_eq!(index_file(&storage), encoded_index(writer.segment(), INDEX_BYTES));
}

#[test]
fn a_truncation_syncs_the_copy_and_indexes_before_the_rename_and_the_directory_after() {
    let storage = memory();
    let known = random_batches(&mut Rng::new(5), 0, 40);
    let mut writer = create(&storage, 0, &SegmentConfig::default());
    append_each(&mut writer, &known);

    let from = storage.operations().len();
    let _held = Arc::clone(writer.segment());
    writer.truncate_to(Offset(known[20].last_offset), 0).expect("a truncation");

    let log = path(0, SegmentFileKind::Log);
    // The copy is named after the largest offset, so that it cannot replace the output of the cleaner.
    let copy = Path::new(DIRECTORY).join("09223372036854775807.log.cleaned");
    let operations = &storage.operations()[from..];
    let position = |wanted: Operation| {
        operations
            .iter()
            .rposition(|operation| *operation == wanted)
            .unwrap_or_else(|| panic!("no {wanted:?}"))
    };
    let synced = position(Operation::SyncData(copy.clone()));
    let renamed = position(Operation::Rename { from: copy, to: log });
    let directory_synced = position(Operation::SyncDirectory(DIRECTORY.into()));
    assert!(synced < renamed);
    assert!(renamed < directory_synced);
    assert_eq!(directory_synced + 1, operations.len(), "the directory is synced last");
    for kind in [SegmentFileKind::OffsetIndex, SegmentFileKind::TimeIndex] {
        assert!(position(Operation::SyncData(path(0, kind))) < renamed);
    }
}
