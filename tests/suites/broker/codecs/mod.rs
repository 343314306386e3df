//! Produce accepts only batches that Kafka's Java consumer reads, with the same records.
//!
//! Random changes rarely get past a checksum or a length. So each codec has a writer that uses every part of its format, and
//! that may break a rule and keep the rest of the stream consistent. `REDRIVE_SEEDS` and `REDRIVE_FIRST_SEED` select the batches.

#![expect(clippy::little_endian_bytes, reason = "the codecs are little-endian")]

mod choices;
mod gzip;
mod lz4;
mod snappy;
mod zstd;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;

use redrive::batch::{BatchFrame, Compression, Decompressor, Limits};
use redrive::internals::{LeaderAppend, LogValidator};
use redrive::log::LogConfig;
use redrive::log::validate::AppendOrigin;
use redrive::types::Offset;
use redrive_kafka::{Kafka, output};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, encode_record};
use redrive_tests::scale::seeds;

use choices::Choices;

const NOW_MS: i64 = 1_700_000_000_000;

/// Writes the stream of a codec for these encoded records.
type StreamWriter = fn(&mut Choices, &[u8]) -> Vec<u8>;

/// Returns a value of runs, repeated words and noise.
fn value(choices: &mut Choices, len: usize) -> Vec<u8> {
    let mut value = Vec::new();
    while value.len() < len {
        let part_bytes = 1 + choices.size(len);
        let part = match choices.below(4) {
            0 => vec![choices.pick(&[0, 0, b'a', 0xff]); part_bytes],
            1 => choices.noise(part_bytes),
            2 => value[choices.below(value.len() + 1)..].to_vec(),
            _ => {
                let word_bytes = 1 + choices.below(20);
                choices.noise(word_bytes).repeat(part_bytes / word_bytes)
            }
        };
        value.extend(part);
    }
    value.truncate(len);
    value
}

/// Returns a batch, which may be too large for one block, window or buffer of each codec.
fn batch(choices: &mut Choices, codec: Codec, write: StreamWriter) -> Vec<u8> {
    let value_bytes_max = choices.pick(&[30, 30, 300, 300, 3000, 3000, 30_000, 150_000]);
    let mut records = Vec::new();
    for delta in 0..=choices.below(3) {
        let value_bytes = choices.below(value_bytes_max);
        records.push(RecordSpec::new(delta as i32, choices.noise(delta), Some(value(choices, value_bytes))));
    }
    let plain = records.iter().map(encode_record).collect::<Vec<_>>().concat();

    let mut stream = Vec::new();
    if choices.once_in(10) {
        let compression = Compression::from_id(codec.id() as u8).expect("a codec");
        compression.compress(&plain, &mut stream).expect("compressed");
    } else {
        stream = write(choices, &plain);
    }
    if choices.deviates("changed bytes", 5) {
        change(choices, &mut stream);
    }
    BatchSpec { codec, records, payload: Some(stream), base_timestamp: NOW_MS, ..BatchSpec::default() }
        .encode()
}

/// Makes one random change, most often near an end, where the headers and trailers are.
fn change(choices: &mut Choices, stream: &mut Vec<u8>) {
    let distance = choices.size(stream.len() - 1);
    let at = choices.pick(&[distance, stream.len() - 1 - distance]);
    match choices.below(6) {
        0 => stream.truncate(at),
        1 => _ = stream.remove(at),
        2 => stream.insert(at, choices.pick(&[0, 0x80, 0xff])),
        3 => stream.extend_from_within(..=at),
        _ => stream[at] ^= 1 << choices.below(8),
    }
}

/// Returns the CRC-32 of a stored batch's keys and values, as `BatchReader.java` prints it.
fn digest(stored: &[u8]) -> String {
    let batch = BatchFrame::parse(stored).expect("a frame").0.verify().expect("a right CRC");
    let mut decompressor = Decompressor::new();
    let mut crc = crc32fast::Hasher::new();
    for record in batch.records(&mut decompressor, &Limits::default()).expect("an accepted stream") {
        let record = record.expect("an accepted record");
        crc.update(record.key.unwrap_or_default());
        crc.update(record.value.unwrap_or_default());
    }
    crc.finalize().to_string()
}

fn compare_with_kafka(codec: Codec, write: StreamWriter) {
    let kafka = Kafka::for_test();
    let dir = tempfile::tempdir().expect("a directory");
    kafka.compile(&["BatchReader.java"], dir.path()).expect("the reader compiles");

    let config = LogConfig::default();
    let append = LeaderAppend {
        config: &config,
        origin: AppendOrigin::Client,
        first_offset: Offset(0),
        leader_epoch: 0,
        now_ms: NOW_MS,
    };
    // As in a log, one validator sees all batches.
    let mut validator = LogValidator::default();
    let path = dir.path().join("batches");
    let mut file = File::create(&path).expect("a file");
    let mut verdicts = Vec::new();
    for seed in seeds(0, 5000) {
        let mut choices = Choices::new(seed);
        let batch = batch(&mut choices, codec, write);
        file.write_all(&batch).expect("written");
        let ours = validator.validate(&mut batch.clone(), &append).map(|_| digest(&batch));
        verdicts.push((seed, choices.deviations, ours));
    }

    let printed = output(kafka.java(&[dir.path()]).arg("BatchReader").arg(&path)).expect("Kafka's verdicts");
    let their_verdicts = Vec::from_iter(printed.lines().filter(|line| !line.starts_with("SLF4J")));
    assert_eq!(their_verdicts.len(), verdicts.len(), "{printed}");

    let mut differences = Vec::new();
    let mut counts = BTreeMap::new();
    for ((seed, deviations, ours), theirs) in verdicts.iter().zip(their_verdicts) {
        let (outcome, is_allowed) = match ours {
            Ok(digest) => ("accepted", digest == theirs),
            Err(_) if theirs.starts_with("refused") => ("refused by both", !deviations.is_empty()),
            Err(_) => ("refused only by Produce", !deviations.is_empty()),
        };
        *counts.entry(outcome).or_insert(0) += 1;
        if !is_allowed {
            differences.push(format!("seed {seed} with {deviations:?}: ours {ours:?}, Kafka's {theirs}"));
        }
    }
    println!("{codec:?}: {counts:?}");
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
    for outcome in ["accepted", "refused by both"] {
        assert!(counts.get(outcome).unwrap_or(&0) >= &(verdicts.len() / 50), "too few batches are {outcome}");
    }
}

#[test]
#[ignore = "needs Java; run by .ci/deep codecs"]
fn kafka_reads_every_accepted_uncompressed_batch() {
    compare_with_kafka(Codec::None, |_, plain| plain.to_vec());
}

#[test]
#[ignore = "needs Java; run by .ci/deep codecs"]
fn kafka_reads_every_accepted_gzip_batch() {
    compare_with_kafka(Codec::Gzip, gzip::write);
}

#[test]
#[ignore = "needs Java; run by .ci/deep codecs"]
fn kafka_reads_every_accepted_snappy_batch() {
    compare_with_kafka(Codec::Snappy, snappy::write);
}

#[test]
#[ignore = "needs Java; run by .ci/deep codecs"]
fn kafka_reads_every_accepted_lz4_batch() {
    compare_with_kafka(Codec::Lz4, lz4::write);
}

#[test]
#[ignore = "needs Java; run by .ci/deep codecs"]
fn kafka_reads_every_accepted_zstd_batch() {
    compare_with_kafka(Codec::Zstd, zstd::write);
}
