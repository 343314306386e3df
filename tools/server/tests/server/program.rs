//! The executable: flags, signals, restarts and metrics.

use std::fs;
use std::io::{BufRead, BufReader, Write, read_to_string};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use redrive::internals::inspect::Inspector;
use redrive::io::FileSystem;
use redrive_kafka::{Process, Signal};
use redrive_tests::seccomp::as_system_service;
use redrive_wire::Client;

use crate::harness::{Socket, send_signal};
use crate::outcome::HasOutcome;
use crate::programs::SERVER;
use crate::requests::*;
use crate::versions::{CREATE_TOPICS_WITHOUT_IDS, METADATA_OLDEST};

pub(crate) fn command(dir: &Path) -> Command {
    let mut command = Command::new(SERVER);
    command.args(["--log-level=error", "--log-dir"]).arg(dir);
    command
}

/// Returns the process with its client and metrics addresses.
pub(crate) fn start(dir: &Path) -> (Process, [SocketAddr; 2]) {
    start_command(command(dir))
}

/// Like [`start`], for a command that already names the directory.
pub(crate) fn start_command(mut command: Command) -> (Process, [SocketAddr; 2]) {
    let flags = ["--listen=127.0.0.1:0", "--metrics-listen=127.0.0.1:0", "--set=redrive.hold.max.ms=60000"];
    let mut process = Process(command.args(flags).stdout(Stdio::piped()).spawn().unwrap());

    // The server prints the ports that it has got.
    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let addresses = ["listening on ", "metrics on http://"].map(|prefix| {
        let line = lines.next().expect("the server starts");
        let address = line.strip_prefix(prefix).unwrap().trim_end_matches("/metrics");
        address.parse().unwrap()
    });
    (process, addresses)
}

/// Returns the error of a command that names a directory on which the server must not start.
pub(crate) fn fail_to_start(command: &mut Command) -> String {
    command.arg("--listen=127.0.0.1:0").stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = Process(command.spawn().unwrap());
    let first_line = BufReader::new(process.0.stdout.take().unwrap()).lines().next();
    assert!(first_line.is_none(), "the server has started");

    // The error follows the log.
    let printed = read_to_string(process.0.stderr.take().unwrap()).unwrap();
    assert_eq!(process.0.wait().unwrap().code(), Some(1), "{printed}");
    printed.lines().last().unwrap().to_owned()
}

/// Shuts the server down cleanly, and requires that `verify` finds no error in its directory.
pub(crate) fn stop_and_verify(mut process: Process, dir: &Path) {
    send_signal(&process, Signal::SIGINT);
    assert!(process.0.wait().unwrap().success());

    let (report, _) =
        Inspector::open(Arc::new(FileSystem), [dir]).unwrap().verify(None, &mut |_| {}).unwrap();
    assert_eq!(report.errors(), 0, "{report:?}");
}

#[test]
fn an_open_transaction_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut process, [mut address, _]) = start(dir.path());
    Client::new(&[address]).create_topic("orders", 1, 1, &[]).unwrap();

    for (signal, code) in [(Signal::SIGTERM, Some(0)), (Signal::SIGKILL, None), (Signal::SIGBUS, Some(1))] {
        let mut socket = Socket::connect(address);
        let producer = socket.init_producer();
        let offset = socket.produce(&produce(Some(producer), signal.as_str().as_bytes())).unwrap();

        // The signal arrives during a long poll.
        socket.send(&fetch(offset + 1).with_max_wait_ms(30_000));
        send_signal(&process, signal);
        assert_eq!(process.0.wait().unwrap().code(), code);
        assert_eq!(dir.path().join(".kafka_cleanshutdown").exists(), signal == Signal::SIGTERM);

        (process, [address, _]) = start(dir.path());
        assert_eq!(Socket::connect(address).ask(&commit(producer)).outcome(), Ok(()));
    }

    assert_eq!(
        Client::new(&[address]).read_committed("orders", 0).unwrap(),
        ["SIGTERM", "SIGKILL", "SIGBUS"]
    );
    stop_and_verify(process, dir.path());
}

