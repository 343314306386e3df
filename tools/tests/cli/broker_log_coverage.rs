//! Any part of a real broker log gives a result that agrees with the whole log, within the period that it claims.
//!
//! The logs in `tests/fixtures/broker-logs` have the lines that Kafka 4.4.0 wrote about its lifecycle and coordinators.
//! In `huge-partition`, a lone broker loads 50 partitions of each topic, of which one has 1 GB. `failover` and `failback`
//! are from brokers 1 and 2 of one cluster, in which broker 2 restarts.
//!
//! In the comparisons, `claim` is one coordinator's section of the profile of a part, and `truth` is that of the whole
//! log. `covered` is an entry of `brokerLogCoverage.brokers`: a broker, and the period for which the profile answers.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;

use flate2::read::GzDecoder;
use redrive_tests::logs::Rng;
use redrive_tests::scale::{scaled, scratch_dir};
use serde_json::{Value, json};

use crate::common::{Run, command, finish, write_file};

/// Kafka reads the clock for a message slightly before the logger does.
const TOLERANCE_MS: i64 = 100;

fn recorded(name: &str) -> Vec<String> {
    let path = format!("{}/tests/fixtures/broker-logs/{name}.log.gz", env!("CARGO_MANIFEST_DIR"));
    let text = io::read_to_string(GzDecoder::new(File::open(path).unwrap())).unwrap();
    text.lines().map(str::to_owned).collect()
}

/// The lines of both brokers in one file, as a log service returns them.
fn merged() -> Vec<String> {
    let mut lines = [recorded("failover"), recorded("failback")].concat();
    lines.sort_by_key(|line| time_ms(line));
    lines
}

/// The time at the start of a line, or in a JSON field.
fn time_ms(text: &str) -> i64 {
    format!("{}Z", &text[..23]).parse::<jiff::Timestamp>().unwrap().as_millisecond()
}

