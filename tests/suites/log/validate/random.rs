//! Compares a leader's validator with a reference model on random appends. The model applies each rule to the
//! description of a batch, and encodes the expected result with the independent writer.

use redrive::batch::{Compression, TimestampType};
use redrive::internals::{LeaderAppend, LogValidator};
use redrive::log::config::CompressionType;
use redrive::log::validate::{AppendOrigin, AppendRejection};
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::{
    BatchSpec, CONTROL, Codec, DELETE_HORIZON, LOG_APPEND_TIME, RecordSpec, Rng, TRANSACTIONAL, encode_record,
};
use redrive_tests::naive;
use redrive_tests::scale::scaled;

use crate::support::{
    ATTRIBUTES_FIELD, BASE_OFFSET_FIELD, HEADER_BYTES, LEADER_EPOCH_FIELD, MAGIC_AT, NO_TIMESTAMP,
};

/// The codecs, in the order of their ids.
const CODEC_NAMES: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];
const INVALID_TIMESTAMP: i64 = NO_TIMESTAMP - 1;
const RESERVED_ATTRIBUTE: i16 = 0x80;

/// The expected result of an append.
#[derive(Debug)]
enum Verdict {
    /// The append contains no whole batch.
    Nothing,
    /// Kafka's error name, and the indexes of the invalid records.
    Refused(&'static str, Vec<i32>),
    /// The batch is updated in place to these bytes.
    InPlace(Vec<u8>),
    /// The batch is rebuilt to match this description.
    Rewritten(BatchSpec),
}

impl Verdict {
    /// A refusal that names no record.
    fn batch_refused(error: &'static str) -> Self {
        Self::Refused(error, vec![])
    }
}

fn is_marked_append_time(spec: &BatchSpec) -> bool {
    spec.attributes & LOG_APPEND_TIME != 0
}

/// The max timestamp in the header as it was sent.
fn sent_max_timestamp(spec: &BatchSpec) -> i64 {
    let deltas = spec.records.iter().map(|record| record.timestamp_delta);
    spec.max_timestamp.unwrap_or_else(|| spec.base_timestamp + deltas.max().expect("records"))
}

/// The timestamp that a reader of the sent batch would report for a record.
fn timestamp_of(spec: &BatchSpec, record: &RecordSpec) -> i64 {
    if is_marked_append_time(spec) {
        sent_max_timestamp(spec)
    } else {
        spec.base_timestamp + record.timestamp_delta
    }
}

/// The leader's rules for one append. Their order matters, because the first broken rule determines the error.
struct Model<'a> {
    config: &'a LogConfig,
    is_client: bool,
    first_offset: i64,
    leader_epoch: i32,
}

