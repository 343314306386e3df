//! `offsets --as-of` and `--history`.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;

use redrive_tests::logs::{BatchSpec, Rng};
use redrive_tests::scale::scaled;
use serde_json::{Value, json};

use crate::common::{Run, assert_contains, command, finish, write_file};
use crate::offsets_log::{HOUR_MS, ORDERS_ID, OffsetsLog, key};
use crate::offsets_topic_ids::write_replica;

fn offsets(log: &OffsetsLog, options: &str) -> Run {
    let dir = tempfile::tempdir().unwrap();
    log.write(dir.path(), 0);
    write_replica(dir.path(), ORDERS_ID);
    // The cleaner keeps the first segment even if it is empty, and so the log start offset.
    let first_segment = dir.path().join("__consumer_offsets-0/00000000000000000000.log");
    fs::File::options().create(true).append(true).open(first_segment).unwrap();
    finish(command().arg("offsets").arg(dir.path()).args(options.split(' ')))
}

/// Exports the offsets that the group `billing` had at a time.
fn csv(log: &OffsetsLog, time_ms: i64) -> Run {
    offsets(log, &format!("--group=billing --format=csv --as-of={time_ms}"))
}

/// The history of the group `billing`, as rows of `[time, change, previous offset, offset]`.
fn history(log: &OffsetsLog) -> Value {
    let rows = offsets(log, "--group=billing --history --format=ndjson").expect(0).lines();
    rows.iter()
        .map(|row| json!([row["timestampMs"], row["change"], row["previousOffset"], row["offset"]]))
        .collect()
}

trait Timed {
    /// Sets the time of the next batches.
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
        self.segments.retain(|batches| !batches.is_empty());
        self
    }
}

/// Progress, a reset to an earlier offset, a reset to the end, a deletion, and a new start.
fn incidents() -> OffsetsLog {
    let mut log = OffsetsLog::with_topic_id(10_000);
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
    csv(&log, 9_999).expect(1).warns("found no group billing at that time");
    csv(&log, 60_000).expect(1).warns("group billing has no offset to export");

    let all = offsets(&log, "--as-of=1970-01-01T00:00:25Z --format=csv").expect(0);
    assert_eq!(all.text(), "billing,orders,0,8\nother,orders,0,99\n");
    assert_eq!(offsets(&log, "--as-of=10m --format=csv").expect(0).text(), "billing,orders,0,90\n");
    offsets(&log, "--as-of=soon").expect(2).warns("such as 10m");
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
    assert!(run.text().ends_with("use --as-of 1970-01-01T00:00:29.999Z\n"), "{}", run.text());
    assert!(run.stderr.lines().all(|line| line.contains("the largest step")), "{}", run.stderr);
    offsets(&log, "--group=absent --history").expect(1).warns("no offset of group absent");

    for options in ["--history", "--group=a --history --as-of=1", "--group=a --history --format=csv"] {
        offsets(&log, options).expect(2);
    }
}

#[test]
fn a_forward_reset_is_listed_if_the_group_has_ever_had_members() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.join("billing").then(2000).commit("billing", 1, 5).leave("billing").compact(&[1000]);
    log.then(3000).commit("billing", 1, 70);
    log.then(4000).commit("billing", 1, 0);
    log.then(5000).commit("billing", 1, 90);
    let expected = json!([
        [2000, "first", null, 5],
        [3000, "skipped", 5, 70],
        [4000, "rewound", 70, 0],
        [5000, "skipped", 0, 90],
    ]);
    assert_eq!(history(&log), expected);

    // A group that never had members commits in this way all the time.
    let mut assigned = OffsetsLog::with_topic_id(1000);
    assigned.commit("billing", 1, 5).then(2000).commit("billing", 1, 70);
    assert_eq!(history(&assigned), json!([[1000, "first", null, 5]]));
}

#[test]
fn the_suggested_time_is_before_the_whole_of_the_last_incident() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.join("billing").commit("billing", 2, 50).then(2000).commit("billing", 2, 40);
    // An hour later, two consumers start again from the beginning, and commit 5 s apart.
    log.then(3_600_000).commit("billing", 1, 1).then(3_605_000).commit("billing", 2, 2);
    let run = offsets(&log, "--group=billing --history").expect(0);
    assert!(run.text().ends_with("use --as-of 1970-01-01T00:59:59.999Z\n"), "{}", run.text());
}

