//! The metrics of `profile`, and the rules and dashboard in `tools/monitoring`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use redrive_kafka::{Process, free_port, output};
use redrive_tests::logs::TransactionValue;
use serde_json::{Value, json};

use super::mock::Mock;
use super::protocol::{COORDINATOR_LOAD_IN_PROGRESS, NO_ERROR};
use super::session::Session;
use crate::common::{COMPLETE_COMMIT, ONGOING, batches, edit_file, value, wait_for, write_log};

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/monitoring");

/// The value of the only sample of a profile's metric.
fn sample(session: &Session, name: &str) -> Option<f64> {
    let start = format!("redrive_profile_{name}{{cluster_id=\"\",topic=\"__transaction_state\"}} ");
    session.read("kafka.prom").lines().find_map(|line| line.strip_prefix(&start)?.parse().ok())
}

#[test]
fn a_profile_replaces_its_metrics_file_unless_it_fails() {
    let session = Session::without_cluster();
    let open = |start_timestamp_ms| Some(TransactionValue { start_timestamp_ms, ..value(ONGOING) });
    let records = [
        (&b"old"[..], open(1_700_000_000_000)),
        (b"new", open(1_700_000_060_000)),
        (b"idle", Some(value(COMPLETE_COMMIT))),
    ];
    let segment = write_log(&session.path("logs"), 0, &batches(&records));

    let profile = "profile logs --metrics-file kafka.prom --now 1700000090500 --runs 0 --format json";
    let json = session.run(&format!("{profile} --max-window 0s")).expect(1).json();
    let is_close =
        |name, expected: &Value| (sample(&session, name).unwrap() - expected.as_f64().unwrap()).abs() < 1e-9;
    assert!(is_close("window_seconds", &json["kafka"]["seconds"]));
    assert!(is_close("window_high_seconds", &json["kafka"]["highSeconds"]));
    assert_eq!(sample(&session, "oldest_open_transaction_age_seconds"), Some(90.5));
    assert_eq!(sample(&session, "log_bytes"), Some(fs::metadata(&segment).unwrap().len() as f64));
    assert_eq!(sample(&session, "max_window_seconds"), Some(0.0));
    assert_eq!(sample(&session, "estimate_valid"), Some(1.0));
    assert!(sample(&session, "timestamp_seconds").unwrap() > 1.75e9, "--now does not set it");

    // A flipped bit in the first batch of another partition.
    let other = write_log(&session.path("logs"), 1, &batches(&records));
    edit_file(other, |bytes| bytes[70] ^= 1);
    session.run(profile).expect(1);
    assert_eq!(sample(&session, "estimate_valid"), Some(0.0));
    assert_eq!(sample(&session, "max_window_seconds"), None);

    let before = session.read("kafka.prom");
    session.run("profile absent --metrics-file kafka.prom").expect(3);
    session.says("profile --broker-log kafka.prom --metrics-file kafka.prom", 2, "needs a log directory");
    assert_eq!(session.read("kafka.prom"), before);
    session.says("profile logs --metrics-file logs/meta.properties", 2, "must end in .prom");
    session.says("profile logs --metrics-file absent/kafka.prom", 2, "directory does not exist");
}

fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
    words.filter(|word| word.starts_with("redrive_p")).collect()
}

#[test]
fn the_rules_and_the_dashboard_use_exactly_the_exported_metrics() {
    let (_mock, session) = Mock::start();
    session.run("probe @ --duration 0s --out report").expect(0);
    session.run("profile @ --metrics-file kafka.prom").expect(0);
    let exported = session.read("report/probe.prom") + &session.read("kafka.prom");
    let used =
        ["alerts.yml", "dashboard.json"].map(|name| fs::read_to_string(format!("{DIR}/{name}")).unwrap());
    assert_eq!(metric_names(&used.concat()), metric_names(&exported));
}

#[test]
fn the_files_of_two_clusters_share_no_series() {
    let [first, second] = ["first", "second"].map(|cluster_id| {
        let (mock, session) = Mock::start();
        mock.state().cluster_id = cluster_id;
        session.run("probe @ --duration 0s --out report").expect(0);
        let text = session.read("report/probe.prom");
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        samples.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()).collect::<BTreeSet<_>>()
    });
    assert!(first.len() > 10);
    assert_eq!(first.intersection(&second).next(), None);
}

struct Prometheus {
    port: u16,
    _process: Process,
}

