//! A child process appends, flushes, truncates and deletes on a real file system, and gets SIGKILL at a random time,
//! also during startup. Every acknowledged batch must survive, and no unannounced batch may appear.
//!
//! [`child`] is the workload. It prints a line before and after each append, from which [`history`] builds a model of each
//! partition. The [`Fixture`] kills the child, recovers its directory, and compares the logs with those models.
//!
//! The normal run is bounded. A long one: `REDRIVE_KILLS=300 REDRIVE_FIRST_SEED=100 cargo test --release -p
//! redrive-tests --test durability -- --nocapture kills::`. A failure keeps the directory.

mod child;
mod history;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use child::{KEEPS_ALL, PARTITIONS, ROOT, RUN, SEED, append, has_long_batches, log, open, partition};
use history::History;
use redrive::batch::BatchFrame;
use redrive::internals::LogManager;
use redrive::internals::verify::{Finding, Severity, Verify};
use redrive::io::FileSystem;
use redrive::producer_state::ProducerSnapshot;
use redrive_tests::files::read_tree;
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::{BatchSpec, Rng, reseal};
use redrive_tests::models::partition::{Batch, Invariant, Violation, violated};
use redrive_tests::scale::setting;
use redrive_tests::workload::Operation;
use tempfile::TempDir;

type Checked = Result<(), Violation>;
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn open_failed(error: impl ToString) -> Violation {
    Violation { invariant: Invariant::Opens, what: error.to_string() }
}

