//! `redrive profile --broker-log` on the loads of the group coordinator.
//!
//! The messages here have placeholders, which [`expand`] replaces: `<3.x>` and `<4.x>` are the logger's prefixes in those
//! versions of Kafka, and `<partition>` is the partition that is loaded. Each message comes with its time in seconds.

use serde_json::{Value, json};

use crate::common::{Run, assert_contains, assert_lacks, write_file};
use crate::profile_kafka::{column, profile};

const SCHEDULED: &str = "<4.x> Scheduling loading of metadata from <partition> with epoch";
const OLD_SCHEDULED: &str = "<3.x> Scheduling loading of offsets and group metadata from <partition>";

fn finished(epoch: u32, ms: u32) -> String {
    format!(
        "<4.x> Finished loading of metadata from <partition> with epoch {epoch} in {ms}ms where 0ms \
         was spent in the scheduler. Loaded 70 records which total to 900 bytes."
    )
}

/// Replaces the placeholders of a message.
fn expand(message: &str) -> String {
    message
        .replace("<3.x>", "[GroupMetadataManager brokerId=1]")
        .replace("<4.x>", "[GroupCoordinator id=1]")
        .replace("<partition>", "__consumer_offsets-7")
}

/// Profiles a startup, followed by messages with their times in seconds.
fn run(entries: &[(u32, &str)], options: &str) -> Run {
    let startup = [(0, "<4.x> Starting up."), (0, "[TransactionCoordinator id=1] Starting up.")];
    run_excerpt(&[&startup, entries].concat(), options)
}

/// Profiles only these messages.
fn run_excerpt(entries: &[(u32, &str)], options: &str) -> Run {
    let line = |(at, message): &(u32, &str)| {
        format!("[2026-11-30 19:30:{at:02},000] INFO {} (kafka)\n", expand(message))
    };
    let dir = tempfile::tempdir().unwrap();
    write_file(dir.path().join("server.log"), entries.iter().map(line).collect::<String>());
    profile(dir.path(), format!("--broker-log=server.log --format=json {options}").trim_end())
}

/// The seconds and outcomes of each window, under a limit of 30 s.
#[track_caller]
fn windows(entries: &[(u32, &str)], exit_code: i32) -> Value {
    let found = run(entries, "--coordinator=group --max-window=30s").expect(exit_code).json();
    assert_eq!(found["consumerOffsets"]["unparsedLines"], 0);
    let windows = found["consumerOffsets"]["observedWindows"].as_array().unwrap();
    for window in windows {
        assert_eq!(window["broker"], 1);
        assert_eq!(window["partitions"][0]["partition"], 7);
    }
    windows
        .iter()
        .map(|window| json!([window["seconds"], column(&window["partitions"], "outcome")]))
        .collect()
}

#[test]
fn every_version_gives_the_same_window() {
    let old = "<3.x> Finished loading offsets and group metadata from <partition> in 9000 milliseconds";
    let queue = ", of which 5 milliseconds was spent in the scheduler.";
    for (start, end) in [
        (OLD_SCHEDULED.to_owned(), format!("{old}.")),
        (OLD_SCHEDULED.to_owned(), format!("{old}{queue}")),
        (format!("{OLD_SCHEDULED} for epoch 2"), format!("{old} for epoch 2{queue}")),
        (format!("{SCHEDULED} 2"), finished(2, 9000)),
        (
            format!("{SCHEDULED} 2"),
            "<4.x> Finished loading of metadata from <partition> with epoch 2 and \
             LoadSummary=LoadSummary(numRecords=1)."
                .to_owned(),
        ),
        (
            format!("{SCHEDULED} 2"),
            // The partition and the duration are swapped.
            finished(2, 9000)
                .replace("<partition> with epoch 2 in 9000ms", "9000 in <partition>ms with epoch 2"),
        ),
    ] {
        assert_eq!(
            windows(&[(1, &start), (10, &end), (59, "other")], 0),
            json!([[9.0, ["finished"]]]),
            "{end}"
        );
    }
    assert_eq!(windows(&[(50, &finished(2, 31_000))], 1), json!([[31.0, ["finished"]]]));
}