impl Prometheus {
    /// Returns the `data` of an API response, or null while the server starts.
    fn get(&self, path: &str) -> Value {
        let Ok(mut stream) = TcpStream::connect(("127.0.0.1", self.port)) else { return Value::Null };
        write!(stream, "GET /api/v1/{path} HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let body = response.split_once("\r\n\r\n").unwrap().1;
        let json: Value = serde_json::from_str(body).unwrap_or_default();
        assert!(json["error"].is_null(), "{json}");
        json["data"].clone()
    }

    fn has_result(&self, query: &str) -> bool {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        self.get(&format!("query?query={encoded}"))["result"]
            .as_array()
            .is_some_and(|series| !series.is_empty())
    }

    /// The names of the pending and firing alerts.
    fn alerts(&self) -> BTreeSet<String> {
        let alerts = self.get("alerts")["alerts"].as_array().cloned().unwrap_or_default();
        alerts.iter().map(|alert| alert["labels"]["alertname"].as_str().unwrap().to_owned()).collect()
    }
}

fn spawn(session: &Session, line: &str) -> Process {
    let (program, args) = line.split_once(' ').unwrap();
    let mut command = Command::new(program);
    command.args(args.split_whitespace()).current_dir(session.path(""));
    let log = File::create(session.path(&format!("{program}.log"))).unwrap();
    Process(command.stderr(log).spawn().unwrap_or_else(|error| panic!("cannot run {program}: {error}")))
}

#[test]
#[ignore = "needs Prometheus and node_exporter; run by .ci/deep monitoring"]
fn prometheus_scrapes_both_commands_raises_alerts_and_answers_the_dashboard() {
    let (mock, session) = Mock::start();
    let [probe_port, exporter_port, port] = [(); 3].map(|()| free_port().unwrap());
    let _probe = session.spawn(&format!("probe @ --metrics-listen {probe_port} --out report"));
    session.run("profile @ --metrics-file kafka.prom --max-window 1h").expect(0);

    // Prometheus scrapes the probe directly, and the profile's file through node_exporter.
    let targets = [probe_port, exporter_port].map(|port| format!("127.0.0.1:{port}"));
    // The test cannot wait for the minute that an outage must last.
    let rules = fs::read_to_string(format!("{DIR}/alerts.yml")).unwrap();
    session.write("alerts.yml", rules.replace("offset 1m", "offset 3s").replace("[1m]", "[3s]"));
    let config = json!({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "redrive", "static_configs": [{"targets": targets}]}],
    });
    session.write("prometheus.yml", config.to_string());

    let _exporter = spawn(
        &session,
        &format!(
            "prometheus-node-exporter --web.listen-address={} --collector.disable-defaults --collector.textfile \
             --collector.textfile.directory=.",
            targets[1]
        ),
    );
    let server = format!(
        "prometheus --config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address=127.0.0.1:{port}"
    );
    let prometheus = Prometheus { port, _process: spawn(&session, &server) };

    // On a healthy cluster, every panel has data and no alert is raised.
    let dashboard: Value =
        serde_json::from_slice(&fs::read(format!("{DIR}/dashboard.json")).unwrap()).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries: Vec<_> = targets.map(|target| target["expr"].as_str().unwrap()).collect();
    assert!(queries.len() >= 10);
    for query in queries {
        let query =
            query.replace("$probe", ".+").replace("$cluster", "mock").replace("$__rate_interval", "1m");
        wait_for(&query, || prometheus.has_result(&query));
    }

    assert!(prometheus.has_result("node_textfile_scrape_error == 0"));
    let is_healthy =
        |group: &Value| group["rules"].as_array().unwrap().iter().all(|rule| rule["health"] == "ok");
    wait_for("all rules", || prometheus.get("rules")["groups"].as_array().unwrap().iter().all(is_healthy));
    assert_eq!(prometheus.alerts(), BTreeSet::new());

    // The mock's records are years old.
    mock.state().transaction_log[0].append("open", Some(ONGOING));
    session.run("profile @ --metrics-file kafka.prom --max-window 0s").expect(1);
    mock.state().transaction_log[1].error = COORDINATOR_LOAD_IN_PROGRESS;
    let expected =
        ["RedriveCoordinatorUnavailable", "RedriveLoadWindowTooLong", "RedriveTransactionOpenTooLong"];
    wait_for("three alerts", || prometheus.alerts() == expected.map(str::to_owned).into());

    mock.state().transaction_log[1].error = NO_ERROR;
    wait_for("the end of the outage", || !prometheus.alerts().contains(expected[0]));

    wait_for("the probe's file", || session.path("report/probe.prom").exists());
    for file in ["kafka.prom", "report/probe.prom"] {
        let mut lint = Command::new("sh");
        output(lint.arg("-c").arg(format!("promtool check metrics <{file}")).current_dir(session.path("")))
            .unwrap();
    }
}