fn put(dir: &Path, files: &Files) {
    for (name, bytes) in files {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        fs::write(path, bytes).expect("written");
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    /// Kills during startup.
    starts: u64,
    /// Acknowledged appends.
    appends: u64,
    batches: u64,
    bytes: u64,
    tickets: u64,
    truncations: u64,
    /// Logs with a torn tail.
    torn: u64,
    /// Unacknowledged batches that were retried, by whether they had been written.
    written: u64,
    unwritten: u64,
}

/// When a child is killed.
#[derive(Clone, Copy)]
enum KillTime {
    DuringStartup,
    Late,
    Early,
}

impl KillTime {
    fn draw(rng: &mut Rng) -> Self {
        use KillTime::{DuringStartup, Early, Late};
        *rng.pick(&[DuringStartup, DuringStartup, Late, Early, Early, Early, Early, Early])
    }
}

/// What happens between the recovery from a kill and the next child.
#[derive(Clone, Copy, PartialEq)]
enum AfterRecovery {
    CleanRestart,
    RetryUnacknowledged,
}

/// A producer's data batch that the child announced, but whose append it did not report before the kill.
struct Unacknowledged {
    partition: usize,
    spec: BatchSpec,
    /// Whether recovery found the batch in the log.
    is_written: bool,
}

/// A log directory on which child processes run in turn.
struct Fixture {
    dir: TempDir,
    histories: [History; PARTITIONS],
    /// The number of children that have run on this directory.
    run: i64,
    /// The duration of the last startup, which bounds the delay of a kill during the next one.
    startup_time: Duration,
    /// The files after the last kill.
    after_kill: Files,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            put(&self.dir.path().join("after-kill"), &self.after_kill);
            eprintln!(
                "the files after the last kill are in {}",
                self.dir.path().join("after-kill").display()
            );
            self.dir.disable_cleanup(true);
        }
    }
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("root")).expect("a directory");
        let startup_time = Duration::from_millis(20);
        Self { dir, histories: Default::default(), run: 0, startup_time, after_kill: Files::new() }
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    /// Starts a child and kills it after a random delay.
    fn run_child(&mut self, seed: u64, counts: &mut Counts) {
        self.run += 1;
        let rng = &mut Rng::new(!seed);
        let (trigger, max_delay) = match KillTime::draw(rng) {
            KillTime::DuringStartup => ("begins", self.startup_time),
            // The first append to the partition with the long batches.
            _ if has_long_batches(self.run) => ("did 2", Duration::from_millis(40)),
            KillTime::Late => ("did", Duration::from_millis(600)),
            KillTime::Early => ("did", Duration::from_millis(150)),
        };
        let delay = max_delay * rng.below(1000) as u32 / 1000;

        let lines = self.run_until_killed(seed, trigger, delay);
        self.record_report(seed, &lines, counts);
        self.after_kill = read_tree(&self.root());
    }

    /// Kills a new child `delay` after its first line that starts with `trigger`, and returns its complete lines.
    fn run_until_killed(&mut self, seed: u64, trigger: &str, delay: Duration) -> Vec<String> {
        let mut child = Command::new(std::env::current_exe().expect("the test binary"))
            .args([
                "--exact",
                "kills::acknowledged_batches_survive_sigkill",
                "--nocapture",
                "--test-threads=1",
            ])
            .envs([(ROOT, self.root().into_os_string()), (SEED, seed.to_string().into())])
            .env(RUN, self.run.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the child starts");

        let mut pipe = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut lines = Vec::new();
        let mut begun = Instant::now();
        std::thread::scope(|scope| {
            let mut running = Some(&mut child);
            loop {
                let mut line = String::new();
                pipe.read_line(&mut line).expect("text");

                // The kill may have truncated the last line.
                if !line.ends_with('\n') {
                    return;
                }
                match line.trim_end() {
                    "begins" => begun = Instant::now(),
                    "open" => self.startup_time = begun.elapsed(),
                    _ => {}
                }
                if line.starts_with(trigger)
                    && let Some(child) = running.take()
                {
                    scope.spawn(move || {
                        std::thread::sleep(delay);
                        child.kill().expect("a running child");
                    });
                }
                lines.push(line);
            }
        });

        let status = child.wait().expect("our child");
        assert_eq!(status.signal(), Some(nix::libc::SIGKILL), "the child ended by itself: {status}");
        lines
    }

    /// Adds the child's lines to the histories of the partitions.
    fn record_report(&mut self, seed: u64, lines: &[String], counts: &mut Counts) {
        counts.starts += u64::from(!lines.iter().any(|line| line == "open\n"));
        for line in lines.iter().skip_while(|line| *line != "open\n").skip(1) {
            let mut words = line.split_whitespace();
            let word = words.next().expect("a word");
            let numbers: Vec<i64> = words.map(|number| number.parse().expect("a number")).collect();
            let (partition, numbers) = numbers.split_first().expect("a partition");
            let partition = *partition as usize;
            self.histories[partition]
                .record(partition, word, numbers)
                .unwrap_or_else(|violation| panic!("seed {seed}: {violation:?}"));

            if word == "did" {
                let [bytes, _first_offset, ids @ ..] = numbers else { panic!("{line}") };
                counts.appends += 1;
                counts.batches += ids.len() as u64;
                counts.bytes += *bytes as u64;
            }
            counts.tickets += u64::from(word == "done");
            counts.truncations += u64::from(word == "truncated");
        }
    }

    /// Restarts after a kill, and checks each log against its history.
    fn check_recovery(&mut self, next: AfterRecovery, counts: &mut Counts) -> Checked {
        let (root, recovery) = open(&self.root(), self.run).map_err(open_failed)?;
        counts.torn += recovery.partitions.values().filter(|log| log.lost_records()).count() as u64;

        let mut unacknowledged = Vec::new();
        for (number, history) in self.histories.iter_mut().enumerate() {
            let log = log(&root, number);

            // The check removes from `in_flight` the batches that it finds in the log.
            let in_flight = history.in_flight.clone();
            history.check(&log)?;
            let unwritten = std::mem::take(&mut history.in_flight);

            // Only a batch with a sequence can be recognized as a duplicate.
            for (id, spec) in in_flight.into_iter().filter(|(_, spec)| spec.base_sequence >= 0) {
                let is_written = !unwritten.contains_key(&id);
                unacknowledged.push(Unacknowledged { partition: number, spec, is_written });
            }

            // The next startup takes its producers from the newest snapshot.
            log.increment_high_watermark(log.log_end_offset()).map_err(open_failed)?;
        }

        match next {
            AfterRecovery::CleanRestart => {
                root.close(1).map_err(open_failed)?;
                self.check_clean_restart()
            }
            // There is no clean shutdown, so the next startup recovers the same data, plus these retries.
            AfterRecovery::RetryUnacknowledged => self.retry(&root, unacknowledged, counts),
        }
    }

    /// Sends the batches again, as their producers would. Exactly those that were written must be duplicates.
    fn retry(&mut self, root: &LogManager, batches: Vec<Unacknowledged>, counts: &mut Counts) -> Checked {
        for Unacknowledged { partition, spec, is_written } in batches {
            let operation = Operation::Lead(Batch::new(spec.clone()));
            let again = append(&log(root, partition), &operation, spec.base_timestamp);
            if again.is_duplicate != is_written {
                return violated(Invariant::InPlace, format!("{operation:?} was sent again: {again:?}"));
            }
            if is_written {
                counts.written += 1;
            } else {
                counts.unwritten += 1;
                let base_offset = again.first_offset.0;
                self.histories[partition].model.append(Batch::new(BatchSpec { base_offset, ..spec }));
            }
        }
        Ok(())
    }

    /// After a clean shutdown, `Verify` must find nothing, and a restart must neither recover nor change a file.
    fn check_clean_restart(&mut self) -> Checked {
        self.verify()?;
        self.check_restart_changes_nothing()
    }

    fn verify(&self) -> Checked {
        let path = self.root();
        let verify = Verify::open(Arc::new(FileSystem), [&path]).map_err(open_failed)?;
        let report = verify.run(&AtomicBool::new(false), &mut |_| {}).map_err(open_failed)?;

        // Deleted batches can reappear if no checkpoint records the deletion, but their leader epochs cannot.
        let is_violation = |finding: &&Finding| {
            let number = (0..PARTITIONS).find(|number| finding.topic_partition == Some(partition(*number)));
            let deleted = number.map_or(0, |number| self.histories[number].model.deleted);
            let is_deleted = finding.offset.is_some_and(|offset| offset.0 < deleted);
            if finding.kind.name() == "epoch-mismatch" {
                !is_deleted
            } else {
                finding.severity != Severity::Note || finding.is_latent()
            }
        };
        if let Some(finding) = report.all_findings().find(is_violation) {
            return violated(Invariant::Verified, format!("{finding:?}"));
        }
        Ok(())
    }

    fn check_restart_changes_nothing(&mut self) -> Checked {
        let path = self.root();
        let before = read_tree(&path);

        let (root, recovery) = open(&path, self.run).map_err(open_failed)?;
        if !recovery.was_clean || recovery.partitions.values().any(|log| !log.segments.is_empty()) {
            return violated(Invariant::Idempotent, format!("{recovery:?}"));
        }
        for (number, history) in self.histories.iter_mut().enumerate() {
            history.check(&log(&root, number))?;
        }
        root.close(1).map_err(open_failed)?;

        let after = read_tree(&path);
        let changed = |name: &&PathBuf| {
            // Startup removes `.deleted` files.
            before.get(*name) != after.get(*name) && name.extension().is_none_or(|kind| kind != "deleted")
        };
        match before.keys().chain(after.keys()).find(changed) {
            Some(name) => violated(Invariant::Idempotent, format!("{} changed", name.display())),
            None => Ok(()),
        }
    }
}

