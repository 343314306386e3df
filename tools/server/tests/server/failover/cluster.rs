//! Starts, signals and disconnects the nodes.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kafka_protocol::messages::{MetadataRequest, MetadataResponse};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive_tests::scale::scratch_dir;
use redrive_wire::Client;
use tempfile::TempDir;

use super::proxy::{Link, Proxy};
use crate::harness::Socket;
use crate::programs::SERVER;

pub(super) const NODES: [usize; 3] = [0, 1, 2];
pub(super) const TOPIC: &str = "orders";
pub(super) const PARTITIONS: [i32; 3] = [0, 1, 2];
pub(super) const REPLICAS: i16 = 3;
/// The directories of the topic's [`PARTITIONS`], and then those of the transaction log.
pub(super) const LOGS: [&str; 5] =
    ["orders-0", "orders-1", "orders-2", "__transaction_state-0", "__transaction_state-1"];
/// The only segment of each log, because the tests write too little for a second one.
pub(super) const SEGMENT: &str = "00000000000000000000.log";
/// The size of a batch that holds a transaction marker.
pub(super) const MARKER_BYTES: usize = 78;
/// With these flags, a node without a leader refuses clients after three election timeouts.
pub(super) const SHORT_HOLD: &[&str] = &["--set=redrive.hold.max.ms=1000"];
const ELECTION_TIMEOUT_MS: u32 = 500;
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// Each array is indexed by node.
pub(super) struct Cluster {
    /// The addresses for clients.
    pub addresses: [SocketAddr; 3],
    /// The addresses for Raft requests.
    pub peer_addresses: [SocketAddr; 3],
    /// The program, and any arguments before the server's flags, for each node's next start.
    pub commands: [Vec<OsString>; 3],
    /// Indexed by caller, then callee.
    proxies: [[Proxy; 3]; 3],
    processes: [Option<Child>; 3],
    flags: &'static [&'static str],
    root: TempDir,
}

