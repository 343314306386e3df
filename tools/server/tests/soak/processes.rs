//! The soak of clusters of `redrive-server` and of Kafka.
//!
//! Both implement [`Nodes`], so that [`soak`] can restart and freeze their processes while a thread sends the workload.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::kill;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use redrive::io::FileSystem;
use redrive_kafka::{Cluster, Controllers, Kafka, Process, Signal, free_port, wait_for};
use redrive_tests::logs::Rng;
use redrive_wire::Connection;

use crate::checker::Checker;
use crate::image::Image;
use crate::wire::{Client, Target};
use crate::workload::{SETTINGS, Workload};

/// On a small machine, two clusters would time each other out.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The number of directories without an error that each test must have checked.
const HEALTHY_DIRECTORIES_MIN: u64 = 200;

/// The size of one cluster's soak.
#[derive(Clone, Copy)]
struct Plan {
    nodes: usize,
    restarts: usize,
    /// The number of images that are checked before each restart, and after the last.
    images: usize,
}

impl Plan {
    /// The node that a restart stops, and how. Each node is shut down cleanly, from the last to the first. Then each is
    /// killed, and so on.
    fn restart(self, number: usize) -> (usize, Stop) {
        let node = self.nodes - 1 - number % self.nodes;
        let pass = number / self.nodes;
        let stop = if pass.is_multiple_of(2) { Stop::Clean } else { Stop::Kill };
        (node, stop)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Stop {
    Clean,
    Kill,
}

/// The processes of a cluster, numbered from 0.
trait Nodes {
    fn pid(&mut self, node: usize) -> u32;
    /// Returns when the process has exited.
    fn stop(&mut self, node: usize, stop: Stop);
    /// Returns when the node answers.
    fn start(&mut self, node: usize);
    /// The lines in which a node has admitted to dropping markers since its start.
    fn dropped_markers(&mut self, _node: usize) -> Vec<String> {
        Vec::new()
    }
}

/// Copies the directories while their processes are frozen.
fn freeze_and_copy(pids: &[u32], roots: &[PathBuf]) -> Image {
    let pids: Vec<_> = pids.iter().map(|pid| Pid::from_raw(pid.cast_signed())).collect();
    for pid in &pids {
        kill(*pid, Signal::SIGSTOP).unwrap();
    }
    for pid in &pids {
        // This returns once every thread has stopped.
        assert_eq!(
            waitpid(*pid, Some(WaitPidFlag::WUNTRACED)),
            Ok(WaitStatus::Stopped(*pid, Signal::SIGSTOP))
        );
    }

    let image = Image::read(&FileSystem, roots);
    for pid in &pids {
        kill(*pid, Signal::SIGCONT).unwrap();
    }
    image
}

/// Checks an image of all nodes, of which one may have exited.
fn check(nodes: &mut dyn Nodes, roots: &[PathBuf], stopped: Option<usize>, checker: &mut Checker) {
    let running = (0..roots.len()).filter(|node| Some(*node) != stopped);
    let pids: Vec<_> = running.map(|node| nodes.pid(node)).collect();
    let image = freeze_and_copy(&pids, roots);

    checker.dropped_markers.extend((0..roots.len()).flat_map(|node| nodes.dropped_markers(node)));
    checker.check(&image);
    if let Some(node) = stopped {
        checker.note_stop(&image, &roots[node]);
    }
}

/// Ends the workload, also after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Restarts the nodes in turn during the workload, and checks images between the restarts and during each.
fn soak(nodes: &mut dyn Nodes, roots: &[PathBuf], mut client: Client, plan: Plan, checker: &mut Checker) {
    let mut workload = Workload::new(crate::seed(), &mut client);
    let mut rng = Rng::new(crate::seed());
    let is_done = AtomicBool::new(false);
    let is_paused = AtomicBool::new(false);
    checker.dropped_markers.clear();

    thread::scope(|scope| {
        let _end_workload = StopOnDrop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                if !is_paused.load(Ordering::Relaxed) {
                    workload.step(&mut client);
                }
                thread::sleep(Duration::from_millis(10));
            }
        });

        for round in 0..=plan.restarts {
            for _ in 0..plan.images {
                thread::sleep(Duration::from_millis(rng.below(400)));
                check(nodes, roots, None, checker);
            }

            if round < plan.restarts {
                let (node, stop) = plan.restart(round);

                // A single broker would drop the markers of a prepared transaction at startup, so let them complete.
                if plan.nodes == 1 {
                    is_paused.store(true, Ordering::Relaxed);
                    thread::sleep(Duration::from_secs(1));
                }

                nodes.stop(node, stop);
                checker.count("kills", stop == Stop::Kill);
                check(nodes, roots, Some(node), checker);
                nodes.start(node);
                is_paused.store(false, Ordering::Relaxed);
            }
        }
    });
}

/// A cluster of `redrive-server`. Each list is indexed by node.
struct Servers {
    /// The addresses for clients.
    addresses: Vec<String>,
    commands: Vec<Command>,
    processes: Vec<Process>,
}

impl Servers {
    /// Starts a node in each directory.
    fn spawn(roots: &[PathBuf]) -> Self {
        let mut addresses = Vec::new();
        let mut peers = Vec::new();
        for node in 0..roots.len() {
            let port = free_port().unwrap();
            addresses.push(format!("127.0.0.1:{port}"));
            peers.push(format!("{node}=127.0.0.1:{}", port + 1));
        }

        let command = |node| server_command(node, &roots[node], &addresses[node], &peers);
        let mut commands: Vec<_> = (0..roots.len()).map(command).collect();
        let processes = commands.iter_mut().map(|command| Process(command.spawn().unwrap())).collect();
        Self { addresses, commands, processes }
    }
}

