//! `redrive profile`: the estimate of Kafka's window, the diagnosis, its advice and the HTML report.

use std::fs;
use std::path::Path;
use std::process::Command;

use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key, write_partition};
use serde_json::{Value, json};

use crate::common::{
    COMPLETE_COMMIT, ONGOING, PREPARE_COMMIT, Run, assert_contains, command, finish, topic_partitions, value,
    write_file, write_identity, write_log,
};

/// The time of every record.
const NOW: i64 = 1_700_000_000_000;
const HOUR: i64 = 3_600_000;

/// A transactional id and its value.
type Record = (String, TransactionValue);

/// Runs `redrive profile` in `dir`, with all details and no repeated loads. Spaces separate the arguments.
pub(crate) fn profile(dir: &Path, args: &str) -> Run {
    finish(command().current_dir(dir).args(["profile", "--runs=0", "--details"]).args(args.split(' ')))
}

/// Writes a partition of the transaction log, with one batch for each record.
fn write(root: &Path, partition: i32, segments: &[&[Record]]) {
    let mut offset = 0;
    let mut files = Vec::new();
    for records in segments {
        let mut file = SegmentFile { base_offset: offset, bytes: Vec::new() };
        for (id, value) in *records {
            let batch = BatchSpec::single(offset, encode_key(0, id.as_bytes()), Some(value.encode()));
            file.bytes.extend(BatchSpec { base_timestamp: NOW, ..batch }.encode());
            offset += 1;
        }
        files.push(file);
    }

    write_partition(&root.join(format!("__transaction_state-{partition}")), &files).unwrap();
}

/// Committed transactions of `ids` ids in turn.
fn commits(records: usize, ids: usize) -> Vec<Record> {
    (0..records).map(|record| (format!("sink-7-{}", record % ids), value(COMPLETE_COMMIT))).collect()
}

/// One field of each item of a JSON array.
pub(crate) fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// Profiles `dir` some hours after its last record. Asserts the causes, in order of their savings, and that the
/// findings contain `evidence`. No log meets the limit of 1 ms, so even a small one is diagnosed.
#[track_caller]
fn assert_causes(dir: &Path, hours_later: i64, causes: &[&str], evidence: &str) {
    let args = format!(". --format=json --max-window=1ms --now={}", NOW + hours_later * HOUR);
    let found = profile(dir, &args).expect(1).json();
    let findings = &found["findings"];
    assert_eq!(column(findings, "cause"), json!(causes), "{findings}");
    assert!(findings.to_string().contains(evidence), "{findings}");

    let savings: Vec<f64> = serde_json::from_value(column(findings, "savingSeconds")).unwrap();
    assert!(savings.iter().rev().is_sorted());
    assert!(savings.iter().all(|saving| *saving > 0.0 && Some(*saving) < found["kafka"]["seconds"].as_f64()));
}

#[test]
fn a_cleaner_is_stalled_only_when_compaction_is_overdue() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 0, &[&commits(200, 10), &commits(100, 10), &commits(10, 10)]);
    // The cleaner keeps each id's last record in the closed segments.
    assert_causes(dir.path(), 0, &["cleanerLagging"], "290 superseded records");
    assert_causes(dir.path(), 5, &["cleanerStalled"], "by 5 h in partition 0");

    // A week's min.compaction.lag.ms leaves the same files as a dead cleaner, and only a setting ends that.
    let overdue = profile(dir.path(), &format!(". --format=json --now={}", NOW + 5 * HOUR)).json();
    let finding = &overdue["findings"][0];
    assert_eq!(finding["title"], "The log cleaner is not compacting this topic");
    assert!(
        finding["steps"][0]["command"].as_str().unwrap().ends_with("min.compaction.lag.ms=0"),
        "{finding}"
    );

    // With 200 of the 300 closed records clean, the dirty ratio is below the cleaner's threshold.
    write_file(dir.path().join("cleaner-offset-checkpoint"), "0\n1\n__transaction_state 0 200\n");
    assert_causes(dir.path(), 5, &["cleanerLagging"], "min.cleanable.dirty.ratio");
}