#[test]
fn a_load_that_fails_or_never_ends_fails_the_gate() {
    let start = format!("{SCHEDULED} 2");
    assert_eq!(windows(&[(1, &start), (5, "other")], 1), json!([[4.0, ["unfinished"]]]));
    let restart =
        [(1, &*start), (3, "other"), (20, "<4.x> Starting up."), (21, &start), (22, &finished(2, 1000))];
    assert_eq!(windows(&restart, 1), json!([[2.0, ["unfinished"]], [1.0, ["finished"]]]));

    for (start, error) in [
        (&*start, "<4.x> Failed to load metadata from <partition> with epoch 2 due to x."),
        (OLD_SCHEDULED, "<3.x> Error loading offsets from <partition>"),
    ] {
        assert_eq!(windows(&[(1, start), (3, error)], 1), json!([[2.0, ["finished"]]]));
        let verdict = &run(&[(1, start), (3, error)], "").expect(0).json()["verdict"];
        assert_eq!(verdict["headline"], "Partition 7 of __consumer_offsets failed to load on broker 1");
        assert_eq!(verdict["level"], "warning");
    }
}

#[test]
fn a_failed_load_counts_until_the_next_one_succeeds() {
    let [first, second] = [2, 3].map(|epoch| format!("{SCHEDULED} {epoch}"));
    let error = "<4.x> Failed to load metadata from <partition> with epoch 2 due to x.";
    for (at, exit_code) in [(20, 0), (40, 1)] {
        let entries = [(1, &*first), (3, error), (at, &second), (at + 1, &finished(3, 1000))];
        let found = run(&entries, "--coordinator=group --max-window=30s").expect(exit_code).json();
        assert_contains(found["verdict"]["detail"].as_str().unwrap(), &format!("succeeded {at} s later"));
    }

    // A failure during the shutdown is only an interruption.
    assert_eq!(
        windows(&[(1, &first), (2, "<4.x> Shutting down."), (3, error)], 1),
        json!([[2.0, ["interrupted"]]])
    );
    assert_lacks(run(&[(1, &first), (2, "<4.x> Shutting down."), (3, error)], "").text(), "failed to load");
}

#[test]
fn a_failed_load_ends_when_its_broker_removes_that_replica() {
    let start = format!("{SCHEDULED} 2");
    let error = "<4.x> Failed to load metadata from <partition> with epoch 2 due to x.";
    let own = "Log for partition <partition> is renamed to /data/<partition>.1-delete";
    let of_other_partition = own.replace("<partition>", "__consumer_offsets-8");
    let of_other_broker = format!("[Broker id=2] {own}");
    let lasting = "until a load succeeds";
    for (at, removal, exit_code, end) in [
        (9, own, 0, "until it removed that replica 7 s later"),
        (1, own, 1, lasting),
        (9, &of_other_partition, 1, lasting),
        (9, &of_other_broker, 1, lasting),
    ] {
        let mut entries = [(2, &*start), (3, error), (at, removal)];
        entries.sort_unstable();
        let found = run(&entries, "--coordinator=group --max-window=30s").expect(exit_code).json();
        assert!(found["verdict"]["detail"].as_str().unwrap().contains(end), "{removal} at {at}: {found}");
    }
}

#[test]
fn an_election_without_a_load_is_no_gap() {
    let [first, second] = [2, 3].map(|epoch| format!("{SCHEDULED} {epoch}"));
    let active = [
        (1, &*first),
        (2, &finished(2, 1000)),
        (9, &second),
        (9, "<4.x> The coordinator <partition> is already active."),
        (59, "other"),
    ];
    assert_eq!(windows(&active, 0), json!([[1.0, ["finished"]]]));

    let loading = [
        (1, &*first),
        (2, &second),
        (2, "<4.x> The coordinator <partition> is already loading metadata."),
        (5, &finished(3, 4000)),
    ];
    assert_eq!(windows(&loading, 0), json!([[4.0, ["finished"]]]));

    let unload = "<4.x> Scheduling unloading of metadata for <partition> with epoch OptionalInt[3]";
    for stop in [unload, "<4.x> Shutting down."] {
        assert_eq!(windows(&[(1, &first), (4, stop), (59, "other")], 1), json!([[3.0, ["interrupted"]]]));
    }
    let again = [(1, &*first), (4, unload), (20, &second), (22, &finished(3, 2000))];
    assert_eq!(windows(&again, 0), json!([[3.0, ["interrupted"]], [2.0, ["finished"]]]));
}

