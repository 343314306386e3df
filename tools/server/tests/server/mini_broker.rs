//! The example broker, in a process of its own so that a test can kill it.

#[path = "../../examples/mini_broker.rs"]
#[expect(dead_code, reason = "the tests call `run` instead of `main`")]
pub(crate) mod example;

use std::env;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use kafka_protocol::messages::FetchRequest;
use redrive_kafka::{Process, free_port};
use redrive_tests::scale::scratch_dir;

use crate::error_codes::check_data_and_transactions;
use crate::harness::{Socket, eventually, require_kcat};
use crate::outcome::HasOutcome;
use crate::programs::Program;
use crate::requests::{APPLES_BATCH_BYTES, LATEST, fetch, metadata, produce};
use crate::versions::METADATA_WITHOUT_TOPIC_IDS;

/// Set in a child process to the port and the directory, separated by a space.
const CHILD: &str = "REDRIVE_MINI_BROKER";

/// Runs the example in a new process of this test binary, which enters it through the first test below.
fn start(dir: &Path, address: SocketAddr) -> Process {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "mini_broker::the_example_gives_kafkas_error_codes", "--nocapture"]);
    command.env(CHILD, format!("{} {}", address.port(), dir.display())).stdout(Stdio::null());
    let mut process = Process(command.spawn().unwrap());

    eventually("the example to listen", || {
        assert_eq!(process.0.try_wait().unwrap(), None, "the example has exited");
        TcpStream::connect(address).is_ok()
    });
    process
}

pub(crate) fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port().unwrap()))
}

#[test]
fn the_example_gives_kafkas_error_codes() {
    // In the child process, this test is the broker.
    if let Ok(arguments) = env::var(CHILD) {
        let (port, dir) = arguments.split_once(' ').unwrap();
        return example::run(dir, port.parse().unwrap()).unwrap();
    }

    let dir = scratch_dir().unwrap();
    let address = free_address();
    let _broker = start(dir.path(), address);
    check_data_and_transactions(address);
}

#[test]
fn the_example_closes_only_the_connection_of_a_bad_request_and_keeps_a_long_poll_waiting() {
    let dir = scratch_dir().unwrap();
    let address = free_address();
    let _broker = start(dir.path(), address);

    let mut consumer = Socket::connect(address);
    assert_eq!(consumer.call(&metadata(&["orders"]), METADATA_WITHOUT_TOPIC_IDS).outcome(), Ok(()));
    consumer.send(&fetch(0).with_max_wait_ms(30_000));

    for (case, bytes) in [
        ("a request above the size limit", &b"\x7f\xff\xff\xff"[..]),
        ("a request without a header", b"\0\0\0\x02"),
        ("an unknown API", b"\0\0\0\x08\x03\xe7\0\0\0\0\0\x01"),
        ("Metadata with two billion topics", b"\0\0\0\x0e\0\x03\0\x01\0\0\0\x01\xff\xff\x7f\xff\xff\xff"),
    ] {
        let mut socket = Socket::connect(address);
        socket.0.write_all(bytes).unwrap();
        assert_eq!(socket.receive_frame(), None, "{case}");
    }

    assert!(consumer.is_waiting());
    assert_eq!(Socket::connect(address).produce(&produce(None, b"apples")), Ok(0));
    let data = consumer.receive::<FetchRequest>().responses.remove(0).partitions.remove(0);
    assert_eq!(data.high_watermark, 1);
    assert_eq!(data.records.unwrap().len(), APPLES_BATCH_BYTES);
}

#[test]
#[ignore = "needs kcat; run by .ci/run external"]
fn librdkafka_commits_aborts_and_continues_a_transaction_after_a_kill_of_the_example() {
    /// kcat reads its input in blocks of 1,024 bytes, and this many lines always fill whole blocks.
    const RECORDS: usize = 1024;

    require_kcat();
    let dir = scratch_dir().unwrap();
    let address = free_address();
    let broker = start(dir.path(), address);

    // Until kcat has created the topic, the answer is negative.
    let end_offset = || Socket::connect(address).offset_for(LATEST).max(0);
    let send = |kcat: &mut Program, value: &str| {
        let start = end_offset();
        kcat.write(&format!("{value}\n").repeat(RECORDS));
        eventually("the records", || end_offset() >= start + RECORDS as i64);
    };

    // With -E, kcat outlasts a broker that is down. It commits at the end of its input.
    let begin = || Program::kcat(&[address], "-P -E -t orders -p 0 -X transactional.id=billing");

    // This counts the records that a consumer sees of each of the three transactions below.
    let counts = |level: &str| {
        let arguments = format!("-C -e -q -t orders -p 0 -X fetch.wait.max.ms=10 -X isolation.level={level}");
        let printed = Program::kcat(&[address], &arguments).finish().unwrap();
        ["committed", "aborted", "interrupted"]
            .map(|value| printed.lines().filter(|line| *line == value).count())
    };

    let mut committing = begin();
    send(&mut committing, "committed");
    committing.finish().unwrap();

    // kcat aborts when it is terminated.
    let mut aborting = begin();
    send(&mut aborting, "aborted");
    aborting.terminate();
    let (Ok(printed) | Err(printed)) = aborting.finish();
    assert!(printed.contains("Aborting transaction"), "{printed}");

    let mut interrupted = begin();
    send(&mut interrupted, "interrupted");
    // Dropping the process sends SIGKILL.
    drop(broker);
    let _broker = start(dir.path(), address);
    assert_eq!(counts("read_committed"), [RECORDS, 0, 0]);
    assert_eq!(counts("read_uncommitted"), [RECORDS; 3]);

    send(&mut interrupted, "interrupted");
    interrupted.finish().unwrap();
    eventually("the commit", || counts("read_committed") == [RECORDS, 0, 2 * RECORDS]);
}