#[test]
fn each_cause_is_found_in_its_own_log() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write(dir, 0, &[&vec![("x".repeat(1000), value(COMPLETE_COMMIT)); 1000]]);
    assert_causes(dir, 1, &["activeSegment"], "999 superseded records");

    write(dir, 0, &[&commits(1200, 1200)]);
    assert_causes(dir, 0, &["idExplosion"], "sink-* (1,200 ids)");

    let topic = topic_partitions(b"t", 0..50_000);
    write(
        dir,
        0,
        &[&[("fan-out".into(), TransactionValue { partitions: Some(vec![topic]), ..value(ONGOING) })]],
    );
    assert_causes(dir, 0, &["wideTransactions"], "lists 50,000 and belongs to fan-out");

    // By default, ids expire after seven days, unless their transaction is open.
    write(dir, 0, &[&[commits(100, 100), vec![("open".into(), value(ONGOING))]].concat()]);
    assert_causes(dir, 7 * 24, &[], "");
    assert_causes(dir, 8 * 24, &["expiredIds"], "holds 100 ids");

    for partition in 1..3 {
        write(dir, partition, &[&commits(5, 5)]);
    }
    assert_causes(dir, 0, &["partitionSkew"], "Partition 0 has");
    assert_causes(dir, 8 * 24, &["expiredIds", "partitionSkew"], "holds 110 ids");

    let shorter = profile(dir, &format!(". --max-window=1ms --id-expiration=1h --now={}", NOW + 3 * HOUR));
    shorter.expect(1).prints("transactional.id.expiration.ms=3600000");
}

/// Returns the first finding of a cause, and its commands.
fn advice(dir: &Path, hours_later: i64, cause: &str) -> (Value, String) {
    let args = format!(". --format=json --max-window=1ms --now={}", NOW + hours_later * HOUR);
    let found = profile(dir, &args).expect(1).json();
    let finding = found["findings"].as_array().unwrap().iter().find(|finding| finding["cause"] == cause);
    let finding = finding.unwrap_or_else(|| panic!("no {cause} in {}", found["findings"]));
    (finding.clone(), column(&finding["steps"], "command").to_string())
}

#[test]
fn a_large_active_segment_gets_a_time_limit_that_suits_its_write_rate_and_no_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 0, &[&commits(30_000, 10)]);
    for (hours, settings) in [
        (1, "segment.ms=60000,max.compaction.lag.ms=360000,"),
        (48, "segment.ms=600000,max.compaction.lag.ms=3600000,"),
    ] {
        let (_, commands) = advice(dir.path(), hours, "activeSegment");
        assert!(commands.contains(settings) && !commands.contains("segment.bytes"), "{commands}");
    }
}

#[test]
fn a_log_of_tombstones_is_not_healthy() {
    let dir = tempfile::tempdir().unwrap();
    let tombstone = |id: i64| BatchSpec::single(id, encode_key(0, format!("id-{id}").as_bytes()), None);
    write_log(dir.path(), 0, &(0..3000).map(tombstone).collect::<Vec<_>>());
    assert_causes(dir.path(), 0, &["tombstones"], "3,000 tombstones");

    let (finding, commands) = advice(dir.path(), 0, "tombstones");
    assert!(commands.contains("delete.retention.ms=3600000"), "{commands}");
    // The fixed costs of one empty partition.
    assert!((finding["predictedSeconds"].as_f64().unwrap() - 0.026).abs() < 1e-9, "{finding}");
}

#[test]
fn advice_on_ids_states_its_delay_and_its_risks() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 0, &[&commits(1200, 1200)]);
    let (expired, _) = advice(dir.path(), 8 * 24, "expiredIds");
    for step in ["rolling restart", "segment roll", "compaction pass", "delete.retention.ms"] {
        assert!(expired["takesEffect"].as_str().unwrap().contains(step), "{expired}");
    }

    // Thirty days do not fit the setting's 32 bits, so the advice has its maximum.
    let longest =
        profile(dir.path(), &format!(". --max-window=1ms --id-expiration=30d --now={}", NOW + 999 * HOUR));
    longest.expect(1).prints("transactional.id.expiration.ms=2147483647 ");

    let (explosion, _) = advice(dir.path(), 0, "idExplosion");
    assert_contains(explosion["preconditions"].as_str().unwrap(), "below transaction.timeout.ms");
}

