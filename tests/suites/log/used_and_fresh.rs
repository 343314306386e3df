//! An answer never depends on earlier calls: a used log or validator agrees with a fresh one, on valid and damaged input.

use std::collections::BTreeMap;

use redrive::batch::Limits;
use redrive::internals::{LeaderAppend, LogState, LogValidator, vary_thresholds};
use redrive::log::validate::AppendOrigin;
use redrive::log::{Log, LogConfig, ReadUpTo};
use redrive::{Error, FetchLimits, Isolation, Offset};
use redrive_tests::harness::log::{
    NOW, every_batch, follow, log_name, memory, produced, range, state, transactional,
};
use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng, encode_record};
use redrive_tests::scale::{scaled, seeds};

use crate::support::{CLEAN_SHUTDOWN, HEADER_BYTES, LAST_OFFSET_DELTA_FIELD, LENGTH_FIELD};

/// The files of a log, by name.
type Files = BTreeMap<String, Vec<u8>>;

/// A closed log with transactions, gaps and all codecs, and its end offset.
fn random_log(rng: &mut Rng, config: &LogConfig) -> (Files, i64) {
    let (dir, _) = memory();
    let log = dir.open(config);
    let mut next = 0;
    for _ in 0..40 {
        let offset = next + i64::from(rng.once_in(10));
        let producer_id = rng.below(2) as i64;
        let batch = match rng.below(4) {
            0 => BatchSpec::marker(offset, producer_id, 0, rng.once_in(2), 0),
            1 => transactional(produced(offset, 2, producer_id, 0, 0)),
            _ => BatchSpec { codec: *rng.pick(&Codec::ALL), ..range(offset, offset + 2) },
        };
        next = batch.last_offset() + 1;
        follow(&log, &[BatchSpec { base_timestamp: NOW + offset + rng.below(9) as i64, ..batch }]);
    }
    log.close().expect("a closed log");
    (dir.files(), next)
}

/// Flips a bit of an index, or up to three bits of the first segment. Most of those are in a field that a search uses.
fn damage(rng: &mut Rng, files: &mut Files) {
    if rng.once_in(4) {
        let indexes = files.iter_mut().filter(|(name, bytes)| name.ends_with("index") && !bytes.is_empty());
        let mut indexes = Vec::from_iter(indexes);
        let (_, bytes) = indexes.swap_remove(rng.below(indexes.len() as u64) as usize);
        return flip_bit(rng, bytes);
    }

    let bytes = files.get_mut(&log_name(0)).expect("a segment");
    let mut batches = Vec::new();
    let mut start = 0;
    while start < bytes.len() {
        let length = u32::from_be_bytes(bytes[start..][LENGTH_FIELD].try_into().expect("a length"));
        let end = start + LENGTH_FIELD.end + length as usize;
        batches.push(start..end);
        start = end;
    }

    for _ in 0..rng.below(4) {
        let batch = &mut bytes[rng.pick(&batches).clone()];
        let low_byte = |field: std::ops::Range<usize>| field.end - 1..field.end;
        let fields =
            [low_byte(LENGTH_FIELD), low_byte(LAST_OFFSET_DELTA_FIELD), 0..HEADER_BYTES, 0..batch.len()];
        let field = rng.pick(&fields).clone();
        flip_bit(rng, &mut batch[field]);
    }
}

fn flip_bit(rng: &mut Rng, bytes: &mut [u8]) {
    bytes[rng.below(bytes.len() as u64) as usize] ^= 1 << rng.below(8);
}

#[derive(Debug)]
enum Query {
    Fetch(Offset, FetchLimits, Isolation),
    Records(Offset, Isolation),
    FindByTimestamp(i64),
    FindMaxTimestamp,
}

impl Query {
    fn random(rng: &mut Rng, end: i64) -> Self {
        let offset = Offset(rng.below(end as u64 + 1) as i64);
        let isolation = *rng.pick(&[Isolation::ReadUncommitted, Isolation::ReadCommitted]);
        let bytes_max = *rng.pick(&[1, 150, 400, 1000, 1 << 20]);
        match rng.below(12) {
            0 => Self::FindMaxTimestamp,
            1 => Self::FindByTimestamp(NOW + offset.0),
            2 => Self::Records(offset, isolation),
            _ => Self::Fetch(offset, FetchLimits { bytes_max, at_least_one: rng.once_in(2) }, isolation),
        }
    }

    /// A description of the answer, and its bytes.
    fn ask(&self, log: &Log) -> Result<(String, Vec<u8>), Error> {
        let found = match *self {
            Self::Fetch(offset, limits, isolation) => {
                let fetch = log.fetch(offset, &limits, isolation)?;
                let place = (fetch.position, fetch.bytes.len(), fetch.is_first_batch_incomplete);
                return Ok((format!("{place:?} {:?}", fetch.aborted_transactions), fetch.bytes.to_vec()));
            }
            Self::Records(offset, isolation) => {
                let mut records = log.records(offset, isolation);
                let mut offsets = Vec::new();
                while let Some(record) = records.next()? {
                    offsets.push(record.offset);
                }
                return Ok((format!("{offsets:?}"), Vec::new()));
            }
            Self::FindByTimestamp(time) => log.find_by_timestamp(time, ReadUpTo::LogEnd, &log.limits())?,
            Self::FindMaxTimestamp => log.find_max_timestamp(&log.limits())?,
        };
        Ok((format!("{found:?}"), Vec::new()))
    }
}