#[test]
fn an_offset_that_expired_before_the_others_is_restored_or_named() {
    for commits_after_expiry in [false, true] {
        // Partition 1 is quiet, and expires an hour before partition 0.
        let mut log = OffsetsLog::with_topic_id(1000);
        log.commit("billing", 2, 40).then(2000).commit("billing", 1, 60);
        log.then(HOUR_MS).append([(key("billing", 1), None)]);
        if commits_after_expiry {
            log.then(HOUR_MS + 1000).commit("billing", 1, 70);
        }
        log.then(2 * HOUR_MS).delete("billing", 1);

        let history = offsets(&log, "--group=billing --history").expect(0);
        let (_, time) = history.text().trim_end().rsplit_once(' ').unwrap();
        let export = offsets(&log, &format!("--group=billing --format=csv --as-of={time}"));
        if commits_after_expiry {
            export.expect(1).warns("group billing in orders-1 (last at 40)");
        } else {
            assert_eq!(export.expect(0).text(), "orders,0,60\norders,1,40\n");
        }
    }
}

#[test]
fn a_members_own_reset_to_the_end_is_shown_as_the_largest_step() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.join("billing").commit("billing", 2, 10).then(2000).commit("billing", 2, 20);
    // The consumer of partition 0 commits its reset first, and that of partition 1 skips more.
    log.then(HOUR_MS).commit("billing", 1, 900).then(HOUR_MS + 5000).commit("billing", 2, 910);

    let stderr = offsets(&log, "--group=billing --history").expect(0).stderr;
    assert_contains(&stderr, "orders-1, from 20 to 910 at 1970-01-01 01:00:05.000 UTC");
    assert_contains(&stderr, "use --as-of 1970-01-01T00:59:59.999Z");
}

#[test]
fn a_document_has_the_time_and_the_doubts() {
    let mut log = incidents();
    let document = offsets(&log, "--as-of=45000 --format=json").expect(0).json();
    assert_eq!(json!([document["asOfMs"], document["doubts"]]), json!([45_000, []]));
    assert!(offsets(&log, "--format=json").expect(0).json().get("asOfMs").is_none());
    log.compact(&[30_000, 40_000]);
    for options in ["--as-of=45000 --format=json", "--as-of=45000 --format=json --list-groups"] {
        let document = offsets(&log, options).expect(1).json();
        assert_contains(document["doubts"][0].as_str().unwrap(), "compaction may have removed");
    }
}

#[test]
fn a_transactional_commit_counts_from_its_marker() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.commit("billing", 1, 5);
    log.producer_id = Some(7);
    log.then(2000).commit("billing", 1, 4).then(3000).end_transaction();
    assert_eq!(csv(&log, 2999).expect(0).text(), "orders,0,5\n");
    assert_eq!(offsets(&log, "--as-of=2999 --pending --format=ndjson").expect(0).lines()[0]["offset"], 4);
    assert_eq!(csv(&log, 3000).expect(0).text(), "orders,0,4\n");
    assert_eq!(history(&log), json!([[1000, "first", null, 5], [3000, "rewound", 5, 4]]));
}

#[test]
fn a_commit_that_compaction_has_removed_is_reported() {
    let mut log = incidents();
    log.compact(&[20_000, 30_000, 40_000]);
    // Of the first three batches, only the commit of the other group remains.
    log.segments[0].drain(..2);

    let run = csv(&log, 45_000).expect(1);
    run.warns("may have removed 1 offset of that time, such as that of group billing in orders-0");
    assert_eq!(csv(&log, 55_000).expect(0).text(), "orders,0,70\n");

    let run = offsets(&log, "--group=billing --history").expect(0);
    run.warns("compaction has removed records up to 1970-01-01 00:00:50.000");
}

