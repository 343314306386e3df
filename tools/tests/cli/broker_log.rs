//! `redrive profile --broker-log`: layouts, ways to pass files, and loads that do not finish.
//!
//! The tests write a broker's text log from [`Entry`] lists. Most take a slice of the four messages of [`load`].

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use flate2::write::GzEncoder;
use redrive_tests::corpus;
use serde_json::{Value, json};

use crate::common::{
    COMPLETE_COMMIT, assert_contains, assert_lacks, command, finish, states, write_file, write_log,
};
use crate::profile_kafka::{column, profile};

/// 2026-11-30 19:30:00 UTC.
const START: u32 = 1_796_067_000;
const HEARTBEAT: &str = "[BrokerLifecycleManager id=1] Unable to send a heartbeat.";

/// Seconds after 19:30:00, and a message.
type Entry = (u32, String);

fn coordinator(at: u32, message: &str) -> Entry {
    (at, format!("[TransactionCoordinator id=1] {message}"))
}

fn manager(at: u32, message: &str) -> Entry {
    (at, format!("[Transaction State Manager 1]: {message}"))
}

/// The startup of both coordinators, which shows that a log lacks no earlier election.
fn startup() -> Vec<Entry> {
    vec![(0, "[GroupCoordinator id=1] Starting up.".to_owned()), coordinator(0, "Starting up.")]
}

/// The messages of a load that starts at second `at`, reads for `seconds`, and installs its map for four more.
///
/// | index | message | second |
/// |---|---|---|
/// | 0 | Elected | `at` |
/// | 1 | Loading | `at` |
/// | 2 | Finished loading | `at + seconds` |
/// | 3 | Completed loading | `at + seconds + 4` |
fn load(at: u32, epoch: u32, seconds: u32) -> Vec<Entry> {
    let source = "transaction metadata from __transaction_state-0";
    let times = format!("in {seconds}000 milliseconds, of which 0 milliseconds was spent in the scheduler.");
    vec![
        coordinator(at, &format!("Elected as the txn coordinator for partition 0 at epoch {epoch}")),
        manager(at, &format!("Loading {source} at epoch {epoch}")),
        manager(at + seconds, &format!("Finished loading 9 {source} {times}")),
        manager(at + seconds + 4, &format!("Completed loading {source} for coordinator epoch {epoch}")),
    ]
}

/// Writes entries in a layout, in which `%t` is the time of day, `%u` the Unix time and `%m` the message.
fn render(layout: &str, entries: &[Entry]) -> String {
    let line = |(at, message): &Entry| {
        let since_midnight = START % 86_400 + at;
        let clock =
            format!("{}:{:02}:{:02}", since_midnight / 3600, since_midnight / 60 % 60, since_midnight % 60);
        layout.replace("%t", &clock).replace("%u", &(START + at).to_string()).replace("%m", message)
    };
    entries.iter().map(line).collect()
}

fn write(dir: &Path, name: &str, entries: &[Entry]) {
    write_file(dir.join(name), render("[2026-11-30 %t,000] INFO %m (kafka)\n", entries));
}

/// Profiles a startup and `entries` with a limit of 30 s, and returns the seconds and outcomes of each window.
#[track_caller]
fn windows(entries: &[&[Entry]], exit_code: i32) -> Value {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "server.log", &[startup(), entries.concat()].concat());
    let found = profile(dir.path(), "--broker-log=server.log --max-window=30s --format=json")
        .expect(exit_code)
        .json();
    assert_eq!(found["unparsedLines"], 0);

    let windows = found["observedWindows"].as_array().unwrap().iter();
    windows.map(|window| json!([window["seconds"], column(&window["partitions"], "outcome")])).collect()
}

