//! Compares the [sides](crate::scenarios::sides) on a compaction pass, with default settings. Times are per pass.
//!
//! A log in service has a *clean part*, in which earlier passes have left each key once, and a dirty part after it.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use redrive::batch::{BatchBuilder, BatchFrame, Compression, Decompressor, Limits};
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::clean_fastest;
use redrive::io::{FileSystem, Storage};
use redrive::log::Log;
use redrive::types::Offset;

use super::STATE_LOG;
use crate::floors;
use crate::logs::{self, LEADER_EPOCH, NOW_MS, OpenLog};
use crate::scenarios::sides::Side::{Floor, Kafka, Redrive};
use crate::scenarios::sides::{Comparison, Sample, Sides, key_and_value, link_copy};
use crate::scenarios::table_logs::scramble;
use crate::suite::{Bench, Outcome, Unit, stdout_of};

const OFFSETS_LOG: &str = "__consumer_offsets-0";
const FLOOR_WRITE_BYTES: usize = 1 << 20;

type Batches = Vec<Vec<u8>>;

pub(super) fn measure(b: &mut Bench) -> Outcome {
    let sides = &mut Sides::new(b)?;
    let named = Comparison::named;
    let state_kib = b.size(256, 128 << 10, 256 << 10);

    for (name, workload, required) in [("superseded ids", "update-heavy", 2.2), ("Flink ids", "flink", 2.5)] {
        let dirty = generate(b, workload, state_kib)?;
        compare(b, sides, named(name).target(Floor, required, 1.3), STATE_LOG, [&[], &dirty])?;
    }

    let ids = generate(b, "distinct --tombstones=0", state_kib)?;
    // Half dirty is the default of `min.cleanable.dirty.ratio`.
    for (name, clean, dirty) in [
        ("steady, a tenth updated", ids.len(), ids.len() / 10),
        ("steady, half dirty", ids.len() / 2, ids.len() / 2),
    ] {
        let updates =
            Vec::from_iter((0..dirty as u64).map(|number| ids[scramble(number) as usize % clean].clone()));
        compare(b, sides, named(name), STATE_LOG, [&ids[..clean], &updates])?;
    }
    let (old, new) = ids.split_at(ids.len() / 11 * 10);
    compare(b, sides, named("steady, a tenth new").target(Floor, 4.0, 2.0), STATE_LOG, [old, new])?;

    let offsets = generate(b, "update-heavy --coordinator=group", state_kib / 2)?;
    compare(b, sides, named("offsets").target(Floor, 5.5, 2.5), OFFSETS_LOG, [&[], &offsets])?;
    let mut offsets = generate(b, "streams --coordinator=group", state_kib / 2)?;
    abort_every_tenth(&mut offsets);
    compare(b, sides, named("offsets with aborts").target(Floor, 5.5, 2.5), OFFSETS_LOG, [&[], &offsets])?;

    let keys = b.size(1000, 500_000, 1_000_000);
    let clean = zstd_batches(0..keys, |number| number)?;
    let dirty = zstd_batches(keys..keys + keys / 10, |number| scramble(number) % keys)?;
    compare(b, sides, named("steady, zstd").target(Kafka, 0.45, 0.3), "orders-0", [&clean, &dirty])
}

fn compare(
    b: &mut Bench,
    sides: &mut Sides,
    comparison: Comparison,
    name: &str,
    parts: [&[Vec<u8>]; 2],
) -> Outcome {
    let input = b.temp_dir()?;
    let log = open(input.path(), name)?;
    let first_dirty_offset = append_and_roll(&log, parts[0])?;
    let end = append_and_roll(&log, parts[1])?;
    b.record(format!("{}, log size", comparison.name), Unit::Bytes, log.size() as f64);
    log.close()?;

    // Round 0 runs redrive before the floor, which then writes as many bytes.
    let mut written_bytes = 0;
    sides.compare(b, &comparison, |sides, side, _| {
        let dir = sides.clear(side)?;
        link_copy(input.path(), &dir)?;
        let sample = match side {
            Redrive => {
                let range = CleaningRange { first_dirty_offset, first_uncleanable_offset: end };
                let log = open(&dir, name)?;
                let sample = with_redrive(&log, range)?;
                log.close()?;
                written_bytes = new_segment_bytes(&dir)?;
                sample
            }
            Kafka => sides.ask(&format!("compact {name} {}", first_dirty_offset.0))?,
            Floor => return with_floor(&dir, written_bytes),
        };
        Ok(Sample { answer: Some(digest_of_log(&dir)?), ..sample })
    })
}

/// Runs the method that a background pass takes.
fn with_redrive(log: &Log, range: CleaningRange) -> Outcome<Sample> {
    let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
    Sample::of(|| {
        let report = clean_fastest(&mut cleaner, log, range, NOW_MS)?;
        assert_eq!(report.end_offset, range.first_uncleanable_offset, "the key map holds all keys");
        Ok(0)
    })
}

