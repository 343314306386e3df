//! `probe` on mock brokers: which events count as a window, how each format shows it, and when the gate opens.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::Duration;

use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
use kafka_protocol::messages::ApiKey::{ApiVersions, DescribeTransactions, Metadata, SaslAuthenticate};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::mock::Mock;
use super::protocol::{
    COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NO_ERROR, NO_LEADER, NOT_COORDINATOR,
};
use super::session::{Background, Session, jaas};

/// Longer than the second for which a broker may be silent.
const LONG_MS: u16 = 1300;
const PROBE: &str = "probe @ --interval 10ms --format json";
const GATE: &str = "probe @ --interval 10ms --stable-for 50ms --wait-for";

/// Leaves out NO_RESPONSE, which a loaded machine can add anywhere.
fn causes(window: &Value) -> Vec<&str> {
    let phases = window["phases"].as_array().unwrap().iter();
    let mut causes: Vec<_> = phases
        .map(|phase| phase["cause"].as_str().unwrap())
        .filter(|cause| *cause != "NO_RESPONSE")
        .collect();
    causes.dedup();
    causes
}

#[test]
fn a_failover_is_one_window_in_every_format() {
    let (mock, session) = Mock::start();
    mock.state().cluster_id = "<script>";
    let mut probe = session.spawn("probe @ --interval 10ms --out report --max-window 5ms");
    probe.wait_for("probing 2 partitions");
    mock.wait_for_requests(0, DescribeTransactions);

    // Broker 0 fails, and broker 1 goes through each phase of a takeover.
    mock.state().down = Some(0);
    mock.wait_for_requests(0, ApiVersions);
    for error in [COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR, COORDINATOR_LOAD_IN_PROGRESS, NO_ERROR] {
        mock.state().transaction_log[0].error = error;
        mock.state().transaction_log[0].elect(1);
        mock.wait_for_requests(1, DescribeTransactions);
        mock.wait_for_requests(1, DescribeTransactions);
    }
    probe.wait_for("broker 0 → 1: DISCONNECTED");
    let run = probe.stop(Signal::SIGINT).expect(1);

    let cluster = format!("<script> at {}", session.bootstrap);
    assert!(run.text().contains("the longest lasted") && run.text().contains(&cluster));
    assert!(session.read("report/probe.hlog").contains(&cluster));
    let metrics = session.read("report/probe.prom");
    assert!(metrics.contains("# TYPE redrive_probe_windows_total counter\n"));

    let json: Value = serde_json::from_str(&session.read("report/probe.json")).unwrap();
    let windows: Vec<_> =
        json["windows"].as_array().unwrap().iter().filter(|window| !causes(window).is_empty()).collect();
    let [window] = windows[..] else { panic!("{json}") };
    assert_eq!([&json["clusterId"], &json["bootstrapServer"]], ["<script>", &session.bootstrap]);
    let loading = "COORDINATOR_LOAD_IN_PROGRESS";
    assert_eq!(causes(window), ["DISCONNECTED", "COORDINATOR_NOT_AVAILABLE", "NOT_COORDINATOR", loading]);

    // The metrics and the histogram have the same load time as the JSON.
    let ms = json["partitions"][0]["unavailableMs"][loading].as_f64().unwrap();
    let sample = format!(
        "redrive_probe_unavailable_seconds_total{{cluster_id=\"<script>\",topic=\"__transaction_state\",partition=\"0\",cause=\"{loading}\"}} {}\n",
        ms / 1000.0
    );
    assert!(ms > 0.0 && metrics.contains(&sample));
    let histograms = session.read("report/probe.hlog");
    let max = IntervalLogIterator::new(histograms.as_bytes()).find_map(|entry| match entry.unwrap() {
        LogEntry::Interval(interval) if interval.tag()?.as_str() == loading => Some(interval.max()),
        _ => None,
    });
    assert!((max.unwrap() / ms - 1.0).abs() < 0.01, "{max:?} against {ms}");

    let html = session.read("report/report.html");
    assert!(html.contains("<svg") && html.contains("&lt;script&gt;") && !html.contains("<script>"));
    assert!(
        html.contains(&session.bootstrap) && html.contains("\nUnavailable\n") && html.contains("UTC, from")
    );
}