#[test]
fn every_layout_gives_the_same_window() {
    let dir = tempfile::tempdir().unwrap();
    let layouts = [
        ("Apache", "[2026-11-30 %t,000] INFO %m (kafka.coordinator)\n"),
        ("Strimzi", "2026-11-30 %t INFO  [transaction-log-manager-0] TransactionStateManager:53 - %m\n"),
        ("level first, CRLF", "[INFO] 2026-11-30 %t,000 [main] kafka.coordinator info - %m\r\n"),
        ("ISO 8601 with a zone, CR", "2026-11-30T%t.000+01:00 INFO %m\r"),
        ("DATE", "30 Nov 2026 %t,000 INFO %m\n"),
        ("two-digit year", "26/11/30 %t INFO %m\n"),
        ("container runtime", "2026-11-30T%t.000123456Z stdout F INFO %m\n"),
        ("syslog and colours", "Nov 30 %t kafka-1 start.sh[20]: \x1b[32m[2026-11-30 %t,000]\x1b[m INFO %m\n"),
        ("the time on its own line", "2026-11-30 %t.000 kafka\nINFO: %m\n"),
        (
            "ECS",
            "{\"message\":\"%m\",\"since\":\"2020-01-01 00:00:00\",\"@timestamp\":\"2026-11-30T%t.000Z\"}\n",
        ),
        ("GELF", "{\"version\":\"1.1\",\"short_message\":\"%m\",\"timestamp\":%u.000}\n"),
        ("GcpLayout", "{\"timestampSeconds\":%u,\"timestampNanos\":0,\"message\":\"%m\"}\n"),
        ("Google Cloud", "{\"timestamp\":{\"seconds\":%u,\"nanos\":0},\"message\":\"%m\"}\n"),
        ("Docker", "{\"log\":\"INFO %m\\n\",\"stream\":\"stdout\",\"time\":\"2026-11-30T%t.000000001Z\"}\n"),
        ("journald", "{\"MESSAGE\":\"%m\",\"__REALTIME_TIMESTAMP\":\"%u000000\"}\n"),
        ("compact JsonLayout", "{\"timeMillis\":%u000,\"message\":\"%m\"}"),
        (
            "indented JsonLayout",
            "{\n  \"message\" : \"%m\",\n  \"instant\" : {\n    \"epochSecond\" : %u,\n    \"nanoOfSecond\" : 0\n  }\n}\n",
        ),
    ];

    let texts = layouts.map(|(name, layout)| (name, render(layout, &load(0, 1, 20))));
    #[expect(clippy::little_endian_bytes, reason = "PowerShell writes UTF-16LE")]
    let utf16 = format!("\u{feff}{}", texts[0].1).encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, bytes) in
        texts.map(|(name, text)| (name, text.into_bytes())).into_iter().chain([("UTF-16", utf16)])
    {
        write_file(dir.path().join("log"), bytes);
        let found = profile(dir.path(), "--broker-log=log --format=ndjson").expect(0).lines();
        let windows: Vec<_> =
            found.iter().map(|window| json!([window["start"], window["seconds"]])).collect();
        assert_eq!(windows, [json!(["2026-11-30 19:30:00.000", 24.0])], "{name}");
    }
}

#[test]
fn a_load_that_outlasts_the_log_fails_the_limit_however_short_it_is_so_far() {
    let done = load(0, 1, 1);
    let hung = load(3600, 3, 1);
    let heartbeat = [(4200, HEARTBEAT.to_owned())];
    let expected = json!([[5.0, ["finished"]], [600.0, ["unfinished"]]]);
    for messages in 1..=3 {
        assert_eq!(
            windows(&[&done, &hung[..messages], &heartbeat], 1),
            expected,
            "after {messages} messages"
        );
    }
    assert_eq!(windows(&[&hung[..2]], 1), json!([[0.0, ["unfinished"]]]));
}

#[test]
fn a_load_ends_with_the_last_line_of_a_crashed_process() {
    let crash = [
        (8, HEARTBEAT.to_owned()),
        // The first line of the next process.
        (900, "Registered `kafka:type=kafka.Log4jController` MBean".to_owned()),
        coordinator(950, "Starting up."),
    ];
    let found = windows(&[&load(0, 1, 20)[..2], &crash, &load(960, 2, 2)], 1);
    assert_eq!(found, json!([[8.0, ["unfinished"]], [6.0, ["finished"]]]));
}

