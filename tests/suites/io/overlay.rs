//! The copy-on-write overlay, compared with the file system and the in-memory storage on random operations. The
//! underlying storage must stay unchanged.
//!
//! A [`Pair`] applies each random [`Step`] to the overlay and to a [`Reference`] that starts with the same files. The
//! tests after the two random ones cover memory use, locks, symlinks and relative paths.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use redrive::internals::{LogState, Overlay, read_full_at};
use redrive::io::{EntryKind, FileSystem, Region, Storage, WritableFile};
use redrive::log::{LogConfig, ReadUpTo};
use redrive::testing::MemoryStorage;
use redrive::types::Offset;
use redrive_tests::files::paths_below;
use redrive_tests::harness::log::Fixture;
use redrive_tests::logs::{BatchSpec, Rng};
use redrive_tests::scale::{scaled, scratch_dir};

/// The paths that steps pick from. Each may be a file, a directory or missing.
const NAMES: [&str; 9] = ["a", "b", "d", "e", "d/a", "d/b", "d/f", "e/a", "d/f/a"];

/// The initial files of each storage.
fn initial_files() -> Vec<(&'static str, Vec<u8>)> {
    let bytes = |len: usize, seed: usize| (0..len).map(|at| (at * 7 + seed) as u8).collect();
    vec![("a", bytes(100, 1)), ("d/a", bytes(5000, 2)), ("d/b", Vec::new()), ("d/f/a", bytes(300, 3))]
}

/// A directory tree on some storage.
struct Tree {
    storage: Arc<dyn Storage>,
    root: PathBuf,
}

impl Tree {
    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    fn is_directory(&self, name: &str) -> bool {
        self.storage.list(&self.path(name)).is_ok()
    }

    fn exists(&self, name: &str) -> bool {
        self.storage.resolve(&self.path(name)).is_ok()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let file = self.storage.open(&self.path(name))?;
        let mut bytes = vec![0; file.size()? as usize];
        let read = read_full_at(&*file, 0, &mut bytes)?;
        assert_eq!(read, bytes.len());
        assert_eq!(*file.map()?, *bytes, "a map is the same");
        Ok(bytes)
    }

    fn list(&self, name: &str) -> io::Result<BTreeMap<String, EntryKind>> {
        let entries = self.storage.list(&self.path(name))?;
        let named: BTreeMap<_, _> =
            entries.iter().map(|entry| (entry.name.to_string_lossy().into_owned(), entry.kind)).collect();
        assert_eq!(named.len(), entries.len(), "a name twice");
        Ok(named)
    }

    /// Every file and directory below a directory, files with their bytes.
    fn collect_contents(&self, name: &str, found: &mut BTreeMap<String, Option<Vec<u8>>>) {
        for (child, kind) in self.list(name).expect("a directory") {
            let child = if name.is_empty() { child } else { format!("{name}/{child}") };
            if kind == EntryKind::Directory {
                found.insert(child.clone(), None);
                self.collect_contents(&child, found);
            } else {
                let bytes = self.read(&child).expect("a file");
                assert_eq!(kind, EntryKind::File { len: bytes.len() as u64 });
                found.insert(child, Some(bytes));
            }
        }
    }
}

/// Asserts that both succeed with the same value or both fail. Error kinds that callers inspect must match.
#[track_caller]
fn assert_same_outcome<T: PartialEq + std::fmt::Debug>(
    what: &str,
    found: io::Result<T>,
    expected: io::Result<T>,
) -> Option<T> {
    match (found, expected) {
        (Ok(found), Ok(expected)) => {
            assert_eq!(found, expected, "{what}");
            Some(found)
        }
        (Err(found), Err(expected)) => {
            let inspected = [ErrorKind::AlreadyExists, ErrorKind::NotFound, ErrorKind::UnexpectedEof];
            if inspected.contains(&expected.kind()) {
                assert_eq!(found.kind(), expected.kind(), "{what}");
            }
            None
        }
        (found, expected) => panic!("{what}: {found:?} instead of {expected:?}"),
    }
}

