//! `redrive profile`: the estimate of Kafka's window, broker logs, the diagnosis and the HTML report.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use flate2::write::GzEncoder;
use redrive_tests::corpus;
use redrive_tests::logs::{
    BatchSpec, SegmentFile, TopicPartitions, TransactionValue, encode_key, write_partition,
};
use serde_json::{Value, json};

use crate::common::{Run, command, finish, value};

/// The time of every record.
const NOW: i64 = 1_700_000_000_000;
const HOUR: i64 = 3_600_000;

type Record = (String, TransactionValue);

fn profile(dir: &Path, args: &str) -> Run {
    finish(command().current_dir(dir).args(["profile", "--runs=0"]).args(args.split(' ')))
}

fn write(root: &Path, partition: i32, segments: &[&[Record]]) {
    let (mut offset, mut files) = (0, Vec::new());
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
    (0..records).map(|record| (format!("sink-7-{}", record % ids), value(4))).collect()
}

fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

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
    fs::write(dir.path().join("cleaner-offset-checkpoint"), "0\n1\n__transaction_state 0 200\n").unwrap();
    assert_causes(dir.path(), 5, &["cleanerLagging"], "min.cleanable.dirty.ratio");
}

#[test]
fn each_cause_is_found_in_its_own_log() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write(dir, 0, &[&vec![("x".repeat(1000), value(4)); 1000]]);
    assert_causes(dir, 0, &["activeSegment"], "999 superseded records");
    write(dir, 0, &[&commits(1200, 1200)]);
    assert_causes(dir, 0, &["idExplosion"], "sink-* (1,200 ids)");
    let topic = TopicPartitions { topic: b"t".to_vec(), partition_ids: (0..500).collect(), tags: Vec::new() };
    write(dir, 0, &[&[("fan-out".into(), TransactionValue { partitions: Some(vec![topic]), ..value(1) })]]);
    assert_causes(dir, 0, &["wideTransactions"], "lists 500 and belongs to fan-out");
    write(dir, 0, &[&[commits(100, 100), vec![("open".into(), value(1))]].concat()]);
    assert_causes(dir, 7 * 24, &[], "");
    assert_causes(dir, 8 * 24, &["expiredIds"], "holds 100 ids");
    (1..3).for_each(|partition| write(dir, partition, &[&commits(5, 5)]));
    assert_causes(dir, 0, &["partitionSkew"], "Partition 0 has");
    assert_causes(dir, 8 * 24, &["expiredIds", "partitionSkew"], "holds 110 ids");
    let shorter = profile(dir, &format!(". --max-window=1ms --id-expiration=1h --now={}", NOW + 3 * HOUR));
    assert!(shorter.expect(1).text().contains("transactional.id.expiration.ms=3600000"));
}

#[test]
fn limits_set_the_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 0, &[&commits(100, 10)]);
    let text = profile(dir.path(), ". --max-window=30s --broker-heap=1G").expect(0);
    assert!(text.text().contains("within --max-window (30 s). The log is healthy"), "{}", text.text());
    assert!(profile(dir.path(), ". --max-window=1ms").expect(1).stderr.contains("--max-window is exceeded"));
    let tight = profile(dir.path(), ". --broker-heap=200M --format=json").expect(0).json();
    assert_eq!(column(&tight["findings"], "cause"), json!(["heap"]));
    assert!(tight["findings"][0]["savingSeconds"].as_f64() > Some(0.0));
    let full = profile(dir.path(), ". --max-window=1h --broker-heap=10M").expect(1);
    assert!(full.stderr.contains("out of heap"), "{}", full.stderr);
}

