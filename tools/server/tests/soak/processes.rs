//! Clusters of `redrive-server` and of Kafka.

use std::path::PathBuf;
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
use crate::wire::Client;
use crate::workload::{SETTINGS, Workload};

/// On a small machine, two clusters would time each other out.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

trait Nodes {
    fn pid(&mut self, node: usize) -> u32;
    /// Returns when the process has exited.
    fn stop(&mut self, node: usize, is_killed: bool);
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
    pids.iter().for_each(|pid| kill(*pid, Signal::SIGSTOP).unwrap());
    for pid in &pids {
        // This returns once every thread has stopped.
        assert_eq!(
            waitpid(*pid, Some(WaitPidFlag::WUNTRACED)),
            Ok(WaitStatus::Stopped(*pid, Signal::SIGSTOP))
        );
    }
    let image = Image::read(&FileSystem, roots);
    pids.iter().for_each(|pid| kill(*pid, Signal::SIGCONT).unwrap());
    image
}

/// Restarts the nodes in turn under load, after clean shutdowns and kills. Checks `images` images between restarts.
fn soak(
    nodes: &mut dyn Nodes,
    roots: &[PathBuf],
    mut client: Client,
    [restarts, images]: [usize; 2],
    checker: &mut Checker,
) {
    /// Ends the load, also after a panic.
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (mut workload, mut rng) = (Workload::new(crate::seed(), &mut client), Rng::new(crate::seed()));
    let (is_done, is_paused) = (AtomicBool::new(false), AtomicBool::new(false));
    let check = |nodes: &mut dyn Nodes, checker: &mut Checker, stopped: Option<usize>| {
        let running = (0..roots.len()).filter(|node| Some(*node) != stopped);
        let image = freeze_and_copy(&running.map(|node| nodes.pid(node)).collect::<Vec<_>>(), roots);
        checker.dropped_markers.extend((0..roots.len()).flat_map(|node| nodes.dropped_markers(node)));
        checker.check(&image);
        if let Some(node) = stopped {
            checker.note_stop(&image, &roots[node]);
        }
    };
    checker.dropped_markers.clear();
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                if !is_paused.load(Ordering::Relaxed) {
                    workload.step(&mut client);
                }
                thread::sleep(Duration::from_millis(10));
            }
        });
        for round in 0..=restarts {
            for _ in 0..images {
                thread::sleep(Duration::from_millis(rng.below(400)));
                check(nodes, checker, None);
            }
            if round < restarts {
                let (node, is_killed) = (roots.len() - 1 - round % roots.len(), round / roots.len() % 2 == 1);
                // A single broker would drop the markers of a prepared transaction at startup, so let them complete.
                if roots.len() == 1 {
                    is_paused.store(true, Ordering::Relaxed);
                    thread::sleep(Duration::from_secs(1));
                }
                nodes.stop(node, is_killed);
                checker.count("kills", is_killed);
                check(nodes, checker, Some(node));
                nodes.start(node);
                is_paused.store(false, Ordering::Relaxed);
            }
        }
    });
}

struct Servers {
    /// Each with its client address.
    commands: Vec<(Command, String)>,
    processes: Vec<Process>,
}

impl Nodes for Servers {
    fn pid(&mut self, node: usize) -> u32 {
        self.processes[node].0.id()
    }

    fn stop(&mut self, node: usize, is_killed: bool) {
        let signal = if is_killed { Signal::SIGKILL } else { Signal::SIGTERM };
        kill(Pid::from_raw(self.pid(node).cast_signed()), signal).unwrap();
        assert_eq!(self.processes[node].0.wait().unwrap().success(), !is_killed);
    }

    fn start(&mut self, node: usize) {
        let ((command, address), limit) = (&mut self.commands[node], Duration::from_secs(60));
        self.processes[node] = Process(command.spawn().unwrap());
        wait_for("the server", limit, || Ok(Connection::connect(&*address, limit).ok())).unwrap();
    }
}

#[test]
#[ignore = "is slow; run by .ci/deep soak"]
fn directories_of_servers_have_no_errors() {
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let mut checker = Checker::new("redrive-server");
    for (count, size) in [(1, [10, 6]), (3, [9, 4])] {
        let dir = tempfile::tempdir().unwrap();
        let roots: Vec<_> = (0..count).map(|node| dir.path().join(format!("node{node}"))).collect();
        let ports: Vec<_> = roots.iter().map(|_| free_port().unwrap()).collect();
        let peers: Vec<_> = (0..count).map(|node| format!("{node}=127.0.0.1:{}", ports[node] + 1)).collect();
        let command = |node: usize| {
            let address = format!("127.0.0.1:{}", ports[node]);
            let mut command = Command::new(env!("CARGO_BIN_EXE_redrive-server"));
            command.arg("--log-dir").arg(&roots[node]).args([
                "--listen",
                &address,
                "--node-id",
                &node.to_string(),
            ]);
            command.args(["--peers", &peers.join(","), "--raft-log-bytes=65536", "--log-level=error"]);
            command.args(SETTINGS.map(|(name, value)| format!("--set={name}={value}")));
            command
                .args(["--set=log.cleaner.backoff.ms=200", "--set=transaction.state.log.segment.bytes=8192"]);
            command.stdout(Stdio::null());
            (command, address)
        };
        let mut commands: Vec<_> = (0..count).map(command).collect();
        let client = Client::new(commands.iter().map(|(_, address)| address.clone()), false);
        let processes = commands.iter_mut().map(|(command, _)| Process(command.spawn().unwrap())).collect();
        soak(&mut Servers { commands, processes }, &roots, client, size, &mut checker);
    }
    checker.finish(200, &[("kills", 8), ("clean shutdowns", 8), ("unfinished deletions or swaps", 20)]);
}

impl Nodes for Cluster {
    fn pid(&mut self, node: usize) -> u32 {
        self.broker(node as i32 + 1).pid()
    }

    fn stop(&mut self, node: usize, is_killed: bool) {
        let broker = self.broker(node as i32 + 1);
        if is_killed { broker.kill() } else { broker.stop().unwrap() }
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
    let own = [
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
    let settings =
        SETTINGS.iter().map(|(name, value)| format!("{name}={value}")).chain(own.map(str::to_owned));
    let (settings, mut checker): (Vec<_>, _) = (settings.collect(), Checker::new("Kafka"));
    for (count, size) in [(1, [3, 51]), (2, [4, 5])] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster =
            Cluster::start(&kafka, dir.path(), count, Controllers::First, |_| settings.clone()).unwrap();
        let roots = (1..=count as i32).map(|id| fs::canonicalize(cluster.broker(id).log_dir()).unwrap());
        let roots: Vec<_> = roots.collect();
        let client = Client::new(cluster.bootstrap().split(',').map(str::to_owned), true);
        soak(&mut cluster, &roots, client, size, &mut checker);
    }
    let floors =
        ["unfinished deletions or swaps", "log start inside a segment", "snapshots below the log start"];
    checker.finish(
        200,
        &[&floors.map(|event| (event, 10))[..], &[("kills", 3), ("clean shutdowns", 4)]].concat(),
    );
}
