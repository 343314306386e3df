//! `offsets --as-of` and `--history`.

use std::collections::BTreeMap;
use std::fs;

use redrive_tests::logs::{BatchSpec, Rng};
use serde_json::{Value, json};

use crate::common::{Run, command, finish};
use crate::offsets_log::{OffsetsLog, key};

fn offsets(log: &OffsetsLog, options: &str) -> Run {
    let dir = tempfile::tempdir().unwrap();
    log.write(dir.path(), 0);
    finish(command().arg("offsets").arg(dir.path()).args(options.split(' ')))
}

fn csv(log: &OffsetsLog, time_ms: i64) -> Run {
    offsets(log, &format!("--group=billing --format=csv --as-of={time_ms}"))
}

fn history(log: &OffsetsLog) -> Value {
    let rows = offsets(log, "--group=billing --history --format=ndjson").expect(0).lines();
    rows.iter()
        .map(|row| json!([row["timestampMs"], row["change"], row["previousOffset"], row["offset"]]))
        .collect()
}

trait Timed {
    fn then(&mut self, now_ms: i64) -> &mut Self;
    /// Removes the batches that were written at these times.
    fn compact(&mut self, times_ms: &[i64]) -> &mut Self;
}

impl Timed for OffsetsLog {
    fn then(&mut self, now_ms: i64) -> &mut Self {
        self.now_ms = now_ms;
        self
    }

    fn compact(&mut self, times_ms: &[i64]) -> &mut Self {
        let is_kept = |batch: &BatchSpec| !times_ms.contains(&batch.base_timestamp);
        self.segments.iter_mut().for_each(|batches| batches.retain(is_kept));
        self
    }
}

/// Progress, a reset to an earlier offset, a reset to the end, a deletion, and a new start.
fn incidents() -> OffsetsLog {
    let mut log = OffsetsLog::at(10_000);
    log.join("billing").commit("billing", 1, 5).commit("other", 1, 99);
    log.then(20_000).commit("billing", 1, 8).leave("billing").roll();
    log.then(30_000).commit("billing", 1, 2);
    log.then(40_000).join("billing").commit("billing", 1, 3).leave("billing");
    log.then(50_000).commit("billing", 1, 70).delete("other", 1);
    log.then(60_000).delete("billing", 1);
    log.then(70_000).commit("billing", 1, 90);
    log
}

#[test]
fn each_time_has_the_offsets_that_were_committed_by_then() {
    let log = incidents();
    for (time_ms, offset) in [(10_000, 5), (19_999, 5), (29_999, 8), (30_000, 2), (59_999, 70), (99_000, 90)]
    {
        assert_eq!(csv(&log, time_ms).expect(0).text(), format!("orders,0,{offset}\n"), "{time_ms}");
    }
    assert!(csv(&log, 9_999).expect(1).stderr.contains("found no group billing at that time"));
    assert!(csv(&log, 60_000).expect(1).stderr.contains("group billing has no offset to export"));
    let all = offsets(&log, "--as-of=1970-01-01T00:00:25Z --format=csv").expect(0);
    assert_eq!(all.text(), "billing,orders,0,8\nother,orders,0,99\n");
    assert_eq!(offsets(&log, "--as-of=10m --format=csv").expect(0).text(), "billing,orders,0,90\n");
    assert!(offsets(&log, "--as-of=soon").expect(2).stderr.contains("such as 10m"));
}

#[test]
fn the_history_has_resets_and_deletions_but_no_progress() {
    let log = incidents();
    let expected = json!([
        [10_000, "first", null, 5],
        [30_000, "rewound", 8, 2],
        [50_000, "skipped", 3, 70],
        [60_000, "deleted", 70, null],
        [70_000, "first", null, 90],
    ]);
    assert_eq!(history(&log), expected);
    let run = offsets(&log, "--group=billing --history").expect(0);
    assert!(run.text().ends_with("use --as-of 1970-01-01T00:00:59.999Z\n"), "{}", run.text());
    assert_eq!(run.stderr, "");
    assert!(offsets(&log, "--group=absent --history").expect(1).stderr.contains("no offset of group absent"));
    for options in ["--history", "--group=a --history --as-of=1", "--group=a --history --format=csv"] {
        offsets(&log, options).expect(2);
    }
}

#[test]
fn a_transactional_commit_counts_from_its_marker() {
    let mut log = OffsetsLog::at(1000);
    log.commit("billing", 1, 5).producer_id = Some(7);
    log.then(2000).commit("billing", 1, 4).then(3000).end_transaction();
    assert_eq!(csv(&log, 2999).expect(0).text(), "orders,0,5\n");
    assert_eq!(offsets(&log, "--as-of=2999 --pending --format=ndjson").expect(0).lines()[0]["offset"], 4);
    assert_eq!(csv(&log, 3000).expect(0).text(), "orders,0,4\n");
    assert_eq!(history(&log), json!([[1000, "first", null, 5], [3000, "rewound", 5, 4]]));
}