#[test]
fn a_frozen_broker_does_not_hide_its_successor() {
    let (mock, session) = Mock::start();
    session.configure(&["request.timeout.ms=600000"]);
    let mut probe = session.spawn("probe @ --interval 10ms --format ndjson");
    mock.wait_for_requests(0, DescribeTransactions);
    mock.state().frozen = Some(0);
    mock.wait_for_requests(1, Metadata);
    mock.state().transaction_log[0].elect(1);
    probe.wait_for(r#""fromBroker":0,"toBroker":1,"phases":[{"cause":"NO_RESPONSE""#);
    probe.stop(Signal::SIGTERM).expect(0);
}

#[test]
fn the_rate_is_bounded_while_a_partition_is_offline() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[0].elect(NO_LEADER);
    let json = session.run("probe @ --duration 300ms --format json").expect(0).json();

    // The default interval is 100 ms. The limit allows one more poll at each end.
    let polls = (json["endMs"].as_u64().unwrap() - json["startMs"].as_u64().unwrap()) as usize / 100 + 2;
    assert!(mock.requests(1, Metadata) <= polls && mock.requests(1, DescribeTransactions) <= polls);
    let window = json["windows"].as_array().unwrap().iter().find(|window| window["partition"] == 0).unwrap();
    assert_eq!((causes(window), &window["toBroker"]), (vec!["COORDINATOR_NOT_AVAILABLE"], &Value::Null));

    let metrics = session.run("probe @ --duration 0s --format openmetrics").expect(0);
    metrics.prints("available{cluster_id=\"mock\",topic=\"__transaction_state\",partition=\"0\"} 0\n");
    assert!(metrics.text().ends_with("# EOF\n"));
    metrics.prints("# TYPE redrive_probe_windows counter\n");
    session.says("probe @ --interval 1ms", 2, "at least 10ms");
}

#[test]
fn a_probe_without_any_answer_fails() {
    let (mock, session) = Mock::start();
    session.says("probe @ --id-prefix other-", 3, "DESCRIBE ACL");
    mock.state().transaction_log[0].elect(1);
    mock.state().down = Some(1);
    session.says("probe @ --timeout 100ms", 3, "advertised.listeners");
}

struct Totals {
    windows: usize,
    /// The time for which partition 0 was not observed.
    unobserved_ms: u64,
}

fn stop_and_count(probe: Background) -> Totals {
    let json = probe.stop(Signal::SIGINT).expect(0).json();
    Totals {
        windows: json["windows"].as_array().unwrap().len(),
        unobserved_ms: json["partitions"][0]["unobservedMs"].as_u64().unwrap(),
    }
}

fn start_probing(session: &Session, line: &str) -> Background {
    let mut probe = session.spawn(line);
    probe.wait_for("probing 2 partitions");
    probe
}

#[test]
fn throttling_is_unobserved_time_and_hides_no_lasting_outage() {
    let (mock, session) = Mock::start();
    mock.state().throttle_ms = Some((DescribeTransactions, LONG_MS));
    let mut probe = start_probing(&session, PROBE);
    probe.wait_for("broker 0 throttles the probe");
    mock.state().transaction_log[1].error = COORDINATOR_LOAD_IN_PROGRESS;
    mock.wait_for_requests(1, DescribeTransactions);

    let json = probe.stop(Signal::SIGINT).expect(0).json();
    let [window] = &json["windows"].as_array().unwrap()[..] else { panic!("{json}") };
    assert_eq!((causes(window), &window["partition"]), (vec!["COORDINATOR_LOAD_IN_PROGRESS"], &1.into()));
    assert!(json["partitions"][0]["unobservedMs"].as_u64().unwrap() > 1000, "{json}");
}

