//! The executable: flags, signals, restarts and metrics.

use std::fs;
use std::io::{BufRead, BufReader, Write, read_to_string};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use redrive::inspect::Inspector;
use redrive::io::FileSystem;
use redrive_kafka::{Process, Signal};
use redrive_tests::seccomp::as_system_service;
use redrive_wire::Client;

use crate::harness::{Socket, send_signal};
use crate::requests::*;

fn command(dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redrive-server"));
    command.args(["--log-level=error", "--log-dir"]).arg(dir);
    command
}

/// Returns the process with its client and metrics addresses.
pub(crate) fn start(dir: &Path) -> (Process, [SocketAddr; 2]) {
    start_command(command(dir))
}

pub(crate) fn start_command(mut command: Command) -> (Process, [SocketAddr; 2]) {
    let flags = ["--listen=127.0.0.1:0", "--metrics-listen=127.0.0.1:0", "--set=redrive.hold.max.ms=60000"];
    let mut process = Process(command.args(flags).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let addresses = ["listening on ", "metrics on http://"].map(|prefix| {
        lines
            .next()
            .expect("the server starts")
            .strip_prefix(prefix)
            .unwrap()
            .trim_end_matches("/metrics")
            .parse()
            .unwrap()
    });
    (process, addresses)
}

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
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let mut socket = Socket::connect(address);
        let producer = socket.init(5);
        let offset = socket.produce(&produce(Some(producer), signal.as_str().as_bytes()), 12).unwrap();
        socket.send(&fetch(offset + 1).with_max_wait_ms(30_000), 12);
        send_signal(&process, signal);
        assert_eq!(process.0.wait().unwrap().success(), signal == Signal::SIGTERM);
        assert_eq!(dir.path().join(".kafka_cleanshutdown").exists(), signal == Signal::SIGTERM);
        (process, [address, _]) = start(dir.path());
        assert_eq!(Socket::connect(address).call(&commit(producer), 5).error_code, 0);
    }
    assert_eq!(Client::new(&[address]).read_committed("orders", 0).unwrap(), ["SIGTERM", "SIGKILL"]);
    stop_and_verify(process, dir.path());
}

#[test]
fn the_server_restarts_under_the_system_call_filter_of_a_service() {
    let dir = tempfile::tempdir().unwrap();
    let (process, [address, _]) = as_system_service(|| start(dir.path()));
    Client::new(&[address]).create_topic("orders", 1, 1, &[]).unwrap();
    let mut socket = Socket::connect(address);
    let producer = socket.init(5);
    socket.produce(&produce(Some(producer), b"filtered"), 12).unwrap();
    stop_and_verify(process, dir.path());

    let (process, [address, _]) = as_system_service(|| start(dir.path()));
    assert_eq!(Socket::connect(address).call(&commit(producer), 5).error_code, 0);
    assert_eq!(Client::new(&[address]).read_committed("orders", 0).unwrap(), ["filtered"]);
    stop_and_verify(process, dir.path());
}

#[test]
fn a_topic_named_like_a_snapshot_download_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (process, [address, _]) = start(dir.path());
    Client::new(&[address]).create_topic("redrive-raft-download", 1, 1, &[]).unwrap();
    drop(process);
    let (_process, [address, _]) = start(dir.path());
    assert_eq!(Socket::connect(address).call(&metadata(&[]), 0).topics.len(), 2);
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
        let (mut socket, mut request) = (Socket::connect(address), produce(None, b"apples"));
        request.topic_data = vec![request.topic_data[0].clone(); 5];
        let accepted = socket.produce(&request, 12).map_or(0, |_| 5);
        assert_eq!([7, 8].map(|id| socket.abort(id, 0)), [0, 0], "{setting:?}");
        drop(process);
        let (process, [address, _]) = start(dir.path());
        let found = Client::new(&[address]).read_committed("orders", 0).unwrap();
        assert_eq!(found, vec!["apples"; accepted], "{setting:?}");
        stop_and_verify(process, dir.path());
    }
}

#[test]
fn an_invented_producer_id_does_not_exhaust_the_ids_of_an_adopted_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (process, [address, _]) = start(dir.path());
    Client::new(&[address]).create_topic("orders", 1, 1, &[]).unwrap();
    assert_eq!([7, i64::MAX].map(|id| Socket::connect(address).abort(id, 0)), [0, 0]);
    stop_and_verify(process, dir.path());
    let store = redrive::Store::open(dir.path()).unwrap();
    store.topic("added-offline", redrive::TopicConfig::partitions(1)).unwrap();
    store.close().unwrap();
    let (_process, [address, _]) = start(dir.path());
    Client::new(&[address]).find_coordinator("billing").unwrap();
    assert!((1 << 32..1 << 53).contains(&Socket::connect(address).init(5).0.0));
}