/// The storage that the overlay is compared with.
#[derive(Clone, Copy, PartialEq)]
enum Reference {
    FileSystem,
    /// A file with a borrowed region cannot be truncated through any handle.
    Memory {
        /// Whether the test borrows regions. If not, it truncates files.
        borrows_regions: bool,
    },
}

/// One file, opened in the overlay (`ours`) and in the reference (`theirs`).
struct Handles {
    name: String,
    ours: Arc<dyn WritableFile>,
    theirs: Arc<dyn WritableFile>,
}

#[derive(Clone, Copy)]
enum Step {
    CreateFile,
    OpenWritable,
    CreateDir,
    RemoveFile,
    RemoveDir,
    Rename,
    SyncDirectory,
    List,
    Read,
    CopyStart,
    Close,
    UseOpenFile,
}

const STEP_WEIGHTS: [(Step, u64); 12] = [
    (Step::CreateFile, 1),
    (Step::OpenWritable, 1),
    (Step::CreateDir, 1),
    (Step::RemoveFile, 1),
    (Step::RemoveDir, 1),
    (Step::Rename, 2),
    (Step::SyncDirectory, 1),
    (Step::List, 1),
    (Step::Read, 1),
    (Step::CopyStart, 1),
    (Step::Close, 1),
    (Step::UseOpenFile, 9),
];

/// An operation on an open file.
#[derive(Clone, Copy)]
enum FileStep {
    Write,
    SetLen,
    Read,
    Borrow,
}

/// How often each of the [`OPERATIONS`] has succeeded.
type Successes = BTreeMap<&'static str, usize>;

type Opened = io::Result<Arc<dyn WritableFile>>;

/// The overlay (`ours`) and the reference (`theirs`), which get the same operations.
struct Pair<'a> {
    rng: Rng,
    ours: &'a Tree,
    theirs: &'a Tree,
    reference: Reference,
    open: Vec<Handles>,
    /// Borrowed regions, with the bytes that they must keep.
    regions: Vec<(Region, Vec<u8>)>,
    successes: &'a mut Successes,
}

