//! Valid logs against the reference model.

use redrive::replay::{IoChoice, load_offsets};
use redrive::{Error, Offset};
use redrive_tests::harness::log::{self, follow};
use redrive_tests::harness::replay::require_uring;
use redrive_tests::logs::{BatchSpec, RecordSpec};
use redrive_tests::scale::scaled;

use super::model::Step;
use super::support::{assert_state, load_one, outcomes, root, state};
use super::writer::{
    COMMIT, NO_PRODUCER, Written, commits, end_of, expected, marker, member_key, random_batches, segments,
};
use crate::support::threads;

#[test]
fn random_logs_equal_the_model_on_every_cpu_path() {
    let mut pending = 0;
    for seed in 0..scaled(24, 2000) {
        let batches = random_batches(seed, 80);
        let model = expected(&batches);
        let records =
            batches.iter().flat_map(|(_, steps)| steps).filter(|step| !matches!(step, Step::Marker { .. }));
        let records = records.count() as u64;
        let end = end_of(&batches);
        let per_segment = [80, 30, 7][seed as usize % 3];

        for (how, outcome) in outcomes(root(&segments(&batches, per_segment)).replay()) {
            assert_state(&outcome, &model, &format!("seed {seed}, {how}"));
            let stats = outcome.stats().expect("loaded");
            assert_eq!(stats.batches, batches.len() as u64, "seed {seed}, {how}");
            assert_eq!(stats.records, records, "seed {seed}, {how}");
            assert_eq!(stats.log_end_offset.0, end, "seed {seed}, {how}");
        }
        pending += model.pending.len();
    }
    assert!(pending > 100, "{pending} pending offsets met");
}

#[test]
fn positioned_reads_on_several_threads_equal_the_model() {
    assert_several_threads_equal_the_model(IoChoice::Pread);
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn direct_io_on_several_threads_equals_the_model() {
    assert_several_threads_equal_the_model(IoChoice::Uring);
}

fn assert_several_threads_equal_the_model(io: IoChoice) {
    for seed in 0..scaled(2, 40) {
        let batches = random_batches(seed, 300);
        let disk = tempfile::tempdir().expect("a directory");
        root(&segments(&batches, 25)).on_disk(disk.path());
        if io == IoChoice::Uring {
            require_uring(disk.path());
        }

        let replay = redrive::replay(disk.path()).expect("opened").io(io).chunk_bytes(1500);
        let outcome = load_one(&replay.threads(threads(3)));
        assert_state(&outcome, &expected(&batches), &format!("seed {seed}"));
    }
}

#[test]
fn batches_below_the_log_start_offset_are_ignored() {
    let batches = random_batches(2, 90);
    let checkpoint = format!("0\n1\n__consumer_offsets 0 {}\n", batches[40].0.base_offset);
    let root = root(&segments(&batches, 15)).file("log-start-offset-checkpoint", checkpoint);
    outcomes(root.replay())
        .for_each(|(how, outcome)| assert_state(&outcome, &expected(&batches[40..]), &how));
}

#[test]
fn an_open_log_is_loaded_up_to_the_given_offset() {
    let batches = [
        commits(0, NO_PRODUCER, "g", &[(0, 5)]),
        commits(1, 8, "g", &[(0, 6), (1, 7)]),
        marker(3, 8, COMMIT),
    ];
    for place in log::places() {
        let log = place.open(&log::every_batch());
        assert_eq!(state(&load_offsets(&log, None).expect("an empty log")), expected([]));

        follow(&log, &batches.clone().map(|(batch, _)| batch));
        for (until, count) in [(None, 3), (Some(Offset(3)), 2), (Some(Offset(1)), 1)] {
            assert_eq!(state(&load_offsets(&log, until).expect("loaded")), expected(&batches[..count]));
        }
    }
}

/// Each round is a transaction of a new producer, and a batch of one that never ends.
fn rounds(count: i64) -> Vec<Written> {
    let round = |number: i64| {
        let offsets = Vec::from_iter((0..4).map(|partition| (partition + 4 * (number % 20) as i32, number)));
        let first = 9 * number;
        let producer = 1 + number;
        [
            commits(first, producer, "g", &offsets),
            commits(first + 4, 0, "hung", &offsets),
            marker(first + 8, producer, COMMIT),
        ]
    };
    (0..count).flat_map(round).collect()
}

#[test]
fn memory_does_not_grow_with_records_or_ended_transactions() {
    let peak = |count| {
        let replay = root(&segments(&rounds(count), 500)).replay().chunk_bytes(1000);
        replay.run_offsets().expect("loaded").peak_map_bytes as f64
    };
    assert!(peak(2000) <= 1.05 * peak(200), "{} and {} bytes", peak(2000), peak(200));
}

#[test]
fn a_map_above_the_memory_budget_is_refused() {
    let offsets = Vec::from_iter((0..5000).map(|partition| (partition, 1)));
    let batches = [commits(0, NO_PRODUCER, "g", &offsets[..1]), commits(1, NO_PRODUCER, "g", &offsets)];
    let replay = root(&segments(&batches, 2)).replay();

    let refused = load_one(&replay.clone().memory_budget(Some(100_000)));
    assert!(matches!(refused.error(), Some(Error::Memory { .. })), "{:?}", refused.error());
    assert_state(&load_one(&replay.memory_budget(Some(300_000))), &expected(&batches), "within the budget");
}

#[test]
fn a_consumer_groups_members_are_counted_until_their_tombstones() {
    const MEMBER_METADATA: i16 = 5;

    // Member metadata with null or empty fields.
    let value = [0, 0, 0, 0, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0].to_vec();
    let joins = |id: &[u8]| (member_key(MEMBER_METADATA, b"g", id), Some(value.clone()));
    let leaves = |id: &[u8]| (member_key(MEMBER_METADATA, b"g", id), None);
    let records = [joins(b"a"), joins(b"b"), joins(b"a"), leaves(b"a"), leaves(b"b")];

    // Each row loads the first `count` records.
    for (count, members) in [(1, 1), (3, 2), (4, 1), (5, 0)] {
        let records = records
            .iter()
            .cloned()
            .zip(0..count)
            .map(|((key, value), delta)| RecordSpec::new(delta, key, value));
        let batch = BatchSpec { records: records.collect(), ..BatchSpec::default() };

        let outcome = load_one(&root(&segments(&[(batch, Vec::new())], 1)).replay());
        let group = outcome.map().expect("loaded").groups().next().expect("a group");
        assert_eq!(group.group_type.map(|found| found.name()), Some("consumer"));
        assert_eq!(group.members, members);
    }
}
