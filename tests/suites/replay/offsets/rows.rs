//! Commits of neighbouring partitions.
//!
//! The map stores 16 partitions of a group's topic in one *row*, with one copy of the names and the topic id. See
//! `engine/src/replay/offsets/row.rs`. Partitions that share a row must still keep their own values.

use std::collections::BTreeMap;

use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng};
use redrive_tests::scale::scaled;

use super::model::{Key, Step, Value};
use super::support::{assert_state, load_one, outcomes, root};
use super::writer::{
    NO_PRODUCER, OFFSET_COMMIT, Written, commits, end_of, expected, marker, of_producer, offset_key,
    offset_value, segments,
};
use crate::support::threads;

/// Where runs of up to 25 partitions start, roughly. From 0 and 9 they cross the end of a row, from 250 and 4090 they carry
/// into the key's next byte, and from -20 they change their sign. The last run ends near the highest partition.
const FIRST_PARTITIONS: [i32; 8] = [0, 0, 0, 9, 250, 4090, -20, i32::MAX - 30];
/// A key is the group id plus 11 bytes. From 52 on, these lengths make keys straddle the multiples of 64, which is the
/// number of bytes compared at once. The fast path takes keys of up to 255 bytes.
const GROUP_LENGTHS: [usize; 14] = [1, 12, 13, 52, 53, 54, 55, 117, 118, 181, 182, 244, 245, 246];

/// The size of a topic id as a tagged field.
const TOPIC_ID_FIELD_BYTES: usize = 18;

/// How a value differs from the usual one.
enum Change {
    OtherTopicId,
    NoTopicId,
    Metadata,
    Version3,
    Version3WithMetadata,
}

/// A value, encoded and decoded. The usual one has version 4, always the same topic id, and no metadata.
fn value(rng: &mut Rng, changes_once_in: u64) -> (Vec<u8>, Value) {
    let mut value = Value {
        offset: rng.draw() as i64,
        leader_epoch: rng.below(9) as i32,
        commit_ms: rng.below(1 << 42) as i64,
        topic_id: Some([1; 16]),
        ..Value::default()
    };

    let mut version = 4;
    if rng.once_in(changes_once_in) {
        let changes = [
            Change::OtherTopicId,
            Change::NoTopicId,
            Change::Metadata,
            Change::Version3,
            Change::Version3WithMetadata,
        ];
        match rng.pick(&changes) {
            Change::OtherTopicId => value.topic_id.as_mut().expect("a topic id")[rng.below(16) as usize] = 2,
            Change::NoTopicId => value.topic_id = None,
            Change::Metadata => value.metadata = "m".repeat(*rng.pick(&[1, 12, 12, 30, 100, 250])),
            Change::Version3 => {
                version = 3;
                value.topic_id = None;
            }
            Change::Version3WithMetadata => {
                version = 3;
                value.topic_id = None;
                // Either of two texts that make the value as long as the usual one, which has a topic id.
                value.metadata = format!("{:0TOPIC_ID_FIELD_BYTES$}", rng.below(2));
            }
        }
    }
    (offset_value(version, &value), value)
}

/// Batches of runs of partitions, with the stored size of each record's key and value by log offset.
fn runs(seed: u64, count: usize) -> (Vec<Written>, BTreeMap<i64, usize>) {
    let mut rng = Rng::new(seed);
    let changes_once_in = *rng.pick(&[1, 4, 60]);
    let deletes_once_in = *rng.pick(&[5, 200]);
    let length = GROUP_LENGTHS[seed as usize % GROUP_LENGTHS.len()];

    let mut sizes = BTreeMap::new();
    let mut batches: Vec<Written> = Vec::new();
    for _ in 0..count {
        let base_offset = end_of(&batches);
        let producer_id = if rng.once_in(4) { rng.below(3) as i64 } else { NO_PRODUCER };
        if producer_id >= 0 && rng.once_in(2) {
            batches.push(marker(base_offset, producer_id, !rng.once_in(3)));
            continue;
        }

        // The groups differ only in one byte, anywhere.
        let mut group = "g".repeat(length);
        let at = *rng.pick(&[0, length / 2, length - 1]);
        group.replace_range(at..=at, "h");
        let topic = *rng.pick(&["t", "u"]);
        let first = *rng.pick(&FIRST_PARTITIONS) + rng.below(4) as i32;
        let mut partitions = Vec::from_iter((0..*rng.pick(&[1, 2, 5, 16, 25])).map(|index| first + index));
        if rng.once_in(4) {
            partitions.reverse();
        }

        let codec = if rng.once_in(15) { Codec::Snappy } else { Codec::None };
        let mut batch = BatchSpec { base_offset, codec, ..of_producer(producer_id) };
        let mut steps = Vec::new();
        for (partition, delta) in partitions.into_iter().zip(0..) {
            let key = offset_key(OFFSET_COMMIT, group.as_bytes(), topic, partition);
            let is_live = !rng.once_in(deletes_once_in);
            let (bytes, value) = is_live.then(|| value(&mut rng, changes_once_in)).unzip();
            sizes.insert(base_offset + i64::from(delta), key.len() + bytes.as_ref().map_or(0, Vec::len));
            batch.records.push(RecordSpec::new(delta, key, bytes));
            steps.push(Step::Offset((group.clone(), topic.to_owned(), partition), value));
        }
        batches.push((batch, steps));
    }
    (batches, sizes)
}

