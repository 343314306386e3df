//! `list` and `describe` with `--bootstrap-server`.

use std::fs;
use std::process::Command;

use kafka_protocol::messages::ApiKey;
use serde_json::{Value, json};

use super::mock::Mock;
use super::protocol::NO_LEADER;
use crate::common::{ONGOING, finish};

#[test]
fn live_queries_equal_those_of_a_mirror_and_leave_no_files() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[1].append("id-1-3", Some(ONGOING));
    mock.state().transaction_log[0].append("id-0-5", None);
    session.run("mirror @ --out copy").expect(0);

    for (command, options) in [
        ("list", ""),
        ("list", "--state Ongoing --topic-partition orders-3 --older-than 1s --format json"),
        ("list", "--partition 0 --id-pattern .*-1. --limit 3 --format ndjson"),
        ("describe", "id-1-3 id-0-0"),
        ("describe", "--transactional-id id-1-3 --format json"),
    ] {
        let run = |input| session.run(&format!("{command} {input} {options} --now 2030-01-01")).expect(0);
        assert_eq!(run("@").text(), run("copy").text());
    }

    assert!(session.run("list @").expect(0).text().ends_with("39 of 39 ids\n"));
    session.run("describe id-1-3 @").expect(0).prints("UTC, the current time\n");
    session.says("describe @ id-0-5", 1, "there is no transactional id id-0-5");
    // Only `copy` is left.
    assert_eq!(fs::read_dir(session.path("")).unwrap().count(), 1);
}

#[test]
fn a_live_history_has_no_file_positions() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[0].append("id-0-5", None);
    let rows = session.run("describe @ id-0-5 --history --format ndjson").expect(0).lines();
    let rows: Vec<_> = rows.iter().map(|row| json!([row["offset"], row["path"], row["position"]])).collect();
    assert_eq!(Value::from(rows), json!([[5, null, null], [20, null, null]]));
    let run = session.run("describe @ id-0-5 --history").expect(0);
    assert!(run.text().ends_with("tombstone\n") && !run.text().contains("byte"), "{}", run.text());
}

#[test]
fn an_unavailable_partition_gives_no_partial_list() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[1].elect(NO_LEADER);
    let run = session.run("list @ --timeout 0s").expect(3);
    assert!(run.text().is_empty() && run.stderr.contains("it has no leader"), "{}", run.stderr);
}

#[test]
fn options_that_need_files_are_refused_live() {
    let (_mock, session) = Mock::start();
    for line in [
        "list @ logs",
        "list logs --command-config a",
        "list @ --markers",
        "list @ --topic other",
        "list @ --checkpoint auto",
        "describe @ a --log-dir logs",
        "find-hanging @ logs",
        "find-hanging @ --threads 2",
    ] {
        session.says(line, 2, "cannot be used with");
    }
    session.says("describe @", 2, "name a transactional id");
    for line in ["list", "describe", "describe logs", "find-hanging"] {
        session.says(line, 2, "required arguments");
    }

    session.run("mirror @ --out copy").expect(0);
    session.says("find-hanging copy", 3, "a mirror has no data partitions; pass --bootstrap-server");
}

#[test]
fn a_temporary_mirror_states_its_size_and_is_refused_before_it_starts_if_that_does_not_fit() {
    let (mock, session) = Mock::start();
    mock.state().partition_bytes = Some(4_000_000_000_000_000);
    session.says("list @", 3, "it needs at least 8.0 PB, but only");
    session.says("list @", 3, "; set TMPDIR to");
    assert_eq!(mock.requests(0, ApiKey::Fetch), 0);

    mock.state().partition_bytes = Some(1500);
    session.says("list @", 0, "copying 3.0 kB to a temporary mirror in");

    mock.state().partition_bytes = None;
    session.says("list @", 0, "the size is unknown");
    assert_eq!(fs::read_dir(session.path("")).unwrap().count(), 0);
}

#[test]
fn any_failure_to_write_a_temporary_mirror_names_tmpdir() {
    let (_mock, session) = Mock::start();
    // The first limit refuses the manifest, and the second a segment.
    for blocks in [0, 1] {
        let script = format!(
            r#"trap '' XFSZ; ulimit -f {blocks}; exec "$0" list --bootstrap-server {}"#,
            session.bootstrap
        );
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_redrive")]).env("TMPDIR", session.path(""));
        finish(&mut shell).expect(3).warns("File too large").warns("; set TMPDIR to");
    }
}
