//! `redrive profile` on a broker log that ends in a load: the first lines, the time left and the remedies beside them.

use std::fs;
use std::path::Path;

use redrive_tests::scale::scratch_dir;
use redrive_tools::text::utc;
use serde_json::{Value, json};

use crate::common::{
    COMPLETE_COMMIT, Run, assert_contains, assert_lacks, batches, command, finish, hold, redrive_in, states,
    value, write_file, write_identity, write_log,
};

/// The election, at 2026-11-30 19:30:00 UTC.
const START_MS: i64 = 1_796_067_000_000;
const HOUR_MS: i64 = 3_600_000;
const LOADING: &str = "The transaction coordinator on broker 1 is loading now";
const CUT_OFF: &str = "had not finished";

/// The log of broker 1, which loads partitions of `ids` ids in turn, up to `until_ms` after the election.
fn broker_log(loads_ms: &[i64], ids: u32, until_ms: i64) -> String {
    let elected = "[TransactionCoordinator id=1] Elected as the txn coordinator for partition";
    let mut lines: Vec<_> =
        (0..loads_ms.len()).map(|number| (0, format!("{elected} {number} at epoch 2"))).collect();
    let mut start_ms = 0;
    for (number, ms) in loads_ms.iter().enumerate() {
        let manager = "[Transaction State Manager 1]:";
        let source = format!("transaction metadata from __transaction_state-{number}");
        let end_ms = start_ms + ms;
        let times =
            format!("in {end_ms} milliseconds, of which {start_ms} milliseconds was spent in the scheduler.");
        lines.push((start_ms, format!("{manager} Loading {source} at epoch 2")));
        lines.push((end_ms, format!("{manager} Finished loading {ids} {source} {times}")));
        lines.push((end_ms, format!("{manager} Completed loading {source} for coordinator epoch 2")));
        start_ms = end_ms;
    }

    let written = lines.iter().filter(|(ms, _)| *ms <= until_ms);
    written.map(|(ms, message)| line(*ms, message)).collect()
}

/// A line of the broker log, `after_ms` after the election.
fn line(after_ms: i64, message: &str) -> String {
    format!("[{}] INFO {message}\n", utc(START_MS + after_ms))
}

/// The startup of both coordinators, which shows that a log lacks no earlier election.
fn startup() -> String {
    line(-2000, "[GroupCoordinator id=1] Starting up.")
        + &line(-2000, "[TransactionCoordinator id=1] Starting up.")
}

/// Profiles a broker log `after_ms` after the election, on a machine in the time zone `zone`.
fn profile_in(zone: &str, dir: &Path, log: &str, after_ms: i64, args: &str) -> Run {
    write_file(dir.join("server.log"), log);
    let args = format!("profile --broker-log=server.log --now={} {args}", START_MS + after_ms);
    finish(command().current_dir(dir).env("TZ", zone).args(args.split_whitespace()))
}

fn profile(dir: &Path, log: &str, after_ms: i64, args: &str) -> Run {
    profile_in("UTC0", dir, log, after_ms, args)
}

/// The only load in progress, from the broker log and a directory of equal partitions.
fn progress(loads_ms: &[i64], after_ms: i64) -> Value {
    let dir = scratch_dir().unwrap();
    write_partitions(dir.path(), loads_ms.len() as i32);
    let run =
        profile(dir.path(), &broker_log(loads_ms, 1, after_ms), after_ms, "data --format=json --runs=0");
    run.expect(0).json()["loadsInProgress"][0].take()
}

/// The low and the high end of an estimate, in seconds.
pub(crate) fn ends(range: &Value) -> (f64, f64) {
    (range["lowSeconds"].as_f64().unwrap(), range["highSeconds"].as_f64().unwrap())
}

/// Writes partitions with one id each to `data`.
fn write_partitions(dir: &Path, count: i32) {
    for number in 0..count {
        write_log(&dir.join("data"), number, &states(&[("a", COMPLETE_COMMIT)]));
    }
}

