//! Unmodified clients: Kafka's Java client and tools, and librdkafka through kcat.

use std::io::{Write, read_to_string};
use std::process::{Command, Stdio};

use redrive_kafka::{Kafka, Process, Signal, output};
use redrive_tests::scale::scaled;
use redrive_wire::Protocol;

use crate::harness::{TestServer, eventually, require_kcat, send_signal};
use crate::requests::list_offsets;

/// Starts a server for each transaction protocol that the Java client should use.
fn servers() -> impl Iterator<Item = TestServer> {
    scaled(2..=2, 1..=2).map(|level| TestServer::start(&[&format!("--set=transaction.version={level}")]))
}

fn end_offset(server: &TestServer) -> i64 {
    server.connect().call(&list_offsets(-1), 7).topics[0].partitions[0].offset
}

/// Closes standard input, and returns whether the process succeeded and its standard error.
fn finish(mut process: Process) -> (bool, String) {
    process.0.stdin = None;
    let stderr = read_to_string(process.0.stderr.take().unwrap()).unwrap();
    (process.0.wait().unwrap().success(), stderr)
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn java_commits_aborts_and_reads_committed() {
    let kafka = Kafka::for_test();
    let dir = tempfile::tempdir().unwrap();
    kafka.compile(&["StoreDriver.java", "Topics.java"], dir.path()).unwrap();
    for server in servers() {
        let run = |mode, arguments: &[&str]| {
            let (mut java, out) = (kafka.java(&[dir.path()]), dir.path().join(mode));
            output(java.args(["StoreDriver", &server.address.to_string(), mode]).arg(&out).args(arguments))
                .unwrap();
            let report = std::fs::read_to_string(&out).unwrap();
            std::fs::remove_file(out).unwrap();
            report
        };
        run("topics", &["money:2:retention.ms=-1"]);
        let report = run("rewrite", &["money", "orders"]);
        let records = |partition: &str| {
            let lines = report.lines().filter(|line| line.starts_with(&format!("record {partition} ")));
            ["true", "false"].map(|committed| {
                lines.clone().filter(|line| line.split(' ').nth(8) == Some(committed)).count()
            })
        };
        // Three producers each commit 9 records in 5 transactions and abort 7 in 3. Partition 0 gets 2 more in each
        // transaction. A fourth producer writes 3 records and is fenced.
        assert_eq!(records("money 0"), [57, 42]);
        assert_eq!(records("money 1"), [27, 24]);
        // 33 records in each of the five codecs.
        assert_eq!(records("orders 0"), [165, 0]);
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
        let zombie = Process(
            kafka
                .java(&[])
                .args(arguments.split(' '))
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        eventually("the first record", || end_offset(&server) > 0);
        server.producer("billing", Protocol::V2);
        let fenced_at = end_offset(&server);
        let (succeeded, stderr) = finish(zombie);
        assert!(
            !succeeded
                && stderr.contains("InvalidProducerEpochException")
                    | stderr.contains("ProducerFencedException"),
            "{stderr}"
        );
        assert_eq!(end_offset(&server), fenced_at);
    }
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn the_transactions_tool_lists_describes_and_aborts() {
    let kafka = Kafka::for_test();
    let server = TestServer::start(&[]);
    let [mut done, mut open] = ["done", "open"].map(|id| server.producer(id, Protocol::V2));
    done.send("orders", &[0], b"kept").and_then(|()| done.end(true)).unwrap();
    eventually("the commit", || server.client().transaction_state("done").unwrap() == "CompleteCommit");
    open.send("orders", &[0], b"lost").unwrap();
    let expect = |command: &str, rows: &[&str]| {
        let arguments = format!("--bootstrap-server {} {command}", server.address);
        let printed = kafka.tool("TransactionsCommand", &arguments.split(' ').collect::<Vec<_>>()).unwrap();
        let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(rows.iter().all(|row| printed.contains(row)), "{rows:?} in {printed}");
    };
    let (done, open) = (done.producer_id(), open.producer_id());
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
    let aborting = begin("aborted");
    send_signal(&aborting, Signal::SIGTERM);
    let (_, stderr) = finish(aborting);
    assert!(server.client().transaction_state("billing").unwrap().ends_with("Abort"), "{stderr}");
    let zombie = begin("fenced");
    let (succeeded, stderr) = finish(begin("committed"));
    assert!(succeeded, "{stderr}");
    let (succeeded, stderr) = finish(zombie);
    assert!(!succeeded && stderr.contains("fenced"), "{stderr}");

    eventually("the commit", || server.client().transaction_state("billing").unwrap() == "CompleteCommit");
    let read = |level| {
        output(&mut kcat(&format!("-C -e -q -X fetch.wait.max.ms=10 -X isolation.level={level}"))).unwrap()
    };
    assert_eq!(
        read("read_committed").lines().filter(|line| !line.starts_with('%')).collect::<Vec<_>>(),
        ["committed"; 1024]
    );
    let all = read("read_uncommitted");
    assert!(all.contains("aborted") && all.contains("fenced"));
}
