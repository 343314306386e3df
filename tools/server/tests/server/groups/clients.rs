//! Unmodified consumers that subscribe with their default settings.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use redrive_kafka::{Kafka, Process, output};

use crate::harness::{TestServer, eventually};
use crate::requests::groups::Member;
use crate::requests::produce;

/// Produces until the consumer exits, because by default it starts at the end. It must print a record, commit and leave.
fn consume(server: &TestServer, group: &str, command: &mut Command) {
    let printed = tempfile::NamedTempFile::new().unwrap();
    let file = printed.reopen().unwrap();
    let mut consumer = Process(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());
    let mut socket = server.connect();
    eventually(group, || {
        socket.produce(&produce(None, b"apples"), 12).unwrap();
        consumer.0.try_wait().unwrap().is_some()
    });
    let printed = std::io::read_to_string(File::open(&printed).unwrap()).unwrap();
    assert!(consumer.0.wait().unwrap().success() && printed.contains("apples"), "{group}: {printed}");
    let member = Member::new(group);
    assert!(socket.committed(&member).unwrap() > 0, "{group}: {printed}");
    assert_eq!(socket.group_state(&member), ("Empty".to_owned(), 0), "{group}: {printed}");
}

#[test]
fn kafkas_console_tools_produce_consume_and_describe() {
    let Some(kafka) = Kafka::for_test() else { return };
    let server = TestServer::start(&[]);
    let tool = |arguments: &str| {
        let mut java = kafka.java(&[]);
        java.args(
            format!("org.apache.kafka.tools.{arguments} --bootstrap-server {}", server.address).split(' '),
        );
        java
    };
    let expect = |arguments: &str, expected: &str| {
        let printed = output(&mut tool(arguments)).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(printed.contains(expected), "{expected:?} in {printed}");
    };
    let mut producer = Process(tool("ConsoleProducer --topic fruit").stdin(Stdio::piped()).spawn().unwrap());
    producer.0.stdin.take().unwrap().write_all(b"apples\npears\nplums\n").unwrap();
    assert!(producer.0.wait().unwrap().success());
    let consumer = "consumer.ConsoleConsumer --topic fruit --group eaters --max-messages";
    expect(&format!("{consumer} 2 --from-beginning"), "apples pears");
    expect("consumer.group.ConsumerGroupCommand --describe --group eaters", "eaters fruit 0 2 3 1");
    if redrive_tests::scale::is_deep() {
        expect(&format!("{consumer} 1"), "plums");
        expect("TopicCommand --describe", "PartitionCount: 1 ReplicationFactor: 1");
        expect("consumer.group.ConsumerGroupCommand --list", "eaters");
        let reset = "--reset-offsets --group eaters --all-topics --to-offset 1 --execute";
        expect(&format!("consumer.group.ConsumerGroupCommand {reset}"), "eaters fruit 0 1");
        expect(&format!("{consumer} 1"), "pears");
        expect("consumer.group.ConsumerGroupCommand --delete --group eaters", "successful");
    }
}

#[test]
fn kcat_subscribes_commits_and_leaves() {
    if let Err(error) = output(Command::new("kcat").arg("-V")) {
        return skip("broker", &error.to_string());
    }
    let server = TestServer::start(&[]);
    let arguments = format!("-F /dev/null -b {} -c 1 -G kcat orders", server.address);
    consume(&server, "kcat", Command::new("kcat").args(arguments.split(' ')));
}

#[test]
fn python_go_and_javascript_clients_subscribe_commit_and_leave() {
    let Some(dir) = std::env::var_os("REDRIVE_CLIENTS") else {
        return skip("clients", "run `.ci/deep clients`");
    };
    let (server, path) = (TestServer::start(&[]), |name| Path::new(&dir).join(name));
    let python = || vec![path("venv/bin/python"), path("subscribe.py")];
    for (group, program) in [
        ("confluent-kafka", python()),
        ("kafka-python", python()),
        ("aiokafka", python()),
        ("franz-go", vec![path("subscribe-go")]),
        ("kafkajs", vec!["node".into(), path("subscribe.mjs")]),
    ] {
        consume(
            &server,
            group,
            Command::new(&program[0]).args(&program[1..]).args([group, &server.address.to_string()]),
        );
    }
}

fn skip(suite: &str, reason: &str) {
    let required = std::env::var("REDRIVE_REQUIRE").unwrap_or_default();
    assert!(!required.split(',').any(|name| name == suite), "{reason}");
    eprintln!("skipped: {reason}");
}