#[test]
fn a_load_in_progress_leads_every_output() {
    let dir = scratch_dir().unwrap();
    let dir = dir.path();
    write_partitions(dir, 10);
    let log = broker_log(&[2000; 10], 1, 13_000);

    for args in ["", "data", "data --details --runs=0"] {
        let text = profile(dir, &log, 13_000, args).expect(0).unwrapped();
        assert!(text.starts_with(&format!("{LOADING} 6 of 10 partitions")), "{text}");
        for part in [
            "ready after 13 s; ",
            "Wait. A restart or a leader election begins the load again",
            "--wait-for serving",
        ] {
            assert!(text.contains(part), "no {part} in {text}");
        }
        assert!(!text.contains(CUT_OFF) && !text.contains("healthy"), "{text}");
    }
    profile(dir, &log, 13_000, "--format=ndjson").expect(0).warns(LOADING);
    profile(dir, &log, 13_000, "--max-window=1h").expect(1).warns("a load is in progress");

    let found = profile(dir, &log, 13_000, "data --format=json --runs=0 --out=out").expect(0).json();
    let load = &found["loadsInProgress"][0];
    assert_eq!(
        json!([load["topic"], load["broker"], load["partitionsReady"], load["elapsed"]]),
        json!(["__transaction_state", 1, 6, {"minSeconds": 13.0, "maxSeconds": 13.0}])
    );
    assert_eq!(load["bytesReady"].as_u64().unwrap() * 10, found["bytes"].as_u64().unwrap() * 6);

    let html = fs::read_to_string(dir.join("out/report.html")).unwrap();
    assert!(
        [LOADING, "Time left", "Wait.", "load window is"]
            .map(|part| html.find(part).expect(part))
            .is_sorted()
    );
}

#[test]
fn an_unfinished_load_is_in_progress_only_with_recent_lines_or_a_running_broker() {
    #[derive(PartialEq)]
    enum Lock {
        Held,
        Free,
    }

    let dir = scratch_dir().unwrap();
    let dir = dir.path();
    write_partitions(dir, 10);
    let log = broker_log(&[2000; 10], 1, 5000);
    let crashed = log.clone() + &line(20_000, "Registered `kafka:type=kafka.Log4jController` MBean");
    let exited = log.clone() + &line(6000, "[BrokerServer id=1] shut down completed");

    for (case, log, zone, after_ms, lock, expected) in [
        ("the last line is recent", &log, "UTC0", 60_000, Lock::Free, LOADING),
        ("the last line is an hour old", &log, "UTC0", HOUR_MS, Lock::Free, CUT_OFF),
        ("it is recent in this machine's zone", &log, "EST5", 5 * HOUR_MS + 60_000, Lock::Free, LOADING),
        ("the broker runs, and may log in another zone", &log, "UTC0", -9 * HOUR_MS, Lock::Held, LOADING),
        ("the broker runs, but the file is days old", &log, "UTC0", 48 * HOUR_MS, Lock::Held, CUT_OFF),
        ("the broker has exited", &exited, "UTC0", 60_000, Lock::Free, CUT_OFF),
        ("the broker has crashed, and is starting again", &crashed, "UTC0", 21_000, Lock::Held, CUT_OFF),
    ] {
        let _lock = (lock == Lock::Held).then(|| hold(&dir.join("data")));
        let text = profile_in(zone, dir, log, after_ms, "data").expect(0).unwrapped();
        for verdict in [LOADING, CUT_OFF] {
            assert_eq!(text.contains(verdict), verdict == expected, "{case}: {text}");
        }
    }

    // The directory is that of the log's broker, and no process holds it.
    write_identity(&dir.join("data"), 1);
    let text = profile(dir, &log, 60_000, "data").expect(0).unwrapped();
    assert!(!text.contains(LOADING) && text.contains(CUT_OFF), "{text}");
}

#[test]
fn a_running_brokers_directory_names_the_command_that_sees_an_open_window() {
    let dir = scratch_dir().unwrap();
    write_partitions(dir.path(), 10);
    let run = |format| finish(command().current_dir(dir.path()).args(["profile", "data", format])).expect(0);
    assert!(!run("--format=text").text().contains("redrive probe"));

    let _lock = hold(&dir.path().join("data"));
    let text = run("--format=text").unwrapped();
    assert_contains(&text, "does not show an open load window. This does: redrive probe --bootstrap-server");
    assert_eq!(run("--format=json").json().get("loadsInProgress"), Some(&Value::Null));

    // Only a recent broker log rules out a load.
    let log = startup() + &broker_log(&[100; 10], 1, 2000);
    for (after_ms, loads) in [(3000, json!([])), (72 * HOUR_MS, Value::Null)] {
        let found = profile(dir.path(), &log, after_ms, "data --format=json --runs=0").expect(0).json();
        assert_eq!(found["loadsInProgress"], loads);
    }
}

