//! Each way to open a directory against each kind of damage, after a close and after a kill. A refusal's remedies are
//! followed, and the log is then read to its end.
//!
//! The log has 45 records, in segments of ten. An *older copy* is from when it had 28.

use std::fs;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::batch::BatchFrame;
use redrive::compaction::{Cleaner, LogCleanerConfig};
use redrive::internals::{LogManager, OpenOptions, open_like_kafka};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::{Logs, LogsOptions, Offset, Store, TopicConfig, TopicPartition};
use redrive_tests::files::{copy_tree, files_in, read_tree};
use redrive_tests::harness::log::{NOW, batches_from, cleanable_from, lead, log_name, with_map_for};
use redrive_tests::logs::BatchSpec;
use redrive_tests::scale::scratch_dir;

use crate::common::{TestResult, command};

const OPENERS: [&str; 4] = ["store", "replica", "logs", "manager"];

/// The work before the close, the damage, and the result of each opener: the offsets that it opens with, or those after each
/// remedy that it names. A `!` marks an open that reports a loss, and a `/` precedes another result after a kill. The last
/// result stands for the remaining openers.
#[rustfmt::skip]
const TABLE: &[(&str, &str, &[&str])] = &[
    ("", "", &["0..45"]),
    ("", "remove 20", &["recover 0..20 30..45, accept 0..20 30..45", "accept 0..20", "recover 0..20 30..45"]),
    ("", "remove 0", &["recover 10..45, accept 10..45", "accept none", "recover 10..45"]),
    ("", "remove 30, remove 40", &["recover 0..30, accept 0..30", "0..30!", "recover 0..30"]),
    ("", "remove 40", &["recover 0..40, accept 0..40", "0..40!", "recover 0..40"]),
    ("", "tear 20", &["recover 0..29 30..45, accept 0..29", "accept 0..29", "recover 0..29 30..45"]),
    ("", "tear 40", &["recover 0..44, accept 0..44", "0..44!", "recover 0..44", "0..44!"]),
    ("", "flip 20", &[
        "recover 0..28 29..45, accept 0..28 30..45 / recover 0..28 29..45, accept 0..28",
        "empty none!", "recover 0..28 30..45", "0..28 30..45!",
    ]),
    ("", "remove all", &["recover none, accept none", "empty none!", "accept none", "none"]),
    ("", "older copy on top", &["recover 0..28 30..45, accept 0..28 30..45", "accept 0..28", "recover 0..28 30..45"]),
    ("compact", "older copy below", &["move 0..45"]),
    ("compact, roll", "older copy below", &["move 0..45"]),
    ("trim 30, delete, roll", "older copy below", &["move 30..45"]),
    ("trim 25", "remove 0", &["25..45"]),
    ("trim 15", "remove 10, remove 20", &["recover 30..45, accept 30..45", "accept none", "recover 30..45"]),
];

enum Handle {
    Store(Store),
    Logs(Box<Logs>),
    Manager(Box<LogManager>),
}

fn config() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, segment_index_bytes: 1024, ..LogConfig::default() }
}

impl Handle {
    fn open(opener: &str, root: &Path, accepts_loss: bool) -> TestResult<Self> {
        let store = Store::options().set("log.cleaner.threads", 0).set("log.index.size.max.bytes", 1024);
        let store = if accepts_loss { store.accept_data_loss() } else { store };
        let logs = LogsOptions::new(config()).cleaner(LogCleanerConfig { threads: 0, ..Default::default() });
        let logs = if accepts_loss { logs.skip_refused() } else { logs };
        let threads = NonZero::<usize>::MIN;
        let manager =
            OpenOptions { threads, config: &|_| config(), may_reset: false, now_ms: NOW, progress: None };
        Ok(match opener {
            "store" => Self::Store(store.open(root)?),
            "replica" => Self::Store(store.replicated().open(root)?),
            "logs" => Self::Logs(Logs::open(root, logs)?.into()),
            _ => match open_like_kafka(Arc::new(FileSystem), root, &manager)?.0 {
                manager if manager.failed().is_empty() => Self::Manager(manager.into()),
                manager => return Err(manager.failed().values().next().unwrap().to_string().into()),
            },
        })
    }

    fn log(&self) -> TestResult<Arc<Log>> {
        Ok(match self {
            Self::Store(store) => {
                Arc::clone(store.topic("t", TopicConfig::partitions(1).compacted())?.partition(0)?.log())
            }
            Self::Logs(logs) => logs.log("t", 0)?,
            Self::Manager(manager) => manager.create(&TopicPartition::new("t", 0), None, config(), NOW)?,
        })
    }

