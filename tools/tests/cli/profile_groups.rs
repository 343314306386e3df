//! `redrive profile` on `__consumer_offsets`, alone and beside the transaction log.

use std::fs;
use std::path::Path;

use redrive_tests::corpus::offsets_cases;
use redrive_tests::logs::Rng;
use serde_json::{Value, json};

use crate::common::{COMPLETE_COMMIT, command, finish, states, write_file, write_log};
use crate::offsets_log::{HOUR_MS, OffsetsLog, key};
use crate::profile_kafka::{column, profile};

const START_MS: i64 = 1_796_000_000_000;

/// Returns the group coordinator's part of the profile of one partition.
fn diagnose(log: &OffsetsLog) -> Value {
    let dir = tempfile::tempdir().unwrap();
    log.write(dir.path(), 0);
    let args = ". --coordinator=group --max-window=1ms --format=json";
    profile(dir.path(), args).expect(1).json()["consumerOffsets"].take()
}

fn causes(report: &Value) -> Vec<&str> {
    let mut causes: Vec<_> =
        report["findings"].as_array().unwrap().iter().map(|it| it["cause"].as_str().unwrap()).collect();
    causes.sort_unstable();
    causes
}

/// Writes a tiny transaction log, and an offsets log that takes longer to load.
fn write_both(dir: &Path) -> OffsetsLog {
    write_log(&dir.join("data"), 0, &states(&[("a", COMPLETE_COMMIT)]));
    let mut log = OffsetsLog::at(START_MS);
    log.commit_often("<b>app", 4000, 5000).write(&dir.join("data"), 0);
    log
}

#[test]
fn counts_equal_those_that_the_broker_logged_and_listed() {
    for case in offsets_cases().into_iter().map(|case| case.oracle.with_file_name("")) {
        let found = profile(&case, "data --broker-log oracle/load.log --format=json").expect(0).json();
        let report = &found["consumerOffsets"];
        let lines = |name| fs::read_to_string(case.join(name)).unwrap().lines().count();
        assert_eq!(report["topic"], "__consumer_offsets");
        assert_eq!(found["topic"], Value::Null);
        assert_eq!(report["offsets"], lines("oracle/offsets.jsonl"));
        assert_eq!(report["pendingOffsets"], lines("oracle/unstable.jsonl"));

        let version =
            profile(&case, "data --format=json").expect(0).json()["consumerOffsets"]["kafkaVersion"].take();
        assert!(
            case.ends_with(format!("offsets-{}", version.as_str().unwrap()))
                && report["kafkaVersion"] == version
        );

        // The expected seconds are those of the broker's `load.log`. Kafka 3.9 logs no record counts.
        let [window] = &report["observedWindows"].as_array().unwrap()[..] else { panic!("{report}") };
        if version == "3.9" {
            assert_eq!(window["seconds"], json!(0.091));
            assert_eq!(window["records"], Value::Null);
            continue;
        }
        assert_eq!(window["seconds"], json!(0.523));
        assert_eq!(report["groups"], json!(lines("oracle/groups.jsonl")));

        for load in window["partitions"].as_array().unwrap() {
            let estimate =
                &report["kafka"]["brokers"][0]["partitions"][load["partition"].as_u64().unwrap() as usize];
            assert_eq!(estimate["work"]["records"], load["records"]);
        }
    }
}

#[test]
fn both_logs_are_gated_unless_one_is_selected() {
    let dir = tempfile::tempdir().unwrap();
    write_both(dir.path());

    // The limit is between the estimates of the two logs.
    let run = |args: &str, code| profile(dir.path(), &format!("data --max-window=40ms {args}")).expect(code);
    let found = run("--format=json --out=report", 1).json();
    assert_eq!(found["topic"], "__transaction_state");
    assert_eq!(found["ids"], 1);
    assert_eq!(found["consumerOffsets"]["ids"], 10);

    let verdict = &found["verdict"];
    assert_eq!(verdict["longerWindow"], "__consumer_offsets");
    assert_eq!(verdict["maxWindowExceeded"], true);
    assert!(verdict["detail"].as_str().unwrap().starts_with("__consumer_offsets has the longer load window"));

    let html = fs::read_to_string(dir.path().join("report/report.html")).unwrap();
    assert!(html.contains("the group coordinator") && html.contains("the transaction coordinator"));
    assert!(html.contains("&lt;b&gt;app") && !html.contains("<b>"));
    assert!(fs::read_to_string(dir.path().join("report/load.hlog")).unwrap().contains("Tag=offsets-load"));

    let topics = column(&json!(run("--format=ndjson", 1).lines()), "topic");
    assert_eq!(topics, json!(["__transaction_state", "__consumer_offsets"]));

    for selection in ["--coordinator=group", "--coordinator=both", "--topic=__consumer_offsets"] {
        run(selection, 1).warns("exceeded: Kafka's load window for __consumer_offsets");
    }
    assert!(!run("--coordinator=transaction", 0).text().contains("__consumer_offsets"));
}

