//! Writes random offsets logs without the engine, and says what each record means.

use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng, SegmentFile, TRANSACTIONAL, unsigned_varint};

use super::model::{State, Step, Value};

/// The producer id of a batch outside a transaction.
pub(super) const NO_PRODUCER: i64 = -1;
/// The last argument of [`marker`].
pub(super) const COMMIT: bool = true;

// Record types, with which keys start.
const LEGACY_OFFSET_COMMIT: i16 = 0;
pub(super) const OFFSET_COMMIT: i16 = 1;
pub(super) const CLASSIC_GROUP: i16 = 2;
pub(super) const CONSUMER_GROUP: i16 = 3;
const TARGET_ASSIGNMENT: i16 = 6;
const SHARE_GROUP: i16 = 11;
const STREAMS_GROUP: i16 = 17;
const UNKNOWN_TYPE: i16 = 99;

/// A byte after the last field of a key or value, which Kafka ignores.
const TRAILING_BYTE: u8 = 0xee;

/// A batch and the meaning of each record.
pub(super) type Written = (BatchSpec, Vec<Step>);

fn string(text: &[u8]) -> Vec<u8> {
    [&(text.len() as i16).to_be_bytes(), text].concat()
}

pub(super) fn offset_key(record_type: i16, group: &[u8], topic: &str, partition: i32) -> Vec<u8> {
    [&record_type.to_be_bytes()[..], &string(group), &string(topic.as_bytes()), &partition.to_be_bytes()]
        .concat()
}

pub(super) fn group_key(record_type: i16, group: &[u8]) -> Vec<u8> {
    [&record_type.to_be_bytes()[..], &string(group)].concat()
}

pub(super) fn member_key(record_type: i16, group: &[u8], member: &[u8]) -> Vec<u8> {
    [group_key(record_type, group), string(member)].concat()
}

/// The value of a classic group without members.
pub(super) fn empty_classic_group() -> Vec<u8> {
    let version = 3_i16.to_be_bytes();
    let protocol_type = string(b"");
    let generation = [0; 4];
    let null_protocol_and_leader = [0xff; 4];
    let timestamp = [0; 8];
    let member_count = [0; 4];
    [&version[..], &protocol_type, &generation, &null_protocol_and_leader, &timestamp, &member_count].concat()
}

/// Encodes the fields that the version has.
pub(super) fn offset_value(version: i16, value: &Value) -> Vec<u8> {
    offset_value_with_tag(version, value, None)
}

/// Also adds an encoded tagged field, if the version has those.
fn offset_value_with_tag(version: i16, value: &Value, unknown_tag: Option<[u8; 4]>) -> Vec<u8> {
    let mut bytes = [&version.to_be_bytes()[..], &value.offset.to_be_bytes()].concat();
    if version >= 3 {
        bytes.extend(value.leader_epoch.to_be_bytes());
    }
    bytes.extend(match version {
        4 => [&unsigned_varint(value.metadata.len() as u32 + 1), value.metadata.as_bytes()].concat(),
        _ => string(value.metadata.as_bytes()),
    });
    bytes.extend(value.commit_ms.to_be_bytes());
    if version == 1 {
        bytes.extend(value.expire_ms.unwrap_or(-1).to_be_bytes());
    }
    if version == 4 {
        // The number of tagged fields, then the tag, size and bytes of each.
        bytes.push(u8::from(value.topic_id.is_some()) + u8::from(unknown_tag.is_some()));
        bytes.extend(value.topic_id.iter().flat_map(|id| [&[0, 16], &id[..]].concat()));
        bytes.extend(unknown_tag.into_iter().flatten());
    }
    bytes
}

/// A plain or transactional batch of version 4 commits of one group, with a partition and an offset each.
pub(super) fn commits(base_offset: i64, producer_id: i64, group: &str, offsets: &[(i32, i64)]) -> Written {
    let (records, steps) = (offsets.iter().zip(0..))
        .map(|(&(partition, offset), delta)| {
            let value = Value { offset, topic_id: Some([7; 16]), ..Value::default() };
            let key = offset_key(OFFSET_COMMIT, group.as_bytes(), "orders", partition);
            let record = RecordSpec::new(delta, key, Some(offset_value(4, &value)));
            (record, Step::Offset((group.into(), "orders".into(), partition), Some(value)))
        })
        .unzip();
    (BatchSpec { base_offset, records, ..of_producer(producer_id) }, steps)
}