/// Checks the CRCs of all batches, since any clean record may be superseded, and writes and syncs `bytes`. It reads no key
/// and decompresses nothing, so it has no answer.
fn with_floor(dir: &Path, bytes: usize) -> Outcome<Sample> {
    let segments = logs::files(dir, "log")?;
    let piece = vec![1; FLOOR_WRITE_BYTES];
    // Like the engine's time, the floor's includes mapping the files but not unmapping them.
    let mut mappings = Vec::new();

    let sample = Sample::of(|| {
        for path in &segments {
            let mapping = FileSystem.open(path)?.map()?;
            floors::check_batches(&mapping)?;
            mappings.push(mapping);
        }

        let mut file = File::create_new(dir.join("cleaned"))?;
        for start in (0..bytes).step_by(FLOOR_WRITE_BYTES) {
            file.write_all(&piece[..FLOOR_WRITE_BYTES.min(bytes - start)])?;
        }
        file.sync_data()?;
        File::open(dir)?.sync_all()?;
        Ok(0)
    })?;
    Ok(Sample { answer: None, ..sample })
}

/// Returns the bytes of the segments that a pass has written. The others are hard links to the input.
fn new_segment_bytes(dir: &Path) -> Outcome<usize> {
    let files = logs::files(dir, "log")?.iter().map(fs::metadata).collect::<Result<Vec<_>, _>>()?;
    Ok(files.iter().filter(|file| file.nlink() == 1).map(|file| file.len() as usize).sum())
}

/// Returns a checksum of all batches. Two compressors can write different bytes, so a compressed batch counts by its
/// records.
fn digest_of_log(dir: &Path) -> Outcome<i64> {
    let mut decompressor = Decompressor::default();
    let mut crc = 0;
    for path in logs::files(dir, "log")? {
        for batch in floors::batches(&fs::read(path)?) {
            let frame = BatchFrame::new(batch)?;
            // The lowest three bits name the codec.
            if frame.attributes() & 7 == 0 {
                crc = crc32c::crc32c_append(crc, batch);
                continue;
            }
            for record in frame.verify()?.records(&mut decompressor, &Limits::default())? {
                let record = record?;
                let numbers = [record.offset.0, record.timestamp].map(i64::to_be_bytes);
                let fields = [Some(numbers.as_flattened()), record.key, record.value];
                crc = fields.into_iter().flatten().fold(crc, crc32c::crc32c_append);
            }
        }
    }
    Ok(crc.into())
}

fn open(dir: &Path, name: &str) -> Outcome<OpenLog> {
    let log = logs::open_log_with(dir, name, logs::coordinator_config());
    log.update_high_watermark(log.log_end_offset())?;
    Ok(log)
}

/// Appends batches at new offsets, and starts a new segment after them. Returns its base offset.
fn append_and_roll(log: &Log, batches: &[Vec<u8>]) -> Outcome<Offset> {
    for group in batches.chunks(64) {
        let mut bytes = Vec::new();
        let mut offset = log.log_end_offset().0;
        for batch in group {
            // The batch's length is between its base offset and its leader epoch. The CRC covers none of the three.
            bytes.extend(
                [&offset.to_be_bytes(), &batch[8..12], &LEADER_EPOCH.to_be_bytes(), &batch[16..]].concat(),
            );
            let frame = BatchFrame::new(batch)?;
            offset += frame.last_offset().0 - frame.base_offset().0 + 1;
        }
        log.append_as_follower(&bytes, LEADER_EPOCH, NOW_MS)?;
    }
    log.roll(NOW_MS)?;
    Ok(log.log_end_offset())
}

/// Returns the batches of one partition from `redrive generate`.
fn generate(b: &Bench, workload: &str, kib: u64) -> Outcome<Batches> {
    let dir = b.temp_dir()?;
    let common = ["--partitions=1", &format!("--bytes={kib}K"), &format!("--now={NOW_MS}"), "--out"];
    stdout_of(b.redrive().arg("generate").args(workload.split(' ')).args(common).arg(dir.path()))?;

    let mut batches = Vec::new();
    for path in logs::files(dir.path(), "log")? {
        batches.extend(floors::batches(&fs::read(path)?).map(<[u8]>::to_vec));
    }
    Ok(batches)
}

/// Turns every tenth marker into an ABORT.
fn abort_every_tenth(batches: &mut [Vec<u8>]) {
    const MARKER_TYPE_POSITION: usize = 69;
    let is_marker = |batch: &[u8]| BatchFrame::new(batch).is_ok_and(|frame| frame.is_control());
    for marker in batches.iter_mut().filter(|batch| is_marker(batch)).step_by(10) {
        marker[MARKER_TYPE_POSITION] = 0;
        let crc = crc32c::crc32c(&marker[21..]);
        marker[17..21].copy_from_slice(&crc.to_be_bytes());
    }
}

/// Returns batches of 50 JSON records, one for each of `numbers`.
fn zstd_batches(numbers: std::ops::Range<u64>, key_of: impl Fn(u64) -> u64) -> Outcome<Batches> {
    let batch = |first: u64| {
        let mut builder = BatchBuilder::new(Offset(0));
        for number in first..first + 50 {
            let (key, value) = key_and_value(key_of(number), number);
            builder.push(&logs::record(NOW_MS, &key, &value))?;
        }
        Ok(builder.compression(Compression::Zstd).build()?)
    };
    numbers.step_by(50).map(batch).collect()
}