impl Pair<'_> {
    fn step(&mut self) {
        let name = *self.rng.pick(&NAMES);
        let other = *self.rng.pick(&NAMES);
        let is_directory = self.theirs.is_directory(name);

        match self.rng.pick_weighted(&STEP_WEIGHTS) {
            Step::CreateFile => {
                self.open_both("create_file", name, |tree| tree.storage.create_file(&tree.path(name)))
            }
            Step::OpenWritable if is_directory => {
                self.both_fail(|tree| tree.storage.open_writable(&tree.path(name)))
            }
            Step::OpenWritable => {
                self.open_both("open_writable", name, |tree| tree.storage.open_writable(&tree.path(name)))
            }
            Step::CreateDir => {
                self.compare("create_dir", name, |tree| tree.storage.create_dir(&tree.path(name)))
            }
            Step::RemoveFile if is_directory => {
                self.both_fail(|tree| tree.storage.remove_file(&tree.path(name)))
            }
            Step::RemoveFile => {
                self.compare("remove_file", name, |tree| tree.storage.remove_file(&tree.path(name)))
            }
            Step::RemoveDir if is_directory => {
                self.compare("remove_dir", name, |tree| tree.storage.remove_dir(&tree.path(name)))
            }
            Step::Rename => self.rename(name, other),
            Step::SyncDirectory => self.sync_directory(name),
            Step::List => self.compare("list", name, |tree| tree.list(name)),
            Step::Read if !is_directory => self.compare("read", name, |tree| tree.read(name)),
            Step::CopyStart => self.copy_start(name, other),
            Step::Close => self.close_a_file(),
            // A step that does not apply to the name uses an open file instead.
            Step::UseOpenFile | Step::RemoveDir | Step::Read => self.use_an_open_file(),
        }
    }

    /// Asserts that a call has the same outcome on both storages, and counts a success.
    fn compare<T: PartialEq + std::fmt::Debug>(
        &mut self,
        operation: &'static str,
        name: &str,
        mut call: impl FnMut(&Tree) -> io::Result<T>,
    ) {
        let result = assert_same_outcome(&format!("{operation} {name}"), call(self.ours), call(self.theirs));
        *self.successes.entry(operation).or_default() += usize::from(result.is_some());
    }

    /// For a file operation on a directory, whose error kind is unspecified.
    fn both_fail<T>(&self, call: impl Fn(&Tree) -> io::Result<T>) {
        assert!(call(self.ours).is_err());
        assert!(call(self.theirs).is_err());
    }

    /// Compares a call that opens a file, and keeps the handles.
    fn open_both(&mut self, operation: &'static str, name: &str, call: impl Fn(&Tree) -> Opened) {
        let mut files = Vec::new();
        self.compare(operation, name, |tree| call(tree).map(|file| files.push(file)));
        if let Ok([ours, theirs]) = <[_; 2]>::try_from(files) {
            self.open.push(Handles { name: name.to_owned(), ours, theirs });
        }
    }

    fn rename(&mut self, from: &str, to: &str) {
        // Only the file system is a reference for a rename onto a directory, or of a directory onto a file or into itself.
        let needs_file_system = self.theirs.is_directory(to)
            || self.theirs.is_directory(from) && (self.theirs.exists(to) || to.starts_with(from));
        if self.reference == Reference::FileSystem || !needs_file_system {
            self.compare("rename", &format!("{from} to {to}"), |tree| {
                tree.storage.rename(&tree.path(from), &tree.path(to))
            });
        }
    }

    fn sync_directory(&mut self, name: &str) {
        let sync = |tree: &Tree| tree.storage.sync_directory(&tree.path(name));
        if !self.theirs.exists(name) || self.theirs.is_directory(name) {
            self.compare("sync_directory", name, sync);
        } else {
            // The file system also accepts a regular file, so any result will do.
            let _ = sync(self.ours);
        }
    }

    fn copy_start(&mut self, from: &str, to: &str) {
        let size =
            self.theirs.storage.open(&self.theirs.path(from)).and_then(|file| file.size()).unwrap_or(0);
        let len = self.rng.below(size + 10);
        let copy = |tree: &Tree| tree.storage.copy_start(&tree.path(from), &tree.path(to), len);
        if self.theirs.is_directory(from) {
            self.both_fail(copy);
        } else {
            self.open_both("copy_start", to, copy);
        }
    }

    fn close_a_file(&mut self) {
        if !self.open.is_empty() {
            let at = self.rng.below(self.open.len() as u64) as usize;
            drop(self.open.swap_remove(at));
        }
    }

    fn use_an_open_file(&mut self) {
        if !self.open.is_empty() {
            let handles = self.rng.pick(&self.open);
            let mut count = |operation: &'static str, succeeded: bool| {
                *self.successes.entry(operation).or_default() += usize::from(succeeded)
            };
            step_file(&mut self.rng, handles, self.reference, &mut self.regions, &mut count);
        }
    }

    /// Compares the borrowed regions, the open files and the whole trees.
    fn check_contents(&self) {
        for (region, bytes) in &self.regions {
            assert_eq!(**region, **bytes);
        }

        for handles in &self.open {
            let read = |file: &dyn WritableFile| {
                let mut bytes = vec![0; file.size().expect("a size") as usize];
                read_full_at(file, 0, &mut bytes).expect("read");
                bytes
            };
            assert_eq!(read(&*handles.ours), read(&*handles.theirs), "{}", handles.name);
        }

        let tree = |dir: &Tree| {
            let mut found = BTreeMap::new();
            dir.collect_contents("", &mut found);
            found
        };
        assert_eq!(tree(self.ours), tree(self.theirs));
    }
}

