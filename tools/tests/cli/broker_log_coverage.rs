//! Any part of a real broker log gives a result that agrees with the whole log, within the period that it claims.
//!
//! The logs in `tests/fixtures/broker-logs` have the lines that Kafka 4.4.0 wrote about its lifecycle and coordinators.
//! In `huge-partition`, a lone broker loads 50 partitions of each topic, of which one has 1 GB. `failover` and `failback`
//! are from brokers 1 and 2 of one cluster, in which broker 2 restarts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;

use flate2::read::GzDecoder;
use redrive_tests::logs::Rng;
use redrive_tests::scale::{scaled, scratch_dir};
use serde_json::{Value, json};

use crate::common::{Run, command, finish};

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
    let dir = scratch_dir().unwrap();
    let last_ms = files.iter().copied().flatten().map(|line| time_ms(line)).max().unwrap_or(0);
    let mut profile = command();
    profile.args(["profile", "--max-window=1min", "--format=json", &format!("--now={last_ms}")]);
    for (number, lines) in files.iter().enumerate() {
        let path = dir.path().join(number.to_string());
        fs::write(&path, lines.join("\n")).unwrap();
        profile.arg("--broker-log").arg(path);
    }
    finish(&mut profile)
}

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

    fn is_among(&self, others: &[Self]) -> bool {
        let includes = |other: &Self| {
            other.ms.start - TOLERANCE_MS <= self.ms.start && self.ms.end <= other.ms.end + TOLERANCE_MS
        };
        others.iter().any(|other| other.partition == self.partition && includes(other))
    }
}

/// Compares the result for `part` with that for the whole log, and returns its exit code.
fn assert_agrees(part: &[String], whole: &Value, case: &str) -> i32 {
    let run = profile(&[part]);
    if run.code == Some(3) {
        return 3;
    }
    let found = run.json();
    assert!(found["verdict"]["detail"].as_str().unwrap().contains("The broker log covers broker"), "{case}");

    for (claim, truth) in sections(&found).into_iter().zip(sections(whole)) {
        let coverage = &claim["brokerLogCoverage"];
        let is_complete = items(&coverage["gaps"]).next().is_none();
        assert!(is_complete || run.code == Some(1), "{case}: a pass despite {coverage}");

        for covered in items(&coverage["brokers"]) {
            let claimed = Outage::all(claim, &covered["broker"]);
            let real = Outage::all(truth, &covered["broker"]);
            if coverage["hasLoadEnds"] == true {
                let invented = claimed.iter().find(|outage| !outage.is_among(&real));
                assert!(invented.is_none(), "{case}: {invented:?} did not happen");
            }
            if is_complete && !claimed.is_empty() {
                let period = period(covered);
                let clip = |outage: &Outage| Outage {
                    ms: outage.ms.start.max(period.start)..outage.ms.end.min(period.end),
                    ..*outage
                };
                let missed =
                    real.iter().map(clip).find(|outage| !outage.ms.is_empty() && !outage.is_among(&claimed));
                assert!(missed.is_none(), "{case}: {missed:?} is missing");
            }
        }
    }

    if found["loadsInProgress"] == json!([]) {
        for covered in
            sections(&found).into_iter().flat_map(|claim| items(&claim["brokerLogCoverage"]["brokers"]))
        {
            let end_ms = period(covered).end;
            let mut real =
                sections(whole).into_iter().flat_map(|truth| Outage::all(truth, &covered["broker"]));
            let running = real
                .find(|outage| !outage.is_interrupted && outage.ms.start < end_ms && end_ms < outage.ms.end);
            assert!(running.is_none(), "{case}: {running:?} was in progress");
        }
    }
    run.code.unwrap()
}

#[test]
fn a_whole_log_passes_and_states_its_period() {
    let found = profile(&[&recorded("huge-partition")]).expect(0).json();
    assert_eq!(windows(&found).map(|windows| windows[0]["seconds"].clone()), [3.431, 16.0]);
    let detail = found["verdict"]["detail"].as_str().unwrap();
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
                exit_codes.insert(assert_agrees(&lines[range], &whole, &case));
            }

            let word = words[rng.below(words.len() as u64) as usize];
            let matches: Vec<_> = lines[..end].iter().filter(|line| line.contains(word)).cloned().collect();
            assert_agrees(&matches, &whole, &format!("{name}, {word:?} in the first {end} lines"));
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
            (1..chunks.len()).for_each(|at| chunks.swap(at, rng.below(at as u64 + 1) as usize));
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
fn a_log_that_begins_with_an_election_says_that_it_can_lack_a_load() {
    let lines = recorded("failover");
    for (part, has_warning) in [(&lines[96..109], true), (&lines[..], false)] {
        let run = profile(&[part]);
        assert_eq!(run.text().contains("it can lack a load"), has_warning, "{}", run.text());
    }
}
