//! `redrive profile --broker-log` on a log service's exports: the windows are those of the file, or the export is refused.

use redrive_tests::logs::Rng;
use serde_json::{Value, json};

use crate::common::{Run, write_file};
use crate::profile_kafka::profile;

/// 2026-11-30 19:00:00 UTC. The broker's own time zone is one hour ahead.
const START_MS: u64 = 1_796_065_200_000;

/// A line of the broker.
#[derive(Clone)]
struct Line {
    /// After [`START_MS`].
    ms: u64,
    message: String,
}

impl Line {
    fn clock(&self, hour: u64) -> String {
        format!("{hour}:{:02}:{:02}", self.ms / 60_000, self.ms / 1000 % 60)
    }

    /// As the broker wrote it.
    fn text(&self) -> String {
        format!("[2026-11-30 {},{:03}] INFO {} (kafka)", self.clock(20), self.ms % 1000, self.message)
    }

    fn unix_ms(&self) -> u64 {
        START_MS + self.ms
    }

    fn iso(&self) -> String {
        format!("2026-11-30T{}.{:03}Z", self.clock(19), self.ms % 1000)
    }
}

/// Both coordinators load three partitions in 45 s and in 9 s. Later the process crashes 7 s into a load, and restarts.
fn broker_log() -> Vec<Line> {
    let mut lines = Vec::new();
    let mut log = |ms, message: String| lines.push(Line { ms, message });
    let elected = "[TransactionCoordinator id=1] Elected as the txn coordinator for partition";
    let manager = "[Transaction State Manager 1]:";
    for partition in 0..3 {
        let source = format!("transaction metadata from __transaction_state-{partition}");
        let wait = partition * 15_000;
        let end = wait + 15_000;
        let times =
            format!("in {end} milliseconds, of which {wait} milliseconds was spent in the scheduler.");
        log(0, format!("{elected} {partition} at epoch 2"));
        log(wait, format!("{manager} Loading {source} at epoch 2"));
        log(end, format!("{manager} Finished loading 9 {source} {times}"));
        log(end, format!("{manager} Completed loading {source} for coordinator epoch 2"));

        let source = format!("loading of metadata from __consumer_offsets-{partition} with epoch 2");
        let wait = partition * 3000;
        let end = wait + 3000;
        let times = format!(
            "in {end}ms where {wait}ms was spent in the scheduler. Loaded 5 records which total to 9 bytes."
        );
        log(0, format!("[GroupCoordinator id=1] Scheduling {source}"));
        log(end, format!("[GroupCoordinator id=1] Finished {source} {times}"));
    }
    log(100_000, format!("{elected} 0 at epoch 4"));
    log(107_000, "[BrokerLifecycleManager id=1] Unable to send a \"heartbeat\", retrying.".to_owned());
    log(300_000, "Registered `kafka:type=kafka.Log4jController` MBean".to_owned());
    log(310_000, "[TransactionCoordinator id=1] Starting up.".to_owned());
    lines.sort_by_key(|line| line.ms);
    lines
}

fn run(export: &str) -> Run {
    let dir = tempfile::tempdir().unwrap();
    write_file(dir.path().join("export"), export);
    profile(dir.path(), "--broker-log=export --format=json")
}

/// Both coordinators' windows, without their start, which is in the time zone of the export.
fn windows(export: &str) -> Value {
    let report = run(export).expect(0).json();
    let mut windows = Vec::new();
    for part in [&report, &report["consumerOffsets"]] {
        assert_eq!(part["unparsedLines"], 0);
        let observed = part["observedWindows"].as_array().unwrap();
        windows.extend(
            observed.iter().map(|window| json!([window["seconds"], window["broker"], window["partitions"]])),
        );
    }
    windows.into()
}

/// A JSON array with one record for each line.
fn each(lines: &[Line], record: impl Fn(&Line) -> Value) -> Value {
    lines.iter().map(record).collect()
}

