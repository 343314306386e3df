//! Measures the time from `Store::open` to the first commit, after the previous process was killed with SIGKILL.
//!
//! [`busy`] does the same with a broker's data partitions and pending markers, beside Kafka.
//!
//! `b.size` picks a value for a smoke, default or full run.

mod busy;

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Instant;

use redrive::{Store, TopicConfig};
use serde::de::DeserializeOwned;

use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, Writer, count};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "restart",
    "Restart after SIGKILL",
    "The time in a new process from `Store::open` to its first durable commit, after the previous process was killed \
     while committing. It includes log recovery, loading every id and ending unfinished transactions. The cache is warm. \
     Partitions under 1 MiB get no checkpoints, so the small log is read in full and can take longer than the large one. \
     The busy store is killed with decided transactions whose markers are all unwritten.",
    |b| run(b).and_then(|()| busy::run(b)),
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 6], [2, 4])
.child(|arguments| match arguments {
    [mode, arguments @ ..] if mode == busy::CHILD => busy::child(arguments),
    _ => child(arguments),
});

const PRODUCERS: usize = 16;

fn run(b: &mut Bench) -> Outcome {
    let ids = b.size(5_000, 2_000_000, 10_000_000);
    let partitions = b.size(2, 50, 50);
    for (size, ids) in [("small log", ids / 100), ("large log", ids)] {
        let dir = b.temp_dir()?;
        let path = dir.path().join("logs");
        b.dataset(Writer::Distinct, ids, partitions)?.copy_to(&path)?;

        // Closing writes the first checkpoints.
        Store::open(&path)?.close()?;
        let path = path.to_str().ok_or("the data directory's path is not UTF-8")?;

        // The first run is not recorded. It leaves a killed store for the runs that are.
        let (_, mut commits) = run_and_kill(b, path, "true", 0)?;
        // `checkpoints` is the value of `redrive.checkpoint.enable`.
        for (suffix, checkpoints) in [("", "true"), (", no checkpoints", "false")] {
            for _ in b.rounds_up_to(3) {
                b.cache(path, Cache::Warm)?;
                let (seconds, commits_at_reply) = run_and_kill(b, path, checkpoints, commits)?;
                commits = commits_at_reply;
                b.record(format!("{size}{suffix}"), Unit::Seconds, seconds);
            }
        }
    }

    b.speedup("large log", "large log, no checkpoints");
    b.cost("large log", "small log");
    b.note(format!(
        "The small log has {} ids and the large one {}, in {partitions} partitions.",
        count(ids as f64 / 100.0),
        count(ids as f64)
    ));
    Ok(())
}

/// Runs [`child`] and kills it once it has replied. Returns the seconds to its first commit, and the number of commits
/// that the store had by then. `earlier_commits` is that number from the previous run.
fn run_and_kill(b: &Bench, path: &str, checkpoints: &str, earlier_commits: usize) -> Outcome<(f64, usize)> {
    kill_after_reply(b, &[path, checkpoints, &earlier_commits.to_string()])
}

/// Starts a child process, kills it once it has printed a line of JSON, and returns that.
fn kill_after_reply<T: DeserializeOwned>(b: &Bench, arguments: &[&str]) -> Outcome<T> {
    let mut child = b.child(arguments).stdout(Stdio::piped()).spawn()?;
    let line = child.stdout.take().and_then(|pipe| BufReader::new(pipe).lines().next());
    child.kill()?;
    child.wait()?;

    let line = line.ok_or("the store failed to start")??;
    Ok(serde_json::from_str(&line)?)
}

/// Opens the store and commits once. Then checks that no earlier commit was lost, and replies while other threads keep
/// committing.
fn child(arguments: &[String]) -> Outcome {
    let [path, checkpoints, earlier_commits] = arguments else {
        return Err("expected three arguments".into());
    };
    let started = Instant::now();
    let store = Store::options().set("redrive.checkpoint.enable", checkpoints).open(path)?;
    let topic = store.topic("restarts", TopicConfig::partitions(1))?;

    let commit = |id: usize| -> Outcome {
        let mut txn = store.producer(&format!("restart-{id}"))?.begin()?;
        txn.send(&topic, 0, "key", [7; 100])?;
        Ok(txn.commit()?)
    };

    commit(0)?;
    let seconds = started.elapsed().as_secs_f64();

    // Each commit has one record. The topic must have those of the earlier commits, and one more from this process.
    let found = topic.read_committed(0, ..)?.count();
    if found <= earlier_commits.parse()? {
        return Err("acknowledged commits were lost".into());
    }

    // These producers are still committing when the parent kills the process.
    std::thread::scope(|scope| {
        for id in 1..PRODUCERS {
            scope.spawn(move || while commit(id).is_ok() {});
        }
        (0..3).try_for_each(|_| commit(0))?;
        println!("{}", serde_json::to_string(&(seconds, topic.read_committed(0, ..)?.count()))?);
        Ok(())
    })
}