    fn append_up_to(&self, opener: &str, end: i64) -> TestResult {
        let log = self.log()?;
        for offset in log.log_end_offset().0..end {
            let batch = BatchSpec::single(0, offset.to_be_bytes().to_vec(), Some(vec![7; 100]));
            if let Self::Store(store) = self {
                let partition = store.broker().partition("t", 0)?;
                (opener == "replica").then(|| partition.become_leader(1)).transpose()?;
                let _synced_below = partition.append(&mut batch.encode(), None)?;
                log.sync()?;
                (opener == "replica")
                    .then(|| partition.set_high_watermark(Offset(offset + 1)))
                    .transpose()?;
            } else {
                lead(&log, &batch);
                log.sync_and_publish()?;
            }
            (offset % 10 == 9).then(|| log.roll(NOW)).transpose()?;
        }
        Ok(())
    }

    fn work(&self, step: &str) -> TestResult {
        let log = self.log()?;
        let topic = if let Self::Store(store) = self { store.get_topic("t") } else { None };
        match (step.split_once(' ').unwrap_or((step, "")), topic) {
            (("compact", _), Some(topic)) => topic.compact()?,
            (("compact", _), None) => {
                let go_on = |_| ControlFlow::Continue(());
                Cleaner::new(&with_map_for(100))?.clean(&log, cleanable_from(&log, 0), NOW, &go_on)?;
            }
            (("trim", offset), Some(topic)) => _ = topic.delete_records(0, offset.parse()?)?,
            (("trim", offset), None) => _ = log.increment_log_start_offset(Offset(offset.parse()?))?,
            (("delete", _), _) => _ = log.delete_segments_below_start(NOW)?,
            (("roll", _), _) => _ = log.roll(NOW)?,
            (other, _) => assert_eq!(other, ("", "")),
        }
        Ok(())
    }

    /// Reads the log, and closes the directory.
    fn read_and_close(self) -> TestResult<String> {
        let log = self.log()?;
        let batches = batches_from(&log, log.log_start_offset().0);
        // A salvage fills a gap with a batch that has no records.
        let frames =
            batches.iter().flat_map(|bytes| BatchFrame::new(bytes)).filter(|frame| frame.records_count() > 0);
        let offsets = Vec::from_iter(frames.map(|frame| frame.base_offset().0));
        let runs = offsets.chunk_by(|one, next| one + 1 == *next);
        let runs = Vec::from_iter(runs.map(|run| format!("{}..{}", run[0], run[run.len() - 1] + 1)));
        let runs = if runs.is_empty() { "none".to_owned() } else { runs.join(" ") };
        let (losses, ()) = match self {
            Self::Store(store) => (store.suspected_losses()?.len(), store.close()?),
            Self::Logs(logs) => (logs.suspected_losses().len(), logs.close()?),
            Self::Manager(manager) => (manager.suspected_losses().len(), manager.close(-1)?),
        };
        Ok(runs + if losses > 0 { "!" } else { "" })
    }
}

/// Writes the directories `older`, `closed` and `killed`.
fn write(opener: &str, work: &str, dir: &Path) -> TestResult {
    let closed = dir.join("closed");
    let handle = Handle::open(opener, &closed, false)?;
    handle.append_up_to(opener, 28)?;
    handle.read_and_close()?;
    copy_tree(&closed, &dir.join("older"))?;

    let handle = Handle::open(opener, &closed, false)?;
    handle.append_up_to(opener, 45)?;
    work.split(", ").try_for_each(|step| handle.work(step))?;
    handle.read_and_close()?;

    // A file may vanish from an open directory, as a job ends the work of the last run.
    let handle = Handle::open(opener, &closed, false)?;
    (0..10).find_map(|_| copy_tree(&closed, &dir.join("killed")).ok()).ok_or("no copy")?;
    handle.read_and_close().map(drop)
}

fn damage(step: &str, log: &Path, older: &Path) -> TestResult {
    let (verb, object) = step.split_once(' ').unwrap_or_default();
    let segment = log.join(log_name(object.parse().unwrap_or(0)));
    let remove =
        |kinds: &[&str]| kinds.iter().for_each(|kind| _ = fs::remove_file(segment.with_extension(kind)));
    match (verb, object) {
        ("remove", "all") => fs::remove_dir_all(log)?,
        ("remove", _) => remove(&["log", "index", "timeindex"]),
        ("tear", _) => {
            fs::File::options().write(true).open(&segment)?.set_len(segment.metadata()?.len() - 30)?
        }
        ("flip", _) => {
            let mut bytes = fs::read(&segment)?;
            *bytes.iter_mut().rev().nth(250).unwrap() ^= 1;
            fs::write(&segment, bytes)?;
            remove(&["index", "timeindex"]);
        }
        (_, "copy on top") => copy_tree(older, log)?,
        (_, "copy below") => {
            let newer = read_tree(log);
            copy_tree(older, log)?;
            newer.iter().try_for_each(|(name, bytes)| fs::write(log.join(name), bytes))?;
        }
        _ => assert_eq!(step, ""),
    }
    Ok(())
}

