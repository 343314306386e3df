//! The library of `redrive generate`: its output must load, in the engine and the reference model, with the counts of
//! its summary. Also covers its refusals, progress reports and cancellation.
//!
//! [`crate::generator_records`] checks the records and indexes, and [`crate::generator_into`] the replacement of a
//! broker's log. Both use the helpers here.

use std::fs;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use redrive::replay::Loaded;
use redrive::transaction_log::TransactionState;
use redrive_tests::files::read_tree;
use redrive_tests::harness::replay as harness;
use redrive_tests::naive::{self, Batch, NaiveOptions};
use redrive_tests::scale::{scaled, scratch_dir};
use redrive_tools::generate::{
    EndShares, GenerateError, IdShape, Observer, Progress, Scenario, Spec, Summary, ValueVersions, Volume,
    generate,
};
use tempfile::TempDir;

use crate::common::{LOG_OVERHEAD, write_file};

pub(crate) const NOW_MS: i64 = 1_796_000_000_000;
pub(crate) const TOPIC: &str = "__transaction_state";
pub(crate) const SCENARIOS: [Scenario; 5] =
    [Scenario::UpdateHeavy, Scenario::Distinct, Scenario::HotPartition, Scenario::Streams, Scenario::Flink];
pub(crate) const VALUE_VERSIONS: [ValueVersions; 3] =
    [ValueVersions::V0, ValueVersions::V1, ValueVersions::Mixed];

// The dimensions of a `small` log.
const IDS: u64 = 400;
pub(crate) const PARTITIONS: usize = 3;
pub(crate) const SEGMENT_BYTES: usize = 40_000;

/// Every final state gets some ids.
const ENDS: EndShares =
    EndShares { tombstones: 0.1, ongoing: 0.1, prepare_commit: 0.05, prepare_abort: 0.05, empty: 0.1 };

pub(crate) fn non_zero(n: u32) -> NonZero<u32> {
    NonZero::new(n).expect("not zero")
}

/// A log of some hundred ids in small segments.
pub(crate) fn small(scenario: Scenario, seed: u64) -> Spec {
    let mut spec = Spec::new(scenario, seed, NOW_MS);
    spec.volume = Volume::Ids(IDS);
    spec.transactions = non_zero(if scenario == Scenario::Flink { 1 } else { 4 });
    spec.partitions = non_zero(PARTITIONS as u32);
    spec.segment_bytes = SEGMENT_BYTES.try_into().unwrap();
    spec.window = non_zero(60);
    spec.ends = ENDS;
    spec.aborts = 0.3;
    spec
}

/// Generates into a directory of its own.
pub(crate) fn generated(spec: &Spec) -> (TempDir, Summary) {
    let out = scratch_dir().unwrap();
    let summary = generate(spec, out.path(), &mut ()).unwrap_or_else(|error| panic!("{spec:?}: {error}"));
    (out, summary)
}

fn replay(root: &Path) -> Loaded {
    redrive::replay(root).expect("a log directory").run().expect("a load")
}

/// Asserts that a load is complete and matches the summary.
pub(crate) fn assert_loads_as(root: &Path, summary: &Summary, what: &str) {
    let loaded = replay(root);
    assert!(loaded.is_complete(), "{what}: {:?}", loaded.refused().collect::<Vec<_>>());
    assert!(loaded.notices.is_empty(), "{what}: {:?}", loaded.notices);
    assert_eq!(loaded.partitions.len(), summary.partitions.len(), "{what}");

    for (outcome, expected) in loaded.partitions.iter().zip(&summary.partitions) {
        let what = format!("{what}, {}", outcome.topic_partition);
        let stats = outcome.stats().expect("loaded");
        assert_eq!(outcome.topic_partition.partition, expected.partition, "{what}");
        assert_eq!(stats.segments as u64, expected.segments, "{what}: segments");
        assert_eq!(stats.bytes, expected.bytes, "{what}: bytes");
        assert_eq!(stats.batches, expected.batches, "{what}: batches");
        assert_eq!(stats.records, expected.records, "{what}: records");
        assert_eq!(stats.tombstones, expected.tombstones, "{what}: tombstones");
        assert_eq!(outcome.live_bytes(), Some(expected.live_bytes), "{what}: live bytes");
        assert_eq!((stats.gaps, stats.gap_offsets), (expected.gaps, expected.gap_offsets), "{what}: gaps");
        assert_eq!(stats.log_end_offset.0, expected.log_end_offset, "{what}: log end offset");
        assert_eq!((stats.odd_values, stats.unknown_records), (0, 0), "{what}");
        assert_eq!(outcome.map().map(|map| map.len().unwrap() as u64), Some(expected.ids), "{what}: ids");

        for state in TransactionState::ALL {
            assert_eq!(stats.by_state.count(state), expected.in_state(state), "{what}: {state}");
        }
    }
}