impl Model<'_> {
    fn expected_result(&self, specs: &[BatchSpec]) -> Verdict {
        let config = self.config;
        for spec in specs {
            if self.is_client && spec.base_offset != 0 {
                return Verdict::batch_refused("INVALID_RECORD");
            }
            if spec.encode().len() > config.max_message_bytes as usize {
                return Verdict::batch_refused("MESSAGE_TOO_LARGE");
            }
            if spec.crc_flip != 0 {
                return Verdict::batch_refused("CORRUPT_MESSAGE");
            }
        }

        let spec = match specs {
            [] => return Verdict::Nothing,
            [spec] => spec,
            _ => return Verdict::batch_refused("INVALID_RECORD"),
        };
        if self.has_bad_header(spec) {
            return Verdict::batch_refused("INVALID_RECORD");
        }
        self.refuse_records(spec).unwrap_or_else(|| self.stored_form(spec))
    }

    fn has_bad_header(&self, spec: &BatchSpec) -> bool {
        let records = spec.records.len() as i32;
        let count = spec.records_count.unwrap_or(records);
        let last_delta = i64::from(
            spec.last_offset_delta.unwrap_or_else(|| spec.records.last().map_or(0, |r| r.offset_delta)),
        );
        let is_control = spec.attributes & CONTROL != 0;
        let lacks_sequence = spec.producer_id >= 0 && spec.base_sequence < 0;

        count < 1
            || last_delta + 1 != i64::from(count)
            || count != records
            || self.is_client && (is_control || lacks_sequence)
            || spec.base_timestamp < NO_TIMESTAMP
            || spec.base_sequence < -1
    }

    /// The id of the codec in which the batch is stored.
    fn target_codec(&self, spec: &BatchSpec) -> i16 {
        match self.config.compression_type {
            CompressionType::Target(codec) if spec.attributes & CONTROL == 0 => {
                CODEC_NAMES.iter().position(|name| *name == codec.name()).expect("a codec") as i16
            }
            _ => spec.codec.id(),
        }
    }

    fn topic_uses_append_time(&self) -> bool {
        self.config.message_timestamp_type == TimestampType::LogAppendTime
    }

    fn has_bad_timestamp(&self, spec: &BatchSpec, record: &RecordSpec) -> bool {
        let time = timestamp_of(spec, record);
        if time < NO_TIMESTAMP {
            return true;
        }

        // The age limits do not apply to these records, but only the leader may mark a batch with log append time.
        if self.topic_uses_append_time() || time == NO_TIMESTAMP {
            return is_marked_append_time(spec);
        }

        let age = i128::from(NOW) - i128::from(time);
        age > i128::from(self.config.message_timestamp_before_max_ms)
            || -age > i128::from(self.config.message_timestamp_after_max_ms)
    }

    /// Refuses the batch if any of its records is invalid.
    fn refuse_records(&self, spec: &BatchSpec) -> Option<Verdict> {
        // The leader renumbers the records of a batch that it may rebuild: one that changes codec, or compressed data.
        let needs_right_deltas = self.target_codec(spec) == spec.codec.id()
            && (spec.codec == Codec::None || spec.attributes & CONTROL != 0);

        let mut failed = vec![];
        let mut has_timestamp_error = false;
        for (index, record) in (0..).zip(&spec.records) {
            let no_key = self.config.cleanup_policy.compact && record.key.is_none();
            let bad_time = self.has_bad_timestamp(spec, record);
            let bad_delta = needs_right_deltas && record.offset_delta != index;
            if no_key || bad_time || bad_delta {
                failed.push(index);
                // A record has one error, and a missing key is found first.
                has_timestamp_error |= bad_time && !no_key;
            }
        }

        let error = if has_timestamp_error { "INVALID_TIMESTAMP" } else { "INVALID_RECORD" };
        (!failed.is_empty()).then_some(Verdict::Refused(error, failed))
    }

    /// The result for a batch whose header and records are valid.
    fn stored_form(&self, spec: &BatchSpec) -> Verdict {
        let append_time = self.topic_uses_append_time();
        let time = |record: &RecordSpec| timestamp_of(spec, record);
        let max = spec.records.iter().map(time).max().expect("records").max(NO_TIMESTAMP);
        let max = if append_time { NOW } else { max };
        let type_bit = if append_time { LOG_APPEND_TIME } else { 0 };
        let is_consecutive = (0..).zip(&spec.records).all(|(index, record)| record.offset_delta == index);
        let stamped = BatchSpec {
            base_offset: self.first_offset,
            partition_leader_epoch: self.leader_epoch,
            max_timestamp: Some(max),
            ..spec.clone()
        };

        let target = self.target_codec(spec);
        if target == spec.codec.id() && is_consecutive {
            // Correcting the timestamp type or the max timestamp also clears the reserved attribute bits.
            let is_changed = is_marked_append_time(spec) != append_time || sent_max_timestamp(spec) != max;
            let attributes = if is_changed {
                spec.attributes & (TRANSACTIONAL | CONTROL | DELETE_HORIZON) | type_bit
            } else {
                spec.attributes
            };
            let bytes = BatchSpec { attributes, ..stamped }.encode();
            return match bytes.len() > self.config.segment_bytes as usize {
                true => Verdict::batch_refused("RECORD_LIST_TOO_LARGE"),
                false => Verdict::InPlace(bytes),
            };
        }

        // A rebuilt batch has consecutive offsets, and timestamps relative to its first record.
        let base_timestamp = time(&spec.records[0]);
        let records = (0..).zip(&spec.records).map(|(index, record)| RecordSpec {
            attributes: 0,
            offset_delta: index,
            timestamp_delta: time(record) - base_timestamp,
            ..record.clone()
        });
        Verdict::Rewritten(BatchSpec {
            attributes: spec.attributes & TRANSACTIONAL | type_bit,
            codec: [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd][target as usize],
            base_timestamp,
            last_offset_delta: None,
            records_count: None,
            records: records.collect(),
            ..stamped
        })
    }
}

/// Picks each of the `rare` values once in `times`, and otherwise none.
fn rarely<T: Copy>(rng: &mut Rng, times: u64, rare: &[T]) -> Option<T> {
    rare.get(rng.below(times) as usize).copied()
}