/// A text with a header, and one row for each line.
fn rows(header: &str, lines: &[Line], row: impl Fn(&Line) -> String) -> String {
    lines.iter().fold(header.to_owned(), |text, line| text + &row(line) + "\n")
}

fn quoted(field: &str) -> String {
    format!("\"{}\"", field.replace('"', "\"\""))
}

/// A line with its own time, or a bare message.
type Content = fn(&Line) -> String;

/// The same lines in each format.
fn exports(lines: &[Line], content: Content) -> Vec<(&'static str, String)> {
    let events = each(
        lines,
        |line| json!({"message": content(line), "timestamp": line.unix_ms(), "ingestionTime": 1_796_070_000_000_u64}),
    );
    let insights = each(
        lines,
        |line| json!([{"field": "@timestamp", "value": line.iso().replace('T', " ")}, {"field": "@message", "value": content(line)}]),
    );
    let loki = each(lines, |line| json!([format!("{}000000", line.unix_ms()), content(line)]));
    let loki_json = each(lines, |line| {
        json!(["1796070000000000000", json!({"ts": line.iso(), "msg": content(line)}).to_string()])
    });
    let hits = each(lines, |line| {
        let source =
            json!({"@timestamp": line.iso(), "message": line.message, "event": {"original": content(line)}});
        let highlight = json!({"message": [line.message.replace("loading", "<em>loading</em>")]});
        json!({"_source": source, "highlight": highlight, "sort": [line.unix_ms()]})
    });
    let fields =
        each(lines, |line| json!({"fields": {"message": [content(line)], "@timestamp": [line.iso()]}}));
    let kibana_time = |line: &Line| format!("\"Nov 30, 2026 @ {}.{:03}\"", line.clock(19), line.ms % 1000);

    vec![
        ("CloudWatch", format!("{:#}", json!({"events": events, "searchedLogStreams": []}))),
        ("CloudWatch on one line", json!({"events": events}).to_string()),
        ("an escaped equals sign", events.to_string().replace('=', r"\u003d")),
        (
            "Logs Insights",
            format!(
                "{:#}",
                json!({"results": insights, "statistics": {"recordsMatched": lines.len() as f64}})
            ),
        ),
        ("Loki", json!({"data": {"result": [{"stream": {"app": "kafka"}, "values": loki}]}}).to_string()),
        ("Loki with a JSON layout", json!({"data": {"result": [{"values": loki_json}]}}).to_string()),
        (
            "logcli",
            rows("", lines, |line| json!({"line": content(line), "timestamp": line.iso()}).to_string()),
        ),
        (
            "JSON lines with an unknown time field, and another date",
            rows("", lines, |line| {
                json!({"@t": line.iso(), "message": content(line), "pod": {"created": "2026-01-01T00:00:00Z"}}).to_string()
            }),
        ),
        (
            "CSV without quotes or its last columns",
            rows("Time,Line,Host,Pod\n", lines, |line| format!("{},{}", line.unix_ms(), content(line))),
        ),
        ("Elasticsearch", format!("{:#}", json!({"hits": {"total": {"value": lines.len()}, "hits": hits}}))),
        ("Elasticsearch's fields", json!({"hits": {"hits": fields}}).to_string()),
        (
            "CSV",
            rows("timestamp,message\n", lines, |line| {
                format!("{},{}", line.unix_ms(), quoted(&content(line)))
            }),
        ),
        (
            "CSV without quotes",
            rows("Time,Line\n", lines, |line| format!("{},{}", line.unix_ms(), content(line))),
        ),
        (
            "Kibana's CSV, with stack traces",
            rows("\u{feff}message;\"@timestamp\"\n", lines, |line| {
                format!("{};{}", quoted(&(content(line) + "\n\tat kafka.Log")), kibana_time(line))
            }),
        ),
    ]
}

fn plain(lines: &[Line]) -> String {
    rows("", lines, Line::text)
}