#[test]
fn acknowledged_batches_survive_sigkill() {
    // The child process is this same test, started with `ROOT` set.
    if let Some(root) = std::env::var_os(ROOT) {
        return child::main(root);
    }

    let first = setting("REDRIVE_FIRST_SEED").unwrap_or(1);
    let kills = setting("REDRIVE_KILLS").unwrap_or(8);
    let begin = Instant::now();
    let counts = &mut Counts::default();
    let mut fixture = Fixture::new();

    for seed in first..first + kills {
        if fixture.run == 8 {
            // Keeps the directory small.
            fixture = Fixture::new();
        }
        fixture.run_child(seed, counts);
        let next = if seed.is_multiple_of(2) {
            AfterRecovery::CleanRestart
        } else {
            AfterRecovery::RetryUnacknowledged
        };
        if let Err(violation) = fixture.check_recovery(next, counts) {
            panic!("seed {seed}, run {}: {violation:?}", fixture.run);
        }
    }

    let Counts { starts, appends, batches, bytes, tickets, truncations, torn, written, unwritten } = *counts;
    println!(
        "seeds {first}..{}: {kills} kills, {starts} of them during startup; acknowledged {appends} appends of {batches} \
         batches and {} MB, and {tickets} tickets; {truncations} truncations, {torn} torn logs; retried \
         {written} batches that were written and {unwritten} that were not; {:.1} s",
        first + kills,
        bytes >> 20,
        begin.elapsed().as_secs_f64()
    );

    // Guards against a workload that does nothing.
    assert!(appends > kills * 20, "{counts:?}");
    assert!(tickets > kills * 5, "{counts:?}");
    assert!(starts >= kills / 20, "{counts:?}");
    assert!(truncations >= kills / 10, "{counts:?}");
}

// ---- planted bugs ----

const CLEAN: &str = ".kafka_cleanshutdown";

impl Fixture {
    /// The last file with this extension in the partition that never deletes.
    fn last_file(&self, kind: &str) -> (PathBuf, Vec<u8>) {
        let dir = self.root().join(partition(KEEPS_ALL).to_string());
        let is_of_kind = |(name, _): &(PathBuf, Vec<u8>)| name.extension().is_some_and(|own| own == kind);
        let (name, bytes) = read_tree(&dir).into_iter().rfind(is_of_kind).expect("a file");
        (dir.join(name), bytes)
    }

    fn edit(&self, kind: &str, change: impl Fn(&mut Vec<u8>)) {
        let (path, mut bytes) = self.last_file(kind);
        change(&mut bytes);
        fs::write(path, bytes).expect("written");
    }
}

/// The position of the last batch.
fn last_batch(log: &[u8]) -> usize {
    let next = |at: &usize| at + BatchFrame::parse(&log[*at..]).expect("a batch").0.size();
    std::iter::successors(Some(0), |at| Some(next(at)).filter(|next| *next < log.len())).last().expect("one")
}

type Plant = fn(&mut Fixture);