#[test]
fn a_load_that_is_given_up_counts_until_then_and_confirms_no_limit() {
    let begun = &load(0, 1, 5);
    let later = [(5000, HEARTBEAT.to_owned())];
    for message in ["Shutting down.", "Resigned as the txn coordinator for partition 0 at epoch Some(2)"] {
        assert_eq!(
            windows(&[&begun[..2], &[coordinator(5, message)], &later], 1),
            json!([[5.0, ["interrupted"]]])
        );
        assert_eq!(
            windows(&[&begun[..2], &[coordinator(40, message)], &later], 1),
            json!([[40.0, ["interrupted"]]])
        );
        assert_eq!(
            windows(&[&begun[..2], &[coordinator(5, message)], &begun[2..3], &later], 1),
            json!([[5.0, ["interrupted"]]])
        );
    }

    // A second election restarts the load, and clients wait for both.
    let again = load(5, 2, 22);
    let found = windows(&[&begun[..2], &again[..1], &begun[2..3], &again[1..], &later], 1);
    assert_eq!(found, json!([[31.0, ["interrupted", "finished"]]]));
}

#[test]
fn a_clock_that_steps_back_during_a_load_does_not_leave_it_unfinished() {
    let entries = [&load(100, 1, 1)[..2], &load(50, 1, 1)[2..], &[(5000, HEARTBEAT.to_owned())]];
    assert_eq!(windows(&entries, 0), json!([[5.0, ["finished"]]]));
}

#[test]
fn the_time_to_install_a_map_counts_however_the_load_ends_except_for_a_change_to_summer_time() {
    let done = load(0, 1, 1);
    let stuck = load(100, 2, 1);
    for (end, exit_code, expected) in [
        (coordinator(600, "Shutting down."), 1, json!([500.0, ["interrupted"]])),
        ((800, stuck[3].1.clone()), 1, json!([700.0, ["finished"]])),
        // An hour and two seconds after the election: the hour is taken for a clock change.
        ((3702, stuck[3].1.clone()), 0, json!([2.0, ["finished"]])),
    ] {
        assert_eq!(windows(&[&done, &stuck[..3], &[end]], exit_code)[1], expected);
    }
}

#[test]
fn a_load_of_unknown_length_fails_the_limit() {
    assert_eq!(windows(&[&load(0, 1, 1)[3..]], 1), json!([[0.0, ["unfinished"]]]));
    let dir = tempfile::tempdir().unwrap();
    let entries = [&load(0, 1, 1)[..2], &[coordinator(1800, "Shutting down.")]].concat();
    write_file(dir.path().join("undated"), render("[%t,000] %m\n", &entries));
    profile(dir.path(), "--broker-log=undated --max-window=30s").expect(1);
}

#[test]
fn the_downtime_between_two_files_is_not_load_time() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "old", &[&load(0, 1, 9)[..2], &[(2, HEARTBEAT.to_owned())]].concat());
    let start = [
        (9000, "Registered kafka:type=kafka.Log4jController MBean".to_owned()),
        coordinator(9050, "Starting up."),
    ];
    write(dir.path(), "new", &start);
    let run = profile(dir.path(), "--broker-log=new --broker-log=old --format=ndjson").expect(0);
    assert_eq!(run.lines()[0]["seconds"], 2.0);
    run.warns("1 load had not finished");
}

#[test]
fn an_unfinished_load_fails_the_limit_beside_a_short_estimate() {
    let dir = tempfile::tempdir().unwrap();
    write_log(&dir.path().join("data"), 0, &states(&[("a", COMPLETE_COMMIT)]));
    write(dir.path(), "server.log", &load(0, 1, 20)[..2]);
    let run = profile(dir.path(), "data --broker-log server.log --max-window=30s").expect(1);
    run.prints("1 load had not finished");
    assert_lacks(run.text(), "healthy");
    run.warns("cannot be confirmed");

    write(dir.path(), "server.log", &[(0, HEARTBEAT.to_owned())]);
    let run = profile(dir.path(), "data --broker-log server.log").expect(0);
    assert!(run.text().contains("shows no load") && !run.text().contains("healthy"), "{}", run.text());
}