#[test]
fn a_truncated_line_is_counted_and_the_share_coordinator_is_ignored() {
    let whole = finished(2, 1000);
    let share =
        whole.replace("<4.x> ", "[ShareCoordinator id=1] ").replace("<partition>", "__share_group_state-0");
    for end in ["Finished load", "from ", "in 10", "where 0"] {
        let cut = &whole[..whole.find(end).unwrap() + end.len()];
        let found = run(&[(1, &whole), (9, cut), (20, &share)], "--coordinator=group --max-window=30s")
            .expect(1)
            .json();
        let log = &found["consumerOffsets"];
        assert_eq!(log["unparsedLines"], 1, "{cut}");
        assert_eq!(column(&log["observedWindows"], "records"), json!([70]), "{cut}");
    }
}

#[test]
fn the_loads_of_both_coordinators_are_gated_unless_one_is_selected() {
    let transactions = "[Transaction State Manager 1]: Finished loading 9 transaction metadata from __transaction_state-0 in 5 milliseconds.";
    let elected = "[TransactionCoordinator id=1] Elected as the txn coordinator for partition 0 at epoch 2";
    let completed = "[Transaction State Manager 1]: Completed loading transaction metadata from \
                     __transaction_state-0 for coordinator epoch 2";
    let entries = [
        (0, elected),
        (1, transactions),
        (1, completed),
        (10, &format!("{SCHEDULED} 2")),
        (50, &finished(2, 40_000)),
    ];

    let found = run(&entries, "--max-window=30s").expect(1).json();
    assert_eq!(column(&found["observedWindows"], "ids"), json!([9]));
    assert_eq!(found["verdict"]["longerWindow"], "__consumer_offsets");
    run(&entries, "--max-window=30s --coordinator=transaction").expect(0);
    run(&entries[3..], "--max-window=50s").expect(0);
    run(&entries[..3], "--max-window=30s --coordinator=both").expect(3);
}

#[test]
fn a_load_that_stops_before_the_resignation_is_logged_locks_nothing_out() {
    let stopped = "<4.x> Failed to load metadata from <partition> with epoch 2 due to Stopped loading records from <partition> \
                   because the partition is not online or is no longer the leader..";
    let entries = [
        (1, &*format!("{SCHEDULED} 2")),
        (3, stopped),
        (4, "<4.x> Scheduling unloading of metadata for <partition>"),
    ];
    assert_eq!(windows(&entries, 1), json!([[2.0, ["interrupted"]]]));
    assert!(!run(&entries, "").expect(0).text().contains("failed to load"));
}

#[test]
fn a_log_that_begins_with_an_election_passes_once_a_later_load_shows_an_empty_queue() {
    let [first, second] = [2, 3].map(|epoch| format!("{SCHEDULED} {epoch}"));
    let first_load = [(1, &*first), (2, &finished(2, 1000))];
    let second_load = [(20, &*second), (21, &finished(3, 1000))];
    let options = "--coordinator=group --max-window=30s";

    run_excerpt(&first_load, options).expect(1);
    run_excerpt(&[first_load, second_load].concat(), options).expect(0);

    // A crash ends a load without a line about it.
    run_excerpt(&[&first_load[..], &[(15, "<4.x> Starting up.")], &second_load].concat(), options).expect(1);
}

#[test]
fn a_log_of_kafka_3_that_begins_with_an_election_passes_once_that_load_has_finished() {
    let end = "<3.x> Finished loading offsets and group metadata from <partition> in 1000 milliseconds.";
    run_excerpt(&[(1, OLD_SCHEDULED)], "--max-window=30s").expect(1);
    run_excerpt(&[(1, OLD_SCHEDULED), (2, end)], "--max-window=30s").expect(0);
}

#[test]
fn an_election_of_kafka_3_shows_a_partition_that_a_filter_has_removed() {
    let end = "<3.x> Finished loading offsets and group metadata from <partition> in 1000 milliseconds.";
    for (partition, exit_code) in [(7, 0), (8, 1)] {
        let elected = format!(
            "[GroupCoordinator 1]: Elected as the group coordinator for partition {partition} in epoch 2"
        );
        run(&[(1, &elected), (1, OLD_SCHEDULED), (2, end)], "--max-window=30s").expect(exit_code);
    }
}