/// Changes of the files or the history, each with the invariant that it violates.
const PLANTS: [(Invariant, Plant); 11] = [
    // A checkpoint announces seven entries and has none.
    (Invariant::Opens, |fixture| {
        fs::write(fixture.root().join("recovery-point-offset-checkpoint"), "0\n7\n").expect("written");
    }),
    // An acknowledged batch is lost.
    (Invariant::Kept, |fixture| {
        fixture.edit("log", |log| log.truncate(last_batch(log)));
        // Each of these files shows that the batch was flushed, so the open itself would refuse the log.
        for evidence in ["recovery-point-offset-checkpoint", CLEAN] {
            fs::remove_file(fixture.root().join(evidence)).expect("removed");
        }
    }),
    // A ticket promises more than the log has.
    (Invariant::Kept, |fixture| {
        let history = &mut fixture.histories[KEEPS_ALL];
        history.record(KEEPS_ALL, "done", &[history.model.end + 1]).expect("an event");
    }),
    // A batch appears that was never announced.
    (Invariant::NothingElse, |fixture| {
        let unknown = BatchSpec::single(fixture.histories[KEEPS_ALL].model.end, b"key".to_vec(), None);
        fixture.edit("log", |log| log.extend(unknown.encode()));
    }),
    // A truncated batch reappears.
    (Invariant::NothingElse, |fixture| {
        let history = &mut fixture.histories[KEEPS_ALL];
        history.record(KEEPS_ALL, "truncated", &[history.model.end - 1]).expect("an event");
    }),
    // A record's value changes, and its batch gets a matching CRC.
    (Invariant::Unchanged, |fixture| {
        fixture.edit("log", |log| {
            // Only the header count follows this byte.
            let last = last_batch(log);
            let byte = log.len() - 2;
            log[byte] ^= 1;
            reseal(&mut log[last..]);
        });
    }),
    // The last batch is stored a second time, with the next base offset.
    (Invariant::InPlace, |fixture| {
        let end = fixture.histories[KEEPS_ALL].model.end;
        fixture.edit("log", |log| {
            let last = last_batch(log);
            let again = log.len();
            log.extend_from_within(last..);
            log[again..again + 8].copy_from_slice(&end.to_be_bytes());
        });
    }),
    (Invariant::NoGap, |fixture| {
        let end = fixture.histories[KEEPS_ALL].model.end;
        // The last batch was never acknowledged, and is stored too late.
        let History { model, in_flight, .. } = &mut fixture.histories[KEEPS_ALL];
        let last = model.batches.last().expect("a batch").spec().clone();
        model.truncate(last.base_offset);
        in_flight.insert(last.base_timestamp - NOW, last);
        fixture.edit("log", |log| {
            let last = last_batch(log);
            log[last..last + 8].copy_from_slice(&end.to_be_bytes());
        });

        // With the recovery point as evidence, the log itself would refuse that offset.
        fs::remove_file(fixture.root().join("recovery-point-offset-checkpoint")).expect("removed");
    }),
    // The newest snapshot has a wrong producer epoch.
    (Invariant::Producers, |fixture| {
        fixture.edit("snapshot", |bytes| {
            let mut snapshot = ProducerSnapshot::parse(bytes).expect("a snapshot");
            snapshot.entries[0].producer_epoch += 1;
            *bytes = snapshot.encode().expect("encoded");
        });
    }),
    // The position in the first index entry is off by one.
    (Invariant::Verified, |fixture| fixture.edit("index", |index| index[7] ^= 1)),
    // The clean-shutdown marker is missing, so the restart recovers the logs.
    (Invariant::Idempotent, |fixture| fs::remove_file(fixture.root().join(CLEAN)).expect("removed")),
];

#[test]
fn the_checks_detect_every_planted_violation() {
    let mut fixture = Fixture::new();
    let counts = &mut Counts::default();

    // Run until the last segment has an index entry.
    for seed in (0..).step_by(2) {
        fixture.run_child(seed, counts);
        fixture.check_recovery(AfterRecovery::CleanRestart, counts).expect("nothing is planted yet");
        if fixture.last_file("log").1.len() > 4000 {
            break;
        }
    }

    let left = read_tree(&fixture.root());
    let mut found = BTreeSet::new();
    for (expected, plant) in PLANTS {
        let mut other = Fixture::new();
        other.histories = fixture.histories.clone();
        other.run = fixture.run;
        put(&other.root(), &left);
        plant(&mut other);

        // Only the check of a clean restart covers these two invariants.
        let result = match expected {
            Invariant::Verified | Invariant::Idempotent => other.check_clean_restart(),
            _ => other.check_recovery(AfterRecovery::RetryUnacknowledged, counts),
        };
        assert_eq!(result.as_ref().map_err(|violation| violation.invariant), Err(expected), "{result:?}");
        found.insert(expected);
    }
    assert_eq!(found.len(), 9, "every kind of violation is detected: {found:?}");
}
