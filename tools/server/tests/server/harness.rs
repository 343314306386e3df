//! A single node in the test's process, a connection to any node, and small shared helpers.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest};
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

use crate::outcome::{HasOutcome, Outcome};
use crate::requests::{self, Identity, KEEP_FOREVER};
use crate::versions::{CREATE_TOPICS_WITHOUT_IDS, DefaultVersion};

/// The longest wait for a response or a condition. Only a failing test reaches it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// The configuration of a node that listens on any free port.
pub(crate) fn config(dir: &TempDir, flags: &[&str]) -> Config {
    let common = ["redrive-server", "--listen=127.0.0.1:0", "--log-dir", dir.path().to_str().unwrap()];
    Config::parse_from(common.iter().chain(flags))
}

/// Waits for a condition, and fails the test after [`TIMEOUT`].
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

/// The bytes that [`Socket::send`] writes for a request.
pub(crate) fn encode<R: DefaultVersion>(request: &R) -> Bytes {
    requests::frame(request, R::DEFAULT_VERSION)
}

/// Handles a request without a socket, and returns its outcome.
pub(crate) async fn respond<R: Request<Response: HasOutcome>>(
    server: &Server,
    request: &R,
    version: i16,
) -> Outcome {
    let frame = server.respond(requests::unframed(request, version)).await.unwrap();
    let correlation_id = R::KEY.into();
    decode_response::<R>(frame.slice(size_of::<u32>()..), version, correlation_id, 1 << 20).unwrap().outcome()
}

/// A node that has the topic `orders`, with two partitions. When dropped, it must shut down without an error.
pub(crate) struct TestServer {
    pub(crate) address: SocketAddr,
    /// The node runs until this sender is dropped.
    stop: Option<oneshot::Sender<()>>,
    running: JoinHandle<std::io::Result<()>>,
    runtime: Runtime,
    pub(crate) dir: TempDir,
}

impl TestServer {
    pub(crate) fn start(flags: &[&str]) -> Self {
        // With a long hold, a request waits for the coordinator's load even on a busy machine.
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
        Self::in_dir_after(dir, store, flags, async |_| {})
    }

    /// Runs `prologue` before the node serves its sockets. With [`respond`], it decides when each request is polled.
    pub(crate) fn in_dir_after(
        dir: TempDir,
        store: StoreOptions,
        flags: &[&str],
        prologue: impl AsyncFnOnce(&Server),
    ) -> Self {
        let runtime = Runtime::new().unwrap();
        let server = runtime.block_on(Server::start(config(&dir, flags), store)).unwrap();
        let address = server.address();

        let create = requests::create_topic("orders", 2, 1, KEEP_FOREVER);
        runtime.block_on(server.respond(requests::unframed(&create, CREATE_TOPICS_WITHOUT_IDS))).unwrap();
        runtime.block_on(prologue(&server));

        let (stop, stopped) = oneshot::channel();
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

    /// Sends a request in its default version, and waits for the response.
    pub(crate) fn ask<R: DefaultVersion>(&mut self, request: &R) -> R::Response {
        self.call(request, R::DEFAULT_VERSION)
    }

    /// Like [`ask`](Self::ask), in the given version.
    pub(crate) fn call<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        self.send_at(request, version);
        self.receive_at::<R>(version)
    }

    /// Sends a request in its default version. [`receive`](Self::receive) reads the response.
    pub(crate) fn send<R: DefaultVersion>(&mut self, request: &R) {
        self.send_at(request, R::DEFAULT_VERSION);
    }

    pub(crate) fn send_at<R: Request>(&mut self, request: &R, version: i16) {
        self.0.write_all(&requests::frame(request, version)).unwrap();
    }

    /// Sends the bytes after a size prefix.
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

    pub(crate) fn receive<R: DefaultVersion>(&mut self) -> R::Response {
        self.receive_at::<R>(R::DEFAULT_VERSION)
    }

    pub(crate) fn receive_at<R: Request>(&mut self, version: i16) -> R::Response {
        let frame = self.receive_frame().expect("a response");
        let correlation_id = R::KEY.into();
        decode_response::<R>(frame, version, correlation_id, 1 << 20).unwrap()
    }

    /// Whether the connection stays open and silent for a moment.
    pub(crate) fn is_waiting(&mut self) -> bool {
        self.0.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let peeked = self.0.peek(&mut [0]);
        self.0.set_read_timeout(Some(TIMEOUT)).unwrap();
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Starts a producer of the transactional id `billing`, which fences the previous one.
    pub(crate) fn init_producer(&mut self) -> Identity {
        self.init_producer_at(InitProducerIdRequest::DEFAULT_VERSION)
    }

    pub(crate) fn init_producer_at(&mut self, version: i16) -> Identity {
        let response = self.call(&requests::init("billing"), version);
        assert_eq!(response.outcome(), Ok(()));
        Identity { id: response.producer_id, epoch: response.producer_epoch }
    }

    /// Writes an ABORT marker to partition 0.
    pub(crate) fn abort(&mut self, producer_id: i64) -> Outcome {
        let coordinator_epoch = 0;
        self.ask(&requests::abort_marker(producer_id, coordinator_epoch)).outcome()
    }

    /// Returns the base offset of the request's first batch.
    pub(crate) fn produce(&mut self, request: &ProduceRequest) -> Result<i64, ResponseError> {
        self.produce_at(request, ProduceRequest::DEFAULT_VERSION)
    }

    pub(crate) fn produce_at(
        &mut self,
        request: &ProduceRequest,
        version: i16,
    ) -> Result<i64, ResponseError> {
        let response = self.call(request, version);
        response.outcome()?;
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    /// Returns the offset that ListOffsets finds in partition 0.
    pub(crate) fn offset_for(&mut self, timestamp: i64) -> i64 {
        self.ask(&requests::list_offsets(timestamp)).topics[0].partitions[0].offset
    }
}