#[test]
fn the_headline_of_both_logs_has_the_range_of_each() {
    let dir = tempfile::tempdir().unwrap();
    write_both(dir.path());
    let headline = |args: &str| {
        let found = profile(dir.path(), &format!("data --format=json {args}")).expect(0).json();
        found["verdict"]["headline"].as_str().unwrap().to_owned()
    };

    let both = headline("--coordinator=both");
    for alone in ["--coordinator=transaction", "--coordinator=group"].map(headline) {
        let (_, estimate) = alone.split_once(" is ").unwrap();
        assert!(estimate.contains(" to ") && both.contains(estimate), "no {estimate} in {both}");
    }
}

#[test]
fn a_refused_offsets_log_fails_the_profile_unless_it_is_left_out() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = write_both(dir.path());
    let unknown_version = vec![0, 99];
    log.append([(key("app", 0), Some(unknown_version))]).write(&dir.path().join("data"), 0);

    let verdict = profile(dir.path(), "data --format=json").expect(1).json()["verdict"].take();
    assert!(verdict["headline"].as_str().unwrap().contains("part of __consumer_offsets could not be read"));
    assert_eq!(verdict["level"], "bad");
    assert_eq!(verdict["longerWindow"], Value::Null);
    profile(dir.path(), "data --coordinator=transaction").expect(0);
}

#[test]
fn a_load_that_failed_in_a_full_heap_is_not_blamed_on_damage() {
    let dir = tempfile::tempdir().unwrap();
    write_both(dir.path());
    let messages = [
        "Scheduling loading of metadata from __consumer_offsets-0 with epoch 2",
        "Failed to load metadata from __consumer_offsets-0 with epoch 2 due to Java heap space.",
    ];
    let line =
        |message| format!("[2026-11-30 19:30:01,000] INFO [GroupCoordinator id=1] {message} (kafka)\n");
    write_file(dir.path().join("server.log"), messages.map(line).concat());
    let screen = |heap: &str| {
        let args = ["profile", "data", "--broker-log=server.log", "--broker-heap", heap];
        finish(command().current_dir(dir.path()).args(args)).text().to_owned()
    };

    let full = screen("10M");
    assert!(full.contains("1. The broker's heap is too small"), "{full}");
    let ample = screen("8G");
    assert!(ample.contains("1. A partition of __consumer_offsets is damaged or fails to load"), "{ample}");
}

#[test]
fn a_gate_names_the_log_that_it_has_not_seen_and_needs_one_that_is_selected() {
    let dir = tempfile::tempdir().unwrap();
    OffsetsLog::at(START_MS).commit("app", 1, 1).write(dir.path(), 0);
    profile(dir.path(), ".").expect(0).prints("The log is healthy.");

    let found = profile(dir.path(), ". --max-window=1h --format=json").expect(0).json();
    assert!(found["verdict"]["detail"].as_str().unwrap().ends_with("the input has no __transaction_state."));
    profile(dir.path(), ". --max-window=1h --coordinator=both").expect(3).warns("__transaction_state");
}

#[test]
fn an_old_open_transaction_is_blamed_instead_of_the_cleaner() {
    let diagnose_with = |is_open: bool| {
        let mut log = OffsetsLog::at(START_MS);
        log.commit("early", 1, 1);
        log.producer_id = Some(7);
        log.commit("stuck", 1, 1);
        if is_open {
            log.producer_id = None;
        } else {
            log.end_transaction();
        }
        log.commit_often("app", 500, 5000).roll().commit("app", 10, 1);
        log.now_ms += 2 * HOUR_MS;
        diagnose(log.commit("app", 10, 2))
    };
    assert_eq!(causes(&diagnose_with(false)), ["cleanerStalled"]);

    let report = diagnose_with(true);
    assert_eq!(causes(&report), ["cleanerBlocked"]);
    let open = &report["oldestOpen"][0];
    assert_eq!(open["producerId"], 7);
    assert_eq!(open["firstOffset"], 1);
    assert_eq!(open["overdue"], true);

    let finding = &report["findings"][0];
    let abort = finding["steps"][1]["command"].as_str().unwrap();
    assert!(abort.ends_with("abort --topic __consumer_offsets --partition 0 --start-offset 1"), "{abort}");
    assert!(finding["evidence"].as_str().unwrap().contains("5,0"), "{finding}");
}

#[test]
fn a_recent_open_transaction_is_no_cause() {
    let mut log = OffsetsLog::at(START_MS);
    log.commit_often("app", 500, 5000).roll();
    log.producer_id = Some(7);
    let report = diagnose(log.commit("app", 1, 1));
    assert_eq!(causes(&report), vec!["cleanerLagging"]);
    assert_eq!(report["oldestOpen"][0]["overdue"], false);
}

