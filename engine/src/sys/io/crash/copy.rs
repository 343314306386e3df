//! Copies of a [`CrashStorage`], so that a test can try several crashes at one moment and then go on with its run.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use parking_lot::Mutex;

use super::content::{CrashContent, Random, Survival};
use super::{CrashDir, CrashInode, CrashNode, CrashStorage, EntryUpdate, NameChange, reload_from_disk};

/// What a crash leaves of the unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Crash {
    /// All of them, still unsynced, as after [`CrashStorage::kill`].
    Kill,
    /// None of them.
    LosesAll,
    /// The changes of directories, and no data.
    KeepsNames,
    /// The data, and no change of a directory.
    KeepsData,
    /// All of them, but not the pages that a failed sync has marked clean.
    KeepsAll,
    /// The same, except for so many of the oldest [unsynced changes of directories](unsynced_names).
    LosesOldestNames(usize),
    /// Those that [`CrashStorage::power_loss`] keeps with this seed.
    Random(u64),
}

/// Returns the storage that a crash would leave now. The original and its open files are unaffected.
pub fn crashed_copy(storage: &CrashStorage, crash: Crash) -> CrashStorage {
    let copy = copy_of(storage);
    let (keeps_names, data) = match crash {
        Crash::Kill => return copy,
        Crash::Random(seed) => {
            copy.power_loss(seed);
            return copy;
        }
        Crash::LosesAll => (false, Survival::Nothing),
        Crash::KeepsNames => (true, Survival::Nothing),
        Crash::KeepsData => (false, Survival::Everything),
        Crash::KeepsAll => (true, Survival::Everything),
        Crash::LosesOldestNames(count) => {
            copy.state.lock().pending.drain(..count);
            (true, Survival::Everything)
        }
    };

    let pending = std::mem::take(&mut copy.state.lock().pending);
    if keeps_names {
        pending.into_iter().for_each(NameChange::write_to_disk);
    }
    reload_from_disk(&copy.root, &mut Random::default(), &|_| data, None);
    copy
}

/// The number of creations, renames and removals that are not durable.
pub fn unsynced_names(storage: &CrashStorage) -> usize {
    storage.state.lock().pending.len()
}

/// A hash of the names and bytes in the page cache and on disk, by which a test recognizes a state that it has checked.
pub fn content_hash(storage: &CrashStorage) -> u64 {
    let mut hasher = DefaultHasher::new();
    unsynced_names(storage).hash(&mut hasher);
    hash_directory(&storage.root, &mut hasher);
    hasher.finish()
}

fn hash_directory(dir: &CrashDir, hasher: &mut DefaultHasher) {
    let [cached, stored] = &*dir.names.lock();
    stored.keys().for_each(|name| name.hash(hasher));
    for (name, node) in cached {
        name.hash(hasher);
        match node {
            CrashNode::Directory(inner) => hash_directory(inner, hasher),
            CrashNode::File(inode) => {
                let CrashContent { cache, disk, .. } = &*inode.content.lock();
                [cache.crc(), disk.crc()].hash(hasher);
            }
        }
    }
}

fn copy_of(storage: &CrashStorage) -> CrashStorage {
    let original = storage.state.lock();
    let mut copies = Copies::default();
    let copy = CrashStorage { state: Arc::default(), root: copies.directory(&storage.root) };

    let mut state = copy.state.lock();
    state.last_birth = original.last_birth;
    state.random = original.random.clone();
    for change in &original.pending {
        let updates = change.updates.iter().map(|update| EntryUpdate {
            dir: copies.directory(&update.dir),
            name: update.name.clone(),
            node: update.node.as_ref().map(|node| copies.node(node)),
        });
        state.pending.push(NameChange { updates: updates.collect() });
    }
    drop(state);
    copy
}

/// The copies so far, by the address of their original. The cache, the disk and a pending change can all name one node.
#[derive(Default)]
struct Copies {
    directories: HashMap<*const CrashDir, Arc<CrashDir>>,
    files: HashMap<*const CrashInode, Arc<CrashInode>>,
}

impl Copies {
    fn node(&mut self, node: &CrashNode) -> CrashNode {
        match node {
            CrashNode::Directory(dir) => CrashNode::Directory(self.directory(dir)),
            CrashNode::File(inode) => {
                let copy = || Arc::new(CrashInode { content: Mutex::new(inode.content.lock().unopened()) });
                CrashNode::File(Arc::clone(self.files.entry(Arc::as_ptr(inode)).or_insert_with(copy)))
            }
        }
    }

    fn directory(&mut self, dir: &Arc<CrashDir>) -> Arc<CrashDir> {
        if let Some(copy) = self.directories.get(&Arc::as_ptr(dir)) {
            return Arc::clone(copy);
        }
        let copy_names = |names: &BTreeMap<OsString, CrashNode>| {
            names.iter().map(|(name, node)| (name.clone(), self.node(node))).collect()
        };
        let copy = Arc::new(CrashDir { names: Mutex::new(dir.names.lock().each_ref().map(copy_names)) });
        self.directories.insert(Arc::as_ptr(dir), Arc::clone(&copy));
        copy
    }
}