#[test]
fn every_export_in_any_order_gives_the_windows_of_the_file() {
    let oldest_first = broker_log();
    let expected = windows(&plain(&oldest_first));
    let seconds: Vec<_> = expected.as_array().unwrap().iter().map(|window| window[0].clone()).collect();
    assert_eq!(seconds, [45.0, 7.0, 9.0]);

    let newest_first: Vec<_> = oldest_first.iter().rev().cloned().collect();
    let mut ties_oldest_first = oldest_first.clone();
    ties_oldest_first.sort_by_key(|line| std::cmp::Reverse(line.ms));
    let mut shuffled = oldest_first.clone();
    let mut rng = Rng::new(1);
    for at in 1..shuffled.len() {
        shuffled.swap(at, rng.below(at as u64 + 1) as usize);
    }

    let bare: Content = |line| line.message.clone();
    let cases: [(&str, &[Line], Content); 5] = [
        ("oldest first", &oldest_first, Line::text),
        ("newest first", &newest_first, Line::text),
        ("newest first, without own times", &newest_first, bare),
        ("newest first, except within a millisecond", &ties_oldest_first, Line::text),
        ("by relevance, without own times", &shuffled, bare),
    ];
    for (order, lines, content) in cases {
        assert_eq!(windows(&plain(lines)), expected, "text, {order}");

        for (format, export) in exports(lines, content) {
            assert_eq!(windows(&export), expected, "{format}, {order}");
        }
    }
}

#[test]
fn text_between_json_lines_and_a_log_inside_one_string_are_read() {
    let lines = broker_log();
    let expected = windows(&plain(&lines));

    // Lines at even seconds start a JSON object that never ends. The others are plain text.
    let mixed = rows("{\n[\n", &lines, |line| match line.ms % 2000 {
        0 => format!("{{\"log\":\"{}", line.text().replace('"', "'")),
        _ => line.text(),
    });
    assert_eq!(windows(&mixed), expected);

    let filler = "a line of something else\n".repeat(50_000);
    assert_eq!(windows(&json!({"output": filler + &plain(&lines)}).to_string()), expected);
}

#[test]
fn several_messages_on_one_line_of_an_unknown_format_are_counted_as_unparsed() {
    let lines = broker_log();
    let finished = lines.iter().filter(|line| line.message.contains("Finished loading 9"));
    let export =
        plain(&lines) + &finished.map(|line| format!("<td>{}</td>", line.text())).collect::<String>();
    assert_eq!(run(&export).expect(0).json()["unparsedLines"], 1);
}

#[test]
fn an_export_that_is_partial_undated_or_nested_too_deeply_is_refused() {
    let lines = broker_log();
    let events = each(&lines, |line| json!({"message": line.text()}));
    let first_page = json!({"events": events, "nextToken": "abc"}).to_string();
    let whole = json!({"events": events}).to_string();
    let stream_page = |events: &Value, backward: &str| {
        json!({"events": events, "nextForwardToken": "f/2", "nextBackwardToken": backward}).to_string() + "\n"
    };

    let split_times = rows("", &lines, |line| {
        json!({"date": "2026-11-30", "time": line.clock(20), "message": line.message}).to_string()
    });

    for (export, reason) in [
        (first_page.clone(), "its last page has a nextToken"),
        (stream_page(&events, "b/1"), "lacks the empty page"),
        (stream_page(&events, "b/1") + &stream_page(&events, "b/1"), "lacks the empty page"),
        (split_times, "the time of some cannot be parsed"),
        (
            json!({"hits": {"total": {"value": 500}, "hits": events}}).to_string(),
            "it has 22 of the 500 results",
        ),
        (
            json!({"results": events, "statistics": {"recordsMatched": 23.0}}).to_string(),
            "it has 22 of the 23 results",
        ),
        (whole[..=whole.rfind("},").unwrap()].to_owned(), "it ends early"),
        (whole[..whole.rfind("Starting").unwrap()].to_owned() + "\n", "it ends early"),
        (events.to_string().replace("}]", "},"), "it ends early"),
        (json!({"timed_out": true, "hits": {"hits": events}}).to_string(), "has timed out"),
        (json!({"_shards": {"failed": 3}, "hits": {"hits": events}}).to_string(), "failed on some shards"),
        (json!({"status": "Running", "results": events}).to_string(), "is not Complete"),
        (
            each(&lines, |line| json!({"time": "11/30/2026", "message": line.message})).to_string(),
            "the order of its lines is unknown",
        ),
        // The array of events and its objects add two levels.
        ("[".repeat(63) + &events.to_string(), "more than 64 levels deep"),
    ] {
        let refusal = run(&export).expect(3).stderr;
        assert!(refusal.contains(reason), "{reason}: {refusal}");
    }

    // These exports resemble the refused ones, but are complete.
    let expected = windows(&plain(&lines));
    let log4j = each(&lines, |line| json!({"timeMillis": line.unix_ms(), "message": line.message}));
    assert_eq!(windows(log4j.to_string().trim_end_matches(']')), expected);

    let message_first = rows("Line,Time\n", &lines, |line| format!("{},{}", line.text(), line.unix_ms()));
    assert_eq!(windows(&message_first), expected);
    assert_eq!(windows(&(first_page + "\n{\"events\": []}")), expected);
    assert_eq!(windows(&(stream_page(&events, "b/1") + &stream_page(&json!([]), "b/2"))), expected);
    assert_eq!(windows(&("[".repeat(62) + &events.to_string() + &"]".repeat(62))), expected);
}