#[test]
fn a_window_over_the_limit_is_never_called_healthy() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 0, &[&commits(14, 14)]);
    let run = profile(dir.path(), ". --max-window=1ms").expect(1);
    assert!(run.text().contains("No single cause") && !run.text().contains("healthy"), "{}", run.text());

    write(dir.path(), 0, &[&[]]);
    profile(dir.path(), ".").expect(0).prints("The log is empty");
}

#[test]
fn limits_set_the_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 0, &[&commits(100, 10)]);
    let text = profile(dir.path(), ". --max-window=30s --broker-heap=1G").expect(0);
    text.prints("within --max-window (30 s). The log is healthy");
    profile(dir.path(), ". --max-window=1ms").expect(1).warns("--max-window is exceeded");

    let tight = profile(dir.path(), ". --broker-heap=200M --format=json").expect(0).json();
    assert_eq!(column(&tight["findings"], "cause"), json!(["heap"]));
    assert!(tight["findings"][0]["savingSeconds"].as_f64() > Some(0.0));

    profile(dir.path(), ". --max-window=1h --broker-heap=10M").expect(1).warns("out of heap");
}

#[test]
fn each_broker_queues_its_own_partitions() {
    let dir = tempfile::tempdir().unwrap();

    // Broker 1 has one directory with one partition. Broker 2 has two directories with three.
    for (name, node, partitions) in [("a", 1, &[0][..]), ("b", 2, &[0, 1]), ("c", 2, &[2])] {
        let root = dir.path().join(name);
        let records = [("id".into(), value(ONGOING)), ("id".into(), value(PREPARE_COMMIT))];
        partitions.iter().for_each(|partition| write(&root, *partition, &[&records]));
        write_identity(&root, node);
    }

    let found = profile(dir.path(), &format!("a b c --format=json --now={}", NOW + HOUR)).expect(0).json();
    let brokers = &found["kafka"]["brokers"];
    assert_eq!([column(brokers, "broker"), column(brokers, "ids")], [json!([2, 1]), json!([3, 1])]);

    // Each load waits for the earlier ones. Its two records list two topic partitions each, and one record is live.
    let mut end = 0.0;
    for load in brokers[0]["partitions"].as_array().unwrap() {
        assert!((load["waitSeconds"].as_f64().unwrap() - end).abs() < 1e-9);
        end += load["seconds"].as_f64().unwrap();
        assert_eq!(
            ["records", "topicPartitions", "liveTopicPartitions"].map(|term| &load["work"][term]),
            [2, 4, 2]
        );
    }
    assert!((found["kafka"]["seconds"].as_f64().unwrap() - end).abs() < 1e-9);
    assert_eq!(column(&found["openByAge"], "transactions"), json!([0, 0, 0, 0, 3, 0]));
    assert_eq!(column(&found["idGroups"], "records"), json!([6]));
    assert_eq!(found["clusterId"], "AAAAAAAAAAAAAAAAAAAAAQ");
    profile(dir.path(), "a b c --out=out").expect(0);
    let html = fs::read_to_string(dir.path().join("out/report.html")).unwrap();
    assert!(html.contains("cluster AAAAAAAAAAAAAAAAAAAAAQ") && html.contains("of heap on broker 2"));
}

#[test]
fn calibration_reproduces_the_last_observed_window() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = String::new();

    // The broker loaded 20 partitions in turn, twice: first in 90 ms each, and then in 30 ms each.
    for (ms, partition) in [90, 30].into_iter().flat_map(|ms| (0..20).map(move |partition| (ms, partition))) {
        write(dir.path(), partition, &[&commits(4, 4)]);
        log += &format!(
            "Finished loading 4 transaction metadata from __transaction_state-{partition} in {} milliseconds, \
             of which {} milliseconds was spent in the scheduler.\n",
            ms * (partition + 1),
            ms * partition
        );
    }

    write_file(dir.path().join("server.log"), log);
    let found = profile(dir.path(), ". --broker-log=server.log --format=json").expect(0).json();
    assert_eq!(column(&found["observedWindows"], "seconds"), json!([1.8, 0.6]));
    assert!((found["kafka"]["seconds"].as_f64().unwrap() - 0.6).abs() < 1e-9, "{}", found["kafka"]);
}

