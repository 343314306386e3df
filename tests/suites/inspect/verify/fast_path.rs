//! Verification gives the same report whether or not batches qualify for the fast path.
//!
//! The fast path checks runs of plain single-record batches. Each random log is written twice, with and without a detail
//! that rules it out.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use redrive_tests::logs::BatchSpec;

use super::orders::{index, snapshot, time_index};
use super::root::Root;

/// An irregularity of one batch, or an entry that another file gets for it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Plain,
    OffsetGap,
    OffsetGoesBack,
    EpochRises,
    EpochGoesBack,
    TimeGoesBack,
    EpochEntry,
    IndexEntry,
    IndexEntryWithWrongOffset,
    IndexEntryWithWrongPosition,
    TimeIndexEntry,
    Snapshot,
    WrongMaxTimestamp,
    BadCrc,
}

/// Most steps are plain, so that the fast path has runs to take.
fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        76 => Just(Step::Plain),
        1 => Just(Step::OffsetGap),
        1 => Just(Step::OffsetGoesBack),
        1 => Just(Step::EpochRises),
        1 => Just(Step::EpochGoesBack),
        1 => Just(Step::TimeGoesBack),
        1 => Just(Step::EpochEntry),
        1 => Just(Step::IndexEntry),
        1 => Just(Step::IndexEntryWithWrongOffset),
        1 => Just(Step::IndexEntryWithWrongPosition),
        2 => Just(Step::TimeIndexEntry),
        1 => Just(Step::Snapshot),
        1 => Just(Step::WrongMaxTimestamp),
        1 => Just(Step::BadCrc),
    ]
}

#[derive(Clone, Copy)]
enum CodePath {
    Fast,
    Slow,
}

/// Writes a partition with one batch for each step.
fn write(steps: &[Step], path: CodePath) -> Root {
    // A timestamp delta rules out the fast path and changes nothing else.
    let timestamp_delta = match path {
        CodePath::Fast => 0,
        CodePath::Slow => 1,
    };

    let mut root = Root::default();
    let mut log = vec![];
    let mut offset_entries = vec![];
    let mut time_entries = vec![];
    let mut epochs = vec!["0 0\n".to_owned()];
    let mut offset = 0_i32;
    let mut epoch = 0;
    let mut time = 1000_i64;
    for &step in steps {
        let position = log.len() as i32;
        let mut max_timestamp_error = 0;
        let mut crc_flip = 0;
        match step {
            Step::Plain => {}
            Step::OffsetGap => offset += 3,
            Step::OffsetGoesBack => offset = (offset - 2).max(0),
            Step::EpochRises => epoch += 1,
            Step::EpochGoesBack => epoch -= 1,
            Step::TimeGoesBack => time -= 9,
            Step::EpochEntry => epochs.push(format!("{} {offset}\n", epochs.len())),
            Step::IndexEntry => offset_entries.push((offset, position)),
            Step::IndexEntryWithWrongOffset => offset_entries.push((offset + 2, position)),
            Step::IndexEntryWithWrongPosition => offset_entries.push((offset, position + 1)),
            Step::TimeIndexEntry => time_entries.push((time, offset)),
            Step::Snapshot => root = root.file(&format!("t-0/{offset:020}.snapshot"), snapshot(&[])),
            Step::WrongMaxTimestamp => max_timestamp_error = 1,
            Step::BadCrc => crc_flip = 1,
        }

        let mut batch = BatchSpec {
            base_timestamp: time - timestamp_delta,
            max_timestamp: Some(time + max_timestamp_error),
            partition_leader_epoch: epoch,
            crc_flip,
            ..BatchSpec::single(offset.into(), vec![1; 20], Some(vec![2; 20]))
        };
        batch.records[0].timestamp_delta = timestamp_delta;
        log.extend(batch.encode());
        offset += 1;
        time += 1;
    }

    root.file("t-0/00000000000000000000.log", log)
        .file("t-0/00000000000000000000.index", index(&offset_entries))
        .file("t-0/00000000000000000000.timeindex", time_index(&time_entries))
        .file("t-0/leader-epoch-checkpoint", format!("0\n{}\n{}", epochs.len(), epochs.concat()))
}

/// The place and kind of each finding, then the counts and the log end offset.
fn report(root: Root) -> Vec<String> {
    let report = root.verify();
    let findings = report
        .all_findings()
        .map(|one| format!("{:?}", (&one.path, one.position, one.offset, one.kind.name())));
    findings.chain([format!("{:?} {}", report.counts(), report.partitions[0].log_end_offset)]).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn fast_and_slow_paths_give_the_same_report(steps in vec(step(), 1..120)) {
        prop_assert_eq!(report(write(&steps, CodePath::Fast)), report(write(&steps, CodePath::Slow)));
    }
}