pub(super) fn marker(offset: i64, producer_id: i64, commits: bool) -> Written {
    (BatchSpec::marker(offset, producer_id, 3, commits, 0), vec![Step::Marker { commits }])
}

pub(super) fn of_producer(producer_id: i64) -> BatchSpec {
    let (attributes, producer_epoch) = if producer_id < 0 { (0, -1) } else { (TRANSACTIONAL, 3) };
    BatchSpec { producer_id, producer_epoch, attributes, base_sequence: 0, ..BatchSpec::default() }
}

#[derive(Clone, Copy)]
enum GroupId {
    Numbered(u8),
    Empty,
    Unicode,
    Long,
    InvalidUtf8,
}

/// Group ids as stored and as decoded. Some are the same text, and some cross the limits of the fast path.
fn group(rng: &mut Rng, is_broker_like: bool) -> (Vec<u8>, String) {
    let numbered = [0, 1, 2, 3].map(GroupId::Numbered);
    let unusual = [GroupId::Empty, GroupId::Unicode, GroupId::Long, GroupId::InvalidUtf8];
    let one_in_six_unusual = [numbered, unusual, numbered, numbered, numbered, numbered];
    let ids = if is_broker_like { &numbered[..] } else { one_in_six_unusual.as_flattened() };

    let text = match rng.pick(ids) {
        GroupId::Numbered(number) => format!("group-{number}"),
        GroupId::Empty => String::new(),
        GroupId::Unicode => "käse-😀".to_owned(),
        GroupId::Long => {
            "x".repeat(*rng.pick(&[45, 46, 47, 48, 49, 50, 51, 52, 53, 127, 128, 255, 256, 300, 9000]))
        }
        GroupId::InvalidUtf8 => {
            return (
                rng.pick(&[&b"a\xff"[..], b"a\xed\xa0\x80", "a\u{fffd}".as_bytes()]).to_vec(),
                "a\u{fffd}".into(),
            );
        }
    };
    (text.clone().into_bytes(), text)
}

/// An encoded record and its meaning.
struct Record {
    key: Vec<u8>,
    value: Option<Vec<u8>>,
    step: Step,
}

fn offset_record(rng: &mut Rng, is_broker_like: bool, partitions: u64) -> Record {
    let (stored, group) = group(rng, is_broker_like);
    let topic = *rng.pick(&["orders", "audit.v1"]);
    let partition = rng.below(partitions) as i32 * 67;
    let record_type = if !is_broker_like && rng.once_in(20) { LEGACY_OFFSET_COMMIT } else { OFFSET_COMMIT };
    let mut key = offset_key(record_type, &stored, topic, partition);
    if !is_broker_like && rng.once_in(40) {
        key.push(TRAILING_BYTE);
    }

    let meaning = |value| Step::Offset((group, topic.to_owned(), partition), value);
    if rng.once_in(12) {
        return Record { key, value: None, step: meaning(None) };
    }

    let version = if is_broker_like { 3 + rng.below(2) } else { rng.below(5) } as i16;
    let metadata_len = if rng.once_in(6) { *rng.pick(&[1, 20, 21, 22, 23, 126, 127, 128, 700]) } else { 0 };
    let value = Value {
        offset: rng.draw() as i64,
        leader_epoch: if version >= 3 { rng.below(9) as i32 - 1 } else { -1 },
        metadata: "m".repeat(metadata_len),
        commit_ms: rng.below(1 << 42) as i64,
        expire_ms: (version == 1 && rng.once_in(2)).then_some(77),
        topic_id: (version == 4 && !rng.once_in(4)).then(|| [1 + rng.below(9) as u8; 16]),
    };

    let unknown_tag = (!is_broker_like && rng.once_in(10)).then_some([9, 2, 0xab, 0xcd]);
    let mut bytes = offset_value_with_tag(version, &value, unknown_tag);
    if !is_broker_like && rng.once_in(40) {
        bytes.push(TRAILING_BYTE);
    }
    Record { key, value: Some(bytes), step: meaning(Some(value)) }
}