#[test]
fn a_commit_that_compaction_has_removed_is_reported() {
    let mut log = incidents();
    log.compact(&[20_000, 30_000, 40_000]).segments[0].drain(..2);
    let run = csv(&log, 45_000).expect(1);
    assert!(
        run.stderr
            .contains("may have removed 1 offset of that time, such as that of group billing in orders-0")
    );
    assert_eq!(csv(&log, 55_000).expect(0).text(), "orders,0,70\n");
    let run = offsets(&log, "--group=billing --history").expect(0);
    assert!(
        run.stderr.contains("compaction has removed records up to 1970-01-01 00:00:50.000"),
        "{}",
        run.stderr
    );
}

#[test]
fn a_new_group_is_not_suspected_in_the_uncompacted_part_of_a_log() {
    let mut log = OffsetsLog::at(1000);
    log.commit("billing", 1, 1).then(2000).commit("billing", 1, 2).then(3000).commit("billing", 1, 3);
    log.then(5000).commit("new", 1, 1).compact(&[1000]);
    assert_eq!(offsets(&log, "--as-of=4000 --format=csv").expect(0).text(), "billing,orders,0,3\n");
}

#[test]
fn a_group_that_left_no_trace_is_not_said_to_have_been_absent() {
    let mut log = OffsetsLog::at(1000);
    log.commit("other", 1, 1).then(2000).commit("billing", 1, 2).then(3000).commit("third", 1, 1);
    log.then(5000).delete("billing", 1).then(6000).commit("fourth", 1, 1).compact(&[2000, 5000]);
    assert!(csv(&log, 4000).expect(1).stderr.contains("compaction has passed that time"));
}

#[test]
fn a_clock_that_went_back_is_reported() {
    let mut log = OffsetsLog::at(1000);
    log.commit("billing", 1, 1).then(9000).commit("other", 1, 1).then(2000).commit("billing", 1, 2);
    let run = csv(&log, 3000).expect(1);
    assert!(
        run.text() == "orders,0,1\n" && run.stderr.contains("left out 1 change dated before"),
        "{}",
        run.stderr
    );
}

#[test]
fn damage_matters_only_if_it_is_before_the_time() {
    let mut log = incidents();
    log.segments[1][2].crc_flip = 1;
    assert_eq!(csv(&log, 25_000).expect(0).text(), "orders,0,8\n");
    assert!(csv(&log, 55_000).expect(1).stderr.contains("may be older than that time"));

    let mut log = incidents();
    log.then(80_000).append([(key("billing", 0), Some(vec![0, 9]))]);
    offsets(&log, "--group=billing").expect(1);
    assert_eq!(csv(&log, 79_999).expect(0).text(), "orders,0,90\n");
}

#[test]
fn a_lost_last_segment_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = incidents();
    fs::write(
        dir.path().join("recovery-point-offset-checkpoint"),
        format!("0\n1\n__consumer_offsets 0 {}\n", log.end),
    )
    .unwrap();
    log.segments.pop();
    log.write(dir.path(), 0);
    let run = finish(command().args(["offsets", "--as-of=45000", "--format=csv"]).arg(dir.path())).expect(1);
    assert!(run.stderr.contains("recovery-point-offset-checkpoint"), "{}", run.stderr);
}

/// The model keeps the offsets after each batch. Compaction keeps the last record of each key in a prefix of the log.
#[test]
fn an_answer_without_a_warning_is_right_however_far_compaction_has_come() {
    let mut exact = 0;
    let mut wrong = 0;
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let mut log = OffsetsLog::at(0);
        let mut groups = Vec::new();
        let mut states = vec![BTreeMap::new()];
        for step in 1..=16 {
            let group = *rng.pick(&["a", "b", "c", "d"]);
            let mut state = states[states.len() - 1].clone();
            if rng.once_in(5) {
                log.then(step).delete(group, 1);
                state.remove(group);
            } else {
                log.then(step).commit(group, 1, step);
                state.insert(group, step);
            }
            groups.push(group);
            states.push(state);
        }
        let cleaned = &groups[..rng.below(16) as usize];
        let superseded = (1..=cleaned.len()).filter(|step| cleaned[*step..].contains(&cleaned[step - 1]));
        log.compact(&Vec::from_iter(superseded.map(|step| step as i64)));

        let time_ms = rng.below(17) as usize;
        let run = offsets(&log, &format!("--as-of={time_ms} --format=csv"));
        let expected: String =
            states[time_ms].iter().map(|(group, offset)| format!("{group},orders,0,{offset}\n")).collect();
        if run.code == Some(0) {
            assert_eq!(run.text(), expected, "seed {seed}");
            exact += 1;
        } else {
            assert!(run.stderr.contains("compaction"), "seed {seed}: {}", run.stderr);
            wrong += usize::from(run.text() != expected);
        }
    }
    assert!(exact >= 20 && wrong >= 5, "{exact} exact, {wrong} wrong with a warning");
}
