//! Unmodified consumers that subscribe with their default settings.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use kafka_protocol::ResponseError::MemberIdRequired;
use kafka_protocol::messages::JoinGroupRequest;
use redrive_kafka::{Kafka, Process, output};

use super::support::GroupStatus;
use crate::harness::{TestServer, eventually, require_kcat};
use crate::programs::Program;
use crate::requests::groups::Member;
use crate::requests::produce;

/// Produces until the consumer exits, because by default it starts at the end. It must print a record, commit and
/// leave.
fn consume(server: &TestServer, group: &str, command: &mut Command) {
    let printed = tempfile::NamedTempFile::new().unwrap();
    let file = printed.reopen().unwrap();
    let mut consumer = Process(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());

    let mut socket = server.connect();
    eventually(group, || {
        socket.produce(&produce(None, b"apples")).unwrap();
        consumer.0.try_wait().unwrap().is_some()
    });

    let printed = std::io::read_to_string(File::open(&printed).unwrap()).unwrap();
    assert!(consumer.0.wait().unwrap().success(), "{group}: {printed}");
    assert!(printed.contains("apples"), "{group}: {printed}");

    let member = Member::new(group);
    assert!(socket.stable_offset(&member).unwrap() > 0, "{group}: {printed}");
    assert_eq!(socket.group_status(&member), GroupStatus::new("Empty", 0), "{group}: {printed}");
}

/// Kafka's console tools, pointed at a server.
struct ConsoleTools {
    kafka: Kafka,
    server: TestServer,
}

const CONSUMER: &str = "consumer.ConsoleConsumer --topic fruit --group eaters --max-messages";

impl ConsoleTools {
    /// Starts a server, produces three records and consumes the first two.
    fn with_one_record_left() -> Self {
        let tools = Self { kafka: Kafka::for_test(), server: TestServer::start(&[]) };
        let mut command = tools.command("ConsoleProducer --topic fruit");
        let mut producer = Process(command.stdin(Stdio::piped()).spawn().unwrap());
        producer.0.stdin.take().unwrap().write_all(b"apples\npears\nplums\n").unwrap();
        assert!(producer.0.wait().unwrap().success());

        tools.expect(&format!("{CONSUMER} 2 --from-beginning"), "apples pears");
        tools
    }

    fn command(&self, arguments: &str) -> Command {
        let line = format!("org.apache.kafka.tools.{arguments} --bootstrap-server {}", self.server.address);
        let mut java = self.kafka.java(&[]);
        java.args(line.split(' '));
        java
    }

    /// Runs a tool, whose output must contain `expected`. Any whitespace counts as one space.
    fn expect(&self, arguments: &str, expected: &str) {
        let printed = output(&mut self.command(arguments)).unwrap();
        let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(printed.contains(expected), "{expected:?} in {printed}");
    }
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn kafkas_console_tools_produce_consume_and_describe() {
    let tools = ConsoleTools::with_one_record_left();

    // The columns are the group, topic, partition, committed offset, end offset and lag.
    tools.expect("consumer.group.ConsumerGroupCommand --describe --group eaters", "eaters fruit 0 2 3 1");
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep clients"]
fn kafkas_console_tools_resume_list_reset_and_delete_a_group() {
    let tools = ConsoleTools::with_one_record_left();
    tools.expect(&format!("{CONSUMER} 1"), "plums");
    tools.expect("TopicCommand --describe", "PartitionCount: 1 ReplicationFactor: 1");
    tools.expect("consumer.group.ConsumerGroupCommand --list", "eaters");

    let reset = "--reset-offsets --group eaters --all-topics --to-offset 1 --execute";
    tools.expect(&format!("consumer.group.ConsumerGroupCommand {reset}"), "eaters fruit 0 1");
    tools.expect(&format!("{CONSUMER} 1"), "pears");

    tools.expect("consumer.group.ConsumerGroupCommand --delete --group eaters", "successful");
}

#[test]
#[ignore = "needs kcat; run by .ci/run external"]
fn kcat_subscribes_commits_and_leaves() {
    require_kcat();
    let server = TestServer::start(&[]);
    let arguments = format!("-F /dev/null -b {} -c 1 -G kcat orders", server.address);
    consume(&server, "kcat", Command::new("kcat").args(arguments.split(' ')));
}

#[test]
#[ignore = "needs kcat; run by .ci/run external"]
fn kcats_rebalance_waits_for_a_member_that_was_just_given_its_id() {
    require_kcat();
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let mut leading = server.connect();
    let leader = leading.form_group(Member::new("g"));
    let mut late = Member::new("g");
    assert_eq!(socket.join(&mut late), Err(MemberIdRequired));

    // kcat starts a rebalance, for which only the pending member is then missing.
    let _kcat = Program::kcat(&[server.address], "-G g orders");
    socket.until_state(&leader, "PreparingRebalance", 2);
    leading.send(&leader.join());
    assert!(leading.is_waiting());

    assert_eq!(socket.join(&mut late), Ok(()));
    let joined = leading.receive::<JoinGroupRequest>();
    assert_eq!(joined.generation_id, 2);
    assert_eq!(joined.members.len(), 3);
}

#[test]
#[ignore = "needs Python, Go and Node.js; run by .ci/deep clients"]
fn python_go_and_javascript_clients_subscribe_commit_and_leave() {
    let dir = std::env::var_os("REDRIVE_CLIENTS").expect("REDRIVE_CLIENTS names the installed clients");
    let server = TestServer::start(&[]);
    let path = |name| Path::new(&dir).join(name);
    let python = || vec![path("venv/bin/python"), path("subscribe.py")];

    for (group, program) in [
        ("confluent-kafka", python()),
        ("kafka-python", python()),
        ("aiokafka", python()),
        ("franz-go", vec![path("subscribe-go")]),
        ("kafkajs", vec!["node".into(), path("subscribe.mjs")]),
    ] {
        let mut command = Command::new(&program[0]);
        command.args(&program[1..]).args([group, &server.address.to_string()]);
        consume(&server, group, &mut command);
    }
}
