//! Shared replay helpers: log directories in memory and on disk, and comparison with the reference model.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::logs::SegmentFile;
use crate::naive::{self, NaiveEntry, NaiveMap, NaiveOptions};
use crate::scale::scratch_dir;
use redrive::replay::{
    IoChoice, Loaded, PartitionMap, PartitionStats, Replay, ReplayedPartition, TransactionEntry,
};
use redrive::testing::MemoryStorage;

/// Location of in-memory log directories.
pub const ROOT: &str = "/logs";
/// The partition that single-partition tests use.
pub const PARTITION: &str = "__transaction_state-0";
/// A file that marks a clean shutdown.
pub const CLEAN_SHUTDOWN: (&str, &[u8]) = (".kafka_cleanshutdown", b"{\"version\":0,\"brokerEpoch\":7}");

/// Files of a log root by their path below it.
#[derive(Clone, Debug, Default)]
pub struct Root(pub BTreeMap<String, Vec<u8>>);

impl Root {
    /// A root with one partition.
    pub fn of(segments: &[SegmentFile]) -> Self {
        Self::default().partition(PARTITION, segments)
    }

    /// Adds a partition's segments.
    pub fn partition(mut self, dir: &str, segments: &[SegmentFile]) -> Self {
        for segment in segments {
            self.0.insert(format!("{dir}/{}", segment.file_name()), segment.bytes.clone());
        }
        self
    }

    /// Adds or replaces a file.
    pub fn file(mut self, name: &str, bytes: impl Into<Vec<u8>>) -> Self {
        self.0.insert(name.to_owned(), bytes.into());
        self
    }

    /// Adds the clean-shutdown marker.
    pub fn clean(self) -> Self {
        self.file(CLEAN_SHUTDOWN.0, CLEAN_SHUTDOWN.1)
    }

    /// Adds an index without entries beside every segment: a broker recovers a segment that has none.
    pub fn with_empty_indexes(mut self) -> Self {
        let logs: Vec<_> =
            self.0.keys().filter_map(|name| name.strip_suffix(".log")).map(str::to_owned).collect();
        self.0.extend(logs.into_iter().map(|name| (name + ".index", Vec::new())));
        self
    }

    /// Adds a recovery-point file that names the partition.
    pub fn recovery_point(self, offset: i64) -> Self {
        let text = format!("0\n1\n__transaction_state 0 {offset}\n");
        self.file("recovery-point-offset-checkpoint", text)
    }

    /// In memory, under [`ROOT`].
    pub fn in_memory(&self) -> MemoryStorage {
        let storage = MemoryStorage::new();
        storage.create_directory(Path::new(ROOT).join(PARTITION));
        for (name, bytes) in &self.0 {
            storage.write(Path::new(ROOT).join(name), bytes.clone());
        }
        storage
    }

    /// On disk, in a directory that exists.
    pub fn on_disk(&self, dir: &Path) {
        for (name, bytes) in &self.0 {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().expect("a directory")).expect("created");
            fs::write(path, bytes).expect("written");
        }
    }

    /// Prepares a load from memory.
    pub fn replay(&self) -> Replay {
        open(self.in_memory())
    }
}

/// A load of the root in a storage, which reports a refused partition in its result.
pub fn open(storage: MemoryStorage) -> Replay {
    Replay::open(Arc::new(storage), [ROOT])
        .expect("a log directory")
        .threads(NonZero::<usize>::MIN)
        .skip_refused()
}

/// The I/O modes to test, each with a buffer size. The smallest buffer holds only a batch header.
pub fn ways() -> impl Iterator<Item = (IoChoice, usize)> {
    [(IoChoice::Mmap, 1 << 20), (IoChoice::Pread, 61), (IoChoice::Pread, 4096), (IoChoice::Pread, 1 << 20)]
        .into_iter()
}

/// Fails the calling test unless the kernel allows io_uring, and direct I/O on the segments under `root`.
pub fn require_uring(root: &Path) {
    use std::os::unix::fs::OpenOptionsExt as _;

    crate::kernel_probe::require_uring();

    let list = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let any_file = list(root).flat_map(|partition| list(&partition)).find(|path| path.is_file());
    let refuses_direct_io = any_file.is_some_and(|path| {
        let opened = fs::File::options().read(true).custom_flags(nix::libc::O_DIRECT).open(path);
        opened.is_err_and(|error| error.raw_os_error() == Some(nix::libc::EINVAL))
    });
    assert!(!refuses_direct_io, "this test needs direct I/O in {}", root.display());
}

/// The only partition of a load.
pub fn only(loaded: &Loaded) -> &Arc<ReplayedPartition> {
    let [outcome] = &loaded.partitions[..] else { panic!("{} partitions", loaded.partitions.len()) };
    outcome
}