fn redrive_on(root: &Path, line: &str) -> TestResult<Option<i32>> {
    Ok(command().args(line.split(' ')).arg(root).output()?.status.code())
}

/// Follows each remedy of a refusal on a copy of the directory, and describes the results.
fn follow_remedies(opener: &str, root: &Path, refusal: &str) -> TestResult<String> {
    let mut results = Vec::new();
    for (phrase, name) in [
        ("`redrive recover --in-place --accept-data-loss`", "recover"),
        ("accept_data_loss", "accept"),
        ("skip_refused", "accept"),
        ("an empty directory in the partition's place", "empty"),
        ("move the named files away", "move"),
    ] {
        if !refusal.contains(phrase) {
            continue;
        }
        let copy = root.with_extension(name);
        let log = copy.join("t-0");
        copy_tree(root, &copy)?;
        let is_named = |path: &PathBuf| refusal.contains(path.file_name().unwrap().to_str().unwrap());
        match name {
            "recover" => _ = redrive_on(&copy, "recover --in-place --accept-data-loss")?,
            "accept" => {
                assert!(Handle::open(opener, &copy, true)?.read_and_close()?.ends_with('!'), "{refusal}")
            }
            "empty" => fs::remove_dir_all(&log).or(Ok(())).and_then(|()| fs::create_dir(&log))?,
            _ => files_in(&log, "log").into_iter().filter(is_named).try_for_each(fs::remove_file)?,
        }
        results.push(format!("{name} {}", Handle::open(opener, &copy, false)?.read_and_close()?));

        let topic_id = |root: &Path| fs::read(root.join("t-0/partition.metadata")).ok();
        assert_eq!(topic_id(&copy), topic_id(&root.with_file_name("older")), "{opener} after {name}");
    }
    Ok(results.join(", "))
}

fn result_of(opener: &str, root: &Path) -> TestResult<String> {
    let segments = || {
        root.join("t-0").exists().then(|| {
            Vec::from_iter(files_in(&root.join("t-0"), "log").iter().map(|path| fs::read(path).ok()))
        })
    };
    let before = segments();
    let verified = redrive_on(root, "verify")?;
    let refusal = match Handle::open(opener, root, false) {
        Ok(handle) => return handle.read_and_close(),
        Err(error) => error.to_string(),
    };
    assert_ne!(verified, Some(0), "verify, beside {refusal}");
    assert!(Handle::open(opener, root, false).is_err(), "a second open, after {refusal}");

    // Where a replica names no such remedy, the command must not give it a hole.
    if refusal.contains("out of the ISR") || refusal.contains("move the named files") {
        redrive_on(root, "recover --in-place --accept-data-loss --reset")?;
    }
    assert!(segments() == before, "the segments have changed, after {refusal}");
    follow_remedies(opener, root, &refusal).map_err(|error| format!("{error}, after {refusal}").into())
}

#[test]
fn each_opener_refuses_or_reports_each_loss_and_each_remedy_works() -> TestResult {
    let mut wrong = Vec::new();
    for (work, steps, results) in TABLE {
        for (number, opener) in OPENERS.into_iter().enumerate() {
            let dir = scratch_dir()?;
            write(opener, work, dir.path())?;
            let mut found = Vec::new();
            for root in ["closed", "killed"].map(|state| dir.path().join(state)) {
                steps
                    .split(", ")
                    .try_for_each(|step| damage(step, &root.join("t-0"), &dir.path().join("older/t-0")))?;
                found.push(result_of(opener, &root).unwrap_or_else(|error| error.to_string()));
            }
            found.dedup();
            if Some(&&*found.join(" / ")) != results.get(number).or(results.last()) {
                wrong.push(format!("{work}; {steps}; {opener}: {found:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[test]
fn verify_reports_a_damaged_manifest_until_an_open_has_written_it_again() -> TestResult {
    let dir = scratch_dir()?;
    let root = dir.path().join("closed");
    write("logs", "", dir.path())?;
    fs::write(root.join("t-0/redrive-manifest"), "")?;
    assert_eq!(redrive_on(&root, "verify")?, Some(1));

    assert_eq!(Handle::open("logs", &root, false)?.read_and_close()?, "0..45");
    assert_eq!(redrive_on(&root, "verify")?, Some(0));
    Ok(())
}