#[test]
fn only_groups_that_commit_more_than_once_a_second_are_a_cause() {
    for (interval_ms, is_cause) in [(100, true), (5000, false)] {
        let mut log = OffsetsLog::at(START_MS);
        let report = diagnose(log.commit_often("calm", 20, 5000).commit_often("it's busy", 500, interval_ms));
        let busiest = &report["busiestGroups"];
        assert_eq!(
            (column(busiest, "group"), column(busiest, "commits")),
            (json!(["it's busy", "calm"]), json!([5000, 200]))
        );
        assert_eq!(column(busiest, "intervalMs"), json!([interval_ms as f64, 5000.0]));
        assert_eq!(causes(&report).contains(&"frequentCommits"), is_cause);
        assert_eq!(report["findings"].to_string().contains(r"--group='it'\\''s busy'"), is_cause);
    }
}

#[test]
fn the_interval_is_that_of_the_busiest_partition_whatever_the_others_do() {
    let mut log = OffsetsLog::at(START_MS);
    log.commit_often("shrunk", 100, 5000).delete("shrunk", 9).commit("hot", 100, 0);
    for offset in 0..200 {
        log.commit("hot", 1, offset).now_ms += 20;
    }

    assert_eq!(column(&diagnose(&log)["busiestGroups"], "intervalMs")[0], 5000.0);
    assert!(diagnose(&log)["busiestGroups"][1]["intervalMs"].as_f64().unwrap() <= 20.0);
}

#[test]
fn groups_without_members_or_recent_commits_are_abandoned() {
    let mut log = OffsetsLog::at(START_MS);
    for number in 0..300 {
        log.commit(&format!("console-consumer-{number}"), 5, 1);
    }
    log.commit("joined", 5, 1).join("joined");
    log.now_ms += 25 * HOUR_MS;

    let report = diagnose(log.commit("recent", 5, 1));
    let abandoned = &report["abandonedGroups"];
    assert_eq!(column(abandoned, "pattern"), json!(["console-consumer-*"]));
    assert_eq!(abandoned[0]["groups"], 300);
    assert_eq!(abandoned[0]["keys"], 1500);
    assert_eq!(report["groups"], 302);
    assert_eq!(causes(&report), ["abandonedGroups"]);
}

#[test]
fn tombstones_and_markers_are_one_cause() {
    let mut log = OffsetsLog::at(START_MS);
    for n in 0..200 {
        log.delete(&format!("gone-{n}"), 5);
        log.producer_id = Some(7);
        log.commit("app", 1, n).end_transaction();
        log.now_ms += 2000;
    }

    let report = diagnose(&log);
    let evidence = report["findings"][0]["evidence"].as_str().unwrap();
    assert!(evidence.starts_with("The log holds 1,000 tombstones and 200 markers"), "{evidence}");
}

#[test]
fn a_burst_of_random_group_ids_is_a_cause_before_they_are_a_day_old() {
    let mut rng = Rng::new(1);
    for (stem, alphabet) in [
        ("web-", "0123456789abcdef"),
        ("console-consumer-", "0123456789"),
        ("anonymous.", "abcdefghijklmnopqrstuvwxyz"),
        ("shop_", "GHIJKLMNOPQRSTUVWXYZghijklmnopqrstuvwxyz0123456789-_"),
        ("", "0123456789abcdef"),
    ] {
        let mut log = OffsetsLog::at(START_MS);
        for _ in 0..1100 {
            let suffix: String = (0..12).map(|_| char::from(*rng.pick(alphabet.as_bytes()))).collect();
            log.commit(&format!("{stem}{suffix}"), 2, 1);
        }
        assert_eq!(causes(&diagnose(&log)), [""; 0], "groups that have just committed are in use");
        log.join("busy");
        log.now_ms += HOUR_MS;
        let report = diagnose(log.commit("busy", 2, 1));
        assert_eq!(causes(&report), ["groupExplosion"], "{stem}");

        let evidence = report["findings"][0]["evidence"].as_str().unwrap();
        assert!(evidence.ends_with(&format!(": {stem}* (1,100 groups).")), "{evidence}");
    }
}

#[test]
fn the_group_whose_rebalances_fill_the_log_is_named() {
    let mut log = OffsetsLog::at(START_MS);
    log.rebalance_often("calm", 5).rebalance_often("stock-sync", 600).commit_often("app", 8, 5000);
    let report = diagnose(&log);
    let finding = &report["findings"][0];
    assert_eq!(finding["cause"], "frequentRebalances");
    assert!(
        finding["evidence"].as_str().unwrap().ends_with("wrote them: stock-sync (599 records, 3.8 MB)."),
        "{finding}"
    );
    assert!(
        finding["steps"][0]["command"].as_str().unwrap().ends_with("--describe --members --group=stock-sync")
    );
}
