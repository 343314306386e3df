//! A store with little disk space or address space, and with a slow disk.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Barrier};

use redrive::io::{Entry, EntryKind, FileCache, FileSystem, Storage, WritableFile};
use redrive::store::{Store, StoreError, TopicConfig};
use redrive::testing::CrashStorage;
use redrive_tests::harness::hooked::{Hooks, with_hooks};

use super::support::{DIR, Outcome, commit, eager, eventually, values};

const BLOCK: u64 = 4096;
const CHILD: &str = "REDRIVE_ADDRESS_SPACE_CHILD";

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
fn many_partitions_and_large_files_are_read_in_4_gib_of_address_space() -> Outcome {
    // The test runs itself again under the limit.
    if std::env::var_os(CHILD).is_none() {
        let name = "limits::many_partitions_and_large_files_are_read_in_4_gib_of_address_space";
        let output = Command::new("sh")
            .args(["-c", r#"ulimit -v 4194304 && exec "$@""#, "sh"])
            .arg(std::env::current_exe()?)
            .args(["--exact", name])
            .envs([(CHILD, "1"), ("MALLOC_ARENA_MAX", "4")])
            .output()?;
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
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