#[test]
fn the_server_restarts_under_the_system_call_filter_of_a_service() {
    let dir = tempfile::tempdir().unwrap();
    let (process, [address, _]) = as_system_service(|| start(dir.path()));
    Client::new(&[address]).create_topic("orders", 1, 1, &[]).unwrap();
    let mut socket = Socket::connect(address);
    let producer = socket.init_producer();
    socket.produce(&produce(Some(producer), b"filtered")).unwrap();
    stop_and_verify(process, dir.path());

    let (process, [address, _]) = as_system_service(|| start(dir.path()));
    assert_eq!(Socket::connect(address).ask(&commit(producer)).outcome(), Ok(()));
    assert_eq!(Client::new(&[address]).read_committed("orders", 0).unwrap(), ["filtered"]);
    stop_and_verify(process, dir.path());
}

#[test]
fn a_topic_named_like_a_snapshot_download_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (process, [address, _]) = start(dir.path());
    Client::new(&[address]).create_topic("redrive-raft-download", 1, 1, &[]).unwrap();
    drop(process);

    // The other topic is the transaction log.
    let (_process, [address, _]) = start(dir.path());
    assert_eq!(Socket::connect(address).call(&metadata(&[]), METADATA_OLDEST).topics.len(), 2);
}

/// A restart after SIGKILL applies the Raft log as a follower does.
#[test]
fn a_follower_accepts_what_the_leader_wrote_under_extreme_settings() {
    for setting in [
        ("segment.bytes", "14"),
        ("segment.bytes", "100"),
        ("segment.index.bytes", "4"),
        ("segment.index.bytes", "12"),
        ("segment.ms", "1"),
        ("index.interval.bytes", "0"),
        ("max.message.bytes", "0"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (process, [address, _]) = start(dir.path());
        Client::new(&[address]).create_topic("orders", 1, 1, &[setting]).unwrap();

        // Some settings refuse the five batches, but markers are always written.
        let mut socket = Socket::connect(address);
        let mut request = produce(None, b"apples");
        request.topic_data = vec![request.topic_data[0].clone(); 5];
        let accepted = if socket.produce(&request).is_ok() { 5 } else { 0 };
        for producer_id in [7, 8] {
            assert_eq!(socket.abort(producer_id), Ok(()), "{setting:?}");
        }
        drop(process);

        let (process, [address, _]) = start(dir.path());
        let found = Client::new(&[address]).read_committed("orders", 0).unwrap();
        assert_eq!(found, vec!["apples"; accepted], "{setting:?}");
        stop_and_verify(process, dir.path());
    }
}

#[test]
fn an_invented_producer_id_does_not_exhaust_the_ids_of_a_new_seed() {
    let dir = tempfile::tempdir().unwrap();
    let (process, [address, _]) = start(dir.path());
    Client::new(&[address]).create_topic("orders", 1, 1, &[]).unwrap();
    for producer_id in [7, i64::MAX] {
        assert_eq!(Socket::connect(address).abort(producer_id), Ok(()));
    }
    stop_and_verify(process, dir.path());

    // After a change by another program, the server has to create a new seed.
    let store = redrive::Store::open(dir.path()).unwrap();
    store.topic("added-offline", redrive::TopicConfig::partitions(1)).unwrap();
    store.close().unwrap();

    let (_process, [address, _]) = start(dir.path());
    Client::new(&[address]).find_coordinator("billing").unwrap();
    let producer_id = Socket::connect(address).init_producer().id.0;

    // A new seed skips 2^32 ids, which earlier writers may hold. The next id must still be far from `i64::MAX`.
    assert!((1 << 32..1 << 53).contains(&producer_id), "{producer_id}");
}

#[test]
fn unused_producer_ids_are_not_handed_out_again_after_the_raft_files_are_deleted() {
    /// The fate, before a start, of the file that records the next producer id.
    enum IdFile {
        Deleted,
        SetTo(i64),
        Kept,
    }

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("redrive-producer-ids");
    let mut last = -1;

    // A node without Raft files derives its first id from the clock and from the file. The first two starts have only
    // the clock. The last two need the file, because 2^60 is far ahead of the clock.
    for file in [IdFile::Deleted, IdFile::Deleted, IdFile::SetTo(1 << 60), IdFile::Kept] {
        match file {
            IdFile::Deleted => _ = fs::remove_file(&path),
            IdFile::SetTo(next) => fs::write(&path, format!("{next}\n")).unwrap(),
            IdFile::Kept => {}
        }

        let (process, [address, _]) = start(dir.path());
        let id = Socket::connect(address).ask(&init("").with_transactional_id(None)).producer_id.0;
        assert!(id > last, "{id} after {last}");
        if let IdFile::SetTo(next) = file {
            assert!(id >= next, "{id} is below the recorded {next}");
        }
        last = id;

        stop_and_verify(process, dir.path());
        for name in ["log", "state", "commit"] {
            fs::remove_file(dir.path().join(format!("redrive-raft-{name}"))).unwrap();
        }
    }
}

#[test]
fn connections_are_refused_before_the_store_runs_out_of_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 200 && exec \"$@\"", "sh", SERVER]);
    limited.args(["--log-level=error", "--log-dir"]).arg(dir.path());
    let (process, [address, _]) = start_command(limited);

    // Clients get only 50 of the 200 descriptors.
    let mut sockets: Vec<_> = (0..200).map(|_| Socket::connect(address)).collect();
    assert_eq!(sockets[50].receive_frame(), None);

    // The last accepted client can still create and write many partitions.
    let socket = &mut sockets[49];
    assert_eq!(socket.ask(&create_topic("orders", 80, 1, KEEP_FOREVER)).outcome(), Ok(()));
    for partition in 0..80 {
        assert_eq!(socket.produce(&produce_to("orders", partition)), Ok(0));
    }
    stop_and_verify(process, dir.path());
}

