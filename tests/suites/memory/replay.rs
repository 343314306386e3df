//! Memory of a load, measured at the allocator.

use std::num::NonZero;

use redrive::Error;
use redrive::batch::{CompressionError, Limits};
use redrive::replay::{IoChoice, Replay};
use redrive::testing::MemoryStorage;
use redrive_tests::harness::replay::{self as harness, ROOT, Root, run_one};
use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::{
    BatchSpec, Codec, RecordSpec, Rng, SegmentFile, Shape, TransactionValue, encode_key, random_log,
};
use redrive_tests::scale::scaled;

use crate::peak_of;

#[test]
fn replay_memory_grows_with_live_ids_not_with_records() {
    if ran_in_child() {
        return;
    }

    let records = 2_000_000_u64;
    let ids = 1000_u64;
    let workers = 4_u64;
    let partitions = 4_u64;
    let per_batch = 1000_u64;
    let buffer_bytes = 128_u64 << 10;
    let entry_bytes = 256;
    // A chunk has three batches, a list doubles as it grows, and each record in it takes 96 bytes.
    let candidate_list_bytes = (3 * per_batch).next_power_of_two() * 96;

    // Every batch of a partition has the same records, so one is encoded and stamped with its offset.
    let storage = MemoryStorage::new();
    let mut log_bytes = 0;
    for partition in 0..partitions {
        let keys = (0..per_batch)
            .map(|n| encode_key(0, format!("id-{partition}-{}", n % (ids / partitions)).as_bytes()));
        let value = TransactionValue::default().encode();
        let records_of_batch =
            keys.enumerate().map(|(n, key)| RecordSpec::new(n as i32, key, Some(value.clone()))).collect();
        let batch = BatchSpec { records: records_of_batch, ..BatchSpec::default() }.encode();
        let mut segment = Vec::new();
        for index in 0..records / partitions / per_batch {
            let at = segment.len();
            segment.extend_from_slice(&batch);
            segment[at..at + 8].copy_from_slice(&(index * per_batch).to_be_bytes());
        }
        log_bytes += segment.len();
        storage.write(format!("{ROOT}/__transaction_state-{partition}/{:020}.log", 0), segment);
    }

    for io in [IoChoice::Pread, IoChoice::Mmap] {
        let replay = harness::open(storage.clone()).io(io).chunk_bytes(buffer_bytes as usize);
        let replay = replay.threads(NonZero::new(workers as usize).expect("workers"));
        let (loaded, peak) = peak_of(|| replay.run().expect("a load"));

        let stats = || loaded.partitions.iter().map(|outcome| outcome.stats().expect("loaded"));
        assert_eq!(stats().map(|stats| stats.records).sum::<u64>(), records);
        let live = stats().flat_map(|stats| stats.by_state.iter().map(|(_, count)| count));
        assert_eq!(live.sum::<u64>(), ids);

        let entries_and_buffers = ids * entry_bytes + workers * (buffer_bytes + candidate_list_bytes);
        println!("{io:?}: peak {peak} bytes, log of {log_bytes}, entries and buffers {entries_and_buffers}");
        // A buffer that grows exists twice for a moment, and all workers may grow theirs at once.
        assert!(peak as u64 <= 2 * entries_and_buffers, "{io:?}: {peak} bytes");
        assert!(peak as u64 * 20 <= log_bytes as u64, "{io:?}: {peak} of {log_bytes}");
    }
}

#[test]
fn a_load_does_not_read_the_padding_of_a_preallocated_index() {
    if ran_in_child() {
        return;
    }

    let mut segment = Vec::new();
    let mut index = Vec::new();
    for offset in 0..1000_u32 {
        if offset % 30 == 29 {
            index.extend(offset.to_be_bytes());
            index.extend((segment.len() as u32).to_be_bytes());
        }
        let value = TransactionValue::default().encode();
        segment.extend(BatchSpec::single(offset.into(), encode_key(0, b"id"), Some(value)).encode());
    }
    index.resize(10 << 20, 0);
    let storage = MemoryStorage::new();
    storage.write(format!("{ROOT}/__transaction_state-0/{:020}.log", 0), segment);
    storage.write(format!("{ROOT}/__transaction_state-0/{:020}.index", 0), index);

    let replay = Replay::open(std::sync::Arc::new(storage), [ROOT]).expect("a log directory");
    let replay = replay.threads(NonZero::new(2).expect("threads")).chunk_bytes(8192);
    let (loaded, peak) = peak_of(|| replay.run().expect("a load"));
    assert_eq!(loaded.partitions[0].stats().expect("loaded").records, 1000);
    assert!(peak < 2 << 20, "{peak} bytes");
}