#[test]
fn a_new_group_is_not_suspected_in_the_uncompacted_part_of_a_log() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.commit("billing", 1, 1);
    log.then(2000).commit("billing", 1, 2);
    log.then(3000).commit("billing", 1, 3);
    log.then(5000).commit("new", 1, 1);
    log.compact(&[1000]);

    assert_eq!(offsets(&log, "--as-of=4000 --format=csv").expect(0).text(), "billing,orders,0,3\n");
}

#[test]
fn records_that_a_copy_fetched_before_a_compaction_do_not_hide_it() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.commit("a", 1, 1).commit("b", 1, 1);
    log.then(2000).commit("a", 1, 2).commit("b", 1, 2).roll();
    log.then(3000).commit("c", 1, 1);
    log.then(5000).delete("a", 1).delete("b", 1);
    log.compact(&[2000]);

    offsets(&log, "--as-of=4000").expect(1).warns("may have removed 2 offsets");
}

#[test]
fn a_segment_that_an_unfinished_compaction_has_not_rewritten_does_not_hide_it() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.commit("first", 1, 1);
    log.then(2000).commit("billing", 1, 7).roll();
    log.then(3000).commit("other", 1, 1).commit("other", 1, 2).roll();
    log.then(5000).delete("billing", 1).roll().commit("other", 1, 3);
    log.compact(&[2000]);

    offsets(&log, "--as-of=4000").expect(1).warns("such as that of group billing");
}

#[test]
fn a_group_that_left_no_trace_is_not_said_to_have_been_absent() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.commit("other", 1, 1);
    log.then(2000).commit("billing", 1, 2);
    log.then(3000).commit("third", 1, 1);
    log.then(5000).delete("billing", 1);
    log.then(6000).commit("fourth", 1, 1);
    log.compact(&[2000, 5000]);

    csv(&log, 4000).expect(1).warns("compaction has passed that time");
}

#[test]
fn a_clock_that_went_back_is_reported() {
    let mut log = OffsetsLog::with_topic_id(1000);
    log.commit("billing", 1, 1);
    log.then(9000).commit("other", 1, 1);
    log.then(2000).commit("billing", 1, 2);

    let run = csv(&log, 3000).expect(1);
    assert!(run.text() == "orders,0,1\n" && run.stderr.contains("left out 1 change dated before"), "{run:?}");
}

#[test]
fn damage_matters_only_if_it_is_before_the_time() {
    let mut log = incidents();
    // The commit at 40 s.
    log.segments[1][2].crc_flip = 1;
    assert_eq!(csv(&log, 25_000).expect(0).text(), "orders,0,8\n");
    csv(&log, 55_000).expect(1).warns("may be older than that time");

    let mut log = incidents();
    // A value of the unknown version 9.
    log.then(80_000).append([(key("billing", 0), Some(vec![0, 9]))]);
    offsets(&log, "--group=billing").expect(1);
    assert_eq!(csv(&log, 79_999).expect(0).text(), "orders,0,90\n");
}

#[test]
fn a_lost_last_segment_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = incidents();
    write_file(
        dir.path().join("recovery-point-offset-checkpoint"),
        format!("0\n1\n__consumer_offsets 0 {}\n", log.end),
    );
    log.segments.pop();
    log.write(dir.path(), 0);
    let run = finish(command().args(["offsets", "--as-of=45000", "--format=csv"]).arg(dir.path())).expect(1);
    run.warns("recovery-point-offset-checkpoint");
}

/// Where the cleaner has removed superseded records.
#[derive(Clone, Copy, PartialEq)]
enum Compaction {
    /// In all segments up to some boundary.
    Finished,
    /// In the part that a resumed copy did not have yet. A copy has its own segments, so any range is possible.
    ResumedCopy,
    /// Only in the first segment, although the cleaner has read all closed ones.
    Unfinished,
}

/// A log of random commits and deletions, and its model. Batch `n` is written at `n + 1` ms.
struct RandomLog {
    log: OffsetsLog,
    /// The group of each batch.
    groups: Vec<&'static str>,
    /// The offset of each group at each millisecond, from 0 on.
    states: Vec<BTreeMap<&'static str, i64>>,
    /// The first batch of each segment.
    segment_starts: Vec<usize>,
}

impl RandomLog {
    const BATCHES: u64 = 16;

