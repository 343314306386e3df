//! A single node in the test's process.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use kafka_protocol::protocol::Request;
use redrive::Store;
use redrive::store::StoreOptions;
use redrive_kafka::{Process, Signal, output};
use redrive_server::{Config, Server};
use redrive_tests::scale::scratch_dir;
use redrive_wire::{Client, Producer, Protocol, connect_tcp, decode_response};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::requests::{self, Identity};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn config(dir: &TempDir, flags: &[&str]) -> Config {
    Config::parse_from(
        ["redrive-server", "--listen=127.0.0.1:0", "--log-dir", dir.path().to_str().unwrap()]
            .iter()
            .chain(flags),
    )
}

pub(crate) fn eventually(what: &str, mut is_true: impl FnMut() -> bool) {
    redrive_kafka::wait_for(what, TIMEOUT, || Ok(is_true().then_some(()))).unwrap();
}

pub(crate) fn send_signal(process: &Process, signal: Signal) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(process.0.id() as i32), signal).unwrap();
}

/// Fails the test with a clear message unless kcat is installed.
pub(crate) fn require_kcat() {
    output(Command::new("kcat").arg("-V")).expect("this test needs kcat");
}

pub(crate) struct TestServer {
    pub(crate) address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    running: JoinHandle<std::io::Result<()>>,
    runtime: Runtime,
    pub(crate) dir: TempDir,
}

impl TestServer {
    /// Starts a node that has the topic `orders`.
    pub(crate) fn start(flags: &[&str]) -> Self {
        Self::with_store(Store::options().set("redrive.hold.max.ms", 60_000), flags)
    }

    pub(crate) fn with_store(store: StoreOptions, flags: &[&str]) -> Self {
        Self::in_dir(scratch_dir().unwrap(), store, flags)
    }

    /// Shuts down, and returns the directory.
    pub(crate) fn stop(mut self) -> TempDir {
        std::mem::replace(&mut self.dir, scratch_dir().unwrap())
    }

    pub(crate) fn in_dir(dir: TempDir, store: StoreOptions, flags: &[&str]) -> Self {
        let runtime = Runtime::new().unwrap();
        let (stop, stopped) = oneshot::channel();
        let server = runtime.block_on(Server::start(config(&dir, flags), store)).unwrap();
        let create = requests::frame(&requests::create_topic("orders", 2, 1, ("retention.ms", "-1")), 6);
        runtime.block_on(server.respond(create.slice(4..))).unwrap();
        let address = server.address();
        let running = runtime.spawn(server.run(async { _ = stopped.await }));
        Self { address, stop: Some(stop), running, runtime, dir }
    }

    pub(crate) fn connect(&self) -> Socket {
        Socket::connect(self.address)
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(&[self.address])
    }

    pub(crate) fn producer(&self, id: &str, protocol: Protocol) -> Producer {
        Producer::init(self.client(), id, protocol).unwrap()
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stop = None;
        let stopped = self.runtime.block_on(&mut self.running);
        assert!(std::thread::panicking() || matches!(stopped, Ok(Ok(()))), "{stopped:?}");
    }
}

/// A connection that can pipeline requests and send arbitrary bytes.
pub(crate) struct Socket(pub(crate) TcpStream);

impl Socket {
    pub(crate) fn connect(address: SocketAddr) -> Self {
        Self(connect_tcp(address, TIMEOUT).unwrap())
    }

    pub(crate) fn send<R: Request>(&mut self, request: &R, version: i16) {
        self.0.write_all(&requests::frame(request, version)).unwrap();
    }

    pub(crate) fn send_frame(&mut self, frame: &[u8]) {
        self.0.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).unwrap();
    }

    /// Returns `None` if the server has closed the connection.
    pub(crate) fn receive_frame(&mut self) -> Option<Bytes> {
        let mut prefix = [0; 4];
        if let Err(error) = self.0.read_exact(&mut prefix) {
            assert!(matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), "{error}");
            return None;
        }
        let mut frame = vec![0; u32::from_be_bytes(prefix) as usize];
        self.0.read_exact(&mut frame).unwrap();
        Some(frame.into())
    }

    pub(crate) fn receive<R: Request>(&mut self, version: i16) -> R::Response {
        decode_response::<R>(self.receive_frame().expect("a response"), version, R::KEY.into(), 1 << 20)
            .unwrap()
    }

    pub(crate) fn call<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        self.send(request, version);
        self.receive::<R>(version)
    }

    /// Whether the connection stays open and silent for a moment.
    pub(crate) fn is_waiting(&mut self) -> bool {
        self.0.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let peeked = self.0.peek(&mut [0]);
        self.0.set_read_timeout(Some(TIMEOUT)).unwrap();
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    pub(crate) fn init(&mut self, version: i16) -> Identity {
        let response = self.call(&requests::init("billing"), version);
        assert_eq!(response.error_code, 0);
        (response.producer_id, response.producer_epoch)
    }

    /// Returns the error code.
    pub(crate) fn abort(&mut self, producer_id: i64, coordinator_epoch: i32) -> i16 {
        let response = self.call(&requests::abort_marker(producer_id, coordinator_epoch), 1);
        response.markers[0].topics[0].partitions[0].error_code
    }

    /// Returns the base offset or the error code.
    pub(crate) fn produce(
        &mut self,
        request: &kafka_protocol::messages::ProduceRequest,
        version: i16,
    ) -> Result<i64, i16> {
        let result = self.call(request, version).responses.remove(0).partition_responses.remove(0);
        if result.error_code == 0 { Ok(result.base_offset) } else { Err(result.error_code) }
    }
}
