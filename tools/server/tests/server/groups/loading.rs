//! A consumer's requests while a new coordinator takes long to load its groups.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread;

use kafka_protocol::ResponseError::{CoordinatorLoadInProgress, RebalanceInProgress};
use kafka_protocol::messages::{ApiKey, HeartbeatRequest, SyncGroupRequest};
use kafka_protocol::protocol::Request;
use parking_lot::Mutex;
use redrive::Store;
use redrive::io::{Entry, FileLock, FileSystem, Region, Storage, StorageFile, WritableFile};
use redrive::store::StoreOptions;
use redrive_kafka::Kafka;

use crate::harness::{TIMEOUT, TestServer, eventually};
use crate::outcome::HasOutcome;
use crate::programs::Program;
use crate::requests::groups::Member;
use crate::requests::produce;

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn the_java_consumer_outlasts_a_load_that_meets_its_sync_and_its_heartbeat() {
    let kafka = Kafka::for_test();
    let disk = SlowLoads::default();
    let relay = Relay::start();
    let advertise = format!("--advertise={}", relay.address);
    let mut server = TestServer::with_store(disk.options(), &[&advertise]);
    relay.routes.lock().target = Some(server.address);

    // An empty log would need no load, so another group commits an offset.
    assert_eq!(server.connect().commit_offset(&Member::new("other"), 0), Ok(()));

    // The relay must expect the SyncGroup before the consumer starts.
    let arguments = "consumer.ConsoleConsumer --topic orders --group g --from-beginning --max-messages 2 \
                     --command-property heartbeat.interval.ms=100";
    let mut first = Some(relay.hold_next(ApiKey::SyncGroup));
    let mut java = Program::java(&kafka, &[relay.address], arguments);

    // The expected answers are Kafka's.
    for (api, expected, value) in
        [(ApiKey::SyncGroup, Err(RebalanceInProgress), "apples"), (ApiKey::Heartbeat, Ok(()), "pears")]
    {
        let held = first.take().unwrap_or_else(|| relay.hold_next(api));
        let Held { client: mut consumer, request } = held.recv_timeout(TIMEOUT).unwrap();

        // While the relay holds the request, the server restarts and gets stuck in its load.
        let dir = server.stop();
        let loading = disk.block();
        server = TestServer::in_dir(dir, disk.options(), &[&advertise]);
        relay.routes.lock().target = Some(server.address);

        // The loading server answers the request, and the consumer gets that answer.
        let mut socket = server.connect();
        socket.send_frame(&request);
        let response = socket.receive_frame().unwrap();
        assert_eq!(socket.ask(&Member::new("g").describe()).outcome(), Err(CoordinatorLoadInProgress));
        write_frame(&mut consumer, &response).unwrap();
        relay.serve(consumer);
        let answer = match api {
            ApiKey::SyncGroup => decode::<SyncGroupRequest>(&request, response).outcome(),
            _ => decode::<HeartbeatRequest>(&request, response).outcome(),
        };
        drop(loading);

        // After the load, the consumer still reads.
        socket.produce(&produce(None, value.as_bytes())).unwrap();
        eventually(value, || java.printed().contains(value) || !java.is_running());
        assert!(java.printed().contains(value), "{}", java.printed());
        assert_eq!(answer, expected, "{api:?}");
    }
    java.finish().unwrap();
}

/// Decodes a response with the version and correlation id in the header of its request.
fn decode<R: Request>(request: &[u8], response: bytes::Bytes) -> R::Response {
    let version = i16::from_be_bytes([request[2], request[3]]);
    let correlation_id = i32::from_be_bytes(request[4..8].try_into().unwrap());
    redrive_wire::decode_response::<R>(response, version, correlation_id, 1000).unwrap()
}

/// A proxy that can hand a request, with its connection, to the test. The client cannot tell that the server changed.
#[derive(Clone)]
struct Relay {
    address: SocketAddr,
    routes: Arc<Mutex<Routes>>,
}

#[derive(Default)]
struct Routes {
    /// The current server.
    target: Option<SocketAddr>,
    /// The API whose next request is for the test.
    held: Option<(ApiKey, mpsc::Sender<Held>)>,
}

/// A client's connection, and the request for which it waits.
struct Held {
    client: TcpStream,
    request: Vec<u8>,
}

