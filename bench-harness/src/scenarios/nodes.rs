//! Runs a cluster of three `redrive-server` processes for failover scenarios, and finds the times of events in the logs
//! that servers and brokers print.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use redrive_kafka::{Process, free_port, output, wait_for};

use super::server::{ALL_THREADS, cpu_time};
use crate::suite::{Bench, Outcome, Size};

pub(super) const WAIT_LIMIT: Duration = Duration::from_secs(300);
/// The message that a server logs when it has a new leader.
pub(super) const ELECTED: &str = "leader elected";
pub(super) const KAFKA_ELECTED: &str = "Elected as the txn coordinator";
/// The message that a server logs once it has the transaction state in memory, ready to take over as the coordinator.
const WARM: &str = "the standby is warm";

/// Three servers. Each replicates on the port after its client port.
pub(super) struct Nodes {
    processes: Vec<Process>,
    pub(super) addresses: [SocketAddr; 3],
    /// The files that receive the servers' log messages.
    pub(super) logs: [PathBuf; 3],
    dir: tempfile::TempDir,
    flags: Vec<String>,
}

impl Nodes {
    /// Starts each server on a copy of `data`, with these extra flags.
    pub(super) fn start(b: &Bench, data: &Path, flags: &[String]) -> Outcome<Self> {
        let dir = b.temp_dir()?;
        let addresses =
            [free_port()?, free_port()?, free_port()?].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let logs = ["0.out", "1.out", "2.out"].map(|name| dir.path().join(name));
        let mut nodes = Self { processes: Vec::new(), addresses, logs, dir, flags: flags.to_vec() };

        for node in 0..3 {
            output(Command::new("cp").arg("-R").arg(data).arg(nodes.log_dir(node)))?;
            nodes.processes.push(nodes.spawn(b, node)?);
        }
        let steps_max = 100;
        nodes.settle(b, steps_max)?;
        Ok(nodes)
    }

    /// Sends SIGKILL.
    pub(super) fn kill(&mut self, node: usize) -> Outcome {
        Ok(self.processes[node].0.kill()?)
    }

    pub(super) fn wait_for_exit(&mut self, node: usize) -> Outcome {
        self.processes[node].0.wait()?;
        Ok(())
    }

    /// Starts a killed node again.
    pub(super) fn restart(&mut self, b: &Bench, node: usize) -> Outcome {
        self.wait_for_exit(node)?;
        self.processes[node] = self.spawn(b, node)?;
        let steps_max = 10;
        self.settle(b, steps_max)
    }

    /// Waits until the standbys are warm, and then for up to `steps` quarters of a second until the nodes are idle.
    ///
    /// A new node goes on to catch up and to write checkpoints. All nodes share the processors and the disk, so that
    /// work would slow the next failover.
    fn settle(&self, b: &Bench, steps: u32) -> Outcome {
        until_logged(&self.logs, WARM, 3)?;
        let pids: Vec<_> = self.processes.iter().map(|process| process.0.id()).collect();
        until_idle(&pids, b.size(0, steps, steps));
        Ok(())
    }

    fn spawn(&self, b: &Bench, node: usize) -> Outcome<Process> {
        let peers = [0, 1, 2].map(|peer| format!("{peer}=127.0.0.1:{}", self.addresses[peer].port() + 1));
        let mut command = b.child(&["--node-id", &node.to_string(), "--peers", &peers.join(",")]);
        command.args(["--listen", &self.addresses[node].to_string(), "--log-dir"]).arg(self.log_dir(node));
        command.args(&self.flags);
        Ok(Process(command.stdout(Stdio::null()).stderr(File::create(&self.logs[node])?).spawn()?))
    }

    fn log_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(node.to_string())
    }
}

/// Syncs the measured disk, except in a smoke run. Pending writeback of copied or replayed logs would slow the syncs
/// that are measured next.
pub(super) fn finish_writeback(b: &Bench) -> Outcome {
    if b.options.size != Size::Smoke {
        output(Command::new("sync").arg("-f").arg(b.temp_dir()?.path()))?;
    }
    Ok(())
}

/// Returns the seconds from the Unix time `since` until a node first logged `event`. Lines more than `limit` seconds
/// after `since` are ignored.
pub(super) fn first_logged(logs: &[PathBuf], event: &str, since: f64, limit: f64) -> Outcome<f64> {
    let text = read_logs(logs)?;
    let delays = text.lines().filter(|line| line.contains(event)).filter_map(|line| delay(line, since));
    let first = delays.filter(|delay| *delay <= limit).min_by(f64::total_cmp);
    Ok(first.ok_or(format!("no node logged {event:?}"))?)
}

/// Returns the Unix time in seconds.
pub(super) fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

/// The seconds from a Unix time to a line's ISO 8601 timestamp, modulo 15 minutes. Every time zone's offset is a
/// multiple of 15 minutes, so the line's zone does not matter, and only its minutes and seconds are parsed.
fn delay(line: &str, since: f64) -> Option<f64> {
    // In `2024-05-06T07:08:09.123Z`, the minutes start at byte 14. Kafka writes a comma instead of the decimal point.
    let timestamp = line.split([' ', 'Z']).next()?;
    let (minutes, seconds) = timestamp.get(14..)?.split_once(':')?;
    let time = minutes.parse::<f64>().ok()? * 60.0 + seconds.replace(',', ".").parse::<f64>().ok()?;
    Some((time - since).rem_euclid(900.0))
}

fn read_logs(logs: &[PathBuf]) -> std::io::Result<String> {
    logs.iter().map(fs::read_to_string).collect()
}

/// Waits up to `steps` quarters of a second for the processes to use less than a fifth of a core.
pub(super) fn until_idle(pids: &[u32], steps: u32) {
    const STEP: Duration = Duration::from_millis(250);
    let used = || pids.iter().map(|pid| cpu_time(*pid, ALL_THREADS)).sum::<Duration>();
    for _ in 0..steps {
        let before = used();
        thread::sleep(STEP);
        if used().abs_diff(before) < STEP / 5 {
            break;
        }
    }
}

/// Waits until the logs together have `message` at least `count` times. Fails at once if a node logs an error.
pub(super) fn until_logged(logs: &[PathBuf], message: &str, count: usize) -> Outcome {
    Ok(wait_for(&format!("{message:?}"), WAIT_LIMIT, || {
        let text = read_logs(logs)?;
        match text.lines().find(|line| line.starts_with("error:")) {
            Some(error) => Err(std::io::Error::other(error)),
            None => Ok((text.matches(message).count() >= count).then_some(())),
        }
    })?)
}