#[test]
fn a_complete_stream_in_one_file_does_not_excuse_a_single_page_in_another() {
    let page = |events: Value| json!({"events": events, "nextForwardToken": "f/1"}).to_string() + "\n";
    let first_page = page(each(&broker_log(), |line| json!({"message": line.text()})));
    let dir = tempfile::tempdir().unwrap();
    write_file(dir.path().join("whole"), first_page.clone() + &page(json!([])));
    write_file(dir.path().join("page"), first_page);
    profile(dir.path(), "--broker-log=whole").expect(0);
    let refusal = profile(dir.path(), "--broker-log=page --broker-log=whole").expect(3).stderr;
    assert!(refusal.contains("lacks the empty page"), "{refusal}");
}

#[test]
fn a_last_record_that_is_cut_off_before_its_time_does_not_refuse_a_log() {
    let record = |line: &Line| format!("{{\"message\":{},\"ts\":{}}}", json!(line.message), line.unix_ms());
    let export = rows("", &broker_log(), record);
    let cut = &export[..export.rfind("\"ts\"").unwrap()];
    assert_eq!(windows(cut)[0], windows(&export)[0]);
}

#[test]
fn an_export_that_says_it_was_cut_gives_a_lower_bound_unless_its_last_page_follows() {
    // Only a startup and the first loads, which have finished.
    let startup = ["Group", "Transaction"]
        .map(|name| Line { ms: 0, message: format!("[{name}Coordinator id=1] Starting up.") });
    let lines = &[&startup, &broker_log()[..18]].concat();
    let events = each(lines, |line| json!({"message": line.text()}));
    let hits = |hits: &Value| json!({"hits": {"total": {"value": 20, "relation": "gte"}, "hits": hits}});

    // Each pair has a first page, which announces more, and an empty last page.
    let pages = [
        (hits(&events), hits(&json!([]))),
        (json!({"rows": events, "cursor": "a"}), json!({"rows": []})),
        (json!({"entries": events, "nextPageToken": "a"}), json!({"entries": []})),
    ];
    let mut exports = pages.map(|(first, last)| (first.to_string(), format!("{first}\n{last}"))).to_vec();
    let grafana = |note| format!("Line limit: \"{note}\"\n{}", plain(lines));
    exports.push((
        grafana("20 reached, received logs cover 2% of your selected time range"),
        grafana("1000 (20 returned)"),
    ));

    for (cut, whole) in exports {
        let found = run(&cut).expect(3).json();
        assert_eq!(found["verdict"]["headline"], "Kafka's longest load window was at least 45 s", "{cut}");
        assert_eq!(run(&whole).expect(0).json()["brokerLogCoverage"]["gaps"], json!([]), "{whole}");
    }
}
