//! Windows and their output formats.

use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
use kafka_protocol::messages::ApiKey::{ApiVersions, DescribeTransactions, Metadata};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::mock::Mock;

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
    mock.wait_for(0, DescribeTransactions);
    mock.state().down = Some(0);
    mock.wait_for(0, ApiVersions);
    for error in [15, 16, 14, 0] {
        mock.state().partitions[0].error = error;
        mock.state().partitions[0].elect(1);
        mock.wait_for(1, DescribeTransactions);
        mock.wait_for(1, DescribeTransactions);
    }
    probe.wait_for("broker 0 → 1: DISCONNECTED");
    assert!(probe.stop(Signal::SIGINT).expect(1).text().contains("the longest lasted"));

    let json: Value = serde_json::from_str(&session.read("report/probe.json")).unwrap();
    let windows: Vec<_> =
        json["windows"].as_array().unwrap().iter().filter(|window| !causes(window).is_empty()).collect();
    let [window] = windows[..] else { panic!("{json}") };
    let loading = "COORDINATOR_LOAD_IN_PROGRESS";
    assert_eq!(causes(window), ["DISCONNECTED", "COORDINATOR_NOT_AVAILABLE", "NOT_COORDINATOR", loading]);
    let ms = json["partitions"][0]["unavailableMs"][loading].as_f64().unwrap();
    let sample = format!(
        "redrive_probe_unavailable_seconds_total{{partition=\"0\",cause=\"{loading}\"}} {}\n",
        ms / 1000.0
    );
    assert!(ms > 0.0 && session.read("report/probe.prom").contains(&sample));
    let max =
        IntervalLogIterator::new(session.read("report/probe.hlog").as_bytes()).find_map(|entry| match entry
            .unwrap()
        {
            LogEntry::Interval(interval) if interval.tag()?.as_str() == loading => Some(interval.max()),
            _ => None,
        });
    assert!((max.unwrap() / ms - 1.0).abs() < 0.01, "{max:?} against {ms}");
    let html = session.read("report/report.html");
    assert!(html.contains("<svg") && html.contains("&lt;script&gt;") && !html.contains("<script>"));
}

#[test]
fn a_frozen_broker_does_not_hide_its_successor() {
    let (mock, session) = Mock::start();
    session.configure(&["request.timeout.ms=600000"]);
    let mut probe = session.spawn("probe @ --interval 10ms --format ndjson");
    mock.wait_for(0, DescribeTransactions);
    mock.state().frozen = Some(0);
    mock.wait_for(1, Metadata);
    mock.state().partitions[0].elect(1);
    probe.wait_for(r#""fromBroker":0,"toBroker":1,"phases":[{"cause":"NO_RESPONSE""#);
    probe.stop(Signal::SIGTERM).expect(0);
}

#[test]
fn the_rate_is_bounded_while_a_partition_is_offline() {
    let (mock, session) = Mock::start();
    mock.state().partitions[0].elect(-1);
    let json = session.run("probe @ --duration 300ms --format json").expect(0).json();
    let polls = (json["endMs"].as_u64().unwrap() - json["startMs"].as_u64().unwrap()) as usize / 100 + 2;
    assert!(mock.requests(1, Metadata) <= polls && mock.requests(1, DescribeTransactions) <= polls);
    let window = json["windows"].as_array().unwrap().iter().find(|window| window["partition"] == 0).unwrap();
    assert_eq!((causes(window), &window["toBroker"]), (vec!["COORDINATOR_NOT_AVAILABLE"], &Value::Null));
    let metrics = session.run("probe @ --duration 0s --format openmetrics").expect(0);
    assert!(metrics.text().contains("available{partition=\"0\"} 0\n") && metrics.text().ends_with("# EOF\n"));
    session.says("probe @ --interval 1ms", 2, "at least 10ms");
}

#[test]
fn a_probe_that_sees_nothing_fails() {
    let (mock, session) = Mock::start();
    session.says("probe @ --id-prefix other-", 3, "DESCRIBE ACL");
    mock.state().partitions[0].elect(1);
    mock.state().down = Some(1);
    session.says("probe @ --timeout 100ms", 3, "advertised.listeners");
}