pub(crate) fn partition(root: &Path, number: impl std::fmt::Display) -> PathBuf {
    root.join(format!("{TOPIC}-{number}"))
}

/// Returns each batch of a log file with its position, decoded by the reference model.
pub(crate) fn batches<'a>(bytes: &'a [u8]) -> impl Iterator<Item = (usize, Batch<'a>)> + 'a {
    let mut position = 0;
    std::iter::from_fn(move || {
        let left = bytes.get(position..)?;
        let batch = naive::next_batch(left, left.len() as u64).expect("a good batch")?;
        let at = position;
        position += LOG_OVERHEAD + usize::try_from(batch.header.length).expect("a length");
        Some((at, batch))
    })
}

#[test]
fn every_scenario_loads_with_the_counts_of_its_summary() {
    let gaps_and_shapes =
        [(0.0, IdShape::Real), (0.4, IdShape::Random), (1.0, IdShape::Prefix), (0.0, IdShape::Random)];
    for (seed, scenario) in (0..).zip(SCENARIOS) {
        for versions in VALUE_VERSIONS {
            // A short run takes one pair, in rotation. A full run takes all.
            let turn = (seed as usize + versions as usize) % gaps_and_shapes.len();
            for &(gaps, id_shape) in scaled(&gaps_and_shapes[turn..=turn], &gaps_and_shapes[..]) {
                let spec = Spec { value_versions: versions, gaps, id_shape, ..small(scenario, seed) };
                let what = format!("{} {versions:?} {gaps} {id_shape:?}", scenario.name());
                let (out, summary) = generated(&spec);
                assert_loads_as(out.path(), &summary, &what);
                let total = summary.total();
                assert_eq!(total.ids + total.tombstoned_ids, IDS, "{what}");
                assert!(total.segments > 3 || gaps == 1.0, "{what}: {} segments", total.segments);
                assert_eq!(total.gap_offsets > 0, gaps > 0.0, "{what}");

                // `ENDS` asks for about 20 ids in each Prepare state, and for 40 or more in each other state.
                for state in
                    [TransactionState::Empty, TransactionState::Ongoing, TransactionState::CompleteCommit]
                {
                    assert!(total.in_state(state) > 10, "{what}: {state} {}", total.in_state(state));
                }
                assert!(total.in_state(TransactionState::CompleteAbort) > 10, "{what}");
                assert!(total.in_state(TransactionState::PrepareCommit) > 2, "{what}");
                assert!(total.in_state(TransactionState::PrepareAbort) > 2, "{what}");
                assert!(total.tombstones > 10, "{what}");
            }
        }
    }
}

#[test]
fn default_settings_reach_the_requested_size_and_load() {
    for scenario in SCENARIOS {
        let mut spec = Spec::new(scenario, 3, NOW_MS);
        spec.volume = Volume::Bytes(2_000_000);
        let (out, summary) = generated(&spec);
        assert_loads_as(out.path(), &summary, scenario.name());
        let bytes = summary.total().bytes;
        assert!((1_700_000..2_300_000).contains(&bytes), "{}: {bytes} bytes", scenario.name());
    }
}

#[test]
fn the_reference_model_loads_the_same_entries() {
    for (seed, scenario) in (10..).zip(SCENARIOS) {
        let mut spec = small(scenario, seed);
        spec.value_versions = ValueVersions::Mixed;
        let (out, summary) = generated(&spec);
        let reference = naive::load_root(out.path(), TOPIC, &NaiveOptions::default()).expect("a root");
        assert_eq!(reference.len(), summary.partitions.len());

        for (outcome, expected) in replay(out.path()).partitions.iter().zip(&summary.partitions) {
            let what = format!("{} {}", scenario.name(), outcome.topic_partition);
            let reference =
                reference[&expected.partition].as_ref().unwrap_or_else(|error| panic!("{what}: {error:?}"));
            harness::assert_same_counts(outcome.stats().expect("loaded"), reference, &what);
            let entries = harness::entries(outcome.map().expect("loaded"));
            harness::assert_same_entries(&entries, &reference.entries, &what);
            assert_eq!(reference.entries.len() as u64, expected.ids, "{what}");
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_bytes() {
    for scenario in SCENARIOS {
        let spec = small(scenario, 7);
        let first = read_tree(generated(&spec).0.path());
        let other_threads = Spec { threads: NonZero::new(3).expect("threads"), ..spec.clone() };
        assert!(first == read_tree(generated(&other_threads).0.path()), "{}: threads", scenario.name());
        let other_seed = read_tree(generated(&Spec { seed: 8, ..spec.clone() }).0.path());
        let other_time = read_tree(generated(&Spec { now_ms: NOW_MS + 1, ..spec }).0.path());
        for (other, what) in [(other_seed, "seed"), (other_time, "time")] {
            let same: Vec<_> = first
                .iter()
                .filter(|(name, bytes)| !bytes.is_empty() && other.get(*name) == Some(bytes))
                .filter(|(name, _)| name.extension().is_some_and(|extension| extension == "log"))
                .collect();
            assert!(same.is_empty(), "{}: {what} changes nothing in {same:?}", scenario.name());
        }
    }
}

/// An independent implementation of Kafka's partitioning.
fn partition_of(id: &str, partitions: i32) -> i32 {
    let hash = id.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    if hash == i32::MIN { 0 } else { hash.abs() % partitions }
}

#[test]
fn each_id_is_in_the_partition_of_its_hash() {
    for scenario in SCENARIOS {
        for partitions in [1, 7, 200] {
            let mut spec = small(scenario, 1);
            spec.partitions = non_zero(partitions);
            let (out, summary) = generated(&spec);
            assert_eq!(summary.partitions.len(), partitions as usize);
            for outcome in &replay(out.path()).partitions {
                for entry in outcome.map().expect("loaded").iter() {
                    let entry = entry.expect("the log is still there");
                    let right = partition_of(&entry.id(), partitions.cast_signed());
                    assert_eq!(right, outcome.topic_partition.partition, "{}", entry.id());
                }
            }
            if scenario == Scenario::HotPartition && partitions > 1 {
                let hot = &summary.partitions[0];
                assert!(hot.ids + hot.tombstoned_ids > 340, "{} ids are hot", hot.ids);
            }
        }
    }
}

#[test]
fn checkpoint_files_record_the_log_end_offsets() {
    let (out, summary) = generated(&small(Scenario::Distinct, 6));
    let read = |name: &str| fs::read_to_string(out.path().join(name)).expect(name);
    let ends: Vec<String> = summary
        .partitions
        .iter()
        .map(|part| format!("{TOPIC} {} {}\n", part.partition, part.log_end_offset))
        .collect();

    // A checkpoint file has a version, the number of entries, and the entries.
    let expected = format!("0\n3\n{}", ends.concat());
    assert_eq!(read("recovery-point-offset-checkpoint"), expected);
    assert_eq!(read("replication-offset-checkpoint"), expected);
    assert_eq!(read("log-start-offset-checkpoint"), "0\n0\n");
    assert!(read(".kafka_cleanshutdown").contains("brokerEpoch"));

    let metadata: Vec<_> = (0..3).map(|n| read(&format!("{TOPIC}-{n}/partition.metadata"))).collect();
    assert!(metadata[0].starts_with("version: 0\ntopic_id: ") && metadata[0].len() == 43, "{}", metadata[0]);
    assert!(metadata.iter().all(|other| *other == metadata[0]));
    assert_eq!(read(&format!("{TOPIC}-1/leader-epoch-checkpoint")), "0\n1\n0 0\n");
}

#[test]
fn a_partition_without_ids_is_an_empty_log() {
    let mut spec = small(Scenario::UpdateHeavy, 1);
    spec.volume = Volume::Ids(3);
    spec.partitions = non_zero(50);
    let (out, summary) = generated(&spec);
    assert_loads_as(out.path(), &summary, "three ids in fifty partitions");

    let empty = summary.partitions.iter().find(|part| part.records == 0).expect("an empty one");
    let dir = partition(out.path(), empty.partition);
    for kind in ["log", "index", "timeindex"] {
        let path = dir.join(format!("{:020}.{kind}", 0));
        assert_eq!(fs::metadata(&path).expect("a file").len(), 0, "{}", path.display());
    }
}

#[test]
fn an_invalid_spec_is_refused_and_writes_nothing() {
    let out = scratch_dir().unwrap();
    let good = small(Scenario::UpdateHeavy, 1);
    type Change = fn(&mut Spec);
    let bad: [(&str, Change); 10] = [
        ("number of ids", |spec| spec.volume = Volume::Ids(0)),
        ("number of ids", |spec| spec.volume = Volume::Ids(1 << 32)),
        ("at least 1 byte", |spec| spec.volume = Volume::Bytes(0)),
        ("more ids than", |spec| spec.volume = Volume::Bytes(u64::MAX)),
        ("200 partitions", |spec| spec.partitions = non_zero(201)),
        ("segment bytes", |spec| spec.segment_bytes = 0),
        ("from 0 to 1", |spec| spec.gaps = 1.5),
        ("from 0 to 1", |spec| spec.ends.empty = f64::NAN),
        ("more than 1", |spec| (spec.ends.empty, spec.ends.ongoing) = (0.6, 0.6)),
        ("out of range", |spec| spec.now_ms = 5),
    ];
    for (words, change) in bad {
        let mut spec = good.clone();
        change(&mut spec);
        let refused = generate(&spec, out.path(), &mut ());
        let Err(GenerateError::Spec(sentence)) = &refused else { panic!("{words}: {refused:?}") };
        assert!(sentence.contains(words), "{words}: {sentence}");
    }

    let flink = Spec { transactions: non_zero(2), ..small(Scenario::Flink, 1) };
    assert!(matches!(generate(&flink, out.path(), &mut ()), Err(GenerateError::Spec(_))));
    assert!(read_tree(out.path()).is_empty());
}

#[test]
fn an_occupied_output_path_is_refused() {
    let parent = scratch_dir().unwrap();
    let spec = small(Scenario::Streams, 1);
    let full = parent.path().join("full");
    fs::create_dir(&full).expect("created");
    write_file(full.join("precious"), "old");
    let link = parent.path().join("link");
    std::os::unix::fs::symlink(parent.path().join("nowhere"), &link).expect("a link");
    for occupied in [full.clone(), full.join("precious")] {
        let refused = generate(&spec, &occupied, &mut ());
        assert!(matches!(refused, Err(GenerateError::Occupied { .. })), "{refused:?}");
    }

    for unreachable in [link.clone(), parent.path().join("no/such")] {
        let refused = generate(&spec, &unreachable, &mut ());
        assert!(matches!(refused, Err(GenerateError::Io { .. })), "{refused:?}");
    }
    assert_eq!(read_tree(&full).len(), 1);

    // A missing directory is created, with no temporary files left next to it.
    let absent = parent.path().join("absent");
    let summary = generate(&spec, &absent, &mut ()).expect("generated");
    assert_loads_as(&absent, &summary, "absent");

    let mut names: Vec<_> = fs::read_dir(parent.path())
        .expect("listed")
        .map(|entry| entry.expect("an entry").file_name())
        .collect();
    names.sort();
    assert_eq!(names, ["absent", "full", "link"]);
}

/// Cancels at the given call of `progress`, counting from 1.
pub(crate) struct CancelAfter(pub(crate) u32);

impl Observer for CancelAfter {
    fn progress(&mut self, _progress: &Progress) -> ControlFlow<()> {
        self.0 = self.0.saturating_sub(1);
        if self.0 == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

/// Records the progress calls.
#[derive(Default)]
struct ProgressLog(Vec<Progress>);

impl Observer for ProgressLog {
    fn progress(&mut self, progress: &Progress) -> ControlFlow<()> {
        self.0.push(*progress);
        ControlFlow::Continue(())
    }
}

#[test]
fn cancelling_removes_the_partial_output() {
    // The first call precedes all writes, and the last follows them.
    for calls in [1, 2] {
        let parent = scratch_dir().unwrap();
        let out = parent.path().join("out");
        let cancelled = generate(&small(Scenario::UpdateHeavy, 1), &out, &mut CancelAfter(calls));
        assert!(matches!(cancelled, Err(GenerateError::Cancelled)), "{cancelled:?}");
        assert_eq!(fs::read_dir(parent.path()).expect("listed").count(), 0, "after {calls} calls");
    }

    // In the middle of a log that would take half a minute.
    let parent = scratch_dir().unwrap();
    let mut spec = Spec::new(Scenario::UpdateHeavy, 1, NOW_MS);
    spec.volume = Volume::Ids(20_000);
    spec.partitions = non_zero(1);
    spec.transactions = non_zero(100_000);
    let cancelled = generate(&spec, &parent.path().join("out"), &mut CancelAfter(3));
    assert!(matches!(cancelled, Err(GenerateError::Cancelled)), "{cancelled:?}");
    assert_eq!(fs::read_dir(parent.path()).expect("listed").count(), 0);
}

#[test]
fn the_last_progress_report_equals_the_summary() {
    let out = scratch_dir().unwrap();
    let mut reports = ProgressLog::default();
    let summary = generate(&small(Scenario::Flink, 1), out.path(), &mut reports).expect("generated");
    let first = reports.0.first().expect("reports");
    let last = reports.0.last().expect("reports");
    let total = summary.total();

    // The first report estimates the total size, to within a fifth.
    assert_eq!((first.bytes, first.partitions, first.partitions_total), (0, 0, 3));
    assert!(
        first.bytes_total.abs_diff(total.bytes) < total.bytes / 5,
        "{} {}",
        first.bytes_total,
        total.bytes
    );

    assert_eq!((last.bytes, last.bytes_total, last.records), (total.bytes, total.bytes, total.records));
    assert_eq!((last.ids, last.partitions), (IDS, 3));
}