#[test]
fn a_used_log_answers_each_read_as_a_fresh_one_does() {
    // The thresholds belong to the whole process.
    if ran_in_child() {
        return;
    }

    let mut answered = 0;
    let mut failed = 0;
    for seed in seeds(0, scaled(100, 5000)) {
        vary_thresholds(seed);
        let mut rng = Rng::new(seed);
        let segment_bytes = *rng.pick(&[2500, 1 << 20]);
        let config = LogConfig { segment_bytes, index_interval_bytes: *rng.pick(&[0, 300]), ..every_batch() };
        let (mut files, end) = random_log(&mut rng, &config);
        damage(&mut rng, &mut files);

        // An open may repair its files, so each gets a copy.
        let high_watermark = Some(Offset(end - rng.below(10) as i64));
        let open = || {
            let (dir, _) = memory();
            files.iter().for_each(|(name, bytes)| dir.put(name, bytes));
            dir.try_open(&config, &LogState { high_watermark, ..state(CLEAN_SHUTDOWN) })
        };
        let Ok((used, _)) = open() else { continue };

        for _ in 0..40 {
            let query = Query::random(&mut rng, end);
            let (fresh, _) = open().expect("the same open");
            let expected = query.ask(&fresh).map_err(|error| error.to_string());
            let found = query.ask(&used).map_err(|error| error.to_string());
            assert_eq!(found, expected, "seed {seed}: {query:?}");
            *(if found.is_ok() { &mut answered } else { &mut failed }) += 1;
        }
    }
    assert!(answered > 1000 && failed > 100, "{answered} answers and {failed} errors");
}

/// A zstd frame that may break the format's limits on its window and its blocks, which no encoder would.
fn unusual_zstd_frame(rng: &mut Rng, plain: &[u8]) -> Vec<u8> {
    const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    const HAS_SIZE_OF_FOUR_BYTES: u8 = 0x80;
    let little_endian = |value: usize, len: usize| (0..len).map(move |at| (value >> (8 * at)) as u8);
    let window = (*rng.pick(&[10, 17, 21, 30]) - 10) << 3;

    if rng.once_in(2) {
        // The blocks have at most 1 KiB, but their matches may reach back beyond the window.
        let mut encoder = zstd::stream::Encoder::new(Vec::new(), 1).expect("an encoder");
        for block in plain.chunks(1000) {
            std::io::Write::write_all(&mut encoder, block).expect("a block");
            std::io::Write::flush(&mut encoder).expect("a block");
        }
        let mut frame = encoder.finish().expect("a frame");
        frame[MAGIC.len() + 1] = window;
        return frame;
    }

    // The frame has one raw block of any size.
    let mut frame = MAGIC.to_vec();
    if rng.once_in(2) {
        frame.extend([HAS_SIZE_OF_FOUR_BYTES, window]);
        frame.extend(little_endian(plain.len(), 4));
    } else {
        frame.extend([0, window]);
    }
    let is_last_block = 1;
    frame.extend(little_endian(plain.len() << 3 | is_last_block, 3));
    frame.extend_from_slice(plain);
    frame
}

/// A producer's batch with a valid CRC, whose compressed records may be damaged.
fn random_batch(rng: &mut Rng) -> Vec<u8> {
    let len = rng.pick_weighted(&[(10, 4), (3000, 4), (12_000, 4), (70_000, 1), (140_000, 1), (220_000, 1)]);
    let pattern = Vec::from_iter((0..*rng.pick(&[10, 5000]).min(&len)).map(|_| rng.draw() as u8));
    let record = RecordSpec::new(0, b"key".to_vec(), Some(pattern.repeat(len / pattern.len())));
    let plain = encode_record(&record);

    let (codec, mut payload) = match (rng.below(4), *rng.pick(&Codec::ALL)) {
        (0, _) => (Codec::Zstd, unusual_zstd_frame(rng, &plain)),
        (_, Codec::Zstd) if rng.once_in(2) => {
            (Codec::Zstd, zstd::bulk::compress(&plain, 1).expect("a frame"))
        }
        (_, codec) => (codec, codec.compress(&plain)),
    };
    match rng.below(8) {
        0 => flip_bit(rng, &mut payload),
        1 => flip_bit(rng, &mut payload[..12]),
        2 => payload.truncate(rng.below(payload.len() as u64) as usize),
        _ => {}
    }
    BatchSpec { codec, payload: Some(payload), ..range(0, 0) }.encode()
}

#[test]
fn a_used_validator_decides_each_batch_as_a_fresh_one_does() {
    let config = LogConfig::default();
    let origin = AppendOrigin::Client;
    let append =
        LeaderAppend { config: &config, origin, first_offset: Offset(7), leader_epoch: 0, now_ms: NOW };

    let mut accepted = 0;
    let mut refused = 0;
    for seed in seeds(0, scaled(30, 2000)) {
        let mut rng = Rng::new(seed);
        let limits = Limits::default().with_decompressed_bytes_max(*rng.pick(&[100_000, 1 << 20, 1 << 20]));
        let mut used = LogValidator::with_limits(limits.clone());
        for step in 0..40 {
            let batch = random_batch(&mut rng);
            let expected = LogValidator::with_limits(limits.clone()).validate(&mut batch.clone(), &append);
            let found = used.validate(&mut batch.clone(), &append);
            assert_eq!(found, expected, "seed {seed}, batch {step}");
            *(if found.is_ok() { &mut accepted } else { &mut refused }) += 1;
        }
    }
    assert!(accepted > 200 && refused > 200, "{accepted} accepted and {refused} refused");
}