#[test]
fn a_throttled_metadata_response_opens_no_window() {
    let (mock, session) = Mock::start();
    mock.state().throttle_ms = Some((Metadata, LONG_MS));
    assert_eq!(stop_and_count(start_probing(&session, PROBE)).windows, 0);
}

#[test]
fn slow_handshakes_and_reauthentication_open_no_window() {
    let (mock, session) = Mock::start();
    mock.state().credentials = b"\0alice\0hunter2";
    mock.state().session_lifetime_ms = 4000;
    session.configure(&["security.protocol=SASL_PLAINTEXT", &jaas("PLAIN", "alice", "hunter2")]);
    mock.state().delay_ms = Some((SaslAuthenticate, LONG_MS));

    let probe = session.spawn(PROBE);
    mock.wait_for_requests(1, SaslAuthenticate);
    mock.wait_for_requests(1, DescribeTransactions);
    assert_eq!(stop_and_count(probe).windows, 0);
}

#[test]
fn a_handshake_that_times_out_is_a_window_from_its_start() {
    let (mock, session) = Mock::start();
    mock.state().frozen = Some(1);
    session.configure(&["request.timeout.ms=1200"]);
    let json = session.run("probe @ --duration 0s --max-window 1s --format json").expect(1).json();
    assert_eq!(
        (causes(&json["windows"][0]), &json["windows"][0]["partition"]),
        (vec!["DISCONNECTED"], &1.into())
    );
}

#[test]
fn a_connection_closed_while_idle_opens_no_window() {
    let (mock, session) = Mock::start();
    mock.state().closes_after = Some(DescribeTransactions);
    let probe = start_probing(&session, PROBE);
    mock.wait_for_requests(0, ApiVersions);
    assert_eq!(stop_and_count(probe).windows, 0);
}

#[test]
fn a_pause_during_a_request_opens_no_window() {
    let (mock, session) = Mock::start();
    session.configure(&["request.timeout.ms=1200"]);
    mock.state().delay_ms = Some((DescribeTransactions, 200));
    let probe = start_probing(&session, PROBE);
    mock.wait_for_requests(0, DescribeTransactions);

    probe.signal(Signal::SIGSTOP);
    sleep(Duration::from_millis(LONG_MS.into()));
    probe.signal(Signal::SIGCONT);
    mock.wait_for_requests(0, DescribeTransactions);

    let Totals { windows, unobserved_ms } = stop_and_count(probe);
    assert!(windows == 0 && unobserved_ms > 1000, "{windows} windows, {unobserved_ms} ms");
}

