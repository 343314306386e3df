//! Real kills: a child process appends to a root on the file system with several threads, flushes, cuts and deletes, and
//! is killed at a random moment, also in the middle of its start. Whatever it had acknowledged must be there then, and
//! nothing that it had not announced.
//!
//! The normal run is bounded. A long one: `REDRIVE_KILLS=300 REDRIVE_FIRST_SEED=100 cargo test --release -p
//! redrive-tests --test durability -- --nocapture kills::`. What a kill left is kept where something is wrong with it.

mod child;
mod journal;

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use child::{KEEPS_ALL, LIFE, PARTITIONS, ROOT, SEED, is_of_long_batches, log, open, partition, setting};
use journal::{Checked, Files, Told, Wrong, files, put, shut, wrong};
use redrive::batch::BatchFrame;
use redrive::io::FileSystem;
use redrive::log_dir::verify::{Finding, Severity, Verify};
use redrive::producer_state::ProducerSnapshot;
use redrive_tests::logs::{BatchSpec, Rng, reseal};
use tempfile::TempDir;

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    /// Kills in the middle of a start.
    starts: u64,
    /// What was acknowledged.
    appends: u64,
    batches: u64,
    bytes: u64,
    tickets: u64,
    cuts: u64,
    /// Logs that ended in a part of a batch.
    torn: u64,
    /// Batches that were sent again for want of an answer, and had been written or not.
    written: u64,
    unwritten: u64,
}

/// The other process of the tests below.
#[test]
fn child_that_is_killed() {
    child::live();
}

/// A root on which one child lives after the other.
struct World {
    folder: TempDir,
    told: [Told; PARTITIONS],
    life: i64,
    /// How long the last start took.
    start: Duration,
    /// What the last kill left.
    left: Files,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            put(&self.folder.path().join("left"), &self.left);
            eprintln!("what the last kill left is in {}", self.folder.path().join("left").display());
            self.folder.disable_cleanup(true);
        }
    }
}