    fn new(rng: &mut Rng, names: &[&'static str]) -> Self {
        let mut log = OffsetsLog::with_topic_id(0);
        let mut groups = Vec::new();
        let mut states = vec![BTreeMap::new()];
        let mut segment_starts = vec![0];
        for step in 1..=Self::BATCHES as i64 {
            if step > 1 && rng.once_in(4) {
                log.roll();
                segment_starts.push(groups.len());
            }

            let group = *rng.pick(names);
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
        Self { log, groups, states, segment_starts }
    }

    fn compact(&mut self, rng: &mut Rng, compaction: Compaction) {
        match compaction {
            Compaction::Finished => {
                let end = *rng.pick(&self.segment_starts);
                self.remove_superseded(0..end, end);
            }
            Compaction::ResumedCopy => {
                let end = rng.below(Self::BATCHES + 1) as usize;
                let start = rng.below(Self::BATCHES / 2) as usize;
                self.remove_superseded(start..end, end);
            }
            Compaction::Unfinished => {
                let second_segment = self.segment_starts.get(1).copied().unwrap_or(0);
                let active_segment = *self.segment_starts.last().unwrap();
                self.remove_superseded(0..second_segment, active_segment);
            }
        }
    }

    /// Removes each batch in `rewritten` whose group has a later batch before `read_end`.
    fn remove_superseded(&mut self, rewritten: Range<usize>, read_end: usize) {
        let groups = &self.groups;
        let superseded = rewritten.filter(|index| groups[index + 1..read_end].contains(&groups[*index]));
        self.log.compact(&Vec::from_iter(superseded.map(|index| index as i64 + 1)));
    }
}

#[test]
fn an_answer_without_a_warning_is_right_however_far_compaction_has_come() {
    let compactions = [Compaction::Finished, Compaction::ResumedCopy, Compaction::Unfinished];
    let mut exact = 0;
    let mut wrong = 0;
    let seeds = scaled(72, 180);
    for (seed, compaction) in (0..seeds).zip(compactions.into_iter().cycle()) {
        // An unfinished pass hides a loss only if one group is busy while another is idle.
        let names: &[_] = if compaction == Compaction::Unfinished {
            &["a", "a", "a", "b", "c", "d"]
        } else {
            &["a", "b", "c", "d"]
        };
        let mut rng = Rng::new(seed);
        let mut random = RandomLog::new(&mut rng, names);
        random.compact(&mut rng, compaction);
        let RandomLog { log, states, .. } = random;

        let time_ms = rng.below(RandomLog::BATCHES + 1) as usize;
        let run = offsets(&log, &format!("--as-of={time_ms} --format=csv"));
        let expected: String =
            states[time_ms].iter().map(|(group, offset)| format!("{group},orders,0,{offset}\n")).collect();
        if run.code == Some(0) {
            assert_eq!(run.text(), expected, "seed {seed}");
            exact += 1;
        } else {
            let reason = if time_ms == 0 { "before the log's first record" } else { "compaction" };
            assert!(run.stderr.contains(reason), "seed {seed}: {}", run.stderr);
            wrong += u64::from(run.text() != expected);
        }
    }

    // Both outcomes must be common: a warning on every answer would otherwise pass.
    assert!(exact >= seeds / 3 && wrong >= seeds / 12, "{exact} exact, {wrong} wrong with a warning");
}

#[test]
fn unix_seconds_and_compact_dates_are_understood_and_impossible_times_are_reported() {
    let mut log = OffsetsLog::with_topic_id(1_700_000_000_000);
    log.commit("billing", 1, 5).then(1_700_100_000_000).commit("billing", 1, 8);
    let export = |time: &str| offsets(&log, &format!("--format=csv --as-of={time}"));
    for time in ["1700000001", "20231115"] {
        assert_eq!(export(time).expect(0).text(), "billing,orders,0,5\n", "{time}");
    }

    for (time, reason) in [
        ("2999-01-01", "is in the future"),
        ("1700000001000000", "is in the future"),
        ("202311150830", "is before the log's first record"),
    ] {
        assert!(export(time).expect(1).stderr.contains(reason), "{time}");
    }
}
