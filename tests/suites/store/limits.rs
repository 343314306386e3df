//! A store and `Logs` with little disk space, address space or descriptors, and with a slow disk.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};

use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use redrive::batch::BatchBuilder;
use redrive::io::{Entry, EntryKind, FileCache, FileSystem, Storage, WritableFile};
use redrive::log::{Log, LogConfig};
use redrive::store::{Store, StoreError, TopicConfig};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Clock, Logs, LogsOptions, NewRecord, Offset, SystemClock};
use redrive_tests::harness::hooked::{Hooks, hooked, with_hooks};
use redrive_tests::harness::log::fill;

use super::support::{DIR, Outcome, commit, eager, eventually, open_files, values};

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

/// The number before `unit` in what the error of an open says that it needs.
fn needed(message: &str, unit: &str) -> Outcome<u64> {
    let (_, needs) = message.split_once("the open needs up to ").ok_or(message)?;
    assert!(!message.contains("delete_topic"), "{message}");
    Ok(needs.split_once(unit).ok_or(message)?.0.parse()?)
}

#[test]
fn an_open_that_the_reserve_does_not_cover_says_how_much_space_is_enough() -> Outcome {
    let mut refusals = 0;
    for (has_failed_sync, seed) in [(true, 0), (false, 0), (false, 1), (false, 2)] {
        let mut disk = Disk::new(24 << 20);
        let options = Store::options().set("log.index.size.max.bytes", 4096);
        let open = |disk: &Disk| {
            options.clone().storage(with_hooks(Arc::new(disk.files.clone()), disk.clone())).open(DIR)
        };
        let store = open(&disk)?;
        let topic = store.topic("a", TopicConfig::partitions(1))?;
        (0..40).try_for_each(|_| topic.append(0, "key", [7; 50_000]).map(drop))?;

        disk.files.set_fault(disk.files.operations(), CrashFault::Stop);
        drop((topic, store));
        disk.files.kill();
        if has_failed_sync {
            disk.files.create_file(&Path::new(DIR).join("a-0/redrive-sync-failed"))?;
        } else {
            disk.files.power_loss(seed);
        }
        disk.fill("other")?;

        if let Err(error) = open(&disk) {
            refusals += 1;
            assert!(matches!(error, StoreError::DiskFull(_)), "{error}");
            disk.capacity += needed(&error.to_string(), " KiB")? << 10;
        }
        assert_eq!(values(&open(&disk)?.get_topic("a").ok_or("no topic")?, 0).len(), 40);
    }
    assert!(refusals > 1, "no power loss has left enough records only in the journal");
    Ok(())
}

#[test]
#[ignore = "needs user namespaces; run by .ci/run external"]
fn an_open_without_free_inodes_says_how_many_are_enough() -> Outcome {
    if !is_in_child(r#"exec unshare --map-root-user --mount "$@""#)? {
        return Ok(());
    }
    let volume = tempfile::tempdir()?;
    let mount = Command::new("mount")
        .args(["-t", "tmpfs", "-o", "nr_inodes=2000", "none"])
        .arg(volume.path())
        .status();
    assert!(mount?.success());
    let other = |number: u64| volume.path().join(format!("other-{number}"));

    let open_store = || -> Outcome {
        let store = Store::open(volume.path().join("store"))?;
        store.topic("a", TopicConfig::partitions(30))?;
        Ok(store.close()?)
    };
    let open_logs = || -> Outcome {
        let logs = Logs::open(volume.path().join("logs"), LogConfig::default())?;
        (0..30).try_for_each(|partition| logs.log("a", partition).map(drop))?;
        Ok(logs.close()?)
    };
    for (name, open) in [("store", &open_store as &dyn Fn() -> Outcome), ("logs", &open_logs)] {
        open()?;
        for partition in 0..30 {
            // Only after a torn write does an open need the index files of an active segment at once.
            let segment = volume.path().join(format!("{name}/a-{partition}/00000000000000000000.log"));
            fs::write(&segment, "torn")?;
            fs::remove_file(segment.with_extension("index"))?;
        }
        let free = statvfs(volume.path())?.files_available();
        (0..free).try_for_each(|number| fs::write(other(number), ""))?;

        let message = open().expect_err("no inode is free").to_string();
        assert!(message.contains("lacks inodes"), "{message}");
        let enough = needed(&message, ";")?;
        (0..enough).try_for_each(|number| fs::remove_file(other(number)))?;
        open()?;
        (enough..free).try_for_each(|number| fs::remove_file(other(number)))?;
    }
    assert!(Command::new("umount").arg(volume.path()).status()?.success());
    Ok(())
}

