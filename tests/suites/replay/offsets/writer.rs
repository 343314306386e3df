//! Writes random offsets logs without the engine, and says what each record means.

use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng, SegmentFile, TRANSACTIONAL, unsigned_varint};

use super::model::{State, Step, Value};

/// A batch and the meaning of each record.
pub(super) type Written = (BatchSpec, Vec<Step>);

fn string(text: &[u8]) -> Vec<u8> {
    [&(text.len() as i16).to_be_bytes(), text].concat()
}

pub(super) fn offset_key(record_type: i16, group: &[u8], topic: &str, partition: i32) -> Vec<u8> {
    [&record_type.to_be_bytes()[..], &string(group), &string(topic.as_bytes()), &partition.to_be_bytes()]
        .concat()
}

/// Encodes the fields that the version has.
pub(super) fn offset_value(version: i16, value: &Value, has_unknown_tag: bool) -> Vec<u8> {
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
        bytes.push(u8::from(value.topic_id.is_some()) + u8::from(has_unknown_tag));
        bytes.extend(value.topic_id.iter().flat_map(|id| [&[0, 16], &id[..]].concat()));
        bytes.extend(has_unknown_tag.then_some([9, 2, 0xab, 0xcd]).into_iter().flatten());
    }
    bytes
}

/// A plain or transactional batch of version 4 commits of one group, with a partition and an offset each.
pub(super) fn commits(base_offset: i64, producer_id: i64, group: &str, offsets: &[(i32, i64)]) -> Written {
    let (records, steps) = (offsets.iter().zip(0..))
        .map(|(&(partition, offset), delta)| {
            let value = Value { offset, topic_id: Some([7; 16]), ..Value::default() };
            let key = offset_key(1, group.as_bytes(), "orders", partition);
            let record = RecordSpec::new(delta, key, Some(offset_value(4, &value, false)));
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

/// Group ids as stored and as decoded. Some are the same text, and some cross the limits of the fast path.
fn group(rng: &mut Rng, is_tame: bool) -> (Vec<u8>, String) {
    let text = match rng.below(if is_tame { 4 } else { 24 }) {
        4 => String::new(),
        5 => "käse-😀".to_owned(),
        6 => "x".repeat(*rng.pick(&[45, 46, 47, 48, 49, 50, 51, 52, 53, 127, 128, 255, 256, 300, 9000])),
        7 => {
            return (
                rng.pick(&[&b"a\xff"[..], b"a\xed\xa0\x80", "a\u{fffd}".as_bytes()]).to_vec(),
                "a\u{fffd}".into(),
            );
        }
        number => format!("group-{}", number % 4),
    };
    (text.clone().into_bytes(), text)
}

fn offset_record(rng: &mut Rng, is_tame: bool, partitions: u64) -> (Vec<u8>, Option<Vec<u8>>, Step) {
    let ((stored, group), topic) = (group(rng, is_tame), *rng.pick(&["orders", "audit.v1"]));
    let partition = rng.below(partitions) as i32 * 67;
    let mut key = offset_key(i16::from(is_tame || !rng.once_in(20)), &stored, topic, partition);
    key.extend((!is_tame && rng.once_in(40)).then_some(0xee));
    let meaning = |value| Step::Offset((group, topic.to_owned(), partition), value);
    if rng.once_in(12) {
        return (key, None, meaning(None));
    }
    let version = if is_tame { 3 + rng.below(2) } else { rng.below(5) } as i16;
    let metadata_len = if rng.once_in(6) { *rng.pick(&[1, 20, 21, 22, 23, 126, 127, 128, 700]) } else { 0 };
    let value = Value {
        offset: rng.draw() as i64,
        leader_epoch: if version >= 3 { rng.below(9) as i32 - 1 } else { -1 },
        metadata: "m".repeat(metadata_len),
        commit_ms: rng.below(1 << 42) as i64,
        expire_ms: (version == 1 && rng.once_in(2)).then_some(77),
        topic_id: (version == 4 && !rng.once_in(4)).then(|| [1 + rng.below(9) as u8; 16]),
    };
    let mut bytes = offset_value(version, &value, !is_tame && rng.once_in(10));
    bytes.extend((!is_tame && rng.once_in(40)).then_some(0xee));
    (key, Some(bytes), meaning(Some(value)))
}

fn group_record(rng: &mut Rng) -> (Vec<u8>, Option<Vec<u8>>, Step) {
    let (stored, group) = group(rng, false);
    // Each value is the version, then zeros, nulls and empty arrays.
    let classic = [&[0, 3, 0, 0][..], &[0; 4], &[0xff; 4], &[0; 12]].concat();
    let types = [
        (2, "classic", classic),
        (3, "consumer", vec![0; 7]),
        (6, "consumer", vec![0; 7]),
        (11, "share", vec![0; 15]),
        (17, "streams", vec![0; 15]),
        (99, "", vec![9]),
    ];
    let (record_type, name, value): &(i16, _, _) = rng.pick(&types);
    let value = (!rng.once_in(3)).then(|| value.clone());
    let step = match (record_type, &value) {
        (99, _) | (6, None) => Step::Ignored,
        (_, None) => Step::DeleteGroup(group),
        _ => Step::Group(group, name),
    };
    ([&record_type.to_be_bytes()[..], &string(&stored)].concat(), value, step)
}

/// Even seeds give mostly what brokers write, and odd seeds everything that they accept.
pub(super) fn random_batches(seed: u64, count: usize) -> Vec<Written> {
    let (mut rng, mut next) = (Rng::new(seed), 0);
    let (is_tame, partitions) = (seed.is_multiple_of(2), *rng.pick(&[2, 8, 200]));
    let batch = |_| {
        next += if rng.once_in(10) { rng.below(5) as i64 } else { 0 };
        let producer_id = if rng.once_in(2) { -1 } else { rng.below(5) as i64 };
        let (mut batch, mut steps) =
            (BatchSpec { base_offset: next, ..of_producer(producer_id) }, Vec::new());
        if producer_id >= 0 && rng.once_in(3) {
            (batch, steps) = marker(next, producer_id, !rng.once_in(4));
        } else {
            let (mut delta, has_groups) = (0, rng.once_in(5));
            for _ in 0..*rng.pick(&[1, 1, 2, 3, 10, 10, 10, 70]) {
                let (key, value, step) = match has_groups && rng.once_in(2) {
                    true => group_record(&mut rng),
                    false => offset_record(&mut rng, is_tame, partitions),
                };
                let mut record = RecordSpec::new(delta, key, value);
                record.timestamp_delta = *rng.pick(&[0, 0, 0, 5, 90, -86_400_000]);
                record.headers.extend((!is_tame && rng.once_in(60)).then(|| (b"h".to_vec(), None)));
                delta += if rng.once_in(10) { *rng.pick(&[2, 100, 9000]) } else { 1 };
                batch.records.push(record);
                steps.push(step);
            }
            batch.codec = if rng.once_in(12) { *rng.pick(&Codec::ALL) } else { Codec::None };
        }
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