#[test]
fn each_broker_queues_its_own_partitions() {
    let dir = tempfile::tempdir().unwrap();
    for (name, node, partitions) in [("a", 1, &[0][..]), ("b", 2, &[0, 1]), ("c", 2, &[2])] {
        let root = dir.path().join(name);
        let records = [("id".into(), value(1)), ("id".into(), value(2))];
        partitions.iter().for_each(|partition| write(&root, *partition, &[&records]));
        let meta = format!("version=1\nnode.id={node}\ncluster.id=AAAAAAAAAAAAAAAAAAAAAQ\n");
        fs::write(root.join("meta.properties"), meta).unwrap();
    }
    let found = profile(dir.path(), &format!("a b c --format=json --now={}", NOW + HOUR)).expect(0).json();
    let brokers = &found["kafka"]["brokers"];
    assert_eq!([column(brokers, "broker"), column(brokers, "ids")], [json!([2, 1]), json!([3, 1])]);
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
        [("old", &gzip[..]), ("new", new.as_bytes()), ("cut", &gzip[..99]), ("none", b"\xff\n")]
    {
        fs::write(dir.path().join(name), bytes).unwrap();
    }
    let all = "--broker-log=new --broker-log=old --broker-log=new --format=json --out=out";
    let windows = &profile(dir.path(), all).expect(0).json()["observedWindows"];
    assert_eq!(column(windows, "start"), json!(["2026-11-30 19:32:13.612", "2026-11-30 19:43:30.476"]));
    assert_eq!(
        [column(windows, "seconds"), column(windows, "ids")],
        [json!([0.042, 0.029]), json!([51, 52])]
    );
    assert_eq!(column(&windows[0]["partitions"], "seconds"), json!([0.036, 0.004]));
    assert!(fs::read_to_string(dir.path().join("out/report.html")).unwrap().contains("window was 42 ms"));
    profile(dir.path(), "--broker-log=old --max-window=42ms").expect(0);
    profile(dir.path(), "--broker-log=old --max-window=41ms").expect(1);
    for (name, error) in
        [("cut", "cannot read cut"), ("absent", "cannot read absent"), ("none", "Finished loading")]
    {
        assert!(profile(dir.path(), &format!("--broker-log={name}")).expect(3).stderr.contains(error));
    }
    let error = "ERROR [Transaction State Manager 1]: Error loading transactions from transaction log \
                 __transaction_state-0\njava.lang.OutOfMemoryError: Java heap space\n";
    fs::write(dir.path().join("failed"), format!("{error}{new}")).unwrap();
    let found = profile(dir.path(), "--broker-log=failed --format=json").expect(0).json();
    assert_eq!(column(&found["observedWindows"][0]["partitions"], "failed"), json!([true, false]));
    assert_eq!(found["verdict"]["level"], "warning");
    profile(dir.path(), "--broker-log=/dev/zero").expect(3);
    profile(dir.path(), "--max-window=1s").expect(2);
}

#[test]
fn calibration_reproduces_the_last_observed_window() {
    let (dir, mut log) = (tempfile::tempdir().unwrap(), String::new());
    for (ms, partition) in [90, 30].into_iter().flat_map(|ms| (0..20).map(move |partition| (ms, partition))) {
        write(dir.path(), partition, &[&commits(4, 4)]);
        log += &format!(
            "Finished loading 4 transaction metadata from __transaction_state-{partition} in {} milliseconds, \
             of which {} milliseconds was spent in the scheduler.\n",
            ms * (partition + 1),
            ms * partition
        );
    }
    fs::write(dir.path().join("server.log"), log).unwrap();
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

#[test]
fn the_report_fits_narrow_and_wide_browsers() {
    let dir = tempfile::tempdir().unwrap();
    let [long, wide] = ["long", "WOMB"].map(|word| word.repeat(500));
    let ids = ["</text></svg><script>x</script>".into(), "\"><img src=x>".into(), long, wide];
    write(&dir.path().join("logs"), 0, &[&commits(1200, 1200), &ids.map(|id| (id, value(1)))]);
    profile(dir.path(), "logs --max-window=1ms --out=out").expect(1);
    let html = fs::read_to_string(dir.path().join("out/report.html")).unwrap();
    let parts = ["load window is", "Causes", "Load timeline", "Live and superseded", "Id groups", "by age"];
    assert!(parts.map(|part| html.find(part).expect(part)).is_sorted());
    assert!(html.contains("&lt;script&gt;") && !html.contains("<script") && !html.contains("<img"));

    if let Err(error) = Command::new("chromium").arg("--version").output() {
        let required = env::var("REDRIVE_REQUIRE").unwrap_or_default();
        assert!(!required.split(',').any(|name| name == "browser"), "cannot run chromium: {error}");
        return writeln!(io::stderr(), "skipped: cannot run chromium: {error}").unwrap();
    }
    let html = html.replace('&', "&amp;").replace('"', "&quot;");
    let frame = |width| format!("<iframe width={width} onload=\"{MEASURE}\" srcdoc=\"{html}\"></iframe>");
    let page = dir.path().join("frames.html");
    fs::write(&page, format!("<meta charset=utf-8>{}", [360, 760, 1400].map(frame).concat())).unwrap();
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