#[test]
fn unused_producer_ids_are_not_handed_out_again_after_the_raft_files_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (floor, mut last) = (dir.path().join("redrive-producer-ids"), -1);
    // The file protects ids that are ahead of the clock. The clock protects those that the file has missed.
    for recorded in [None, None, Some(1_i64 << 60), Some(0)] {
        match recorded {
            None => _ = fs::remove_file(&floor),
            Some(0) => {}
            Some(next) => fs::write(&floor, format!("{next}\n")).unwrap(),
        }
        let (process, [address, _]) = start(dir.path());
        let id = Socket::connect(address).call(&init("").with_transactional_id(None), 5).producer_id.0;
        assert!(id > last && Some(id) >= recorded, "{id} after {last}");
        last = id;
        stop_and_verify(process, dir.path());
        for name in ["log", "state", "commit"] {
            fs::remove_file(dir.path().join(format!("redrive-raft-{name}"))).unwrap();
        }
    }
}

#[test]
fn connections_are_refused_before_the_store_runs_out_of_descriptors() {
    let (dir, mut limited) = (tempfile::tempdir().unwrap(), Command::new("sh"));
    limited.args(["-c", "ulimit -n 200 && exec \"$@\"", "sh", env!("CARGO_BIN_EXE_redrive-server")]);
    limited.args(["--log-level=error", "--log-dir"]).arg(dir.path());
    let (process, [address, _]) = start_command(limited);
    let mut sockets: Vec<_> = (0..200).map(|_| Socket::connect(address)).collect();
    assert_eq!(sockets[50].receive_frame(), None);
    let socket = &mut sockets[49];
    assert_eq!(
        socket.call(&create_topic("orders", 80, 1, ("retention.ms", "-1")), 7).topics[0].error_code,
        0
    );
    let mut request = produce(None, b"");
    for index in 0..80 {
        request.topic_data[0].partition_data[0].index = index;
        assert_eq!(socket.produce(&request, 12), Ok(0));
    }
    stop_and_verify(process, dir.path());
}

#[test]
fn a_property_of_an_earlier_run_is_described() {
    let dir = tempfile::tempdir().unwrap();
    redrive::Store::options().set("redrive.max.open.files", 77).open(&dir).unwrap().close().unwrap();
    let (_process, [address, _]) = start(dir.path());
    let described = Socket::connect(address).call(&describe_config(4, "0", "redrive.max.open.files"), 4);
    assert_eq!(described.results[0].configs[0].value.as_deref(), Some("77"));
}

#[test]
fn adopting_a_brokers_directory_is_reported_as_one_way() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(
        dir.path().join("meta.properties"),
        "version=1\nnode.id=1\ncluster.id=AAECAwQFBgcICQoLDA0ODw\n",
    )
    .unwrap();
    let mut logging = Command::new(env!("CARGO_BIN_EXE_redrive-server"));
    logging.arg("--log-dir").arg(dir.path()).stderr(Stdio::piped());
    let (mut process, _) = start_command(logging);
    let stderr = process.0.stderr.take().unwrap();
    drop(process);
    assert!(read_to_string(stderr).unwrap().contains("the move is one-way"));
}

#[test]
fn metrics_cover_the_server_and_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, [address, metrics]) = start(dir.path());
    let mut socket = Socket::connect(address);
    socket.call(&create_topic("orders", 1, 1, ("retention.ms", "-1")), 6);
    let producer = socket.init(5);
    socket.produce(&produce(Some(producer), b""), 12).unwrap();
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
    let dir = tempfile::tempdir().unwrap();
    // This process locks the directory, so none of the cases can start serving.
    let (_process, [address, _]) = start(dir.path());
    for (flags, code, message) in [
        ("--listen=0.0.0.0:0", 1, "pass --allow-remote"),
        ("--listen=127.0.0.1:0 --metrics-listen=[::]:0", 1, "pass --allow-remote"),
        ("--listen=0.0.0.0:0 --allow-remote", 1, "add --advertise"),
        (&format!("--listen={address}"), 1, "choose another address"),
        ("--listen=127.0.0.1:0", 1, "already open"),
        ("--listen=127.0.0.1:0 --set=nonsense=1", 1, "unknown property"),
        ("--listen=127.0.0.1:0 --advertise=localhost", 2, "expected HOST:PORT"),
    ] {
        let output = command(dir.path()).args(flags.split(' ')).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && stderr.contains(message), "{flags}: {stderr}");
    }
}