fn period(covered: &Value) -> Range<i64> {
    time_ms(covered["start"].as_str().unwrap())..time_ms(covered["end"].as_str().unwrap())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Profiles files at the time of their last line, with a limit that each whole log meets.
fn profile(files: &[&[String]]) -> Run {
    profile_with(files, &[])
}

fn profile_with(files: &[&[String]], options: &[&str]) -> Run {
    let dir = scratch_dir().unwrap();
    let last_ms = files.iter().copied().flatten().map(|line| time_ms(line)).max().unwrap_or(0);
    let mut profile = command();
    profile.args(["profile", "--max-window=1min", "--format=json", &format!("--now={last_ms}")]);
    profile.args(options);
    for (number, lines) in files.iter().enumerate() {
        let path = dir.path().join(number.to_string());
        write_file(&path, lines.join("\n"));
        profile.arg("--broker-log").arg(path);
    }
    finish(&mut profile)
}

/// The lines that `grep -v` leaves.
fn without(lines: &[String], phrases: &[&str]) -> Vec<String> {
    lines.iter().filter(|line| !phrases.iter().any(|phrase| line.contains(phrase))).cloned().collect()
}

fn detail(profile: &Value) -> &str {
    profile["verdict"]["detail"].as_str().unwrap()
}

/// The sections of the transaction coordinator, which is the top level, and of the group coordinator.
fn sections(profile: &Value) -> [&Value; 2] {
    [profile, &profile["consumerOffsets"]]
}

/// The windows of each coordinator. Loads within one millisecond have no order, so they are sorted by partition.
fn windows(profile: &Value) -> [Value; 2] {
    sections(profile).map(|section| {
        let mut windows = section["observedWindows"].clone();
        for window in windows.as_array_mut().unwrap() {
            window["partitions"].as_array_mut().unwrap().sort_by_key(|load| load["partition"].as_i64());
        }
        windows
    })
}

/// The time in which one broker was loading one partition.
#[derive(Debug)]
struct Outage {
    partition: i64,
    ms: Range<i64>,
    /// Such a load can run on after its broker has resigned, when no client waits for it.
    is_interrupted: bool,
}

impl Outage {
    fn all(section: &Value, broker: &Value) -> Vec<Self> {
        let mut outages = Vec::new();
        for window in items(&section["observedWindows"]).filter(|window| window["broker"] == *broker) {
            for load in items(&window["partitions"]) {
                let ms = |field: &str| (load[field].as_f64().unwrap() * 1e3).round() as i64;
                let start = time_ms(window["start"].as_str().unwrap()) + ms("startSeconds");
                let end = start + ms("waitSeconds") + ms("seconds");
                outages.push(Self {
                    partition: load["partition"].as_i64().unwrap(),
                    ms: start..end,
                    is_interrupted: load["outcome"] == "interrupted",
                });
            }
        }
        outages
    }

    /// Whether one of `others` is of the same partition, and spans this outage.
    fn is_among(&self, others: &[Self]) -> bool {
        let includes = |other: &Self| {
            other.ms.start - TOLERANCE_MS <= self.ms.start && self.ms.end <= other.ms.end + TOLERANCE_MS
        };
        others.iter().any(|other| other.partition == self.partition && includes(other))
    }
}

/// How a part of a log was made.
#[derive(Clone, Copy, PartialEq)]
enum Excerpt {
    /// The part has consecutive lines, so its result must hold for every partition.
    Range,
    /// A filter can remove a partition without a trace, so the result must hold for the partitions that it lists.
    Filter,
}

impl Excerpt {
    /// The real outages within the period of one entry of `brokerLogCoverage.brokers`, for which that entry answers.
    fn real_outages(self, truth: &Value, covered: &Value) -> Vec<Outage> {
        let period = period(covered);
        let mut outages = Outage::all(truth, &covered["broker"]);
        outages.retain(|outage| outage.ms.start < period.end && period.start < outage.ms.end);
        if self == Self::Filter {
            outages.retain(|outage| items(&covered["partitions"]).any(|listed| *listed == outage.partition));
        }
        outages
    }
}

/// Asserts that `claim` has each real outage, as far as that is within the period of `covered`.
fn assert_misses_nothing(claim: &Value, covered: &Value, real: Vec<Outage>, case: &str) {
    let claimed = Outage::all(claim, &covered["broker"]);
    let period = period(covered);
    for mut outage in real {
        outage.ms = outage.ms.start.max(period.start)..outage.ms.end.min(period.end);
        assert!(outage.ms.is_empty() || outage.is_among(&claimed), "{case}: {outage:?} is missing");
    }
}

/// Asserts that a pass rests on finished loads, and that it ignores no broker or coordinator that was loading.
fn assert_pass_has_evidence(part: &[String], excerpt: Excerpt, found: &Value, whole: &Value, case: &str) {
    for claim in sections(found) {
        let coverage = &claim["brokerLogCoverage"];
        if items(&coverage["brokers"]).next().is_none() {
            assert!(detail(found).contains("coordinator is not covered"), "{case}");
            continue;
        }
        assert_eq!(coverage["hasLoadEnds"], true, "{case}: a pass without a finished load");

        for broker in [1, 2] {
            let has_lines = part.iter().any(|line| line.contains(&format!("Coordinator id={broker}]")));
            let is_covered = items(&coverage["brokers"]).any(|covered| covered["broker"] == broker);
            assert!(is_covered || !has_lines, "{case}: a pass without broker {broker}");
        }
    }

    // A script sees only the exit code, so the period of one coordinator must not hide a load of the other.
    if excerpt == Excerpt::Range {
        for covered in
            sections(found).into_iter().flat_map(|claim| items(&claim["brokerLogCoverage"]["brokers"]))
        {
            for (claim, truth) in sections(found).into_iter().zip(sections(whole)) {
                assert_misses_nothing(claim, covered, excerpt.real_outages(truth, covered), case);
            }
        }
    }
}

/// Compares the result for `part` with that for the whole log, and returns its exit code.
fn assert_agrees(part: &[String], excerpt: Excerpt, whole: &Value, case: &str) -> i32 {
    let run = profile(&[part]);
    if run.code == Some(3) {
        return 3;
    }
    let found = run.json();
    let is_starting = detail(&found).contains("Kafka was still starting");
    assert!(detail(&found).contains("The broker log covers broker") || is_starting, "{case}");
    if run.code == Some(0) {
        assert_pass_has_evidence(part, excerpt, &found, whole, case);
    }

    for (claim, truth) in sections(&found).into_iter().zip(sections(whole)) {
        let coverage = &claim["brokerLogCoverage"];
        let is_complete = items(&coverage["gaps"]).next().is_none();
        assert!(is_complete || run.code == Some(1), "{case}: a pass despite {coverage}");

        for covered in items(&coverage["brokers"]) {
            // A load whose end a filter has removed looks like one that went on. The verdict must allow for both.
            let is_qualified =
                excerpt == Excerpt::Filter && !is_complete && detail(&found).contains("a filter has removed");
            let real = Outage::all(truth, &covered["broker"]);
            let invented =
                Outage::all(claim, &covered["broker"]).into_iter().find(|outage| !outage.is_among(&real));
            assert!(invented.is_none() || is_qualified, "{case}: {invented:?} did not happen");

            let real = excerpt.real_outages(truth, covered);
            if found["loadsInProgress"] == json!([]) {
                let running =
                    real.iter().find(|outage| !outage.is_interrupted && period(covered).end < outage.ms.end);
                assert!(running.is_none(), "{case}: {running:?} was in progress");
            }
            if is_complete {
                assert_misses_nothing(claim, covered, real, case);
            }
        }
    }
    run.code.unwrap()
}

/// Asserts that a run gives only a lower bound, with `advice` about the input.
#[track_caller]
fn assert_no_pass(run: Run, advice: &str) {
    let found = run.expect(1).json();
    assert!(found["verdict"]["headline"].as_str().unwrap().contains("at least"), "{}", found["verdict"]);
    assert!(detail(&found).contains(advice), "{}", detail(&found));
}

#[test]
fn a_whole_log_passes_and_states_its_period() {
    let found = profile(&[&recorded("huge-partition")]).expect(0).json();
    assert_eq!(windows(&found).map(|windows| windows[0]["seconds"].clone()), [3.431, 16.0]);
    let detail = detail(&found);
    assert!(detail.contains("covers broker 1 from 2027-01-02 07:51:07 to 2027-01-02 07:51:"), "{detail}");
}

#[test]
fn no_head_tail_or_search_contradicts_the_whole_log() {
    let mut rng = Rng::new(1);
    let mut exit_codes = BTreeSet::new();
    for (name, lines) in [("one broker", recorded("huge-partition")), ("two brokers", merged())] {
        let whole = profile(&[&lines]).expect(0).json();
        let words = lines.iter().flat_map(|line| line.split(|c: char| !c.is_ascii_alphabetic()));
        let words: Vec<_> = words.filter(|word| word.len() > 2).collect();

        for _ in 0..scaled(10, 300) {
            let end = 1 + rng.below(lines.len() as u64) as usize;
            let start = rng.below(end as u64) as usize;
            for range in [0..end, start..end, start..lines.len()] {
                let case = format!("{name}, lines {range:?}");
                exit_codes.insert(assert_agrees(&lines[range], Excerpt::Range, &whole, &case));
            }

            let word = words[rng.below(words.len() as u64) as usize];
            let matches: Vec<_> = lines[..end].iter().filter(|line| line.contains(word)).cloned().collect();
            assert_agrees(
                &matches,
                Excerpt::Filter,
                &whole,
                &format!("{name}, {word:?} in the first {end} lines"),
            );
        }
    }
    assert_eq!(exit_codes, BTreeSet::from([0, 1, 3]));
}

#[test]
fn chunks_in_any_order_give_the_windows_of_the_whole_log() {
    let mut rng = Rng::new(2);
    for lines in [recorded("huge-partition"), merged()] {
        let expected = windows(&profile(&[&lines]).expect(0).json());
        for round in 0..scaled(4, 100) {
            let mut chunks: Vec<_> = lines.chunks(5 + rng.below(150) as usize).collect();
            for at in 1..chunks.len() {
                chunks.swap(at, rng.below(at as u64 + 1) as usize);
            }
            assert_eq!(windows(&profile(&[&chunks.concat()]).expect(0).json()), expected, "round {round}");
        }
    }
}

#[test]
fn one_brokers_restart_hides_no_load_of_another_in_the_same_file() {
    let logs = [merged(), recorded("failover"), recorded("failback")];
    let is_about_process =
        |line: &&String| line.contains("Log4jController") || line.contains("shut down completed");
    let mut loads_seen = 0;
    for line in logs[2].iter().filter(is_about_process) {
        let head = |lines: &Vec<String>| {
            Vec::from_iter(lines.iter().filter(|other| time_ms(other) <= time_ms(line)).cloned())
        };
        let [together, first, second] = logs.each_ref().map(head);
        let loads = |files: &[&[String]]| {
            let found = profile(files).json();
            Vec::from_iter(
                items(&found["loadsInProgress"])
                    .map(|load| json!([load["topic"], load["broker"], load["partitionsReady"]])),
            )
        };

        let expected = loads(&[&first, &second]);
        assert_eq!(loads(&[&together]), expected, "at {line}");
        loads_seen += expected.len();
    }
    assert!(loads_seen >= 4, "{loads_seen}");
}

#[test]
fn an_unload_without_a_load_since_the_startup_shows_a_missing_middle() {
    let lines = recorded("failover");
    let found = profile(&[&lines[..38], &lines[93..]]).expect(1).json();
    assert_eq!(found["brokerLogCoverage"]["gaps"], json!(["elections"]));
}

#[test]
fn no_range_from_an_election_to_just_before_the_end_of_a_load_contradicts_the_whole_log() {
    let lines = recorded("failover");
    let whole = profile(&[&lines]).expect(0).json();
    let positions = |phrases: &[&str]| {
        Vec::from_iter((0..lines.len()).filter(|&at| phrases.iter().any(|phrase| lines[at].contains(phrase))))
    };
    let mut ends = positions(&["Finished loading of metadata"]);
    ends.push(lines.len());

    let mut ranges = 0;
    for start in positions(&[
        "to local leaders",
        "Scheduling loading",
        "Elected as the txn coordinator for partition 1",
    ]) {
        for &end in ends.iter().filter(|&&end| end > start).take(scaled(2, 20)) {
            assert_agrees(&lines[start..end], Excerpt::Range, &whole, &format!("lines {start}..{end}"));
            ranges += 1;
        }
    }
    assert!(ranges >= 25, "{ranges}");
}

#[test]
fn no_filter_of_a_broker_coordinator_or_partition_contradicts_the_whole_log() {
    let lines = merged();
    let whole = profile(&[&lines]).expect(0).json();

    // The case, the phrases whose lines are removed, and the exit status.
    let filters: [(&str, &[&str], i32); 8] = [
        ("one coordinator of a broker is gone", &["GroupCoordinator id=1"], 1),
        ("a broker has only other lines", &["Coordinator id=1", "Manager 1]"], 1),
        ("one coordinator starts without the other", &["GroupCoordinator"], 1),
        ("a coordinator unloads, but never loads", &[" loading of metadata", "Failed to load"], 1),
        ("a partition is unloaded, but never loaded", &["from __consumer_offsets-0"], 1),
        ("a broker has left no trace", &["id=1", "Manager 1]", "Log4jController"], 0),
        ("a coordinator seems to have no topic", &["__consumer_offsets"], 0),
        ("a partition has left no trace", &["__consumer_offsets-0"], 0),
    ];
    for (case, phrases, exit_code) in filters {
        assert_eq!(
            assert_agrees(&without(&lines, phrases), Excerpt::Filter, &whole, case),
            exit_code,
            "{case}"
        );
    }
}

#[test]
fn a_tail_that_begins_among_the_elections_does_not_pass() {
    let lines = recorded("failover");
    let advice = "from the broker's startup";

    // The election of the partition that loads last is cut off.
    assert_no_pass(profile_with(&[&lines[39..75]], &["--coordinator=group"]), advice);
    assert_eq!(profile(&[&lines[39..75]]).json()["loadsInProgress"], Value::Null);

    // All elections of the group coordinator are cut off.
    assert_no_pass(profile(&[&lines[96..109]]), advice);
}

#[test]
fn a_rotated_log_that_begins_well_before_its_elections_passes_without_a_startup() {
    profile(&[&recorded("failover")[76..]]).expect(0);
}

#[test]
fn a_quiet_brokers_log_that_begins_with_its_leader_change_passes() {
    let lines = recorded("failover");
    profile(&[&lines[92..130]]).expect(0);

    // By default, that first line goes to state-change.log, and server.log begins with this one.
    for (case, time, broker, exit_code) in [
        ("before the elections", "08:11:42,781", 1, 0),
        ("perhaps after the first election", "08:11:42,958", 1, 1),
        ("on another broker", "08:11:42,781", 2, 1),
    ] {
        let change = format!(
            "2027-01-02T{time} INFO [ReplicaFetcherManager on broker {broker}] Removed fetcher for partitions \
             Set(__consumer_offsets-1, __transaction_state-1)"
        );
        let log = [&[change], &lines[93..130]].concat();
        assert_eq!(profile(&[&log]).code, Some(exit_code), "{case}");
    }
}

#[test]
fn a_log_that_begins_with_the_elections_for_transactions_passes_only_for_that_coordinator() {
    let lines = recorded("failover");
    // The group coordinator is loading all this time, without a line.
    let tail = &lines[96..109];
    assert_no_pass(profile(&[tail]), "--coordinator");
    profile_with(&[tail], &["--coordinator=transaction"]).expect(0);
    assert_no_pass(profile_with(&[&tail[1..]], &["--coordinator=transaction"]), "lacks the elections");

    // A crash then ends that load, also without a line.
    let restart: Vec<_> = lines[..9].iter().map(|line| line.replace("T08:", "T09:")).collect();
    assert_no_pass(profile(&[tail, &restart]), "--coordinator");
}

#[test]
fn a_log_whose_only_window_was_interrupted_does_not_pass() {
    let lines = recorded("failover");
    // One empty partition of the group coordinator loads before the shutdown.
    for option in ["--coordinator=transaction", "--coordinator=group"] {
        assert_no_pass(profile_with(&[&lines[112..]], &[option]), "the broker that took over");
    }
}

#[test]
fn a_broker_without_a_startup_or_a_load_stops_the_pass_until_it_is_left_out() {
    let complete = recorded("failback");
    let resignations = &recorded("failover")[76..93];
    assert_no_pass(profile(&[&complete, resignations]), "no startup or load of this coordinator on broker 1");
    profile(&[&complete]).expect(0);
}

#[test]
fn a_search_for_one_coordinator_passes_only_if_that_one_is_selected() {
    let lines = without(&recorded("failover"), &["GroupCoordinator"]);
    assert_no_pass(profile(&[&lines]), "--coordinator");
    profile_with(&[&lines], &["--coordinator=transaction"]).expect(0);
}
