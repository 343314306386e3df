//! `profile` and `probe` while a coordinator is loading.

use std::time::Duration;

use kafka_protocol::messages::ApiKey;
use nix::sys::signal::Signal;
use redrive_kafka::{Jvm, Kafka, QUIET};
use serde_json::json;

use super::mock::{Mock, Partition};
use super::protocol::{COORDINATOR_LOAD_IN_PROGRESS, NO_ERROR};
use super::session::Session;
use crate::common::{assert_contains, command, finish_within, single_spaced};
use crate::profile_progress::ends;

const LIMIT: Duration = Duration::from_secs(600);

/// Broker 0 leads four partitions of `__consumer_offsets`, of 1 GB each, and has loaded the first.
fn loading_groups() -> (Mock, Session) {
    let (mock, session) = Mock::start();
    let errors =
        [NO_ERROR, COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_LOAD_IN_PROGRESS];
    mock.state().offsets_log = errors.map(|error| Partition { error, ..Partition::default() }).into();
    mock.state().partition_bytes = Some(1_000_000_000);
    (mock, session)
}

fn finish_loads(mock: &Mock) {
    mock.state().offsets_log.iter_mut().for_each(|partition| partition.error = NO_ERROR);
}

#[test]
fn a_live_profile_reports_a_load_before_it_copies_and_says_when_it_has_ended() {
    let (mock, session) = loading_groups();
    // The copy cannot end while this partition withholds its records.
    mock.state().transaction_log[0].stops_at = Some(12);
    let mut running = session.spawn("profile @");
    running.wait_for("adds to the work of the loading broker");
    let first_lines = single_spaced(&session.read("profi.out"));
    for part in [
        "The group coordinator on broker 0 is loading now",
        "1 of 4 partitions (1.0 GB of 4.0 GB)",
        "the time left is unknown, but an idle machine would need at least 6 s; 3.0 GB to load in 3 partitions",
        "Wait.",
    ] {
        assert!(first_lines.contains(part), "no {part} in {first_lines}");
    }

    finish_loads(&mock);
    mock.wait_for_requests(0, ApiKey::OffsetFetch);
    mock.state().transaction_log[0].stops_at = None;
    let text = running.finish().expect(0).unwrapped();
    assert!(text.contains("redrive profile LOG_DIR The load has ended. It ran until 20"), "{text}");
}

#[test]
fn a_load_in_progress_is_in_the_json_and_fails_a_limit() {
    let (mock, session) = loading_groups();
    let run = session.run("profile @ --runs 0 --format json --max-window 1h").expect(1);
    run.warns("is loading now").warns("a load is in progress");
    let load = run.json()["loadsInProgress"][0].take();
    let (shortest_window, _) = ends(&run.json()["consumerOffsets"]["kafka"]);
    assert!(shortest_window >= load["elapsed"]["minSeconds"].as_f64().unwrap(), "{load}");
    assert_eq!(
        json!([load["topic"], load["broker"], load["partitionsReady"], load["partitions"], load["bytes"]]),
        json!(["__consumer_offsets", 0, 1, 4, 4_000_000_000_u64])
    );
    let headline = run.json()["consumerOffsets"]["verdict"]["headline"].to_string();
    assert!(headline.contains("window for __consumer_offsets is at least"), "{headline}");
    assert_eq!(load.get("left"), Some(&json!(null)));
    assert_eq!(load["pending"][0], json!({"partition": 1, "bytes": 1_000_000_000}));

    finish_loads(&mock);
    let found = session.run("profile @ --runs 0 --format json --max-window 1h").expect(0).json();
    assert_eq!(found["loadsInProgress"], json!([]));
    assert!(session.run("profile @").expect(0).unwrapped().contains("Neither coordinator is loading."));
}

#[test]
fn a_profile_that_cannot_ask_the_coordinators_says_so_and_goes_on() {
    let (mock, session) = Mock::start();
    // No version of the API is usable.
    mock.state().newest_version = Some((ApiKey::DescribeTransactions, -1));
    let text = session.run("profile @").expect(0).unwrapped();
    assert!(
        text.starts_with("An open load window could not be ruled out") && text.contains("load window is"),
        "{text}"
    );
}

#[test]
fn a_gate_shows_a_time_left_once_it_has_timed_a_partition() {
    let (mock, session) = loading_groups();
    let mut gate = session.spawn("probe @ --wait-for serving --stable-for 0s");
    gate.wait_for("The group coordinator on broker 0 is loading now. A restart");
    gate.wait_for("(COORDINATOR_LOAD_IN_PROGRESS); the time left is unknown, but an idle machine");
    // The gate has missed the start of the first of these, but not of the second.
    mock.state().offsets_log[1].error = NO_ERROR;
    gate.wait_for("2.0 GB to load in 2 partitions");
    assert!(!session.read("probe.err").contains(" left ("));
    mock.state().offsets_log[2].error = NO_ERROR;
    gate.wait_for("(COORDINATOR_LOAD_IN_PROGRESS); about ");
    finish_loads(&mock);
    gate.finish().expect(0);
}

