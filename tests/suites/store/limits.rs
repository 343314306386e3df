//! A store and `Logs` with little disk space, address space or descriptors, and with a slow disk.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Barrier};

use redrive::batch::BatchBuilder;
use redrive::io::{Entry, EntryKind, FileCache, FileSystem, Storage, WritableFile};
use redrive::log::{Log, LogConfig};
use redrive::store::{Store, StoreError, TopicConfig};
use redrive::testing::CrashStorage;
use redrive::{Clock, Logs, LogsOptions, NewRecord, Offset, SystemClock};
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::log::fill;

use super::support::{DIR, Outcome, commit, eager, eventually, values};

const BLOCK: u64 = 4096;
const CHILD: &str = "REDRIVE_LIMITED_CHILD";

/// A disk with a capacity in bytes. Creating the directory `slow-1` waits twice for the barrier.
#[derive(Clone, Debug)]
struct Disk {
    files: CrashStorage,
    capacity: u64,
    slow_creation: Arc<Barrier>,
}

impl Disk {
    fn new(capacity: u64) -> Self {
        Self { files: CrashStorage::new(0), capacity, slow_creation: Arc::new(Barrier::new(2)) }
    }

    fn open_store(&self) -> Result<Store, StoreError> {
        eager().storage(with_hooks(Arc::new(self.files.clone()), self.clone())).open(DIR)
    }

    fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.used(Path::new("/data")))
    }

    fn used(&self, directory: &Path) -> u64 {
        let bytes = |entry: Entry| match entry.kind {
            EntryKind::File { len } => len.next_multiple_of(BLOCK),
            _ => self.used(&directory.join(entry.name)),
        };
        self.files.list(directory).unwrap_or_default().into_iter().map(bytes).sum()
    }

    /// Takes all free space, as another program would.
    fn fill(&self, name: &str) -> io::Result<()> {
        let free = self.free();
        self.files.create_file(&Path::new("/data").join(name))?.set_len(free)
    }
}

impl Hooks for Disk {
    fn before(&self, call: &'static str, path: &Path) -> io::Result<()> {
        if call == "create_dir" && path.ends_with("slow-1") {
            self.slow_creation.wait();
            self.slow_creation.wait();
        }
        Ok(())
    }