#[test]
fn damaged_lines_about_a_load_are_counted_and_other_lines_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let others = [
        "Loaded transaction metadata from __transaction_state-0 with buffer larger (9 bytes) than configured",
        "Unloaded transaction metadata TxnMetadataCacheEntry(1, 9) for __transaction_state-0 on become-follower",
        "Finished loading offsets and group metadata from __consumer_offsets-0 in 1 milliseconds for epoch 0, of \
         which 0 milliseconds was spent in the scheduler.",
    ];

    // Five truncations of the message, and two malformed durations. They follow seven good lines.
    let finished = load(0, 1, 20).remove(2).1;
    let damaged = [40, 70, 102, 104, 135].map(|length| finished[..length].to_owned());
    let damaged =
        damaged.into_iter().chain([finished.replace("20000", "20,000"), finished.replace("20000", "-5")]);
    let entries = [load(0, 1, 1), others.map(|text| (9, text.to_owned())).to_vec()].concat();
    write(dir.path(), "log", &[entries, damaged.map(|text| (9, text)).collect()].concat());

    let found = profile(dir.path(), "--broker-log=log --format=json").expect(0).json();
    let summary = json!([found["unparsedLines"], found["firstUnparsedLine"], found["verdict"]["level"]]);
    assert_eq!(summary, json!([7, "log:8", "warning"]));
    profile(dir.path(), "--broker-log=log --max-window=1h").expect(1).prints("7 lines about a load");

    write(dir.path(), "log", &[(0, finished[..70].to_owned())]);
    profile(dir.path(), "--broker-log=log").expect(3).warns("1 line about a load");
}

#[test]
fn rotated_files_come_from_a_glob_or_standard_input() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let entries = load(0, 1, 20);
    write_log(&dir.join("data"), 0, &states(&[("a", COMPLETE_COMMIT)]));
    write_file(dir.join("kafka.conf"), "log.dirs=data");
    write(
        dir,
        "server.log.1",
        &[&entries[..2], &[(1, "KafkaConfig values:\n\tlog.dirs = /absent\n".to_owned())]].concat(),
    );
    write(dir, "server.log", &entries[2..]);
    for (input, ids) in [("", Value::Null), (" data", json!(1)), (" kafka.conf", json!(1))] {
        let found = profile(dir, &format!("--format=json --broker-log server.log server.log.1{input}"))
            .expect(0)
            .json();
        assert_eq!([&column(&found["observedWindows"], "seconds"), &found["ids"]], [&json!([24.0]), &ids]);
    }

    // Standard input has only the second half of the load.
    let mut piped = command();
    piped
        .args(["profile", "--broker-log", "-", "--max-window=23s"])
        .stdin(File::open(dir.join("server.log")).unwrap());
    assert!(finish(&mut piped).expect(1).unwrapped().contains("longest load window was at least 24 s"));

    // The load never finishes, and the log ends ten minutes later.
    write(dir, "server.log", &[(600, HEARTBEAT.to_owned())]);
    profile(dir, "--broker-log server.log server.log.1").expect(0).prints("at least 10 min");

    // A file with the magic number of zstd is refused, with the command that unpacks it.
    write_file(dir.join("server.log.zst"), b"\x28\xb5\x2f\xfd");
    profile(dir, "--broker-log server.log.1 server.log.zst").expect(3).warns("zstdcat FILE |");
}