impl World {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join("root")).expect("a folder");
        let (told, start) = (Default::default(), Duration::from_millis(20));
        Self { folder, told, life: 0, start, left: Files::new() }
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("root")
    }

    /// Lets a child live for a while and kills it.
    fn live(&mut self, seed: u64, counts: &mut Counts) {
        self.life += 1;
        let rng = &mut Rng::new(!seed);
        let (from, most) = match rng.below(8) {
            0 | 1 => ("begins", self.start),
            _ if is_of_long_batches(self.life) => ("did 2", Duration::from_millis(40)),
            2 => ("did", Duration::from_millis(600)),
            _ => ("did", Duration::from_millis(150)),
        };
        let delay = most * rng.below(1000) as u32 / 1000;
        let mut child = Command::new(std::env::current_exe().expect("this very program"))
            .args(["--exact", "kills::child_that_is_killed", "--nocapture", "--test-threads=1"])
            .envs([(ROOT, self.root().into_os_string()), (SEED, seed.to_string().into())])
            .env(LIFE, self.life.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the child starts");
        let mut pipe = BufReader::new(child.stdout.take().expect("a pipe"));
        let (mut said, mut begun) = (Vec::new(), Instant::now());
        std::thread::scope(|scope| {
            let mut alive = Some(&mut child);
            loop {
                let mut line = String::new();
                pipe.read_line(&mut line).expect("text");
                // The kill may have cut off the last one.
                if !line.ends_with('\n') {
                    return;
                }
                match line.trim_end() {
                    "begins" => begun = Instant::now(),
                    "open" => self.start = begun.elapsed(),
                    _ => {}
                }
                if line.starts_with(from)
                    && let Some(child) = alive.take()
                {
                    scope.spawn(move || {
                        std::thread::sleep(delay);
                        child.kill().expect("it lives until it is killed");
                    });
                }
                said.push(line);
            }
        });
        let status = child.wait().expect("our child");
        assert_eq!(status.signal(), Some(nix::libc::SIGKILL), "the child ended by itself: {status}");
        counts.starts += u64::from(!said.iter().any(|line| line == "open\n"));
        for line in said.iter().skip_while(|line| *line != "open\n").skip(1) {
            let mut words = line.split_whitespace();
            let word = words.next().expect("a word");
            let numbers: Vec<i64> = words.map(|number| number.parse().expect("a number")).collect();
            let (partition, numbers) = numbers.split_first().expect("a partition");
            let partition = *partition as usize;
            self.told[partition].hear(partition, word, numbers);
            if word == "did" {
                counts.appends += 1;
                counts.batches += numbers.len() as u64 - 2;
                counts.bytes += numbers[0] as u64;
            }
            counts.tickets += u64::from(word == "done");
            counts.cuts += u64::from(word == "cut");
        }
        self.left = files(&self.root());
    }

    /// Restarts after a kill, then alternates between a clean restart and retrying unacknowledged appends.
    fn look(&mut self, seed: u64, counts: &mut Counts) -> Checked {
        let (root, recovery) = open(&self.root(), self.life).map_err(shut)?;
        counts.torn += recovery.partitions.values().filter(|log| log.lost_records()).count() as u64;
        let mut unanswered = Vec::new();
        for (number, told) in self.told.iter_mut().enumerate() {
            let log = log(&root, number);
            let without = told.batches.values().filter(|(_, offset)| offset.is_none());
            unanswered.extend(without.map(|(batch, _)| *batch).filter(|batch| batch.sequence >= 0));
            told.check(&log)?;
            // The next start takes its producers from the newest snapshot.
            log.increment_high_watermark(log.log_end_offset()).map_err(shut)?;
        }
        if seed.is_multiple_of(2) {
            root.close(1).map_err(shut)?;
            return self.look_after_a_stop();
        }
        // The next start has the same to recover, and this.
        for batch in unanswered {
            let again = batch.lead(&log(&root, batch.partition), self.life);
            let batches = &mut self.told[batch.partition].batches;
            let is_written = batches.contains_key(&batch.id);
            if again.is_duplicate != is_written {
                return wrong(Wrong::Misplaced, format!("{batch:?} was sent again: {again:?}"));
            }
            *if is_written { &mut counts.written } else { &mut counts.unwritten } += 1;
            batches.insert(batch.id, (batch, Some(again.first_offset.0)));
        }
        Ok(())
    }

    fn look_after_a_stop(&mut self) -> Checked {
        let path = self.root();
        let verify = Verify::open(Arc::new(FileSystem), [&path]).map_err(shut)?;
        let report = verify.run(&AtomicBool::new(false), &mut |_| {}).map_err(shut)?;
        // The epochs of what was deleted are gone; its batches may be there again, where no checkpoint tells of it.
        let is_wrong = |finding: &&Finding| {
            let number = (0..PARTITIONS).find(|number| finding.topic_partition == Some(partition(*number)));
            let deleted = number.map_or(0, |number| self.told[number].deleted);
            let is_deleted = finding.offset.is_some_and(|offset| offset.0 < deleted);
            if finding.kind.name() == "epoch-mismatch" {
                !is_deleted
            } else {
                finding.severity != Severity::Note
            }
        };
        if let Some(finding) = report.all_findings().find(is_wrong) {
            return wrong(Wrong::Files, format!("{finding:?}"));
        }
        let before = files(&path);
        let (root, recovery) = open(&path, self.life).map_err(shut)?;
        if !recovery.was_clean || recovery.partitions.values().any(|log| !log.segments.is_empty()) {
            return wrong(Wrong::Restarted, format!("{recovery:?}"));
        }
        for (number, told) in self.told.iter_mut().enumerate() {
            told.check(&log(&root, number))?;
        }
        root.close(1).map_err(shut)?;
        let after = files(&path);
        let changed = |name: &&PathBuf| {
            // Those that wait for their removal go at a start.
            before.get(*name) != after.get(*name) && name.extension().is_none_or(|kind| kind != "deleted")
        };
        match before.keys().chain(after.keys()).find(changed) {
            Some(name) => wrong(Wrong::Restarted, format!("{} is another one", name.display())),
            None => Ok(()),
        }
    }
}

#[test]
fn what_a_killed_process_acknowledged_is_there() {
    let (first, kills) = (setting("REDRIVE_FIRST_SEED", 1), setting("REDRIVE_KILLS", 8));
    let (begin, counts) = (Instant::now(), &mut Counts::default());
    let mut world = World::new();
    for seed in first..first + kills {
        if world.life == 8 {
            // So that it stays small.
            world = World::new();
        }
        world.live(seed, counts);
        if let Err((wrong, what)) = world.look(seed, counts) {
            panic!("seed {seed}, life {}: {wrong:?}: {what}", world.life);
        }
    }
    let Counts { starts, appends, batches, bytes, tickets, cuts, torn, written, unwritten } = *counts;
    println!(
        "seeds {first}..{}: {kills} kills, {starts} of them in a start; acknowledged {appends} appends of {batches} \
         batches and {} MB, and {tickets} tickets; {cuts} truncations, {torn} torn logs; sent again without an answer \
         {written} batches that were written and {unwritten} that were not; {:.1} s",
        first + kills,
        bytes >> 20,
        begin.elapsed().as_secs_f64()
    );
    // A run that gets nowhere proves nothing.
    assert!(appends > kills * 20 && tickets > kills * 5, "{counts:?}");
    assert!(starts >= kills / 20 && cuts >= kills / 10, "{counts:?}");
}