#[test]
fn runs_of_partitions_with_changing_values_equal_the_model_on_every_cpu_path() {
    for seed in 0..scaled(GROUP_LENGTHS.len() as u64, 1000) {
        let (batches, sizes) = runs(seed, 200);
        let model = expected(&batches);
        let live_bytes: usize = model.committed.values().map(|(log_offset, _)| sizes[log_offset]).sum();

        for (how, outcome) in outcomes(root(&segments(&batches, 50)).replay()) {
            let what = format!("seed {seed}, {how}");
            assert_state(&outcome, &model, &what);
            let map = outcome.map().expect("loaded");
            assert_eq!(map.counts().live_bytes, live_bytes as u64, "{what}");

            // Another partition of the same row, which differs in its last four bits, is found only if the model has it.
            for (group, topic, partition) in model.committed.keys() {
                let neighbour: Key = (group.clone(), topic.clone(), partition ^ 0b0101);
                let found = map.get(group, topic, neighbour.2).map(|found| found.log_offset.0);
                assert_eq!(found, model.committed.get(&neighbour).map(|entry| entry.0), "{what}");
            }
        }
    }
}

/// Each group commits the first ten partitions, once in each round.
fn rounds_of_groups(groups: i64, rounds: i64) -> Vec<Written> {
    let batch = |number: i64| {
        let offsets = Vec::from_iter((0..10).map(|partition| (partition, number)));
        commits(10 * number, NO_PRODUCER, &format!("consumers-{:012}", number % groups), &offsets)
    };
    (0..groups * rounds).map(batch).collect()
}

#[test]
fn a_map_larger_than_the_cache_equals_the_model_and_takes_under_50_bytes_a_key() {
    let batches = rounds_of_groups(1500, 2);
    let outcome = load_one(&root(&segments(&batches, 1000)).replay().threads(threads(1)));
    assert_state(&outcome, &expected(&batches), "two rounds");
    let bytes = outcome.stats().expect("loaded").map_bytes;
    assert!((600_000..750_000).contains(&bytes), "{bytes} bytes for 15,000 keys");
}

#[test]
fn memory_does_not_grow_while_values_change_their_size_and_are_deleted() {
    let bytes = |count| {
        let mut rng = Rng::new(1);
        let batch = |base_offset| {
            let partition = rng.below(4) as i32;
            let bytes = (!rng.once_in(5)).then(|| value(&mut rng, 2).0);
            let records = vec![RecordSpec::new(0, offset_key(OFFSET_COMMIT, b"g", "t", partition), bytes)];
            (BatchSpec { base_offset, records, ..of_producer(NO_PRODUCER) }, Vec::new())
        };
        let batches = Vec::from_iter((0..count).map(batch));
        let replay = root(&segments(&batches, 10_000)).replay().threads(threads(1));
        load_one(&replay).stats().expect("loaded").map_bytes
    };
    assert_eq!(bytes(8000), bytes(2000));
}

#[test]
fn a_marker_with_a_timestamp_delta_ends_its_transaction() {
    for commits_it in [true, false] {
        let mut end = marker(2, 8, commits_it);
        end.0.records[0].timestamp_delta = -86_400_000;
        let batches = [commits(0, NO_PRODUCER, "g", &[(0, 5)]), commits(1, 8, "g", &[(0, 6)]), end];
        for (how, outcome) in outcomes(root(&segments(&batches, 3)).replay()) {
            assert_state(&outcome, &expected(&batches), &how);
        }
    }
}
