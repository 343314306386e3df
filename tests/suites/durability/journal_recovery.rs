//! An I/O error while a crashed store is recovered from its journal, then a retry in the same boot, then a power loss.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use redrive::internals::{OpenOptions, open_like_kafka};
use redrive::io::Storage;
use redrive::log::LogConfig;
use redrive::log_dir::LogDir;
use redrive::testing::{CrashFault, CrashStorage, ManualClock, Operation};
use redrive::{Store, StoreOptions, TopicConfig};
use redrive_tests::harness::log::NOW;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const DIR: &str = "/store";
const VALUES: [&str; 3] = ["a", "b", "c"];

/// No background task writes, because the clock stands still.
fn options(storage: &CrashStorage) -> StoreOptions {
    Store::options()
        .storage(Arc::new(storage.clone()))
        .clock(Arc::new(ManualClock::new(NOW)))
        .set("num.io.threads", 1)
        .set("num.recovery.threads.per.data.dir", 1)
        .set("log.index.size.max.bytes", 1024)
        .set("log.cleaner.dedupe.buffer.size", 1 << 16)
}

fn kill(storage: &CrashStorage, store: &Store) {
    storage.set_fault(storage.operations(), CrashFault::Stop);
    drop(store.close());
    storage.kill();
}

/// Where the commits are, apart from the journal.
#[derive(Clone, Copy, Debug)]
enum Crash {
    /// In dirty pages.
    Kill,
    /// Nowhere.
    PowerLoss,
}

/// Commits [`VALUES`] and crashes.
fn crashed(seed: u64, crash: Crash) -> Outcome<CrashStorage> {
    let storage = CrashStorage::new(seed);
    let store = options(&storage).open(DIR)?;
    let topic = store.topic("t", TopicConfig::partitions(1))?;
    let producer = store.producer("p")?;
    for value in VALUES {
        let mut transaction = producer.begin()?;
        transaction.send(&topic, 0, "key", value)?;
        transaction.commit()?;
    }

    kill(&storage, &store);
    drop((producer, topic, store));
    if let Crash::PowerLoss = crash {
        let segment = storage.open_writable(Path::new("/store/t-0/00000000000000000000.log"))?;
        assert!(segment.try_truncate(0)?);
        segment.sync_data()?;
        storage.power_loss(seed);
    }
    Ok(storage)
}

/// A way to apply the journal.
#[derive(Clone, Copy, Debug)]
enum Recovery {
    Store,
    LikeKafka,
    DiscardJournal,
}

impl Recovery {
    /// Recovers the directory, kills the process, and returns the storage operations of the recovery.
    fn run(self, storage: &CrashStorage) -> Outcome<Vec<Operation>> {
        let shared = Arc::new(storage.clone());
        let mut store = None;
        match self {
            Self::Store => store = Some(options(storage).open(DIR)?),
            Self::LikeKafka => {
                let config = &|_: &_| LogConfig { segment_index_bytes: 1024, ..LogConfig::default() };
                let threads = NonZero::<usize>::MIN;
                let options = OpenOptions { threads, config, may_reset: false, now_ms: NOW, progress: None };
                open_like_kafka(shared, Path::new(DIR), &options)?;
            }
            Self::DiscardJournal => LogDir::open(shared, Path::new(DIR))?.discard_journal()?,
        }

        let trace = storage.trace();
        match store {
            Some(store) => kill(storage, &store),
            None => storage.kill(),
        }
        Ok(trace)
    }
}

fn read_values(storage: &CrashStorage) -> Outcome<Vec<String>> {
    let store = options(storage).open(DIR)?;
    let mut values = Vec::new();
    for record in store.get_topic("t").ok_or("no topic")?.read_committed(0, ..)? {
        values.push(String::from_utf8(record?.value().ok_or("no value")?.to_vec())?);
    }
    Ok(values)
}

/// The numbers of the operations that sync a segment or the journal.
fn syncs_of_records(trace: &[Operation]) -> Vec<usize> {
    let has_records = |path: &Path| {
        path.extension().is_some_and(|extension| extension == "log")
            || path.to_string_lossy().contains("redrive-journal")
    };
    let is_wanted =
        |number: &usize| matches!(&trace[*number], Operation::SyncData(path) if has_records(path));
    (0..trace.len()).filter(is_wanted).collect()
}

/// Injects `fault` at each sync of a recovery in turn. A second recovery must then make every commit durable.
fn check_retries(recovery: Recovery, fault: CrashFault) -> Outcome {
    for crash in [Crash::PowerLoss, Crash::Kill] {
        let syncs = syncs_of_records(&recovery.run(&crashed(0, crash)?)?);
        assert!(syncs.len() >= 2, "{crash:?}: {syncs:?}");
        for at in syncs {
            for seed in 0..4 {
                let context = format!("{crash:?}, {fault:?} at operation {at}, seed {seed}");
                let storage = crashed(seed, crash)?;

                storage.set_fault(at, fault);
                // A `LogManager` reports the partition that failed instead of failing as a whole.
                let _ = recovery.run(&storage);
                storage.kill();

                recovery.run(&storage).map_err(|error| format!("{context}: {error}"))?;
                storage.power_loss(seed);
                let values = read_values(&storage).map_err(|error| format!("{context}: {error}"))?;
                assert_eq!(values, VALUES, "{context}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_store_that_is_opened_again_after_a_failed_sync_keeps_its_commits_through_a_power_loss() -> Outcome {
    check_retries(Recovery::Store, CrashFault::Io)?;
    // In an outage, the failure cannot even be recorded in the directory.
    check_retries(Recovery::Store, CrashFault::IoFromHere)
}

#[test]
fn a_command_that_opens_again_after_a_failed_sync_keeps_the_journals_commits() -> Outcome {
    check_retries(Recovery::LikeKafka, CrashFault::Io)
}

#[test]
fn discarding_the_journal_again_after_a_failed_sync_keeps_its_commits() -> Outcome {
    check_retries(Recovery::DiscardJournal, CrashFault::Io)
}

/// The page cache shows a length that the disk never got.
#[test]
fn a_journal_file_that_failed_to_grow_is_not_refused_after_its_reuse() -> Outcome {
    let is_journal_sync = |operation: &Operation| match operation {
        Operation::SyncData(path) => path.ends_with("redrive-journal-spare"),
        _ => false,
    };
    let trace = Recovery::Store.run(&CrashStorage::new(0))?;
    let first_sync = trace.iter().position(is_journal_sync).ok_or("no sync")?;

    for seed in 0..8 {
        let storage = CrashStorage::new(seed);
        storage.set_fault(first_sync, CrashFault::Io);
        assert!(options(&storage).open(DIR).is_err());
        Recovery::Store.run(&storage)?;
        storage.power_loss(seed);
        options(&storage).open(DIR).map_err(|error| format!("seed {seed}: {error}"))?;
    }
    Ok(())
}