#[test]
fn a_slow_response_is_a_window() {
    let (mock, session) = Mock::start();
    mock.state().delay_ms = Some((DescribeTransactions, LONG_MS));
    let mut probe = session.spawn("probe @ --max-window 1s --format ndjson");
    probe.wait_for(r#""toBroker":0,"phases":[{"cause":"NO_RESPONSE""#);
    assert_eq!(probe.stop(Signal::SIGINT).expect(1).lines()[0]["clusterId"], "mock");
}

#[test]
fn metrics_are_served_on_loopback_despite_slow_and_large_requests() {
    let (mock, session) = Mock::start();
    mock.state().cluster_id = "a\"b";
    mock.state().transaction_log[1].error = COORDINATOR_LOAD_IN_PROGRESS;
    let probe = start_probing(&session, "probe @ --metrics-listen 0");
    let stderr = session.read("probe.err");
    let address = stderr.split_once("http://").unwrap().1.split_once('/').unwrap().0;
    assert!(address.starts_with("127.0.0.1:"), "{stderr}");
    let ask = |request: &str| {
        let mut stream = TcpStream::connect(address).unwrap();
        let mut response = String::new();
        // A refused request may reset the connection.
        let _ = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response));
        response
    };

    // Idle connections and an oversized request must not keep a scrape from being answered.
    let mut idle: Vec<_> = (0..40).map(|_| TcpStream::connect(address).unwrap()).collect();
    assert_eq!(ask(&format!("GET /metrics HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(1 << 20))), "");
    assert!(ask("GET / HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 404"));
    let response = ask("GET /metrics HTTP/1.1\r\nHost: probe\r\n\r\n");
    for line in [
        "HTTP/1.1 200 OK",
        "# TYPE redrive_probe_unavailable_seconds_total counter",
        r#"redrive_probe_available{cluster_id="a\"b",topic="__transaction_state",partition="1"} 0"#,
        &format!(
            r#"redrive_probe_cluster_info{{cluster_id="a\"b",bootstrap_server="{}"}} 1"#,
            session.bootstrap
        ),
    ] {
        assert!(response.lines().any(|found| found == line), "no {line} in {response}");
    }
    // The probe closes an idle connection.
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0);

    session.says(&format!("probe @ --metrics-listen {address}"), 3, "choose another --metrics-listen");
    session.says("probe @ --metrics-listen everywhere", 2, "like 9464");
    probe.stop(Signal::SIGTERM).expect(0);
}

#[test]
fn the_gate_opens_after_the_load_the_isr_and_the_failback() {
    let (mock, session) = Mock::start();
    mock.state().settings.push(("min.insync.replicas", "1"));
    mock.state().transaction_log[1].elect(0);
    mock.state().transaction_log[1].error = COORDINATOR_LOAD_IN_PROGRESS;
    mock.state().down = Some(1);
    mock.state().lagging = Some(1);
    let mut gate = session.spawn(&format!("{GATE} balanced"));
    gate.wait_for(
        "waiting: no coordinator for 1 partition, such as partition __transaction_state-1 (COORDINATOR_LOAD_IN_PROGRESS)",
    );

    mock.state().transaction_log[1].error = NO_ERROR;
    gate.wait_for("waiting: broker 1 does not answer");
    session.says(&format!("{GATE} serving"), 0, "ready: every transaction coordinator answers; failback");

    mock.state().down = None;
    gate.wait_for("waiting: broker 1 is not in the ISR of 2 partitions");

    mock.state().lagging = None;
    gate.wait_for("waiting: failback is pending for 1 partition; run kafka-leader-election.sh");
    session.says(&format!("{GATE} in-sync"), 0, "in sync; failback is pending for 1 partition");

    mock.state().transaction_log[1].elect(1);
    // The mock denies DescribeLogDirs.
    let ready = "in sync; no failback is pending (the other coordinator was not checked); the sizes of other replicas \
                 were not checked";
    let run = gate.finish();
    let stderr = &run.expect(0).stderr;
    assert!(stderr.contains(ready), "{stderr}");
}

#[test]
fn a_closed_gate_never_exits_with_0() {
    let (mock, session) = Mock::start();
    session.says("probe @ --wait-for serving --timeout 1s", 1, "not ready after 1 s (--timeout)");

    mock.state().lagging = Some(0);
    let gate = start_probing(&session, &format!("{GATE} in-sync"));
    gate.stop(Signal::SIGTERM).expect(130);

    session.says(&format!("{GATE} serving --duration 1s"), 2, "cannot be used with");
    session.says("probe @ --stable-for 1s", 2, "--wait-for");
    mock.state().down = Some(0);
    session.says(&format!("{GATE} serving --timeout 0s"), 3, "closed the connection");
}

#[test]
fn the_gate_waits_for_its_bootstrap_server() {
    let (mock, session) = Mock::start();
    mock.state().down = Some(0);
    let mut gate = session.spawn(&format!("{GATE} balanced"));
    gate.wait_for("still retrying");
    mock.state().down = None;
    gate.finish().expect(0);
}

#[test]
fn an_election_without_a_window_restarts_the_stable_period() {
    let (mock, session) = Mock::start();
    let gate = start_probing(&session, "probe @ --wait-for serving --stable-for 1s --format json");
    for _ in 0..2 {
        mock.wait_for_requests(0, DescribeTransactions);
    }

    let elected_ms = redrive_tools::text::now_ms();
    mock.state().transaction_log[0].elect(0);
    assert!(gate.finish().expect(0).json()["endMs"].as_i64().unwrap() >= elected_ms + 990);
}