/// Applies random operations to both storages, and counts how often each succeeded.
fn run_random_steps(
    seed: u64,
    steps: usize,
    ours: &Tree,
    theirs: &Tree,
    reference: Reference,
    successes: &mut Successes,
) {
    let mut pair = Pair {
        rng: Rng::new(seed),
        ours,
        theirs,
        reference,
        open: Vec::new(),
        regions: Vec::new(),
        successes,
    };
    for _ in 0..steps {
        pair.step();
    }
    pair.check_contents();
}

/// Applies a random operation to both handles, and tells `count` whether it succeeded.
fn step_file(
    rng: &mut Rng,
    handles: &Handles,
    reference: Reference,
    regions: &mut Vec<(Region, Vec<u8>)>,
    count: &mut impl FnMut(&'static str, bool),
) {
    let Handles { name, ours, theirs } = handles;
    let size = theirs.size().expect("a size");
    assert_eq!(ours.size().expect("a size"), size, "{name}");
    assert_eq!(ours.written(), theirs.written(), "{name}");

    let steps = [(FileStep::Write, 2), (FileStep::SetLen, 1), (FileStep::Read, 1), (FileStep::Borrow, 2)];
    match rng.pick_weighted(&steps) {
        FileStep::Write => {
            let position = if rng.once_in(2) { size } else { rng.below(size + 50) };
            let bytes: Vec<u8> = (0..rng.below(200)).map(|_| rng.below(256) as u8).collect();
            // The storages treat an empty write past the end differently.
            if !bytes.is_empty() {
                let written = assert_same_outcome(
                    name,
                    ours.write_at(position, &bytes),
                    theirs.write_at(position, &bytes),
                );
                count("write_at", written.is_some());
            }
        }
        FileStep::SetLen => {
            let len = match reference {
                Reference::Memory { borrows_regions: true } => size + rng.below(3000),
                _ => rng.below(size + 3000),
            };
            count("set_len", assert_same_outcome(name, ours.set_len(len), theirs.set_len(len)).is_some());
        }
        FileStep::Read => {
            let position = rng.below(size + 10);
            let len = rng.below(700) as usize;
            let read = |file: &dyn WritableFile| {
                let mut buffer = vec![0; len];
                let read = read_full_at(file, position, &mut buffer)?;
                buffer.truncate(read);
                Ok(buffer)
            };
            count("read_at", assert_same_outcome(name, read(&**ours), read(&**theirs)).is_some());
        }
        FileStep::Borrow if reference == (Reference::Memory { borrows_regions: false }) => {}
        FileStep::Borrow => {
            let end = theirs.written().min(size);
            let from = rng.below(end + 1);
            let range = from..from + rng.below(end - from + 1);
            // The storages treat an empty range differently.
            if !range.is_empty() {
                let found = ours.region(range.clone());
                if let Ok(region) = &found {
                    regions.push((region.clone(), region.to_vec()));
                }
                let expected = theirs.region(range).map(|region| region.to_vec());
                count(
                    "region",
                    assert_same_outcome(name, found.map(|region| region.to_vec()), expected).is_some(),
                );
            }
            let beyond = theirs.written() + 1;
            assert!(ours.region(0..beyond).is_err());
            assert!(theirs.region(0..beyond).is_err());
        }
    }
}

const OPERATIONS: [&str; 14] = [
    "create_file",
    "open_writable",
    "create_dir",
    "remove_file",
    "remove_dir",
    "rename",
    "sync_directory",
    "list",
    "read",
    "write_at",
    "set_len",
    "read_at",
    "region",
    "copy_start",
];

/// Guards against runs in which the storages agree only because an operation always fails.
fn assert_all_seen(successes: &Successes) {
    for step in OPERATIONS {
        assert!(
            successes.get(step).is_some_and(|&times| times > scaled(5, 20)),
            "{step} was hardly seen: {successes:?}"
        );
    }
}

#[test]
fn random_operations_match_the_in_memory_storage() {
    let filled = || {
        let memory = MemoryStorage::new();
        memory.create_directory("/logs/d/f");
        memory.create_directory("/logs/e");
        for (name, bytes) in initial_files() {
            memory.write(Path::new("/logs").join(name), bytes);
        }
        memory
    };

    let mut sum = BTreeMap::new();
    for seed in 0..scaled(100, 400) {
        let base = filled();
        let theirs = filled();
        let root = PathBuf::from("/logs");
        let ours = Tree { storage: Arc::new(Overlay::new(Arc::new(base.clone()))), root: root.clone() };
        let theirs = Tree { storage: Arc::new(theirs), root: root.clone() };
        let reference = Reference::Memory { borrows_regions: seed % 2 == 0 };
        run_random_steps(seed, 150, &ours, &theirs, reference, &mut sum);

        // The storage below the overlay is unchanged.
        assert_eq!(base.operations(), []);
        let mut found = BTreeMap::new();
        Tree { storage: Arc::new(base), root }.collect_contents("", &mut found);
        found.retain(|_, bytes| bytes.is_some());
        let before = initial_files().into_iter().map(|(name, bytes)| (name.to_owned(), Some(bytes)));
        assert_eq!(found, before.collect());
    }
    assert_all_seen(&sum);
}

/// Names, bytes and times below a directory.
fn snapshot(directory: &Path) -> BTreeSet<(PathBuf, Option<Vec<u8>>, SystemTime)> {
    let describe = |path: PathBuf| {
        let modified = fs::metadata(&path).and_then(|file| file.modified()).expect("a time");
        let bytes = (!path.is_dir()).then(|| fs::read(&path).expect("a readable file"));
        (path, bytes, modified)
    };
    paths_below(directory).into_iter().map(describe).collect()
}

#[test]
fn random_operations_match_the_file_system() {
    let mut sum = BTreeMap::new();
    for seed in 0..scaled(40, 120) {
        let filled = || {
            let directory = scratch_dir().expect("a directory");
            for name in ["d/f", "e"] {
                fs::create_dir_all(directory.path().join(name)).expect("made");
            }
            for (name, bytes) in initial_files() {
                fs::write(directory.path().join(name), bytes).expect("written");
            }
            directory
        };

        let below = filled();
        let copy = filled();
        let before = snapshot(below.path());
        let tree = |storage: Arc<dyn Storage>, directory: &Path| Tree {
            storage,
            root: directory.canonicalize().expect("a directory"),
        };
        let ours = tree(Arc::new(Overlay::new(Arc::new(FileSystem))), below.path());
        let theirs = tree(Arc::new(FileSystem), copy.path());

        run_random_steps(seed, 200, &ours, &theirs, Reference::FileSystem, &mut sum);
        assert!(snapshot(below.path()) == before, "seed {seed}");
    }
    assert_all_seen(&sum);
}

#[test]
fn writes_use_memory_but_truncations_renames_and_copies_do_not() {
    let memory = MemoryStorage::new();
    memory.write("/log/file", vec![1; 1 << 20]);
    memory.write("/log/index", vec![0; 10 << 20]);
    let overlay = Overlay::new(Arc::new(memory));
    let log = overlay.open_writable(Path::new("/log/file")).expect("open");
    let region = log.region(0..1000).expect("a region");
    assert_eq!(log.set_len(500_000).expect_err("shared").kind(), ErrorKind::InvalidInput);
    drop(log);

    // Changes of lengths and names, and copies, take no memory.
    let log = overlay.open_writable(Path::new("/log/file")).expect("open");
    log.set_len(500_000).expect("truncated");
    let index = overlay.open_writable(Path::new("/log/index")).expect("open");
    index.set_len(0).expect("emptied");
    index.set_len(20 << 20).expect("lengthened");
    overlay.rename(Path::new("/log/file"), Path::new("/log/other")).expect("renamed");
    overlay.rename(Path::new("/log"), Path::new("/moved")).expect("renamed");
    let copy = overlay.copy_start(Path::new("/moved/other"), Path::new("/moved/copy"), 400_000);
    assert_eq!(*copy.expect("copied").region(399_000..400_000).expect("a region"), [1; 1000]);
    overlay.remove_file(Path::new("/moved/copy")).expect("removed");
    assert_eq!(overlay.held_bytes(), 0);

    // A write after the original bytes takes about its own size.
    index.write_at(0, &[2; 80]).expect("written");
    assert!((80..1000).contains(&overlay.held_bytes()), "{}", overlay.held_bytes());
    log.write_at(500_000, &[3; 1000]).expect("written");
    assert!((1080..4000).contains(&overlay.held_bytes()), "{}", overlay.held_bytes());

    // A write inside them copies the file.
    log.write_at(10, &[4]).expect("written");
    assert!(overlay.held_bytes() >= 501_000, "{}", overlay.held_bytes());
    log.set_len(5).expect("truncated");
    assert!(overlay.held_bytes() < 1000, "{}", overlay.held_bytes());

    assert_eq!(*region, [1; 1000]);
    let names: Vec<_> = overlay.list(Path::new("/moved")).expect("a directory");
    assert_eq!(names.len(), 2);
    assert_eq!(overlay.list(Path::new("/log")).expect_err("gone").kind(), ErrorKind::NotFound);
}

#[test]
fn recovery_and_truncation_do_not_copy_the_log_into_memory() {
    const VALUE: usize = 256 << 10;
    let memory = MemoryStorage::new();
    memory.create_directory("/logs");
    let directory = Path::new("/logs/t-0");
    let open = |storage: Arc<dyn Storage>| {
        let state = LogState { now_ms: 1, ..LogState::default() };
        Fixture::on(storage, directory).open_as(&LogConfig::default(), &state)
    };

    let batches: Vec<Vec<u8>> =
        (0..32).map(|offset| BatchSpec::single(offset, vec![1], Some(vec![7; VALUE])).encode()).collect();
    let kept = batches[..31].concat();
    memory.create_directory(directory);
    let mut torn = kept.clone();
    torn.extend(&batches[31][..VALUE / 2]);
    memory.write(directory.join("00000000000000000000.log"), torn);

    let overlay = Overlay::new(Arc::new(memory.clone()));
    let (log, report) = open(Arc::new(overlay.clone()));
    let removed = report.segments[0].cut.as_ref().expect("a truncation");
    assert_eq!(removed.position, kept.len() as u64);
    assert_eq!(removed.bytes, VALUE as u64 / 2);
    assert!(overlay.held_bytes() < 10_000, "{} bytes", overlay.held_bytes());
    let read = log.read(Offset(0), u32::MAX, ReadUpTo::LogEnd, true).expect("a read");
    assert!(*read.bytes == *kept);

    // A truncation also frees the appended batch.
    log.append_as_follower(&batches[31], 0, 1).expect("an append");
    assert!(overlay.held_bytes() > VALUE as u64);
    log.truncate_to(Offset(20), 1).expect("truncated");
    drop(read);
    assert!(overlay.held_bytes() < 10_000, "{} bytes", overlay.held_bytes());
    let read = log.read(Offset(0), u32::MAX, ReadUpTo::LogEnd, true).expect("a read");
    assert!(*read.bytes == *batches[..20].concat());
    assert_eq!(memory.operations(), []);
}

#[test]
fn a_lock_in_the_underlying_storage_blocks_the_overlay_but_not_the_reverse() {
    let memory = MemoryStorage::new();
    memory.create_directory("/log");
    let overlay = Overlay::new(Arc::new(memory.clone()));
    let path = Path::new("/log/.lock");
    let lock = overlay.lock_file(path).expect("free");
    assert!(overlay.is_locked(path).expect("a check"));
    assert_eq!(overlay.clone().lock_file(path).expect_err("locked").kind(), ErrorKind::WouldBlock);
    assert!(!memory.is_locked(path).expect("a check"));
    assert!(memory.content(path).is_none());
    drop(lock);
    drop(overlay.lock_file(path).expect("free again"));

    memory.write(path, Vec::new());
    let overlay = Overlay::new(Arc::new(memory.clone()));
    let borrowed = memory.lock_file(path).expect("free");
    assert_eq!(overlay.lock_file(path).expect_err("locked below").kind(), ErrorKind::WouldBlock);
    drop(borrowed);
    drop(overlay.lock_file(path).expect("free"));
    assert_eq!(memory.operations(), []);
}

#[test]
fn a_symlink_can_be_read_and_renamed_but_not_written() {
    let directory = scratch_dir().expect("a directory");
    let root = directory.path().canonicalize().expect("a directory");
    fs::write(root.join("file"), "content").expect("written");
    std::os::unix::fs::symlink("file", root.join("link")).expect("a link");
    let overlay = Overlay::new(Arc::new(FileSystem));
    let kind = |name: &str| {
        let entries = overlay.list(&root).expect("a directory");
        entries.into_iter().find(|entry| entry.name == *name).map(|entry| entry.kind)
    };
    let read = |name: &str| {
        let mut bytes = [0; 20];
        let file = overlay.open(&root.join(name)).expect("open");
        let read = read_full_at(&*file, 0, &mut bytes).expect("read");
        String::from_utf8_lossy(&bytes[..read]).into_owned()
    };

    assert_eq!(read("link"), "content");
    assert_eq!(
        overlay.open_writable(&root.join("link")).expect_err("a link").kind(),
        ErrorKind::InvalidInput
    );
    assert_eq!(kind("link"), Some(EntryKind::Link));

    overlay.rename(&root.join("link"), &root.join("other")).expect("renamed");
    assert_eq!(kind("link"), None);
    assert_eq!(kind("other"), Some(EntryKind::Link));
    assert_eq!(read("other"), "content");

    overlay.copy_start(&root.join("other"), &root.join("copy"), 4).expect("copied");
    assert_eq!(read("copy").as_str(), "cont");
    assert_eq!(kind("copy"), Some(EntryKind::File { len: 4 }));
    assert_eq!(
        overlay.copy_start(&root.join("other"), &root.join("more"), 8).expect_err("too few").kind(),
        ErrorKind::UnexpectedEof
    );
    assert_eq!(kind("more"), None);

    assert_eq!(overlay.resolve(&root.join("other")).expect("there"), root.join("file"));
    overlay.rename(&root.join("file"), &root.join("other")).expect("renamed");
    assert_eq!(kind("file"), None);
    assert_eq!(kind("other"), Some(EntryKind::File { len: 7 }));
    assert!(root.join("link").is_symlink());
    assert!(root.join("file").is_file());
}

/// Cargo runs tests in the package directory.
#[test]
fn relative_paths_resolve_against_the_working_directory() {
    let overlay = Overlay::new(Arc::new(FileSystem));
    let file = Path::new("Cargo.toml");
    let directory = Path::new("suites");
    let size = fs::metadata(file).expect("there").len();
    assert_eq!(overlay.open(file).and_then(|file| file.size()).expect("open"), size);
    assert_eq!(
        overlay.list(directory).expect("a directory").len(),
        fs::read_dir(directory).expect("listed").count()
    );
    assert_eq!(overlay.create_dir(directory).expect_err("there").kind(), ErrorKind::AlreadyExists);

    overlay.rename(file, Path::new("other")).expect("renamed");
    assert_eq!(overlay.open(file).expect_err("gone").kind(), ErrorKind::NotFound);
    assert!(file.exists());
    assert!(!Path::new("other").exists());
}