fn group_record(rng: &mut Rng) -> Record {
    let (stored, group) = group(rng, false);
    // Each value is the version, then zeros, nulls and empty arrays.
    let types = [
        (CLASSIC_GROUP, "classic", empty_classic_group()),
        (CONSUMER_GROUP, "consumer", vec![0; 7]),
        (TARGET_ASSIGNMENT, "consumer", vec![0; 7]),
        (SHARE_GROUP, "share", vec![0; 15]),
        (STREAMS_GROUP, "streams", vec![0; 15]),
        (UNKNOWN_TYPE, "", vec![9]),
    ];

    let (record_type, name, value) = rng.pick(&types);
    let value = (!rng.once_in(3)).then(|| value.clone());
    let step = match (*record_type, &value) {
        (UNKNOWN_TYPE, _) | (TARGET_ASSIGNMENT, None) => Step::Ignored,
        (_, None) => Step::DeleteGroup(group),
        _ => Step::Group(group, name),
    };
    Record { key: group_key(*record_type, &stored), value, step }
}

/// Gives an empty batch random records and a codec.
fn fill(rng: &mut Rng, mut batch: BatchSpec, is_broker_like: bool, partitions: u64) -> Written {
    let mut steps = Vec::new();
    let mut delta = 0;
    let has_groups = rng.once_in(5);
    for _ in 0..*rng.pick(&[1, 1, 2, 3, 10, 10, 10, 70]) {
        let Record { key, value, step } = match has_groups && rng.once_in(2) {
            true => group_record(rng),
            false => offset_record(rng, is_broker_like, partitions),
        };
        let mut record = RecordSpec::new(delta, key, value);
        record.timestamp_delta = *rng.pick(&[0, 0, 0, 5, 90, -86_400_000]);
        record.headers.extend((!is_broker_like && rng.once_in(60)).then(|| (b"h".to_vec(), None)));
        delta += if rng.once_in(10) { *rng.pick(&[2, 100, 9000]) } else { 1 };
        batch.records.push(record);
        steps.push(step);
    }

    batch.codec = if rng.once_in(12) { *rng.pick(&Codec::ALL) } else { Codec::None };
    (batch, steps)
}

/// Even seeds give mostly what brokers write, and odd seeds everything that they accept.
pub(super) fn random_batches(seed: u64, count: usize) -> Vec<Written> {
    let mut rng = Rng::new(seed);
    let mut next = 0;
    let is_broker_like = seed.is_multiple_of(2);
    let partitions = *rng.pick(&[2, 8, 200]);

    let batch = |_| {
        next += if rng.once_in(10) { rng.below(5) as i64 } else { 0 };
        let producer_id = if rng.once_in(2) { NO_PRODUCER } else { rng.below(5) as i64 };
        let (mut batch, mut steps) = if producer_id >= 0 && rng.once_in(3) {
            marker(next, producer_id, !rng.once_in(4))
        } else {
            let empty = BatchSpec { base_offset: next, ..of_producer(producer_id) };
            fill(&mut rng, empty, is_broker_like, partitions)
        };

        if rng.once_in(30) {
            // The cleaner keeps the header of a producer's last batch.
            batch = BatchSpec { records: Vec::new(), codec: Codec::None, ..batch };
            steps.clear();
        }
        next = batch.last_offset() + 1;
        (batch, steps)
    };
    (0..count).map(batch).collect()
}

/// The log end offset after these batches.
pub(super) fn end_of(batches: &[Written]) -> i64 {
    batches.last().map_or(0, |(batch, _)| batch.last_offset() + 1)
}

pub(super) fn segments(batches: &[Written], per_segment: usize) -> Vec<SegmentFile> {
    let segment = |part: &[Written]| SegmentFile {
        base_offset: part[0].0.base_offset,
        bytes: part.iter().map(|(batch, _)| batch.encode()).collect::<Vec<_>>().concat(),
    };
    batches.chunks(per_segment).map(segment).collect()
}

/// The model's state after these batches.
pub(super) fn expected<'a>(batches: impl IntoIterator<Item = &'a Written>) -> State {
    let mut state = State::default();
    for (batch, steps) in batches {
        for (record, step) in batch.records.iter().zip(steps) {
            state.apply(batch.base_offset + i64::from(record.offset_delta), batch.producer_id, step);
        }
    }
    state
}