#[test]
fn logs_of_real_brokers_are_read_plain_or_gzipped() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["txn-state-3.9.1", "txn-state-4.1.1"]
        .map(|name| corpus::case(name).oracle_text("restart-log.txt").unwrap());
    let mut gzip = GzEncoder::new(Vec::new(), Default::default());
    gzip.write_all(old.as_bytes()).unwrap();
    let gzip = gzip.finish().unwrap();
    for (name, bytes) in
        [("old", &gzip[..]), ("new", new.as_bytes()), ("truncated", &gzip[..99]), ("none", b"\xff\n")]
    {
        write_file(dir.path().join(name), bytes);
    }

    let all = "--broker-log=new --broker-log=old --broker-log=new --format=json --out=out";
    let windows = &profile(dir.path(), all).expect(0).json()["observedWindows"];
    assert_eq!(column(windows, "start"), json!(["2026-11-30 19:32:13.612", "2026-11-30 19:43:30.476"]));
    assert_eq!(
        [column(windows, "seconds"), column(windows, "ids")],
        [json!([0.042, 0.029]), json!([51, 52])]
    );
    assert_eq!(column(&windows[0]["partitions"], "seconds"), json!([0.036, 0.004]));
    assert_contains(
        &fs::read_to_string(dir.path().join("out/report.html")).unwrap(),
        "window was at least 42 ms",
    );

    // These excerpts lack the elections.
    for (limit, result) in [("42ms", "cannot be confirmed"), ("41ms", "is exceeded")] {
        profile(dir.path(), &format!("--broker-log=old --max-window={limit}")).expect(1).warns(result);
    }
    for (name, error) in [
        ("truncated", "cannot read truncated"),
        ("absent", "cannot read absent"),
        ("none", "Finished loading"),
    ] {
        profile(dir.path(), &format!("--broker-log={name}")).expect(3).warns(error);
    }

    // An error before the same excerpt marks the load of partition 0 as failed.
    let error = "ERROR [Transaction State Manager 1]: Error loading transactions from transaction log \
                 __transaction_state-0\njava.lang.OutOfMemoryError: Java heap space\n";
    write_file(dir.path().join("failed"), format!("{error}{new}"));
    let found = profile(dir.path(), "--broker-log=failed --format=json").expect(0).json();
    assert_eq!(column(&found["observedWindows"][0]["partitions"], "failed"), json!([true, false]));
    assert_eq!(found["verdict"]["level"], "warning");
    profile(dir.path(), "--broker-log=/dev/zero").expect(3);
    profile(dir.path(), "--max-window=1s").expect(2);
}

#[test]
fn a_broker_log_needs_no_flag() {
    let dir = tempfile::tempdir().unwrap();
    write_log(&dir.path().join("data"), 0, &states(&[("a", COMPLETE_COMMIT)]));
    let settings = vec![(0, "KafkaConfig values:\n\tlog.dirs = /absent\n".to_owned())];
    write(dir.path(), "server.log", &[settings, load(0, 1, 20)].concat());

    write(dir.path(), "server.log.1", &[]);
    for (args, ids) in [("server.log server.log.1", Value::Null), ("data server.log", json!(1))] {
        let found = profile(dir.path(), &format!("{args} --format=json")).expect(0).json();
        assert_eq!(found["observedWindows"][0]["seconds"], 24.0);
        assert_eq!(found["ids"], ids);
    }
}

#[test]
fn a_load_that_lacks_its_first_or_last_line_gives_a_lower_bound_and_no_pass() {
    let dir = tempfile::tempdir().unwrap();
    for (lines, gap, length) in [(1..4, "elections", "24 s"), (0..3, "completions", "20 s")] {
        write(dir.path(), "log", &[&startup(), &load(0, 1, 20)[lines]].concat());
        let found = profile(dir.path(), "log --max-window=30s --format=json").expect(1).json();
        assert_eq!(found["brokerLogCoverage"]["gaps"], json!([gap]));
        assert_eq!(
            found["verdict"]["headline"],
            format!("Kafka's longest load window was at least {length}")
        );
    }
}

#[test]
fn the_time_between_two_files_is_not_claimed() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "old", &load(0, 1, 1));
    write(dir.path(), "new", &load(3605, 5, 1));
    let text = profile(dir.path(), "new old").expect(0).unwrapped();
    assert_contains(&text, "from 2026-11-30 19:30:00 to 2026-11-30 20:30:10, except for up to 1 h between");
}

#[test]
fn a_startup_without_a_load_explains_a_producers_error_14() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "log", &[coordinator(0, "Starting up.")]);
    let refusal = profile(dir.path(), "log").expect(3).stderr;
    assert!(refusal.contains("nothing to load") && refusal.contains("waits for producer ids"), "{refusal}");
}