#[test]
fn a_store_never_runs_without_its_reserve_while_there_is_space() -> Outcome {
    // The file cache gives up a descriptor, but nothing helps against EIO.
    for (errno, opens) in [(Errno::EMFILE, true), (Errno::EIO, false)] {
        let files = CrashStorage::new(0);
        let reserve = Path::new(DIR).join("redrive-reserve");
        let has_failed = AtomicBool::new(false);
        let storage = hooked(Arc::new(files.clone()), move |call, path| {
            let is_creation = call == "create_file" && path.ends_with("redrive-reserve");
            if is_creation && !has_failed.swap(true, Ordering::Relaxed) { Err(errno.into()) } else { Ok(()) }
        });
        let store = eager().storage(storage).open(DIR);
        assert_eq!(store.is_ok(), opens, "{store:?}");
        assert_eq!(files.content(&reserve).is_some(), opens);
    }

    // The reserve has not fitted at the open, and the space is freed later.
    let disk = Disk::new(24 << 20);
    disk.open_store()?.close()?;
    let reserve = Path::new(DIR).join("redrive-reserve");
    let least_len = 256 << 10;
    disk.files.open_writable(&reserve)?.set_len(least_len / 2)?;
    disk.fill("other")?;
    let store = disk.open_store()?;
    assert!(disk.files.open(&reserve)?.size()? < least_len);
    disk.files.remove_file(Path::new("/data/other"))?;
    store.sync()?;
    assert!(disk.files.open(&reserve)?.size()? >= least_len);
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
        let config =
            LogConfig { segment_index_bytes: 1024, retention_ms: 86_400_000, ..LogConfig::default() };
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
    let open = Vec::from_iter(open_files().into_iter().filter(|path| path.starts_with(&dir)));
    assert!(open.is_empty(), "{open:?}");
    let maps = fs::read_to_string("/proc/self/maps")?;
    assert!(!maps.contains(&*dir.path().to_string_lossy()), "{maps}");
    Ok(())
}

#[test]
fn several_handles_share_half_of_the_descriptors() -> Outcome {
    if !is_under_limit("-n 128")? {
        return Ok(());
    }
    let dir = redrive_tests::scale::scratch_dir()?;
    let mut handles = Vec::new();
    for name in ["first", "second"] {
        let logs = Logs::open(dir.path().join(name), LogConfig::default())?;
        (0..70).try_for_each(|partition| logs.log("clicks", partition).map(|log| fill(&log, 1)))?;
        handles.push(logs);
    }
    let store = Store::open(dir.path().join("store"))?;
    store.topic("orders", TopicConfig::partitions(70))?;

    let open = open_files();
    let open_in = |name| open.iter().filter(|path| path.starts_with(dir.path().join(name))).count();
    assert!(open.len() <= 64 + 24, "{open:?}");
    assert!(["first", "second", "store"].map(open_in).iter().all(|count| *count >= 15), "{open:?}");
    Ok(())
}

/// Returns true in a child process. Otherwise runs the test again in one, under this option of `ulimit`.
fn is_under_limit(limit: &str) -> Outcome<bool> {
    is_in_child(&format!(r#"ulimit {limit} && exec "$@""#))
}

/// Returns true in a child process. Otherwise runs the test again, as the arguments of a shell `script`.
fn is_in_child(script: &str) -> Outcome<bool> {
    if std::env::var_os(CHILD).is_some() {
        return Ok(true);
    }
    let output = Command::new("sh")
        .args(["-c", script, "sh"])
        .arg(std::env::current_exe()?)
        .args(["--include-ignored", "--exact", std::thread::current().name().ok_or("a test has a name")?])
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
