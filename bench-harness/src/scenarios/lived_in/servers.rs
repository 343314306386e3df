//! Times restarts and failovers of `redrive-server`, on copies of a store that the scenario has filled.
//!
//! After each, a client reads a *position* (a group's committed offset) with OffsetFetch, and commits a record. A
//! *history* is the transactions that have filled a store. Each `b.size` picks a value for a smoke, a default or a full
//! run.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive_kafka::Process;
use tempfile::TempDir;

use super::client::{Application, NO_POSITION, ResumeTimes};
use super::history::History;
use super::launch::{BACKOFF, Conditions, EMPTY, Launch, SERVER, work_before_kill};
use super::life::{Life, Task};
use super::restarts::{FilledStore, prepare_cache, random_delay};
use crate::data;
use crate::scenarios::nodes::{ELECTED, Nodes, finish_writeback, first_logged, now};
use crate::scenarios::server;
use crate::suite::{Bench, Cache, Outcome, Unit};

const ELECTION_TO_COMMIT: &str = "election to first commit";
const ELECTION_TO_FETCH: &str = "election to first OffsetFetch";
const KILL_TO_COMMIT: &str = "leader's kill to first commit";

fn application(filled: &FilledStore, addresses: &[SocketAddr]) -> Application {
    Application {
        history: filled.history,
        position: filled.position,
        addresses: addresses.to_vec(),
        backoff: Duration::from_millis(2),
    }
}

/// A single node and its client.
struct Server {
    process: Process,
    application: Application,
}

impl Server {
    fn start(b: &Bench, dir: &Path, history: History, position: i64) -> Outcome<Self> {
        let (process, address) = server::start(b, dir, &[])?;
        let application = Application { history, position, addresses: vec![address], backoff: BACKOFF };
        Ok(Self { process, application })
    }

    /// Ends the process as the conditions demand, and times a new one until the client's first commit.
    fn restart(
        &mut self,
        b: &mut Bench,
        dir: &Path,
        contents: impl Display,
        conditions: Conditions,
        round: u32,
    ) -> Outcome {
        if conditions.is_killed {
            self.application.commit_for(work_before_kill(b, round))?;
            self.process.0.kill()?;
            self.process.0.wait()?;
        } else {
            stop(b, &mut self.process)?;
        }

        let launch = Launch::begin(b, dir, conditions)?;
        *self = Self::start(b, dir, self.application.history, self.application.position)?;
        let ResumeTimes { committed, .. } = self.application.resume()?;
        launch.record(b, contents, SERVER, self.process.0.id(), committed);
        Ok(())
    }
}

/// Shuts a server down cleanly.
fn stop(b: &Bench, process: &mut Process) -> Outcome {
    kill(Pid::from_raw(process.0.id().try_into()?), Signal::SIGTERM)?;
    b.same_answer("the server's exit code", process.0.wait()?.code(), Some(0))
}

fn copy(b: &Bench, filled: &FilledStore) -> Outcome<TempDir> {
    let dir = b.temp_dir()?;
    data::copy(&data::files_below(filled.dir.path())?, filled.dir.path(), dir.path())?;
    Ok(dir)
}

/// Restarts a single node under the same conditions, and in the same order, as Kafka.
pub(super) fn restarts(b: &mut Bench, filled: &FilledStore) -> Outcome {
    let dir = copy(b, filled)?;
    // The first start is not timed, because the server must first make the copied directory its own.
    let mut server = Server::start(b, dir.path(), filled.history, filled.position)?;
    server.application.read_position()?;

    for conditions in [Conditions::CLEAN, Conditions::KILLED, Conditions::COLD_KILLED, Conditions::COLD_CLEAN]
    {
        for round in b.rounds() {
            server.restart(b, dir.path(), filled.history, conditions, round)?;
        }
    }
    Ok(())
}

/// Kills and restarts a single node that has only the client's own few commits.
pub(super) fn empty_restarts(b: &mut Bench, history: History) -> Outcome {
    let dir = b.temp_dir()?;
    let mut server = Server::start(b, dir.path(), history, NO_POSITION)?;
    server.application.create_topic()?;
    server.application.resume()?;
    for round in b.rounds() {
        server.restart(b, dir.path(), EMPTY, Conditions::KILLED, round)?;
    }
    Ok(())
}

/// Kills the leader of three nodes in each round.
pub(super) fn failovers(b: &mut Bench, filled: &FilledStore) -> Outcome {
    let history = filled.history;
    let mut nodes = Nodes::start(b, filled.dir.path(), &[])?;
    let application = application(filled, &nodes.addresses);
    let mut slowest = 0_f64;
    let mut stopped = None;
    for round in b.rounds_or(b.size(1, 5, 15)) {
        if let Some(node) = stopped {
            nodes.restart(b, node)?;
        }
        application.read_position()?;
        finish_writeback(b)?;
        application.commit_for(random_delay(round, b.size(20, 300, 2000)))?;
        let leader = application.leader()?;
        let victim = nodes.addresses.iter().position(|address| *address == leader).ok_or("unknown leader")?;

        let killed = now();
        nodes.kill(victim)?;
        // The signal is asynchronous, and the victim must not answer.
        nodes.wait_for_exit(victim)?;
        stopped = Some(victim);

        // The next three times are in seconds since the kill.
        let times = application.resume()?;
        let fetched = times.fetched - killed;
        let committed = times.committed - killed;
        let elected = first_logged(&nodes.logs, ELECTED, killed, fetched)?;

        b.record(format!("{history}, {KILL_TO_COMMIT}"), Unit::Seconds, committed);
        b.record(format!("{history}, {ELECTION_TO_FETCH}"), Unit::Seconds, fetched - elected);
        b.record(format!("{history}, {ELECTION_TO_COMMIT}"), Unit::Seconds, committed - elected);
        slowest = slowest.max(committed - elected);
    }
    b.record(format!("{history}, slowest {ELECTION_TO_COMMIT}"), Unit::Seconds, slowest);
    Ok(())
}

/// Compares the first OffsetFetch with a replay of the offsets: on a single node that starts, and after a failover.
pub(super) fn first_fetches(b: &mut Bench, filled: &FilledStore) -> Outcome {
    let history = filled.history;
    let dir = copy(b, filled)?;
    let start_and_fetch = |b: &Bench| -> Outcome<f64> {
        let started = now();
        let (mut process, address) = server::start(b, dir.path(), &[])?;
        application(filled, &[address]).read_position()?;
        let seconds = now() - started;
        stop(b, &mut process)?;
        Ok(seconds)
    };

    // The first start is not timed, because the server must first make the copied directory its own.
    start_and_fetch(b)?;

    let start_to_fetch = format!("{history}, server start to first OffsetFetch");
    let replay = format!("{history}, replay of the offsets");
    for _ in b.rounds() {
        b.invalid = prepare_cache(b, dir.path(), Cache::Warm)?;
        let seconds = start_and_fetch(b)?;
        b.record(&start_to_fetch, Unit::Seconds, seconds);

        b.invalid = prepare_cache(b, dir.path(), Cache::Warm)?;
        let life = Life { dir: dir.path().to_owned(), history, task: Task::ReplayOffsets };
        let (seconds, offsets): (f64, u64) = life.spawn(b)?;
        b.same_answer("the number of offsets", offsets, history.offsets())?;
        b.record(&replay, Unit::Seconds, seconds);
    }
    b.cost(start_to_fetch, &replay).required(1.5).goal(0.1);
    b.cost(format!("{history}, {ELECTION_TO_FETCH}"), replay).required(0.2).goal(0.02);
    Ok(())
}