#[test]
fn a_partition_that_is_overdue_widens_the_range_and_at_last_changes_the_advice() {
    let loads_ms = [1000, 1000, 1000, 1000, 1000, 1000, 200_000, 1000];

    // After 36 s, the seventh partition has been loading for 30 s, where each earlier one took 1 s.
    let (low, high) = ends(&progress(&loads_ms, 36_000)["left"]);
    assert!(low < 2.0 && high > 30.0, "{low} to {high}");

    let dir = scratch_dir().unwrap();
    let text = profile(dir.path(), &broker_log(&loads_ms, 2, 126_000), 126_000, "").expect(0).unwrapped();
    assert!(text.contains("No partition has become ready for 2 min. One may be far larger"), "{text}");
}

#[test]
fn no_time_left_is_given_without_the_sizes_or_without_the_elections() {
    let dir = scratch_dir().unwrap();
    let log = broker_log(&[2000; 10], 2, 13_000);
    let text = profile(dir.path(), &log, 13_000, "").expect(0).unwrapped();
    assert!(text.contains("6 of 10 partitions ready after 13 s; the time left is unknown"), "{text}");
    assert_contains(&text, "knows the sizes: redrive probe");
    assert_contains(&text, "window is at least 13 s");

    write_partitions(dir.path(), 10);
    // The first ten lines are the elections.
    let tail: String = log.split_inclusive('\n').skip(10).collect();
    let text = profile(dir.path(), &tail, 13_000, "data").expect(0).unwrapped();
    assert_contains(&text, "the time left is unknown; over ");
    assert_contains(&text, "More partitions may be queued");
}

#[test]
fn one_slow_first_load_leaves_the_window_a_range_that_has_the_real_one() {
    let dir = scratch_dir().unwrap();
    let generate =
        format!("generate distinct --ids=20000 --gaps=0 --partitions=10 --now={START_MS} --out=data");
    redrive_in(dir.path(), &generate).expect(0);
    let window = |loads_ms: &[i64], after_ms| {
        let log = broker_log(loads_ms, 2000, after_ms);
        ends(&profile(dir.path(), &log, after_ms, "data --format=json --runs=0").expect(0).json()["kafka"])
    };

    let loads_ms = [600, 100, 100, 100, 100, 100, 100, 100, 100, 100];
    let (low, high) = window(&loads_ms, 650);
    assert!(low < 1.5 && high > 4.0, "the others may be fast, or nearly as slow: {low} to {high}");

    // Once all have loaded, the range is a factor of 1.5 around the real 1.5 s.
    let (low, high) = window(&loads_ms, 2000);
    assert!((low - 1.0).abs() < 1e-6 && (high - 2.25).abs() < 1e-6, "{low} to {high}");
}

#[test]
fn the_first_screen_dates_each_fix_and_has_the_step_of_the_quickest() {
    let dir = scratch_dir().unwrap();
    let dir = dir.path();
    let generate =
        format!("generate flink --ids=3000 --partitions=10 --now={} --out=data", START_MS - HOUR_MS);
    redrive_in(dir, &generate).expect(0);

    for after_ms in [500, 60_000] {
        let log = startup() + &broker_log(&[100; 10], 300, after_ms);
        let run = profile(dir, &log, after_ms, "data --max-window=1ms").expect(1);
        // The screen has 24 rows of 80 columns.
        let rows: usize = run.text().lines().map(|line| line.chars().count().div_ceil(80).max(1)).sum();
        assert!(rows <= 24, "{}", run.text());

        let text = run.unwrapped();
        let parts = [
            "1. Applications create too many transactional ids",
            "takes effect after 7 days",
            "the quickest fix",
            "takes effect within minutes",
            "First check that the log cleaner is running",
            "kafka-configs.sh",
        ];
        assert!(
            parts.map(|part| text.find(part).unwrap_or_else(|| panic!("no {part} in {text}"))).is_sorted()
        );
    }

    let during_load = profile(dir, &broker_log(&[100; 10], 300, 500), 500, "data").expect(0);
    assert!(during_load.stderr.contains(LOADING), "it is said before the logs are read: {during_load:?}");

    let found = profile(dir, "", 0, "data --max-window=1ms --format=json --runs=0").expect(1).json();
    let steps = found["findings"][0]["steps"].as_array().unwrap();
    let counts: Vec<_> = steps.iter().map(|step| step["preconditions"].as_array().unwrap().len()).collect();
    assert_eq!(counts, [0, 1, 2], "the first step only reads, and needs no check");
}

