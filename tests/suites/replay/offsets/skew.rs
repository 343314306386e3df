//! Logs in which a few keys repeat. They reach two optimizations in `engine/src/replay/offsets`, which must change no
//! answer:
//!
//! - The filter in `repeats.rs` drops a commit that a later one of the same chunk supersedes.
//! - With `private_table.rs`, a thread collects commits in a table of its own, and merges that later.

use redrive::replay::{IoChoice, OffsetsPartition};
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

use super::model::Step;
use super::support::{assert_state, load_one, root};
use super::writer::{NO_PRODUCER, Written, commits, end_of, expected, marker, random_batches, segments};
use crate::support::{HEADER_BYTES, cpu_paths, threads};

/// Keys are compared in blocks of 64 bytes. With group ids of about these lengths, they take one, two and three blocks.
const GROUP_LENGTHS: [usize; 3] = [5, 70, 140];
/// This producer's transaction never ends.
const HANGING_PRODUCER: i64 = 9;

#[derive(Clone, Copy)]
enum Action {
    Commit,
    CommitInTransaction,
    EndTransaction,
    Delete,
    CommitAndHang,
}

/// Consumers that commit the same few partitions again and again. The two group ids differ only in their last byte.
/// Towards the end, new partitions appear.
fn repeating_batches(seed: u64, count: usize) -> Vec<Written> {
    use Action::*;
    let mut rng = Rng::new(seed);
    let prefix = "g".repeat(GROUP_LENGTHS[seed as usize % GROUP_LENGTHS.len()]);

    let mut batches: Vec<Written> = Vec::new();
    for number in 0..count {
        let next = end_of(&batches);
        let group = format!("{prefix}{}", rng.below(2));
        let has_new_keys = number > count / 4 * 3 && rng.once_in(3);
        let first = if has_new_keys { rng.below(2000) } else { 12 + rng.below(3) } as i32;
        let offsets = Vec::from_iter((first..first + 6).map(|partition| (partition, next)));
        let producer = rng.below(3) as i64;

        let actions = if rng.once_in(15) {
            &[Delete, CommitAndHang][..]
        } else {
            &[Commit, Commit, CommitInTransaction, EndTransaction]
        };
        batches.push(match rng.pick(actions) {
            Commit => commits(next, NO_PRODUCER, &group, &offsets),
            CommitInTransaction => commits(next, producer, &group, &offsets),
            EndTransaction => marker(next, producer, !rng.once_in(4)),
            Delete => as_tombstones(commits(next, NO_PRODUCER, &group, &offsets[..3])),
            CommitAndHang => commits(next, HANGING_PRODUCER, &group, &offsets),
        });
    }
    batches
}

fn as_tombstones((mut batch, mut steps): Written) -> Written {
    for (record, step) in batch.records.iter_mut().zip(&mut steps) {
        let Step::Offset(_, value) = step else { panic!("not a commit") };
        *value = None;
        record.value = None;
    }
    (batch, steps)
}

/// Everything that a map answers, including what the model does not track.
fn description(outcome: &OffsetsPartition) -> String {
    let map = outcome.map().expect("loaded");
    format!("{:?} {:?} {:?}", map.counts(), map.open_transactions(), Vec::from_iter(map.groups()))
}

fn assert_any_threads_equal_the_model(seed: u64, batches: &[Written]) {
    let model = expected(batches);
    let replay = root(&segments(batches, batches.len() / 5)).replay();
    let paths = Vec::from_iter(cpu_paths());
    let replay = replay.cpu(paths[seed as usize % paths.len()]);
    // With one batch in each chunk, no other batch can supersede its commits before they reach the table.
    let unfiltered = description(&load_one(&replay.clone().threads(threads(1)).chunk_bytes(HEADER_BYTES)));

    for count in [1, 2, 16, 64] {
        for (io, chunk_bytes) in [(IoChoice::Mmap, 30_000), (IoChoice::Pread, 6000), (IoChoice::Mmap, 500)] {
            let what = format!("seed {seed}, {count} threads, {io:?}, chunks of {chunk_bytes}");
            let outcome = load_one(&replay.clone().io(io).chunk_bytes(chunk_bytes).threads(threads(count)));
            assert_state(&outcome, &model, &what);
            assert!(description(&outcome) == unfiltered, "{what}");
        }
    }
}

#[test]
fn repeated_keys_equal_the_model_on_any_number_of_threads() {
    for seed in 0..scaled(3, 60) {
        assert_any_threads_equal_the_model(seed, &repeating_batches(seed, 1200));
    }
}

/// A batch with 20 commits of several consumers, as a broker writes it. A *run* is its consecutive records with one *stem*,
/// which is a key without its last byte. Stems differ in the group, or in the higher bytes of the partition.
fn mixed_batch(rng: &mut Rng, groups: &[String], base_offset: i64) -> Written {
    let (mut batch, mut steps) = commits(base_offset, NO_PRODUCER, "", &[]);
    // The filter compares one key of each long run, and every key where runs are short. The log has both.
    let run_len = if (800..1200).contains(&base_offset) { 1 } else { 5 };

    let mut group = String::new();
    let mut first_partition = 0;
    for offset_delta in 0..20 {
        if offset_delta % run_len == 0 {
            group = rng.pick(groups).clone();
            first_partition = *rng.pick(&[0, 256, 1 << 16]);
        }

        let partition = first_partition + rng.pick(&[0, 1, 16, 255]);
        let offsets = [(partition, base_offset + i64::from(offset_delta))];
        let (mut single, step) = commits(base_offset, NO_PRODUCER, &group, &offsets);
        single.records[0].offset_delta = offset_delta;
        batch.records.extend(single.records);
        steps.extend(step);
    }
    (batch, steps)
}

#[test]
fn neighbouring_records_that_differ_in_one_byte_of_their_stems_equal_the_model() {
    for seed in 0..scaled(3, 60) {
        let mut rng = Rng::new(seed);
        let name_len = GROUP_LENGTHS[seed as usize % GROUP_LENGTHS.len()];
        let mut other_group = "g".repeat(name_len - 1);
        other_group.insert(rng.below(name_len as u64) as usize, 'x');
        let groups = ["g".repeat(name_len), other_group];

        let batch = |base_offset| mixed_batch(&mut rng, &groups, base_offset);
        assert_any_threads_equal_the_model(seed, &Vec::from_iter((0..2000).step_by(20).map(batch)));
    }
}

#[test]
fn long_random_logs_equal_the_model_on_any_number_of_threads() {
    for seed in 0..scaled(2, 60) {
        assert_any_threads_equal_the_model(seed, &random_batches(seed, 500));
    }
}

#[test]
fn offsets_that_fit_the_budget_of_one_thread_load_on_many() {
    let batches = repeating_batches(0, 300);
    let replay = root(&segments(&batches, 100)).replay().chunk_bytes(1000);
    let needed = replay.clone().threads(threads(1)).run_offsets().expect("a load").peak_map_bytes;

    let replay = replay.memory_budget(Some(needed)).threads(threads(64));
    let loaded = replay.run_offsets().expect("a load");
    assert_state(&loaded.partitions[0], &expected(&batches), "within the budget");
    assert_eq!(loaded.threads, 1, "even the empty tables of 64 threads exceed that budget");
}