/// Runs a load of one partition, which may be refused.
pub fn run_one(replay: &Replay) -> Arc<ReplayedPartition> {
    only(&replay.clone().skip_refused().run().expect("a load")).clone()
}

/// Converts an entry to the reference model's form.
pub fn as_naive(entry: &TransactionEntry) -> NaiveEntry {
    let view = entry.view().expect("a loaded value decodes");
    let fields = view.fields();
    let partitions = view.partitions().map(|topics| {
        let mut by_topic = BTreeMap::<String, std::collections::BTreeSet<i32>>::new();
        for topic in topics {
            by_topic.entry(topic.topic_name().into_owned()).or_default().extend(topic.partition_ids());
        }
        by_topic
    });
    assert_eq!(entry.state(), view.state());
    NaiveEntry {
        offset: entry.offset().0,
        value_version: fields.version.code(),
        producer_id: fields.producer_id.0,
        producer_epoch: fields.producer_epoch,
        transaction_timeout_ms: fields.transaction_timeout_ms,
        status: view.state().code(),
        state: view.state().name(),
        partitions,
        last_update_timestamp_ms: fields.last_update_timestamp_ms,
        start_timestamp_ms: fields.start_timestamp_ms,
        previous_producer_id: fields.previous_producer_id.0,
        next_producer_id: fields.next_producer_id.0,
        client_transaction_version: fields.client_transaction_version,
        next_producer_epoch: fields.next_producer_epoch,
    }
}

/// Converts a map to the reference model's form.
pub fn entries(map: &PartitionMap) -> HashMap<String, NaiveEntry> {
    let entries: HashMap<_, _> = map
        .iter()
        .map(|entry| entry.expect("the log is still there"))
        .map(|entry| (entry.id().into_owned(), as_naive(&entry)))
        .collect();
    assert_eq!(entries.len(), map.len().unwrap(), "ids are unique as text");
    entries
}

/// Fails unless two maps are equal, and then names an entry that differs.
#[track_caller]
pub fn assert_same_entries(
    loaded: &HashMap<String, NaiveEntry>,
    expected: &HashMap<String, NaiveEntry>,
    what: &str,
) {
    if loaded == expected {
        return;
    }
    for (id, entry) in expected {
        assert_eq!(loaded.get(id), Some(entry), "{what}: id {id:?}");
    }
    let surplus: Vec<_> = loaded.keys().filter(|id| !expected.contains_key(*id)).collect();
    panic!("{what}: surplus ids {surplus:?}");
}

/// Asserts that the counts equal the reference model's.
#[track_caller]
pub fn assert_same_counts(stats: &PartitionStats, reference: &NaiveMap, what: &str) {
    assert_eq!(stats.segments as u64, reference.segments, "{what}: segments");
    assert_eq!(stats.bytes, reference.bytes, "{what}: bytes");
    assert_eq!(stats.batches, reference.batches, "{what}: batches");
    assert_eq!(stats.empty_batches, reference.empty_batches, "{what}: empty batches");
    assert_eq!(stats.control_batches, reference.control_batches, "{what}: control batches");
    assert_eq!(stats.records, reference.records, "{what}: records");
    assert_eq!(stats.tombstones, reference.tombstones, "{what}: tombstones");
    assert_eq!(stats.unknown_records, reference.unknown_keys + reference.unknown_values, "{what}: unknown");
    assert_eq!(stats.gaps, reference.offset_gaps, "{what}: gaps");
    assert_eq!(stats.log_end_offset.0, reference.log_end_offset, "{what}: log end offset");
    assert_eq!(stats.tail.is_some(), reference.tail.is_some(), "{what}: tail");
    let states: u64 = stats.by_state.iter().map(|(_, count)| count).sum();
    assert_eq!(states, reference.entries.len() as u64, "{what}: ids by state");
}

/// A directory for the reference model, which reads real files only.
#[derive(Debug)]
pub struct ReferenceDir(tempfile::TempDir);

impl ReferenceDir {
    pub fn new() -> Self {
        Self(scratch_dir().expect("a temporary directory"))
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join(PARTITION)
    }

    /// Loads these segments with the reference model. With `readable_prefix`, a torn tail is tolerated.
    pub fn load(
        &self,
        segments: &[SegmentFile],
        readable_prefix: bool,
    ) -> Result<NaiveMap, naive::NaiveError> {
        let dir = self.path();
        if dir.exists() {
            fs::remove_dir_all(&dir).expect("emptied");
        }
        crate::logs::write_partition(&dir, segments).expect("written");
        naive::load_partition(&dir, &NaiveOptions { readable_prefix, ..NaiveOptions::default() })
    }
}