#[test]
fn the_first_message_has_the_sizes_and_the_window_has_the_time_so_far() {
    let dir = scratch_dir().unwrap();
    write_partitions(dir.path(), 10);
    write_log(&dir.path().join("data"), 7, &batches(&vec![(&b"a"[..], Some(value(COMPLETE_COMMIT))); 100]));
    let log = broker_log(&[1, 1, 1, 1, 1, 1, 1, 500_000, 1, 1], 1, 90_000);

    let _lock = hold(&dir.path().join("data"));
    let run = profile(dir.path(), &log, 90_000, "data --format=json --runs=0").expect(0);
    let first = run.stderr.lines().next().unwrap();
    assert!(first.contains(" left (") && first.contains("the most in __transaction_state-7 ("), "{first}");
    assert_eq!(run.json()["loadsInProgress"][0]["dominantPartition"]["partition"], 7);
    assert!(ends(&run.json()["kafka"]).0 >= 90.0, "{}", run.text());
}

#[test]
fn a_log_that_is_quiet_or_in_another_zone_may_still_be_loading() {
    let dir = scratch_dir().unwrap();
    let log = broker_log(&[2000; 10], 1, 5000);
    for after_ms in [360_000, -8 * HOUR_MS] {
        let text = profile(dir.path(), &log, after_ms, "").expect(0).unwrapped();
        assert!(text.starts_with("The transaction coordinator on broker 1 may still be loading"), "{text}");
        assert!(text.contains("begins the load again. To find out: redrive probe"), "{text}");
    }
}

/// A load of one partition by the group coordinator, which takes the first 20 ms.
fn group_load() -> String {
    let source = "of metadata from __consumer_offsets-0 with epoch 2";
    let result = "in 20ms where 0ms was spent in the scheduler. Loaded 2 records which total to 196 bytes.";
    line(0, &format!("[GroupCoordinator id=1] Scheduling loading {source}"))
        + &line(20, &format!("[GroupCoordinator id=1] Finished loading {source} {result}"))
}

#[test]
fn after_a_load_the_first_line_says_when_it_ended_and_no_sentence_is_repeated() {
    let dir = scratch_dir().unwrap();
    let log = startup() + &group_load() + &broker_log(&[2000; 10], 1, 20_000);
    let ended = "The last load in the broker log ended at 2026-11-30 19:30:20.000 on broker 1";
    for (case, after_ms, first_line) in [
        ("the log shows the present", 50_000, format!("{ended}, 30 s ago.")),
        ("the log is old", 72 * HOUR_MS, format!("{ended}.")),
    ] {
        let text = profile(dir.path(), &log, after_ms, "").expect(0).unwrapped();
        assert!(text.starts_with(&first_line), "{case}: {text}");
        assert_eq!(text.matches("The broker log shows 1 window.").count(), 1, "{case}: {text}");
    }
}

#[test]
fn a_fault_of_the_cleaner_is_named_once_with_any_other_input() {
    let dir = scratch_dir().unwrap();
    write_partitions(dir.path(), 10);
    let loads = startup() + &group_load() + &broker_log(&[10; 10], 1, 1000);
    let given_up = |name| format!("Unexpected exception. Marking its partition ({name}) as uncleanable");
    for (message, expected) in [
        ("Error due to".to_owned(), "A log cleaner thread has died"),
        (given_up("__transaction_state-7"), "has marked __transaction_state-7 as uncleanable"),
        (given_up("orders-3"), "has marked orders-3 as uncleanable"),
    ] {
        let fault = line(2000, &format!("[kafka-log-cleaner-thread-0]: {message}"));
        let log = loads.clone() + &fault;
        for args in ["", "--details", "data"] {
            let text = profile(dir.path(), &log, 3000, args).expect(0).unwrapped();
            assert!(text.contains(expected), "{args}: {text}");
            assert!(args == "--details" || text.matches(expected).count() == 1, "{args}: {text}");
        }
        let verdict = profile(dir.path(), &log, 3000, "--format=json").expect(0).json()["verdict"].take();
        assert_eq!(verdict["level"], "warning");
        assert_contains(verdict["detail"].as_str().unwrap(), expected);
        profile(dir.path(), &fault, 3000, "").expect(3).warns(expected);
    }
}

