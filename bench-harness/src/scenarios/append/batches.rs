//! Compares the [sides](crate::scenarios::sides) on appends to a new log. Times are per batch.

use std::fs;
use std::path::Path;

use redrive::batch::Compression;
use redrive::log::{FetchLimits, LeaderRequest};
use redrive::producer_state::Isolation;

use crate::floors::{self, PlainFile, PlainReader};
use crate::logs::{self, LEADER_EPOCH, NOW_MS};
use crate::scenarios::sides::Side::{Floor, Kafka, Redrive};
use crate::scenarios::sides::{Comparison, Sample, Shape, Sides, digest, digest_of_fetch, digest_of_files};
use crate::suite::{Bench, Outcome};

/// The most bytes of a follower's append.
const FOLLOWED_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq)]
enum Work {
    /// A leader appends each batch.
    Lead,
    /// A follower appends many batches at a time.
    Follow,
    /// After each append, the high watermark moves, and a `read_committed` consumer reads the new records.
    Tail,
}

const MANY_PRODUCERS: Shape = Shape { producers: 100_000, batches: 200_000, ..Shape::SMALL_BATCHES };
const TAIL: Shape = Shape { batches: 20_000, ..Shape::SMALL_BATCHES };
const ZSTD_TAIL: Shape = Shape { compression: Compression::Zstd, ..TAIL };

const CASES: [(Work, Shape, Comparison); 7] = [
    (Work::Lead, Shape::SMALL_BATCHES, Comparison::named("leader, 200 B")),
    (Work::Lead, Shape::LARGE_BATCHES, Comparison::named("leader, 16 kB")),
    (Work::Lead, MANY_PRODUCERS, Comparison::named("leader, 100,000 producers").target(Kafka, 0.7, 0.4)),
    (Work::Follow, Shape::SMALL_BATCHES, Comparison::named("follower, 200 B").target(Floor, 2.0, 1.3)),
    (Work::Follow, MANY_PRODUCERS, Comparison::named("follower, 100,000 producers").target(Kafka, 0.7, 0.2)),
    (Work::Tail, TAIL, Comparison::named("tail, 200 B")),
    (Work::Tail, ZSTD_TAIL, Comparison::named("tail, 200 B, zstd")),
];

pub(super) fn measure(b: &mut Bench) -> Outcome {
    let mut sides = Sides::new(b)?;
    for (work, shape, comparison) in CASES {
        let segment = fs::read(shape.write(b, b.temp_dir()?.path())?)?;
        fs::write(sides.path("batches"), &segment)?;
        let batches = floors::batches(&segment).count();

        sides.compare(b, &comparison, |sides, side, _| {
            let dir = sides.clear(side)?;
            let mut sample = match (side, work) {
                (Redrive, _) => with_redrive(&dir, work, appends(&segment, work))?,
                (Floor, _) => with_floor(&dir, work, appends(&segment, work))?,
                (Kafka, Work::Lead) => sides.ask("lead batches")?,
                (Kafka, Work::Follow) => sides.ask("follow batches")?,
                (Kafka, Work::Tail) => sides.ask("tail batches")?,
            };
            // The answer covers the records that were read, and the bytes that were written.
            let written = digest_of_files(&dir)?;
            sample.answer = sample.answer.map(|read| read + written);
            Ok(sample.per(batches as f64))
        })?;
    }
    Ok(())
}

/// Divides a segment into the bytes of each append.
fn appends(segment: &[u8], work: Work) -> Vec<Vec<u8>> {
    let mut appends: Vec<Vec<u8>> = Vec::new();
    for batch in floors::batches(segment) {
        match appends.last_mut() {
            // A producer's batch has the base offset 0.
            _ if work != Work::Follow => appends.push([&[0; 8], &batch[8..]].concat()),
            Some(last) if last.len() + batch.len() <= FOLLOWED_BYTES => last.extend(batch),
            _ => appends.push(batch.to_vec()),
        }
    }
    appends
}

fn with_redrive(dir: &Path, work: Work, mut appends: Vec<Vec<u8>>) -> Outcome<Sample> {
    let log = logs::open_log(dir, "appended-0");
    log.assign_leader_epoch(LEADER_EPOCH)?;
    let request = LeaderRequest::new(LEADER_EPOCH, NOW_MS);

    Sample::of(|| {
        let mut read = 0;
        for bytes in &mut appends {
            if work == Work::Follow {
                log.append_as_follower(bytes, LEADER_EPOCH, NOW_MS)?;
                continue;
            }

            let appended = log.append_as_leader(bytes, &request)?.ok_or("no whole batch")?;
            if work == Work::Tail {
                log.increment_high_watermark(appended.last_offset.next())?;
                let fetch =
                    log.fetch(appended.first_offset, &FetchLimits::default(), Isolation::ReadCommitted)?;
                read += digest_of_fetch(&fetch, usize::MAX)?.0;
            }
        }
        Ok(read)
    })
}

/// A follower only checks each CRC. A leader also assigns the offsets and decodes the records. A consumer reads the
/// batch back from the file, and decodes it again.
fn with_floor(dir: &Path, work: Work, mut appends: Vec<Vec<u8>>) -> Outcome<Sample> {
    let mut file = PlainFile::create(&dir.join("appended.log"))?;
    let mut reader = PlainReader::new()?;

    Sample::of(|| {
        let mut next_offset = 0_i64;
        let mut read = 0;
        for bytes in &mut appends {
            if work == Work::Follow {
                floors::check_batches(bytes)?;
            } else {
                bytes[..8].copy_from_slice(&next_offset.to_be_bytes());
                reader.read(bytes, |_| true, |_, _, _| next_offset += 1)?;
            }

            file.append(bytes)?;
            if work == Work::Tail {
                file.read_tail(bytes)?;
                reader.read(bytes, |_| true, |offset, key, value| read += digest(offset, key, value))?;
            }
        }
        Ok(read)
    })
}
