//! Runs one *life* of a store: a child process, from its start until it closes the store or kills itself.
//!
//! The parent sends a `Life` as JSON, and the child prints its measurements as JSON. The `History` defines the
//! transactions that the child commits.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, raise};
use redrive::Store;
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::history::{Acknowledged, History, WRITERS};
use crate::facts::{anonymous_bytes, written_bytes};
use crate::suite::{Bench, Outcome};

/// A request to a child process.
#[derive(Serialize, Deserialize)]
pub(super) struct Life {
    pub(super) dir: PathBuf,
    pub(super) history: History,
    pub(super) task: Task,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Task {
    /// Fills the store, replies with [`Fill`], and is killed.
    Fill,
    /// Opens the store, and replies with [`Restart`]. Its writers start at transaction `first`.
    Restart { acknowledged: Box<Acknowledged>, first: u64, ending: Ending },
    /// Replies with the seconds of a replay of `__consumer_offsets`, and its number of offsets.
    ReplayOffsets,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Ending {
    Close,
    /// SIGKILL after the writers have committed for this long.
    Kill(Duration),
    /// SIGKILL as soon as both coordinators' logs are compacted, while the writers commit.
    KillAfterCompaction,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Fill {
    pub(super) heap_bytes: f64,
    pub(super) written_bytes: Option<f64>,
    pub(super) acknowledged: Acknowledged,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Restart {
    /// The process's anonymous memory. Like `ids` and `position`, it is taken after the first commit.
    pub(super) heap_bytes: f64,
    pub(super) ids: u64,
    /// The committed offset of the first consumer group in partition 0.
    pub(super) position: i64,
    /// The commits that were acknowledged by the end of the process.
    pub(super) acknowledged: Acknowledged,
}

impl Life {
    /// Runs the task in a new process, and returns its reply.
    pub(super) fn spawn<T: DeserializeOwned>(&self, b: &Bench) -> Outcome<T> {
        let output = b.child(&[&serde_json::to_string(self)?]).output()?;
        let is_killed = output.status.signal() == Some(Signal::SIGKILL as i32);
        let has_ended_as_planned = output.status.success() || is_killed;
        if !has_ended_as_planned || output.stdout.is_empty() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(
                format!("the {} store failed ({}): {}", self.history, output.status, stderr.trim()).into()
            );
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Runs the task in this process.
    pub(super) fn run(&self) -> Outcome {
        match &self.task {
            Task::Fill => self.fill(),
            Task::Restart { acknowledged, first, ending } => self.restart(acknowledged, *first, *ending),
            Task::ReplayOffsets => {
                let loaded = redrive::replay(&self.dir)?.run_offsets()?;
                let offsets: u64 = loaded.maps().map(|map| map.counts().offsets).sum();
                reply(&(loaded.elapsed.as_secs_f64(), offsets))
            }
        }
    }

    fn fill(&self) -> Outcome {
        let acknowledged = Mutex::default();
        let store = self.history.fill(&self.dir, &acknowledged)?;
        store.check()?;
        reply(&Fill {
            heap_bytes: anonymous_bytes()?,
            written_bytes: written_bytes(),
            acknowledged: acknowledged.into_inner()?,
        })?;
        Ok(raise(Signal::SIGKILL)?)
    }

    fn restart(&self, acknowledged: &Acknowledged, first: u64, ending: Ending) -> Outcome {
        let restarted = self.history.restart(&self.dir)?;

        let heap_bytes = anonymous_bytes()?;
        let store = restarted.store;
        let mut restart = Restart {
            heap_bytes,
            ids: store.metrics().ids,
            position: restarted.position,
            acknowledged: acknowledged.clone(),
        };

        self.history.check(&store, &mut restart.acknowledged)?;
        match ending {
            Ending::Close => {
                store.close()?;
                reply(&restart)
            }
            Ending::Kill(delay) => self.write_and_die(&store, first, restart, || {
                thread::sleep(delay);
                Ok(())
            }),
            Ending::KillAfterCompaction => self.write_and_die(&store, first, restart, || compact(&store)),
        }
    }

    /// Commits on other threads, from transaction number `first` on. As soon as `wait` returns, it replies with
    /// `restart` and kills the process.
    fn write_and_die(
        &self,
        store: &Store,
        first: u64,
        mut restart: Restart,
        wait: impl FnOnce() -> Outcome,
    ) -> Outcome {
        let acknowledged = Arc::new(Mutex::new(restart.acknowledged));
        let writers: [_; WRITERS] = std::array::from_fn(|writer| {
            let history = self.history;
            let store = store.clone();
            let acknowledged = Arc::clone(&acknowledged);
            thread::spawn(move || history.write(&store, writer, first..u64::MAX, &acknowledged))
        });

        wait()?;
        // The writers never run out of transactions, so a writer that has finished has failed.
        for writer in writers.into_iter().filter(thread::JoinHandle::is_finished) {
            writer.join().map_err(|_| "a writer panicked")??;
        }
        restart.acknowledged = acknowledged.lock().expect("no holder panics").clone();
        reply(&restart)?;
        Ok(raise(Signal::SIGKILL)?)
    }
}

fn compact(store: &Store) -> Outcome {
    // Compact the transaction log last, so that the kill follows its compaction at once. The store then has no time to
    // replace its index checkpoint, and the restart finds a checkpoint that describes the old segments.
    for name in [CONSUMER_OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC] {
        store.get_topic(name).ok_or(format!("the store has no {name}"))?.compact()?;
    }
    Ok(())
}

fn reply(value: &impl Serialize) -> Outcome {
    println!("{}", serde_json::to_string(value)?);
    Ok(())
}