// ---- planted bugs ----

const CLEAN: &str = ".kafka_cleanshutdown";

impl World {
    /// The last file of a kind, of the log that keeps all.
    fn last_file(&self, kind: &str) -> (PathBuf, Vec<u8>) {
        let folder = self.root().join(partition(KEEPS_ALL).to_string());
        let is_of_kind = |(name, _): &(PathBuf, Vec<u8>)| name.extension().is_some_and(|own| own == kind);
        let (name, bytes) = files(&folder).into_iter().rfind(is_of_kind).expect("a file");
        (folder.join(name), bytes)
    }

    fn edit(&self, kind: &str, change: impl Fn(&mut Vec<u8>)) {
        let (path, mut bytes) = self.last_file(kind);
        change(&mut bytes);
        fs::write(path, bytes).expect("written");
    }
}

/// Where the last batch begins.
fn last_batch(log: &[u8]) -> usize {
    let next = |at: &usize| at + BatchFrame::parse(&log[*at..]).expect("a batch").0.size();
    std::iter::successors(Some(0), |at| Some(next(at)).filter(|next| *next < log.len())).last().expect("one")
}

type Plant = fn(&mut World);

const PLANTS: [(Wrong, Plant); 11] = [
    (Wrong::Shut, |world| {
        fs::write(world.root().join("recovery-point-offset-checkpoint"), "0\n7\n").expect("written");
    }),
    (Wrong::Lost, |world| world.edit("log", |log| log.truncate(last_batch(log)))),
    (Wrong::Lost, |world| {
        let told = &mut world.told[KEEPS_ALL];
        told.hear(KEEPS_ALL, "done", &[told.end() + 1]);
    }),
    (Wrong::Unknown, |world| {
        let strange = BatchSpec::single(world.told[KEEPS_ALL].end(), b"key".to_vec(), None);
        world.edit("log", |log| log.extend(strange.encode()));
    }),
    // What was cut off is there again.
    (Wrong::Unknown, |world| {
        let told = &mut world.told[KEEPS_ALL];
        told.hear(KEEPS_ALL, "cut", &[told.end() - 1]);
    }),
    (Wrong::Changed, |world| {
        world.edit("log", |log| {
            // After it is only the number of headers.
            let (last, byte) = (last_batch(log), log.len() - 2);
            log[byte] ^= 1;
            reseal(&mut log[last..]);
        });
    }),
    (Wrong::Misplaced, |world| {
        let end = world.told[KEEPS_ALL].end();
        world.edit("log", |log| {
            let (last, again) = (last_batch(log), log.len());
            log.extend_from_within(last..);
            log[again..again + 8].copy_from_slice(&end.to_be_bytes());
        });
    }),
    (Wrong::Gap, |world| {
        let end = world.told[KEEPS_ALL].end();
        world.told[KEEPS_ALL].batches.values_mut().for_each(|(_, offset)| *offset = None);
        world.edit("log", |log| {
            let last = last_batch(log);
            log[last..last + 8].copy_from_slice(&end.to_be_bytes());
        });
    }),
    (Wrong::Producers, |world| {
        world.edit("snapshot", |bytes| {
            let mut snapshot = ProducerSnapshot::parse(bytes).expect("a snapshot");
            snapshot.entries[0].producer_epoch += 1;
            *bytes = snapshot.encode().expect("encoded");
        });
    }),
    (Wrong::Files, |world| world.edit("index", |index| index[7] ^= 1)),
    (Wrong::Restarted, |world| fs::remove_file(world.root().join(CLEAN)).expect("removed")),
];

#[test]
fn planted_bugs_are_found() {
    let (mut world, counts) = (World::new(), &mut Counts::default());
    // Until the last segment has batches enough for an entry of its index.
    for seed in (0..).step_by(2) {
        world.live(seed, counts);
        world.look(seed, counts).expect("nothing is planted yet");
        if world.last_file("log").1.len() > 4000 {
            break;
        }
    }
    let left = files(&world.root());
    let mut found = BTreeSet::new();
    for (expected, plant) in PLANTS {
        let mut other = World::new();
        (other.told, other.life) = (world.told.clone(), world.life);
        put(&other.root(), &left);
        plant(&mut other);
        let result = match expected {
            Wrong::Files | Wrong::Restarted => other.look_after_a_stop(),
            _ => other.look(1, counts),
        };
        assert_eq!(result.as_ref().map_err(|(wrong, _)| *wrong), Err(expected), "{result:?}");
        found.insert(expected);
    }
    assert_eq!(found.len(), 9, "each kind of wrong is seen: {found:?}");
}