/// Stores the layout of an iframe's page in an attribute, where `--dump-dom` shows it.
const MEASURE: &str = "const page = this.contentDocument, all = name => [...page.querySelectorAll(name)];
    const box = element => element.getBoundingClientRect();
    const clipped = text => box(text).left < box(text.parentNode).left || box(text).right > box(text.parentNode).right;
    this.title = `overflow ${page.documentElement.scrollWidth - page.documentElement.clientWidth}`
        + `, charts ${all('svg').filter(svg => box(svg).width).length}, clipped ${all('text').filter(clipped).length}`
        + `, injected ${all('script, img').length}`";

/// The HTML report on a log whose ids are very long, or look like markup.
fn report_with_awkward_ids() -> String {
    let dir = tempfile::tempdir().unwrap();
    let [long, wide] = ["long", "WOMB"].map(|word| word.repeat(500));
    let ids = ["</text></svg><script>x</script>".into(), "\"><img src=x>".into(), long, wide];
    write(&dir.path().join("logs"), 0, &[&commits(1200, 1200), &ids.map(|id| (id, value(ONGOING)))]);
    profile(dir.path(), "logs --max-window=1ms --out=out").expect(1);
    fs::read_to_string(dir.path().join("out/report.html")).unwrap()
}

#[test]
fn the_report_has_its_parts_in_order_and_escapes_ids() {
    let html = report_with_awkward_ids();
    let parts = ["load window is", "Causes", "Load timeline", "Live and superseded", "Id groups", "by age"];
    assert!(parts.map(|part| html.find(part).expect(part)).is_sorted());
    assert!(html.contains("&lt;script&gt;") && !html.contains("<script") && !html.contains("<img"));
}

#[test]
#[ignore = "needs Chromium; run by .ci/run external"]
fn the_report_fits_narrow_and_wide_browsers() {
    Command::new("chromium").arg("--version").output().expect("this test needs Chromium");
    let dir = tempfile::tempdir().unwrap();
    let html = report_with_awkward_ids().replace('&', "&amp;").replace('"', "&quot;");
    let frame = |width| format!("<iframe width={width} onload=\"{MEASURE}\" srcdoc=\"{html}\"></iframe>");
    let page = dir.path().join("frames.html");
    write_file(&page, format!("<meta charset=utf-8>{}", [360, 760, 1400].map(frame).concat()));
    let mut chromium = Command::new("chromium");
    chromium
        .args([
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-sync",
            "--dump-dom",
        ])
        .args(["--disable-background-networking", "--disable-component-update"])
        .arg("--host-resolver-rules=MAP * ~NOTFOUND")
        .args(nix::unistd::geteuid().is_root().then_some("--no-sandbox"))
        .arg(format!("--user-data-dir={}", dir.path().join("chromium").display()));
    let dom = finish(chromium.arg(page)).expect(0);
    let layouts: Vec<_> =
        dom.text().split(" title=\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert_eq!(layouts, ["overflow 0, charts 4, clipped 0, injected 0"; 3]);
}

#[test]
fn the_range_of_an_estimate_covers_every_published_error() {
    let dir = tempfile::tempdir().unwrap();
    write_log(&dir.path().join("logs"), 0, &[]);
    let estimate = profile(dir.path(), "logs --format=json").expect(0).json()["kafka"].take();
    let [low, seconds, high] =
        ["lowSeconds", "seconds", "highSeconds"].map(|name| estimate[name].as_f64().unwrap());

    // A row ends like "2.3× too high (1 and 3 samples, range 2.27–2.49) |". If its samples are on both sides of the
    // estimate, each end has its own direction, as in "range 1.32× too low to 1.27× too high) |".
    let page = include_str!("../../../docs/reference/performance.md");
    assert!(page.contains("| the README's 2 M ids |"));
    for row in page.lines().filter(|row| row.contains("× too ")) {
        let (_, range) = row.trim_end_matches([')', ' ', '|']).rsplit_once("range ").unwrap();
        for end in range.split('–').flat_map(|ends| ends.split(" to ")) {
            let (error, direction) = end.split_once('×').unwrap_or((end, row));
            let covered = if direction.contains("too high") { seconds / low } else { high / seconds };
            assert!(error.parse::<f64>().unwrap() <= covered, "{row}");
        }
    }
}