fn random_record(rng: &mut Rng, offset_delta: i32) -> RecordSpec {
    const FAR_FUTURE: i64 = 5_000_000;
    const FAR_PAST: i64 = -5_000_000;
    const BELOW_ZERO: i64 = -NOW - 7;

    let key = (!rng.once_in(12)).then(|| vec![b'k'; rng.below(5) as usize]);
    let value = (!rng.once_in(5)).then(|| vec![offset_delta as u8; rng.below(80) as usize]);
    let headers = (0..rng.below(5).saturating_sub(2))
        .map(|n| (vec![b'h'; n as usize], (!rng.once_in(3)).then(|| vec![1, 2, 3])))
        .collect();
    let timestamp_delta = rarely(rng, 24, &[FAR_FUTURE, FAR_PAST, BELOW_ZERO])
        .unwrap_or_else(|| rng.below(2_000) as i64 - 1_000);
    let attributes = if rng.once_in(9) { 0x55 } else { 0 };
    RecordSpec { attributes, timestamp_delta, offset_delta, key, value, headers }
}

/// A max timestamp in the header that does not come from the records.
#[derive(Clone, Copy)]
enum WrongMax {
    Arbitrary,
    Missing,
}

/// A batch in which each field is usually valid.
fn random_spec(rng: &mut Rng) -> BatchSpec {
    let count = if rng.once_in(20) { 0 } else { 1 + rng.below(6) as i32 };
    let mut records: Vec<_> = (0..count).map(|delta| random_record(rng, delta)).collect();
    if rng.once_in(8) && count > 1 {
        // Keep the last delta, which determines the header's offset range.
        records[0].offset_delta = rng.below(9) as i32;
    }

    let mut attributes = 0;
    for (bit, times) in [
        (LOG_APPEND_TIME, 12),
        (TRANSACTIONAL, 3),
        (CONTROL, 12),
        (DELETE_HORIZON, 20),
        (RESERVED_ATTRIBUTE, 15),
    ] {
        attributes |= if rng.once_in(times) { bit } else { 0 };
    }

    let has_producer = rng.once_in(2);
    BatchSpec {
        base_offset: if rng.once_in(20) { 3 } else { 0 },
        partition_leader_epoch: rng.below(3) as i32 - 1,
        attributes,
        codec: *rng.pick(&Codec::ALL),
        last_offset_delta: rng.once_in(25).then(|| rng.below(8) as i32 - 2),
        base_timestamp: if rng.once_in(10) {
            NO_TIMESTAMP
        } else if rng.once_in(60) {
            INVALID_TIMESTAMP
        } else {
            NOW
        },
        max_timestamp: rarely(rng, 8, &[WrongMax::Arbitrary, WrongMax::Missing]).map(|wrong| match wrong {
            WrongMax::Arbitrary => NOW + rng.below(5_000) as i64,
            WrongMax::Missing => NO_TIMESTAMP,
        }),
        producer_id: if has_producer { 77 } else { -1 },
        producer_epoch: if has_producer { 4 } else { -1 },
        base_sequence: if has_producer { rng.below(9) as i32 - 1 } else { -1 },
        records_count: rng.once_in(25).then(|| rng.below(8) as i32 - 2),
        records,
        crc_flip: if rng.once_in(30) { 1 << rng.below(32) } else { 0 },
        ..BatchSpec::default()
    }
}

/// The descriptions of the whole batches of an append, and all of its bytes.
fn random_append(rng: &mut Rng) -> (Vec<BatchSpec>, Vec<u8>) {
    let batches = if rng.once_in(40) { 2 } else { 1 };
    let mut specs: Vec<_> = (0..batches).map(|_| random_spec(rng)).collect();
    let mut bytes: Vec<u8> = specs.iter().flat_map(BatchSpec::encode).collect();
    if rng.once_in(20) {
        // An incomplete last batch counts as absent.
        let last = specs.pop().expect("one").encode().len();
        bytes.truncate(bytes.len() - 1 - rng.below(last as u64 - 1) as usize);
    }
    (specs, bytes)
}

fn random_config(rng: &mut Rng) -> LogConfig {
    let targets = Compression::ALL.map(CompressionType::Target);
    let types = [TimestampType::CreateTime, TimestampType::LogAppendTime];
    LogConfig {
        max_message_bytes: *rng.pick(&[1_000_000, 1_000_000, 1_000_000, 200]),
        segment_bytes: *rng.pick(&[1_000_000, 1_000_000, 1_000_000, 150]),
        cleanup_policy: if rng.once_in(3) { CleanupPolicy::COMPACT } else { CleanupPolicy::DELETE },
        compression_type: if rng.once_in(2) { CompressionType::Producer } else { *rng.pick(&targets) },
        message_timestamp_type: *rng.pick(&types),
        message_timestamp_before_max_ms: *rng.pick(&[i64::MAX, 2_000_000, 500]),
        message_timestamp_after_max_ms: *rng.pick(&[i64::MAX, 3_600_000, 500]),
        ..LogConfig::default()
    }
}