#[test]
fn corrupt_length_fields_allocate_only_a_small_multiple_of_the_input() {
    if ran_in_child() {
        return;
    }

    let shape = Shape { ids: 6, odd_ids: false, codecs: true, ..Shape::default() };
    let mut worst = 0;
    for seed in 0..scaled(80, 400) {
        let mut rng = Rng::new(seed);
        let mut log = random_log(seed, &shape);
        for segment in &mut log.segments {
            for _ in 0..1 + rng.below(4) {
                if segment.bytes.is_empty() {
                    continue;
                }
                // Runs of ones make the largest lengths and counts there are.
                let at = rng.below(segment.bytes.len() as u64) as usize;
                let end = (at + 1 + rng.below(5) as usize).min(segment.bytes.len());
                segment.bytes[at..end].fill(*rng.pick(&[0xff, 0x7f, 0x80]));
            }
            // Repair the CRCs, so that the corrupt lengths are parsed.
            for batch in split_by_length(&mut segment.bytes) {
                redrive_tests::logs::reseal(batch);
            }
        }

        let input: usize = log.segments.iter().map(|segment| segment.bytes.len()).sum();
        let root = Root::of(&log.segments);
        for (io, lenient) in [(IoChoice::Mmap, false), (IoChoice::Pread, false), (IoChoice::Pread, true)] {
            let limits = Limits::default().with_decompressed_bytes_max(1 << 20);
            let replay = root.replay().io(io).lenient(lenient).chunk_bytes(4096).limits(limits);
            let (_, peak) = peak_of(|| run_one(&replay));
            // The tail search has a window of at most the input, and threads and channels take their part.
            let limit = 8 * input + (1 << 20) + (256 << 10);
            assert!(peak <= limit, "seed {seed}, {io:?}, lenient {lenient}: {peak} bytes for {input}");
            worst = worst.max(peak);
        }
    }
    println!("largest peak {worst} bytes");
    assert!(worst > 0, "the allocator counts");
}

/// Splits bytes into batches while their length fields are plausible.
fn split_by_length(mut bytes: &mut [u8]) -> Vec<&mut [u8]> {
    let mut batches = Vec::new();
    while let Some(length) = bytes.get(8..12) {
        let length = i32::from_be_bytes(length.try_into().expect("four bytes"));
        let Ok(size) = usize::try_from(i64::from(length) + 12) else { break };
        if size < 61 || size > bytes.len() {
            break;
        }
        let (batch, rest) = bytes.split_at_mut(size);
        batches.push(batch);
        bytes = rest;
    }
    batches
}

#[test]
fn a_decompression_bomb_is_refused_at_the_limit() {
    if ran_in_child() {
        return;
    }

    let limit = 1 << 20;
    for codec in [Codec::Gzip, Codec::Lz4, Codec::Zstd, Codec::Snappy] {
        // Far above the limit, far below the memory of any machine, in case the limit fails.
        let zeros = vec![0; 64 << 20];
        let payload = Some(codec.compress(&zeros));
        drop(zeros);
        let record = RecordSpec::new(0, encode_key(0, b"x"), None);
        let bytes = BatchSpec { codec, payload, records: vec![record], ..BatchSpec::default() }.encode();
        let input = bytes.len();
        let root = Root::of(&[SegmentFile { base_offset: 0, bytes }]);

        let replay = root.replay().limits(Limits::default().with_decompressed_bytes_max(limit));
        let (outcome, peak) = peak_of(|| run_one(&replay));
        match outcome.error() {
            Some(Error::Unsupported { reason, .. }) => {
                assert_eq!(*reason, CompressionError::TooLarge { limit }.to_string());
            }
            other => panic!("{codec:?}: {other:?}"),
        }
        // Vectors grow by doubling; zstd has a window of its own.
        assert!(peak <= 4 * limit + 2 * input + (2 << 20), "{codec:?}: {peak} bytes for {input}");
    }
}