impl Cluster {
    /// Prepares a cluster without starting its nodes.
    pub(super) fn new(flags: &'static [&'static str]) -> Self {
        let reserve =
            || NODES.map(|_| SocketAddr::from(([127, 0, 0, 1], redrive_kafka::free_port().unwrap())));
        let addresses = reserve();
        let peer_addresses = reserve();
        let proxies = NODES.map(|_| peer_addresses.map(Proxy::start));

        Self {
            addresses,
            peer_addresses,
            commands: NODES.map(|_| vec![SERVER.into()]),
            proxies,
            processes: Default::default(),
            flags,
            root: scratch_dir().unwrap(),
        }
    }

    /// Like [`new`](Self::new), in the temporary directory. The nodes do not use `sendfile` on tmpfs.
    pub(super) fn on_disk(flags: &'static [&'static str]) -> Self {
        let mut cluster = Self::new(flags);
        cluster.root = TempDir::new().unwrap();
        cluster
    }

    /// Starts all nodes, and waits until each has [`TOPIC`].
    pub(super) fn running(flags: &'static [&'static str]) -> Self {
        let mut cluster = Self::new(flags);
        cluster.heal();
        for address in cluster.addresses {
            client(&[address]).create_topic(TOPIC, 3, REPLICAS, &[]).unwrap();
        }
        cluster
    }

    pub(super) fn start(&mut self, node: usize) {
        self.start_with_timeout(node, ELECTION_TIMEOUT_MS);
    }

    pub(super) fn start_with_timeout(&mut self, node: usize, election_timeout_ms: u32) {
        // A node listens on its own entry of `--peers`, and reaches the others through its proxies.
        let address = |peer: usize| {
            if peer == node { self.peer_addresses[node] } else { self.proxies[node][peer].address }
        };
        let peers = NODES.map(|peer| format!("{peer}={}", address(peer))).join(",");
        let output =
            File::options().create(true).append(true).open(self.dir(node).with_extension("out")).unwrap();

        let mut command = Command::new(&self.commands[node][0]);
        command.args(&self.commands[node][1..]);
        command.arg("--log-dir").arg(self.dir(node)).args(["--listen", &self.addresses[node].to_string()]);
        command.args(["--node-id", &node.to_string(), "--peers", &peers]).args(self.flags);
        command.arg(format!("--election-timeout-ms={election_timeout_ms}"));
        command.arg("--set=transaction.state.log.num.partitions=2");
        self.processes[node] = Some(command.stdout(Stdio::null()).stderr(output).spawn().unwrap());
    }

    pub(super) fn connect(&self, node: usize) -> Socket {
        Socket::connect(self.addresses[node])
    }

    pub(super) fn signal(&mut self, node: usize, signal: Signal) {
        let process = self.processes[node].as_mut().unwrap();
        assert_eq!(process.try_wait().unwrap(), None, "node {node} exited by itself");
        kill(Pid::from_raw(process.id().cast_signed()), signal).unwrap();
    }

    /// Waits until a node has exited.
    pub(super) fn wait(&mut self, node: usize) -> ExitStatus {
        until("a node exits", || self.processes[node].as_mut().unwrap().try_wait().unwrap().is_some());
        self.processes[node].take().unwrap().wait().unwrap()
    }

    pub(super) fn kill(&mut self, node: usize) {
        self.signal(node, Signal::SIGKILL);
        self.wait(node);
    }

    pub(super) fn kill_all(&mut self) {
        for node in NODES {
            self.kill(node);
        }
    }

    /// Kills a node, and deletes its directory.
    pub(super) fn lose_disk(&mut self, node: usize) {
        self.kill(node);
        fs::remove_dir_all(self.dir(node)).unwrap();
    }

    /// Shuts a node down cleanly.
    pub(super) fn stop(&mut self, node: usize) {
        // A node that listens has installed its signal handler.
        self.until_listening(node);
        self.signal(node, Signal::SIGTERM);
        assert!(self.wait(node).success());
    }

    /// The link that carries one node's requests to another. Assign to it to inject a fault.
    pub(super) fn link(&self, from: usize, to: usize) -> parking_lot::MutexGuard<'_, Link> {
        self.proxies[from][to].link.lock()
    }

    /// Drops a node's requests to the others, while it still receives theirs.
    pub(super) fn mute(&self, node: usize) {
        for other in others(node) {
            *self.link(node, other) = Link::Cut;
        }
    }

    /// Drops all requests between a node and the others. Clients can still reach it.
    pub(super) fn isolate(&self, node: usize) {
        for other in others(node) {
            *self.link(node, other) = Link::Cut;
            *self.link(other, node) = Link::Cut;
        }
    }

    /// Opens all links.
    pub(super) fn reconnect(&self) {
        for proxy in self.proxies.iter().flatten() {
            *proxy.link.lock() = Link::Open;
        }
    }

    /// Opens only the links between the other two nodes.
    pub(super) fn reconnect_all_but(&self, node: usize) {
        self.isolate(node);
        let [one, other] = others(node);
        *self.link(one, other) = Link::Open;
        *self.link(other, one) = Link::Open;
    }

    /// Opens all links, and starts or resumes all nodes.
    pub(super) fn heal(&mut self) {
        self.reconnect();
        for node in NODES {
            if self.processes[node].is_some() { self.signal(node, Signal::SIGCONT) } else { self.start(node) }
        }
    }

    /// Waits until all nodes name the same leader.
    pub(super) fn leader(&self) -> usize {
        let mut named = self.addresses;
        until("the nodes agree on a leader", || {
            named = self.addresses.map(|address| client(&[address]).find_coordinator("any").unwrap());
            named == [named[0]; 3]
        });
        self.addresses.iter().position(|address| *address == named[0]).unwrap()
    }

    /// Restarts leaders until this node is elected.
    pub(super) fn elect(&mut self, node: usize) {
        until("the node leads", || {
            let leader = self.leader();
            if leader != node {
                // The third node falls behind, so that the leader does not choose it as its successor.
                let third = others(leader).into_iter().find(|other| *other != node).unwrap();
                *self.link(leader, third) = Link::Cut;
                self.stop(leader);
                self.heal();
            }
            leader == node
        });
    }

    pub(super) fn until_listening(&self, node: usize) {
        until("a node listens", || TcpStream::connect(self.addresses[node]).is_ok());
    }

    /// Waits until a node that has started with an empty directory takes part in elections.
    pub(super) fn until_voter(&self, node: usize) {
        until("the node is a voter", || {
            self.dir(node).join("redrive-raft-state").exists() && !self.is_joining(node)
        });
    }

    pub(super) fn is_joining(&self, node: usize) -> bool {
        self.dir(node).join("redrive-raft-joining").exists()
    }

    /// Waits until a node's metadata lists that many brokers.
    pub(super) fn until_brokers(&self, node: usize, count: usize) {
        until("the metadata is current", || self.metadata(node).is_some_and(|it| it.brokers.len() == count));
    }

    /// Returns a node's metadata for all topics, unless the node refuses clients.
    pub(super) fn metadata(&self, node: usize) -> Option<MetadataResponse> {
        let mut connection = redrive_wire::Connection::connect(self.addresses[node], WAIT_LIMIT).ok()?;
        connection.call(&MetadataRequest::default().with_topics(None)).ok()
    }

    pub(super) fn until_in_sync(&self) {
        until("the replicas are equal", || others(0).iter().all(|node| self.logs(*node) == self.logs(0)));
    }

    pub(super) fn dir(&self, node: usize) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    /// The bytes of a node's [`LOGS`].
    pub(super) fn logs(&self, node: usize) -> [Vec<u8>; 5] {
        LOGS.map(|name| fs::read(self.dir(node).join(name).join(SEGMENT)).unwrap_or_default())
    }

    /// The size of all partitions of [`TOPIC`] on a node.
    pub(super) fn topic_bytes(&self, node: usize) -> usize {
        self.logs(node)[..PARTITIONS.len()].iter().map(Vec::len).sum()
    }

    /// The messages that a node has logged, in all of its runs.
    pub(super) fn output(&self, node: usize) -> String {
        fs::read_to_string(self.dir(node).with_extension("out")).unwrap_or_default()
    }

    /// Counts a message in the output of all nodes.
    pub(super) fn times_logged(&self, message: &str) -> usize {
        NODES.iter().map(|node| self.output(*node).matches(message).count()).sum()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.reconnect();
        for process in self.processes.iter_mut().flatten() {
            drop(process.kill().and(process.wait()));
        }
        if thread::panicking() {
            self.root.disable_cleanup(true);
            eprintln!("the nodes' directories and output are kept in {:?}", self.root.path());
        }
    }
}

pub(super) fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

/// A client that soon gives up on a silent node, and retries until there is a leader.
pub(super) fn client(bootstrap: &[SocketAddr]) -> Client {
    let mut client = Client::new(bootstrap);
    client.request_timeout = Duration::from_secs(1);
    client.retry_timeout = WAIT_LIMIT;
    client.retry_backoff = Duration::from_millis(20);
    client
}

/// Waits for a condition, and fails the test after [`WAIT_LIMIT`].
#[track_caller]
pub(super) fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < WAIT_LIMIT, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(10));
    }
}