#[test]
fn a_property_of_an_earlier_run_is_described() {
    let dir = tempfile::tempdir().unwrap();
    redrive::Store::options().set("redrive.max.open.files", 77).open(&dir).unwrap().close().unwrap();

    let (_process, [address, _]) = start(dir.path());
    let request = describe_config(BROKER_RESOURCE, "0", "redrive.max.open.files");
    let described = Socket::connect(address).ask(&request);
    assert_eq!(described.results[0].configs[0].value.as_deref(), Some("77"));
}

#[test]
fn metrics_cover_the_server_and_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, [address, metrics]) = start(dir.path());
    let mut socket = Socket::connect(address);
    socket.call(&create_topic("orders", 1, 1, KEEP_FOREVER), CREATE_TOPICS_WITHOUT_IDS);
    let producer = socket.init_producer();
    socket.produce(&produce(Some(producer), b"")).unwrap();

    let get = |path: &str| {
        let Socket(mut stream) = Socket::connect(metrics);
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        read_to_string(stream).unwrap()
    };

    let page = get("/metrics");
    for line in [
        "HTTP/1.1 200 OK",
        "redrive_server_leader 1",
        "redrive_server_connections 1",
        "redrive_server_request_seconds_count{api=\"Produce\"} 1",
        "txnlog_open_transactions{state=\"Ongoing\"} 1",
    ] {
        assert!(page.lines().any(|found| found == line), "{line} is missing from {page}");
    }

    assert!((0..20).all(|_| get("/").starts_with("HTTP/1.1 404")));
}

#[test]
fn startup_errors_name_the_remedy() {
    const FAILURE: i32 = 1;
    const USAGE_ERROR: i32 = 2;

    let dir = tempfile::tempdir().unwrap();
    // This process locks the directory, so none of the cases can start serving.
    let (_process, [address, _]) = start(dir.path());

    for (flags, exit_code, message) in [
        ("--listen=0.0.0.0:0", FAILURE, "pass --allow-remote"),
        ("--listen=127.0.0.1:0 --metrics-listen=[::]:0", FAILURE, "pass --allow-remote"),
        ("--listen=0.0.0.0:0 --allow-remote", FAILURE, "add --advertise"),
        (&format!("--listen={address}"), FAILURE, "choose another address"),
        ("--listen=127.0.0.1:0", FAILURE, "already open"),
        ("--listen=127.0.0.1:0 --set=nonsense=1", FAILURE, "unknown property"),
        ("--listen=127.0.0.1:0 --advertise=localhost", USAGE_ERROR, "expected HOST:PORT"),
    ] {
        let output = command(dir.path()).args(flags.split(' ')).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(exit_code), "{flags}: {stderr}");
        assert!(stderr.contains(message), "{flags}: {stderr}");
    }
}

#[test]
fn control_characters_in_an_argument_are_escaped_in_its_error() {
    for option in ["--log-dir=/dev/null/", "--unknown"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_redrive-server"));
        let output =
            command.args(["--listen=127.0.0.1:0", &format!("{option}\u{202e}\u{7}")]).output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(text.contains(r"\u{202e}") && !text.contains(['\u{202e}', '\u{7}']), "{text}");
    }
}