#[test]
fn a_limit_between_the_estimate_and_its_upper_end_passes_with_a_warning() {
    let dir = scratch_dir().unwrap();
    write_partitions(dir.path(), 10);
    // The window is about 35 ms, and at most 105 ms.
    for (limit, code, level) in [("20ms", 1, "bad"), ("50ms", 0, "warning"), ("120ms", 0, "good")] {
        let args = ["profile", "data", "--format=json", "--runs=0", "--max-window", limit];
        let run = finish(command().current_dir(dir.path()).args(args)).expect(code);
        assert_eq!(run.json()["verdict"]["level"], level, "{limit}");
        assert_eq!(
            run.stderr.contains("but its upper end of 105 ms is not"),
            level == "warning",
            "{}",
            run.stderr
        );
    }
}

#[test]
fn a_log_of_one_coordinator_rules_out_no_load_of_the_other() {
    let dir = scratch_dir().unwrap();
    let log = startup() + &broker_log(&[100; 10], 1, 2000);
    for (option, loads) in [("", Value::Null), ("--coordinator=transaction", json!([]))] {
        let found = profile(dir.path(), &log, 3000, &format!("--format=json {option}")).expect(0).json();
        assert_eq!(found["loadsInProgress"], loads);
    }
}

#[test]
fn an_out_of_memory_error_during_a_load_leads_the_screen_until_the_broker_loads_again() {
    let dir = scratch_dir().unwrap();
    let log = broker_log(&[2000; 10], 1, 5000);
    let with_error =
        |reason| format!("{log}{}java.lang.OutOfMemoryError: {reason}\n", line(6000, "Uncaught exception"));
    for (reason, remedy) in [("Java heap space", "raise -Xmx"), ("Metaspace", "not about the heap")] {
        let text = profile(dir.path(), &with_error(reason), 9000, "").expect(1).unwrapped();
        assert!(
            text.starts_with("OutOfMemoryError at 2026-11-30 19:30:06, during a load on broker 1"),
            "{text}"
        );
        assert_contains(&text, remedy);
        assert_lacks(&text, "Wait.");
        assert_lacks(&text, "begins the load again");
    }

    let restarted = with_error("Java heap space")
        + &line(20_000, "[TransactionCoordinator id=1] Starting up.")
        + &line(
            21_000,
            "[TransactionCoordinator id=1] Elected as the txn coordinator for partition 0 at epoch 4",
        );
    let before_the_load = line(-60_000, "java.lang.OutOfMemoryError: Java heap space") + &log;
    let only_an_option = log.clone() + &line(6000, "-XX:+ExitOnOutOfMemoryError");
    for (log, is_mentioned) in [(restarted, true), (before_the_load, true), (only_an_option, false)] {
        let text = profile(dir.path(), &log, 22_000, "").expect(0).unwrapped();
        assert!(text.starts_with(LOADING) && text.contains("Wait."), "{text}");
        assert_eq!(text.contains("OutOfMemoryError"), is_mentioned, "{text}");
    }
}

#[test]
fn an_out_of_memory_error_is_named_in_any_tail_of_the_log() {
    let dir = scratch_dir().unwrap();
    let error = line(60_000, "java.lang.OutOfMemoryError: Java heap space");
    let last_loads: String = broker_log(&[100; 10], 1, 2000).split_inclusive('\n').skip(10).collect();

    let run = profile(dir.path(), &(last_loads + &error), 70_000, "").expect(1);
    assert!(run.unwrapped().starts_with("OutOfMemoryError"), "{}", run.text());
    profile(dir.path(), &error, 70_000, "").expect(3).warns("has an OutOfMemoryError");
}

#[test]
fn a_fencing_is_named_as_the_cause_only_of_the_load_that_it_explains() {
    let dir = scratch_dir().unwrap();
    let fenced = |ms, id| {
        line(ms, &format!("[QuorumController id=9] Fencing broker {id} because its session has timed out."))
    };
    for (case, before, is_cause) in [
        ("the broker comes back", fenced(-60_000, 1), true),
        ("it takes over from another", fenced(-1000, 2), true),
        ("another was fenced long before", fenced(-60_000, 2), false),
        ("it has restarted since", fenced(-60_000, 1) + &startup(), false),
    ] {
        let log = before + &broker_log(&[10; 10], 1, 1000);
        let text = profile(dir.path(), &log, HOUR_MS, "").expect(0).unwrapped();
        assert_eq!(text.contains("because the controller fenced broker"), is_cause, "{case}: {text}");
    }
}