    /// Writes what fits before it fails.
    fn write_at(&self, file: &dyn WritableFile, position: u64, bytes: &[u8]) -> io::Result<()> {
        let fits = (file.size()?.next_multiple_of(BLOCK) + self.free()).saturating_sub(position) as usize;
        let written = file.written();
        if fits > 0 {
            file.write_at(position, &bytes[..fits.min(bytes.len())])?;
        }
        if fits < bytes.len() {
            file.set_written(written);
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

#[test]
fn on_a_full_disk_the_store_reopens_and_deleting_a_topic_frees_space() -> Outcome {
    for reopens in [0, 1, 5] {
        let disk = Disk::new(24 << 20);
        let mut store = disk.open_store()?;
        let big = store.topic("big", TopicConfig::partitions(4))?;
        let kept = store.topic("kept", TopicConfig::partitions(12))?;
        let producer = store.producer("p")?;
        let value = "x".repeat(200_000);
        commit(&producer, &kept, "kept")?;

        let error = (0..100).find_map(|_| commit(&producer, &big, &value).err());
        assert!(matches!(error, Some(StoreError::DiskFull(_))), "{error:?}");

        // The first store's handles stay alive, and keep its files open.
        for round in 0..reopens {
            let _ = store.close();
            disk.fill(&format!("other-{round}"))?;
            store = disk.open_store()?;
            // A supervisor restarts a program that fails like this.
            let again = store.get_topic("big").ok_or("no topic")?;
            let written = store.producer("p").and_then(|producer| commit(&producer, &again, &value));
            assert!(round == 0 || matches!(written, Err(StoreError::DiskFull(_))), "{written:?}");
        }

        store.delete_topic("big")?;
        let _ = store.close();

        let store = disk.open_store()?;
        let kept = store.get_topic("kept").ok_or("no topic")?;
        commit(&store.producer("p")?, &kept, &value)?;
        assert!(store.get_topic("big").is_none());
        assert_eq!(values(&kept, 11), vec!["kept".to_owned(), value]);
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_store_that_opens_on_a_full_disk_writes_again_after_deleting_a_topic() -> Outcome {
    let disk = Disk::new(24 << 20);
    let store = disk.open_store()?;
    let big = store.topic("big", TopicConfig::partitions(4))?;
    commit(&store.producer("p")?, &big, &"x".repeat(900_000))?;
    store.close()?;
    drop((store, big));

    // A torn tail, in a segment that is larger than the reserve.
    let segment = disk.files.open_writable(&Path::new(DIR).join("big-0/00000000000000000000.log"))?;
    segment.write_at(segment.written(), &[0; 30])?;
    drop(segment);
    disk.files.remove_file(&Path::new(DIR).join(".kafka_cleanshutdown"))?;
    disk.fill("other")?;

    let store = disk.open_store()?;
    let log = Arc::downgrade(store.broker().partition("big", 0)?.log());
    store.delete_topic("big")?;
    // An open file would keep its blocks.
    eventually(|| log.strong_count() == 0);

    let small = store.topic("small", TopicConfig::partitions(1))?;
    commit(&store.producer("p")?, &small, &"x".repeat(900_000))?;
    Ok(store.close()?)
}

#[test]
fn a_creation_on_a_full_disk_leaves_the_reserve_to_a_deletion() -> Outcome {
    let disk = Disk::new(24 << 20);
    let store = disk.open_store()?;
    let big = store.topic("big", TopicConfig::partitions(1))?;
    commit(&store.producer("p")?, &big, &"x".repeat(900_000))?;

    disk.fill("other")?;
    assert!(matches!(store.topic("new", TopicConfig::partitions(100)), Err(StoreError::DiskFull(_))));

    store.delete_topic("big")?;
    let _ = store.close();
    assert_eq!(disk.open_store()?.topics().len(), 1);
    Ok(())
}

#[test]
fn commits_continue_while_a_topic_is_created() -> Outcome {
    let disk = Disk::new(1 << 30);
    let store = disk.open_store()?;
    let orders = store.topic("orders", TopicConfig::partitions(2))?;

    std::thread::scope(|scope| {
        let slow = scope.spawn(|| store.topic("slow", TopicConfig::partitions(3)));
        // The creation is paused between the two waits. A failed assertion there would leave it paused for ever.
        disk.slow_creation.wait();
        let committed = store.producer("p").and_then(|producer| commit(&producer, &orders, "during"));
        let values_during = values(&orders, 1);
        let was_visible = store.get_topic("slow").is_some();
        disk.slow_creation.wait();

        assert_eq!(values_during, ["during"]);
        assert!(!was_visible);
        assert_eq!(slow.join().expect("no panic")?.partition_count(), 3);
        Ok(committed?)
    })
}

#[test]
fn on_a_full_disk_logs_recover_once_records_have_expired_or_a_partition_is_deleted() -> Outcome {
    for call in ["log", "log before the expiry", "delete", "open"] {
        let disk = Disk::new(2 << 20);
        let config = LogConfig { segment_index_bytes: 1024, ..LogConfig::default() };
        let options =
            LogsOptions::new(config).storage(with_hooks(Arc::new(disk.files.clone()), disk.clone()));
        let mut logs = Logs::open("/data", options.clone())?;
        let append = |log: &Log, timestamp| -> Outcome {
            let record = NewRecord { timestamp, value: Some(&[7; 20_000]), ..NewRecord::default() };
            log.append_batch(BatchBuilder::new(Offset(0)).push(&record)?, 0, timestamp)?;
            Ok(())
        };

        // Retention leaves the records alone until they are published.
        let [old, new] = [logs.log("old", 0)?, logs.log("new", 0)?];
        let long_ago_ms = 1;
        (0..60).try_for_each(|_| append(&old, long_ago_ms))?;
        while append(&new, SystemClock.now_ms()).is_ok() {}
        disk.fill("foreign")?;
        let kept = new.log_end_offset();
        if matches!(call, "log" | "open") {
            old.sync_and_publish()?;
        }

        match call {
            "log" => {}
            "log before the expiry" => {
                logs.log("new", 0)?;
                assert!(matches!(logs.check(), Err(redrive::Error::Io { .. })));
                old.sync_and_publish()?;
                drop((old, new));
                eventually(|| logs.check().is_ok());
            }
            "delete" => assert!(logs.delete("old", 0)?),
            _ => {
                assert!(logs.close().is_err());
                logs = Logs::open("/data", options)?;
                logs.log("old", 0)?.sync_and_publish()?;
                eventually(|| logs.log("old", 0).is_ok_and(|log| log.size() == 0) && disk.free() > 1 << 20);
            }
        }
        let new = logs.log("new", 0)?;
        assert_eq!(new.log_end_offset(), kept, "{call}");
        (0..30).try_for_each(|_| append(&new, SystemClock.now_ms()))?;
        logs.close()?;
    }
    Ok(())
}

#[test]
fn logs_reopen_more_partitions_than_there_are_descriptors_and_a_closed_store_keeps_none() -> Outcome {
    if !is_under_limit("-n 128")? {
        return Ok(());
    }
    let dir = redrive_tests::scale::scratch_dir()?;
    for _ in 0..2 {
        let logs = Logs::open(&dir, LogConfig::default())?;
        (0..200).try_for_each(|partition| logs.log("clicks", partition).map(|log| fill(&log, 1)))?;
        logs.close()?;
    }

    let store = Store::open(&dir)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;
    commit(&store.producer("p")?, &orders, "value")?;
    assert_eq!(values(&orders, 0).len(), 1);
    store.close()?;
    let open = std::fs::read_dir("/proc/self/fd")?.flatten().flat_map(|entry| entry.path().read_link());
    assert_eq!(Vec::from_iter(open.filter(|path| path.starts_with(&dir))), Vec::<std::path::PathBuf>::new());
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    assert!(!maps.contains(&*dir.path().to_string_lossy()), "{maps}");
    Ok(())
}

/// Returns true in a child process. Otherwise runs the test again in one, under this option of `ulimit`.
fn is_under_limit(limit: &str) -> Outcome<bool> {
    if std::env::var_os(CHILD).is_some() {
        return Ok(true);
    }
    let output = Command::new("sh")
        .args(["-c", &format!(r#"ulimit {limit} && exec "$@""#), "sh"])
        .arg(std::env::current_exe()?)
        .args(["--exact", std::thread::current().name().ok_or("a test has a name")?])
        .envs([(CHILD, "1"), ("MALLOC_ARENA_MAX", "4")])
        .output()?;
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    Ok(false)
}

#[test]
fn many_partitions_and_large_files_are_read_in_4_gib_of_address_space() -> Outcome {
    if !is_under_limit("-v 4194304")? {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path().join("store"))?;
    let orders = store.topic("orders", TopicConfig::partitions(40))?;
    commit(&store.producer("p")?, &orders, "value")?;

    let mut held = Vec::new();
    for partition in 0..40 {
        held.extend(orders.read_committed(partition, ..)?.collect::<Result<Vec<_>, _>>()?);
    }
    assert_eq!(held.iter().filter(|record| record.value() == Some(b"value")).count(), 40);

    // These files would take 8 GiB if all stayed mapped.
    let cache = FileCache::new(Arc::new(FileSystem), FileCache::default_limit());
    let mut files = Vec::new();
    let _unread = cache.create_file(&dir.path().join("unread"))?;
    for number in 0..8 {
        let file = cache.create_file(&dir.path().join(format!("sparse-{number}")))?;
        for len in [1 << 20, 1 << 29, 1 << 30] {
            file.write_at(len - 1, &[number])?;
            assert_eq!(file.region(0..len)?.last(), Some(&number));
        }
        files.push(file);
    }

    // The last file, and the one that was never mapped.
    assert_eq!(cache.open_files(), 2);
    Ok(())
}