#[test]
fn a_line_is_read_after_a_byte_order_mark_or_the_zeros_of_a_rotation() {
    let line = format!("[2026-11-30 19:30:50,000] INFO {}", expand(&finished(2, 31_000)));
    let marked = format!("\u{feff}{line}");
    let dir = tempfile::tempdir().unwrap();
    let windows = |bytes: &[u8]| {
        write_file(dir.path().join("server.log"), bytes);
        let run = profile(dir.path(), "--broker-log=server.log --format=json --max-window=30s");
        run.expect(1).json()["consumerOffsets"]["observedWindows"].take()
    };

    let expected = windows(line.as_bytes());
    assert_eq!(expected[0]["seconds"], 31.0);
    for (name, bytes) in [
        ("UTF-8", marked.clone().into_bytes()),
        ("copytruncate", [&vec![0; 3 << 20], line.as_bytes()].concat()),
        ("UTF-16BE", marked.encode_utf16().flat_map(u16::to_be_bytes).collect()),
        ("UTF-16LE", marked.encode_utf16().flat_map(|unit| unit.swap_bytes().to_be_bytes()).collect()),
    ] {
        assert_eq!(windows(&bytes), expected, "{name}");
    }
}

#[test]
fn a_line_with_no_break_spaces_is_refused() {
    let line = format!("[2026-11-30 19:30:50,000] INFO {}", expand(&finished(2, 1000)));
    let dir = tempfile::tempdir().unwrap();
    write_file(dir.path().join("server.log"), format!("{line}\n{}\n", line.replace(' ', "\u{a0}")));

    let run = profile(dir.path(), "--broker-log=server.log --max-window=30s").expect(3);
    run.warns("line 2 has no-break spaces");
}

#[test]
fn a_coordinator_that_an_earlier_load_has_activated_is_reported_with_its_period() {
    let ignored = "<4.x> Ignored load completion from <partition> because context is in ACTIVE state.";
    let resigned = "<4.x> Scheduling unloading of metadata for <partition> with epoch OptionalInt[2]";
    let [first, second] = [1, 3].map(|epoch| format!("{SCHEDULED} {epoch}"));
    let [first_end, second_end] = [finished(1, 9000), finished(3, 30_000)];
    let start = [(1, &*first), (2, resigned), (3, &second), (10, &first_end)];

    // The first load ends at second 10, while the second still runs. The period of early answers counts from then.
    let cases: [(&str, &[_], Value); 4] = [
        ("the second load ends", &[(33, ignored)], json!(23.0)),
        (
            "a later load succeeds",
            &[(33, ignored), (40, resigned), (41, &second), (50, &second_end)],
            json!(23.0),
        ),
        ("the broker resigns first", &[(15, resigned)], json!(5.0)),
        ("the log ends first", &[], Value::Null),
    ];
    for (condition, rest, seconds) in cases {
        let found = run(&[&start, rest].concat(), "").expect(1).json();
        assert_eq!(
            json!(column(&found["consumerOffsets"]["earlyAnswers"], "seconds")),
            json!([seconds]),
            "{condition}"
        );

        let detail = found["verdict"]["detail"].as_str().unwrap();
        for part in
            ["Between 2026-11-30 19:30:10.000 and", "broker 1 served partition 7", "auto.offset.reset"]
        {
            assert!(detail.contains(part), "{condition}: {detail}");
        }
    }

    assert_eq!(
        windows(&[&start[..], &[(33, ignored)]].concat(), 1),
        json!([[32.0, ["interrupted", "ignored"]]])
    );
    run(&[(33, ignored)], "").expect(1);
    run(&[&start[..], &[(33, &second_end)]].concat(), "").expect(0);

    let stopped = "<4.x> Failed to load metadata from <partition> with epoch 1 due to \
                   Stopped loading records from <partition>";
    let failed = [(10, stopped), (33, &ignored.replace("ACTIVE", "FAILED"))];
    let found = run(&[&start[..3], &failed].concat(), "").json();
    assert_eq!(found["verdict"]["headline"], "Partition 7 of __consumer_offsets failed to load on broker 1");
}