/// Compares a rebuilt batch with its description. Compressed bytes may differ between the two writers.
fn assert_rewritten_as(stored: &[u8], spec: &BatchSpec, what: &dyn Fn() -> String) {
    let plain: Vec<u8> = spec.records.iter().flat_map(encode_record).collect();
    if spec.codec == Codec::None {
        assert!(stored == spec.encode(), "{}", what());
    }
    let read = naive::next_batch(stored, stored.len() as u64).expect("a batch").expect("whole");
    assert_eq!(read.decompress(1 << 20).expect("records"), plain, "{}", what());

    // Apart from length and CRC the header is the one of the reference model's batch.
    let header = spec.encode();
    for range in
        [BASE_OFFSET_FIELD, LEADER_EPOCH_FIELD.start..MAGIC_AT + 1, ATTRIBUTES_FIELD.start..HEADER_BYTES]
    {
        assert_eq!(stored[range.clone()], header[range], "{}", what());
    }
}

#[test]
fn validation_of_random_appends_matches_the_model() {
    let rounds = scaled(15_000, 400_000);
    let mut rng = Rng::new(0x10_6a11);
    let mut validator = LogValidator::default();
    let mut seen = std::collections::BTreeMap::<&str, u32>::new();
    for round in 0..rounds {
        let config = random_config(&mut rng);
        let (specs, bytes) = random_append(&mut rng);

        let origin = if rng.once_in(3) { AppendOrigin::Coordinator } else { AppendOrigin::Client };
        let model = Model {
            config: &config,
            is_client: origin == AppendOrigin::Client,
            first_offset: rng.below(1 << 40) as i64,
            leader_epoch: rng.below(100) as i32,
        };
        let append = LeaderAppend {
            config: &config,
            origin,
            first_offset: Offset(model.first_offset),
            leader_epoch: model.leader_epoch,
            now_ms: NOW,
        };

        let expected = model.expected_result(&specs);
        let mut buffer = bytes.clone();
        let found = validator.validate(&mut buffer, &append);
        let what =
            || format!("round {round}: {specs:?}, {config:?}, {origin:?}: {expected:?}, found {found:?}");

        let outcome = match (&expected, &found) {
            (Verdict::Nothing, Ok(None)) => {
                assert_eq!(buffer, bytes);
                "nothing"
            }
            (Verdict::Refused(name, indexes), Err(rejection)) => {
                assert_eq!(rejection.error_name(), Some(*name), "{}", what());
                let listed: Vec<i32> = match rejection {
                    AppendRejection::Records { records, .. } => records.iter().map(|r| r.index).collect(),
                    _ => vec![],
                };
                assert_eq!(listed, *indexes, "{}", what());
                assert_eq!(buffer, bytes, "{}", what());
                name
            }
            (Verdict::InPlace(stamped), Ok(Some(batch))) => {
                assert!(batch.rewritten.is_none(), "{}", what());
                assert!(batch.bytes(&buffer) == stamped, "{}", what());
                "in place"
            }
            // Compressed size depends on the codec, so the limits after compression are checked here.
            (Verdict::Rewritten(spec), Ok(Some(batch))) => {
                let stored = batch.rewritten.as_deref().unwrap_or_else(|| panic!("{}", what()));
                let most = config.max_message_bytes.min(config.segment_bytes) as usize;
                assert!(stored.len() <= most, "{}", what());

                assert_rewritten_as(stored, spec, &what);
                "rewritten"
            }
            (Verdict::Rewritten(_), Err(AppendRejection::BatchTooLarge { size, most })) => {
                assert!(*size > *most as usize);
                "rewritten, too large"
            }
            (Verdict::Rewritten(_), Err(AppendRejection::AppendTooLarge { size, most })) => {
                assert!(*size > *most as usize);
                "rewritten, too large for a segment"
            }
            _ => panic!("{}", what()),
        };
        *seen.entry(outcome).or_default() += 1;
    }

    // The ten outcomes are five errors and the five results that are named above.
    println!("{seen:?}");
    assert_eq!(seen.len(), 10, "{seen:?}");
    assert!(seen.values().all(|times| *times > rounds / 1000), "{seen:?}");
}