impl Relay {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Self { address: listener.local_addr().unwrap(), routes: Arc::default() };
        let accepting = relay.clone();
        thread::spawn(move || listener.incoming().flatten().for_each(|client| accepting.serve(client)));
        relay
    }

    fn hold_next(&self, api: ApiKey) -> mpsc::Receiver<Held> {
        let (sender, receiver) = mpsc::channel();
        self.routes.lock().held = Some((api, sender));
        receiver
    }

    fn serve(&self, client: TcpStream) {
        let relay = self.clone();
        thread::spawn(move || relay.forward(client));
    }

    fn forward(&self, mut client: TcpStream) -> io::Result<()> {
        loop {
            let request = read_frame(&mut client)?;
            let key = i16::from_be_bytes([request[0], request[1]]);

            let mut routes = self.routes.lock();
            if let Some((_, test)) = routes.held.take_if(|(api, _)| *api as i16 == key) {
                return test.send(Held { client, request }).map_err(io::Error::other);
            }
            let target = routes.target.ok_or(io::ErrorKind::NotConnected)?;
            drop(routes);

            let mut server = TcpStream::connect(target)?;
            write_frame(&mut server, &request)?;
            write_frame(&mut client, &read_frame(&mut server)?)?;
        }
    }
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut prefix = [0; 4];
    stream.read_exact(&mut prefix)?;
    let mut frame = vec![0; u32::from_be_bytes(prefix) as usize];
    stream.read_exact(&mut frame)?;
    Ok(frame)
}

fn write_frame(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat())
}

/// The file system, on which the thread that loads `__consumer_offsets` can be made to wait.
#[derive(Clone, Debug, Default)]
struct SlowLoads {
    is_blocked: Arc<AtomicBool>,
}

/// Lets the load continue when it is dropped, also after a failed assertion.
struct Blocked<'a>(&'a SlowLoads);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.is_blocked.store(false, SeqCst);
    }
}

impl SlowLoads {
    fn options(&self) -> StoreOptions {
        let store = Store::options().storage(Arc::new(self.clone()));
        store.set("redrive.hold.max.ms", 50).set("transaction.state.log.num.partitions", 1)
    }

    fn block(&self) -> Blocked<'_> {
        self.is_blocked.store(true, SeqCst);
        Blocked(self)
    }

    fn wait(&self) {
        if thread::current().name() == Some("redrive-offsets") {
            eventually("the end of the load", || !self.is_blocked.load(SeqCst));
        }
    }
}

#[derive(Debug)]
struct SlowFile {
    disk: SlowLoads,
    file: Arc<dyn WritableFile>,
}

/// Implements methods by calling those of another object, which a method of `self` returns.
macro_rules! forward {
    ($to:ident: $($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $result { self.$to().$name($($argument),*) })*
    };
}

impl SlowLoads {
    fn inner(&self) -> FileSystem {
        FileSystem
    }
}

impl SlowFile {
    fn after_wait(&self) -> &dyn WritableFile {
        self.disk.wait();
        &*self.file
    }
}

impl Storage for SlowLoads {
    forward! { inner:
        list(path: &Path) -> io::Result<Vec<Entry>>;
        resolve(path: &Path) -> io::Result<PathBuf>;
        open(path: &Path) -> io::Result<Box<dyn StorageFile>>;
        is_locked(path: &Path) -> io::Result<bool>;
        create_dir(path: &Path) -> io::Result<()>;
        create_file(path: &Path) -> io::Result<Arc<dyn WritableFile>>;
        rename(from: &Path, to: &Path) -> io::Result<()>;
        remove_file(path: &Path) -> io::Result<()>;
        remove_dir(path: &Path) -> io::Result<()>;
        sync_directory(path: &Path) -> io::Result<()>;
        lock_file(path: &Path) -> io::Result<FileLock>;
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        Ok(Arc::new(SlowFile { disk: self.clone(), file: FileSystem.open_writable(path)? }))
    }
}

impl StorageFile for SlowFile {
    forward! { after_wait:
        size() -> io::Result<u64>;
        read_at(position: u64, buffer: &mut [u8]) -> io::Result<usize>;
        map() -> io::Result<Region>;
        modified_ms() -> io::Result<i64>;
    }
}

impl WritableFile for SlowFile {
    forward! { after_wait:
        write_at(position: u64, bytes: &[u8]) -> io::Result<()>;
        set_len(len: u64) -> io::Result<()>;
        try_truncate(len: u64) -> io::Result<bool>;
        set_written(len: u64) -> ();
        sync_data() -> io::Result<()>;
        written() -> u64;
        region(range: Range<u64>) -> io::Result<Region>;
    }
}