#[test]
fn a_gate_names_the_largest_pending_partition_or_the_refusal_of_the_sizes() {
    let (mock, session) = loading_groups();
    mock.state().replica_bytes.insert((0, 3), 1_500_000_000);
    session
        .spawn("probe @ --wait-for serving")
        .wait_for("with the most in __consumer_offsets-3 (1.5 GB), __consumer_offsets-1 (1.0 GB)");

    mock.state().partition_bytes = None;
    session
        .spawn("probe @ --wait-for serving")
        .wait_for("without the sizes (the user lacks DESCRIBE on the cluster)");
}

#[test]
fn a_partition_that_is_too_large_to_copy_still_gets_its_range_and_the_next_step() {
    let (mock, session) = Mock::start();
    mock.state().partition_bytes = Some(1000);
    mock.state().replica_bytes.insert((1, 1), 9_000_000_000_000_000);

    let run = session.run("profile @").expect(3);
    run.warns("cannot keep a temporary mirror");
    let text = run.unwrapped();
    assert!(
        text.starts_with("The largest partition is __transaction_state-1, with 9.0 PB on broker 1."),
        "{text}"
    );
    assert!(
        text.contains("takes about ") && text.ends_with("on broker 1: redrive profile LOG_DIR"),
        "{text}"
    );

    let run = session.run("profile @ --format json").expect(3);
    assert!(run.stdout.is_empty() && run.stderr.contains("The largest partition"), "{}", run.stderr);
}

/// The Unix time in ms of a line in a real broker's log, as if that were in UTC.
fn time_ms(line: &str) -> Option<i64> {
    let time: jiff::Timestamp = format!("{}Z", line.split(' ').next()?).parse().ok()?;
    Some(time.as_millisecond())
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_real_load_is_reported_while_it_runs_and_ends_within_the_range() {
    let kafka = Kafka::for_test().with_jvm(Jvm::Production { heap_mib: 1024 });
    let mut session = Session::without_cluster();
    let settings =
        |_| QUIET.into_iter().chain(["transaction.state.log.num.partitions=50"]).map(str::to_owned).collect();
    let mut cluster = session.start_cluster(&kafka, ".", 1, settings);
    cluster.create_transaction_log(None).unwrap();

    let broker = cluster.broker(1);
    broker.stop().unwrap();
    // Few ids with many records each make the load long, and need little heap.
    let spec = "update-heavy --ids 200000 --transactions 14 --prepare-commit 0 --prepare-abort 0";
    let mut generate = command();
    generate
        .arg("generate")
        .args(spec.split(' '))
        .args(["--accept-data-loss", "--into"])
        .arg(broker.log_dir());
    finish_within(LIMIT, &mut generate).expect(0);
    broker.restart().unwrap();

    // Both commands report the load while it runs.
    let mut gate = session.spawn("probe @ --wait-for serving --stable-for 0s");
    gate.wait_for(" left (");
    let mut profile = session.spawn("profile @");
    profile.wait_for("adds to the work of the loading broker");
    let first_lines = profile.stop(Signal::SIGTERM).unwrapped();
    assert!(
        first_lines.starts_with("The transaction coordinator on broker 1 is loading now"),
        "{first_lines}"
    );
    assert_contains(&first_lines, " of 50 partitions (");
    assert_contains(&first_lines, " to load in ");

    let whole_log =
        |log: &str| (log.matches("Completed loading transaction").count() >= 50).then(|| log.to_owned());
    let log = broker.wait_for("the load", LIMIT, whole_log).unwrap();
    gate.finish().expect(0);

    // Given only the first part of the broker's log, `profile` must predict the time that was left.
    let start_ms = log.lines().find(|line| line.contains("Elected as the txn")).and_then(time_ms).unwrap();
    let end_ms =
        log.lines().rfind(|line| line.contains("Completed loading transaction")).and_then(time_ms).unwrap();
    let mut misses = Vec::new();
    for percent in [10, 25, 50] {
        let now_ms = start_ms + (end_ms - start_ms) * percent / 100;
        let written =
            log.split_inclusive('\n').take_while(|line| time_ms(line).is_none_or(|ms| ms <= now_ms));
        session.write("cut.log", written.collect::<String>());
        let found = session
            .run(&format!(
                "profile {} cut.log --now {now_ms} --runs 0 --format json",
                broker.log_dir().display()
            ))
            .expect(0)
            .json();

        let load = &found["loadsInProgress"][0];
        let range = &load["left"];
        let left = (end_ms - now_ms) as f64 / 1e3;
        println!("at {percent} %, {left} s were left: {range}");
        assert!(load["minSecondsLeft"].as_f64().unwrap() <= left, "{load}");
        // The first loads of a JVM are slow, so too few may have finished to give a pace.
        if percent < 50 && range.is_null() {
            continue;
        }
        let (low, high) = ends(range);
        if !(low..=high).contains(&left) {
            misses.push(percent);
        }
        // Halfway through, the range must also be narrow.
        assert!(percent < 50 || high <= 3.5 * low, "{range}");
    }
    // The machine's other work can change the pace, so one miss is tolerated.
    assert!(misses.len() <= 1, "the end was outside the range at {misses:?} %");
}
