//! Unmodified clients: Kafka's Java client and tools, and librdkafka through kcat.

use std::io::{Write, read_to_string};
use std::process::{Command, Stdio};

use redrive_kafka::{Kafka, Process, Signal, output};
use redrive_tests::scale::scaled;
use redrive_wire::Protocol;

use crate::harness::{TestServer, eventually, require_kcat, send_signal};
use crate::requests::LATEST;

/// Starts a server for each transaction protocol that the Java client should use.
fn servers() -> impl Iterator<Item = TestServer> {
    scaled(2..=2, 1..=2).map(|level| TestServer::start(&[&format!("--set=transaction.version={level}")]))
}

fn end_offset(server: &TestServer) -> i64 {
    server.connect().offset_for(LATEST)
}

struct Exit {
    succeeded: bool,
    stderr: String,
}

/// Closes standard input, and waits for the process.
fn finish(mut process: Process) -> Exit {
    process.0.stdin = None;
    let stderr = read_to_string(process.0.stderr.take().unwrap()).unwrap();
    Exit { succeeded: process.0.wait().unwrap().success(), stderr }
}

#[derive(Debug, PartialEq)]
struct RecordCounts {
    committed: usize,
    aborted: usize,
}

/// Counts a partition's records in the report of `StoreDriver`, which has a line for each.
fn count_records(report: &str, topic: &str, partition: i32) -> RecordCounts {
    const IS_COMMITTED_COLUMN: usize = 8;

    let prefix = format!("record {topic} {partition} ");
    let count = |is_committed| {
        let records = report.lines().filter(|line| line.starts_with(&prefix));
        records.filter(|line| line.split(' ').nth(IS_COMMITTED_COLUMN) == Some(is_committed)).count()
    };
    RecordCounts { committed: count("true"), aborted: count("false") }
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn java_commits_aborts_and_reads_committed() {
    let kafka = Kafka::for_test();
    let dir = tempfile::tempdir().unwrap();
    kafka.compile(&["StoreDriver.java", "Topics.java"], dir.path()).unwrap();

    for server in servers() {
        let run = |mode, arguments: &[&str]| {
            let mut java = kafka.java(&[dir.path()]);
            let out = dir.path().join(mode);
            output(java.args(["StoreDriver", &server.address.to_string(), mode]).arg(&out).args(arguments))
                .unwrap();
            let report = std::fs::read_to_string(&out).unwrap();
            std::fs::remove_file(out).unwrap();
            report
        };

        run("topics", &["money:2:retention.ms=-1"]);
        let report = run("rewrite", &["money", "orders"]);

        // Three producers each commit 9 records in 5 transactions and abort 7 in 3. Partition 0 gets 2 more in each
        // transaction. A fourth producer writes 3 records and is fenced.
        assert_eq!(count_records(&report, "money", 0), RecordCounts { committed: 57, aborted: 42 });
        assert_eq!(count_records(&report, "money", 1), RecordCounts { committed: 27, aborted: 24 });
        // Each of the five codecs has 33 records.
        assert_eq!(count_records(&report, "orders", 0), RecordCounts { committed: 165, aborted: 0 });
    }
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn java_is_fenced() {
    let kafka = Kafka::for_test();
    for server in servers() {
        let arguments = format!(
            "org.apache.kafka.tools.ProducerPerformance --bootstrap-server {} --topic orders --transactional-id billing \
             --num-records 1200 --throughput 20 --record-size 9000 --transaction-duration-ms 500",
            server.address
        );
        let mut java = kafka.java(&[]);
        java.args(arguments.split(' ')).stdout(Stdio::null()).stderr(Stdio::piped());
        let zombie = Process(java.spawn().unwrap());
        eventually("the first record", || end_offset(&server) > 0);

        // Another producer takes over the transactional id.
        server.producer("billing", Protocol::V2);
        let fenced_at = end_offset(&server);

        // The exception depends on which request the client sends next.
        let Exit { succeeded, stderr } = finish(zombie);
        let exceptions = ["InvalidProducerEpochException", "ProducerFencedException"];
        assert!(!succeeded, "{stderr}");
        assert!(exceptions.iter().any(|name| stderr.contains(name)), "{stderr}");
        assert_eq!(end_offset(&server), fenced_at);
    }
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn the_transactions_tool_lists_describes_and_aborts() {
    let kafka = Kafka::for_test();
    let server = TestServer::start(&[]);
    let mut done = server.producer("done", Protocol::V2);
    let mut open = server.producer("open", Protocol::V2);

    done.send("orders", &[0], b"kept").unwrap();
    done.end(true).unwrap();
    eventually("the commit", || server.client().transaction_state("done").unwrap() == "CompleteCommit");
    open.send("orders", &[0], b"lost").unwrap();

    let expect = |command: &str, rows: &[&str]| {
        let arguments = format!("--bootstrap-server {} {command}", server.address);
        let printed = kafka.tool("TransactionsCommand", &arguments.split(' ').collect::<Vec<_>>()).unwrap();
        let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(rows.iter().all(|row| printed.contains(row)), "{rows:?} in {printed}");
    };

    let done = done.producer_id();
    let open = open.producer_id();
    expect("list", &[&format!("done 0 {done} CompleteCommit"), &format!("open 0 {open} Ongoing")]);
    expect("describe --transactional-id open", &[&format!("0 open {open} 0 Ongoing 600000"), "orders-0"]);

    // This finds the producer with DescribeProducers, and sends WriteTxnMarkers.
    expect("abort --topic orders --partition 0 --start-offset 2", &[]);
    assert_eq!(server.client().read_committed("orders", 0).unwrap(), ["kept"]);
}

#[test]
#[ignore = "needs kcat; run by .ci/run external"]
fn librdkafka_commits_aborts_is_fenced_and_reads_committed() {
    require_kcat();
    let server = TestServer::start(&[]);
    let kcat = |arguments: &str| {
        let mut command = Command::new("kcat");
        command
            .args(format!("-F /dev/null -b {} -m 60 -t orders -p 0 {arguments}", server.address).split(' '));
        command
    };

    // kcat reads its input in blocks of 1,024 bytes, and commits when it ends.
    let begin = |value: &str| {
        let mut command = kcat("-P -z lz4 -X transactional.id=billing");
        let start = end_offset(&server);
        let mut process = Process(command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
        process.0.stdin.as_mut().unwrap().write_all(format!("{value}\n").repeat(1024).as_bytes()).unwrap();
        eventually("the records", || end_offset(&server) >= start + 1024);
        process
    };

    // kcat aborts when it is terminated.
    let aborting = begin("aborted");
    send_signal(&aborting, Signal::SIGTERM);
    let Exit { stderr, .. } = finish(aborting);
    assert!(server.client().transaction_state("billing").unwrap().ends_with("Abort"), "{stderr}");

    // The third producer fences the second, and commits.
    let zombie = begin("fenced");
    let Exit { succeeded, stderr } = finish(begin("committed"));
    assert!(succeeded, "{stderr}");
    let Exit { succeeded, stderr } = finish(zombie);
    assert!(!succeeded, "{stderr}");
    assert!(stderr.contains("fenced"), "{stderr}");

    eventually("the commit", || server.client().transaction_state("billing").unwrap() == "CompleteCommit");
    let read = |level| {
        output(&mut kcat(&format!("-C -e -q -X fetch.wait.max.ms=10 -X isolation.level={level}"))).unwrap()
    };

    // kcat's own messages start with a percent sign.
    let committed = read("read_committed");
    let values = Vec::from_iter(committed.lines().filter(|line| !line.starts_with('%')));
    assert_eq!(values, ["committed"; 1024]);

    let all = read("read_uncommitted");
    assert!(all.contains("aborted"));
    assert!(all.contains("fenced"));
}