fn server_command(node: usize, root: &Path, address: &str, peers: &[String]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redrive-server"));
    command.arg("--log-dir").arg(root);
    command.args(["--listen", address, "--node-id", &node.to_string()]);
    command.args(["--peers", &peers.join(","), "--raft-log-bytes=65536", "--log-level=error"]);
    command.args(SETTINGS.map(|(name, value)| format!("--set={name}={value}")));
    command.args(["--set=log.cleaner.backoff.ms=200", "--set=transaction.state.log.segment.bytes=8192"]);
    command.stdout(Stdio::null());
    command
}

impl Nodes for Servers {
    fn pid(&mut self, node: usize) -> u32 {
        self.processes[node].0.id()
    }

    fn stop(&mut self, node: usize, stop: Stop) {
        let signal = match stop {
            Stop::Clean => Signal::SIGTERM,
            Stop::Kill => Signal::SIGKILL,
        };
        kill(Pid::from_raw(self.pid(node).cast_signed()), signal).unwrap();
        assert_eq!(self.processes[node].0.wait().unwrap().success(), stop == Stop::Clean);
    }

    fn start(&mut self, node: usize) {
        self.processes[node] = Process(self.commands[node].spawn().unwrap());
        let limit = Duration::from_secs(60);
        wait_for("the server", limit, || Ok(Connection::connect(&self.addresses[node], limit).ok())).unwrap();
    }
}

#[test]
#[ignore = "is slow; run by .ci/deep soak"]
fn directories_of_servers_have_no_errors() {
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let mut checker = Checker::new("redrive-server");

    for plan in [Plan { nodes: 1, restarts: 10, images: 6 }, Plan { nodes: 3, restarts: 9, images: 4 }] {
        let dir = tempfile::tempdir().unwrap();
        let roots: Vec<_> = (0..plan.nodes).map(|node| dir.path().join(format!("node{node}"))).collect();
        let mut servers = Servers::spawn(&roots);
        let client = Client::new(servers.addresses.clone(), Target::Server);
        soak(&mut servers, &roots, client, plan, &mut checker);
    }

    checker.finish(
        HEALTHY_DIRECTORIES_MIN,
        &[("kills", 8), ("clean shutdowns", 8), ("unfinished deletions or swaps", 20)],
    );
}

/// Kafka's broker ids start at 1.
impl Nodes for Cluster {
    fn pid(&mut self, node: usize) -> u32 {
        self.broker(node as i32 + 1).pid()
    }

    fn stop(&mut self, node: usize, stop: Stop) {
        let broker = self.broker(node as i32 + 1);
        match stop {
            Stop::Clean => broker.stop().unwrap(),
            Stop::Kill => broker.kill(),
        }
    }

    fn start(&mut self, node: usize) {
        self.broker(node as i32 + 1).restart().unwrap();
    }

    fn dropped_markers(&mut self, node: usize) -> Vec<String> {
        let log = self.broker(node as i32 + 1).log().unwrap();
        log.lines().filter(|line| line.contains("Couldn't find leader endpoint")).map(str::to_owned).collect()
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep soak"]
fn directories_of_kafka_have_no_errors() {
    let kafka = Kafka::for_test();
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    kafka.archive_classes().unwrap();

    let kafka_only = [
        "min.insync.replicas=1",
        "transaction.state.log.min.isr=1",
        "broker.session.timeout.ms=4000",
        "broker.heartbeat.interval.ms=250",
        "replica.fetch.backoff.ms=100",
        "leader.imbalance.check.interval.seconds=5",
        "producer.id.expiration.check.interval.ms=300",
        "log.initial.task.delay.ms=0",
        "log.roll.ms=2000",
        "log.cleaner.backoff.ms=300",
        "log.cleaner.delete.retention.ms=500",
        "log.segment.delete.delay.ms=300",
        "log.flush.start.offset.checkpoint.interval.ms=1500",
        "metadata.log.max.snapshot.interval.ms=20000",
    ];
    let mut settings = Vec::from(SETTINGS.map(|(name, value)| format!("{name}={value}")));
    settings.extend(kafka_only.map(str::to_owned));

    let mut checker = Checker::new("Kafka");
    for plan in [Plan { nodes: 1, restarts: 3, images: 51 }, Plan { nodes: 2, restarts: 4, images: 5 }] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster =
            Cluster::start(&kafka, dir.path(), plan.nodes, Controllers::First, |_| settings.clone()).unwrap();
        let roots = (1..=plan.nodes as i32).map(|id| fs::canonicalize(cluster.broker(id).log_dir()).unwrap());
        let roots: Vec<_> = roots.collect();

        let client = Client::new(cluster.bootstrap().split(',').map(str::to_owned), Target::Kafka);
        soak(&mut cluster, &roots, client, plan, &mut checker);
    }

    let floors = [
        ("unfinished deletions or swaps", 10),
        ("log start inside a segment", 10),
        ("snapshots below the log start", 10),
        ("kills", 3),
        ("clean shutdowns", 4),
    ];
    checker.finish(HEALTHY_DIRECTORIES_MIN, &floors);
}
