//! The settings and entry format of raft-engine, TiKV's log engine, for the scenarios that compare redrive with it.

use std::path::Path;

use protobuf::well_known_types::BytesValue;
use raft_engine::{Config, MessageExt, ReadableSize};

use crate::suite::Outcome;

/// The size of raft-engine's log files, an eighth of its default. Its recovery gives each thread whole files, so a log
/// in a single file would be recovered by only one thread.
pub(super) const FILE_SIZE: ReadableSize = ReadableSize::mb(16);

const INDEX_BYTES: usize = size_of::<u64>();

/// Log entries in the cheapest message that raft-engine accepts: one field with the index, the key and the value.
pub(super) struct Entries;

impl MessageExt for Entries {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        u64::from_be_bytes(*entry.value.first_chunk().expect("an entry starts with its index"))
    }
}

impl Entries {
    /// Overwrites an entry, and keeps its allocation.
    pub(super) fn fill(entry: &mut BytesValue, index: u64, key: &[u8], value: &[u8]) {
        entry.value.clear();
        entry.value.extend_from_slice(&index.to_be_bytes());
        entry.value.extend_from_slice(key);
        entry.value.extend_from_slice(value);
    }

    /// Returns the key, followed by the value.
    pub(super) fn record(entry: &BytesValue) -> &[u8] {
        &entry.value[INDEX_BYTES..]
    }
}

/// The defaults, except that recovery can use every processor.
pub(super) fn config(dir: &Path) -> Outcome<Config> {
    let defaults = Config::default();
    Ok(Config {
        dir: dir.to_str().ok_or("the data directory's path is not UTF-8")?.to_owned(),
        target_file_size: FILE_SIZE,
        recovery_threads: defaults.recovery_threads.max(std::thread::available_parallelism()?.get()),
        ..defaults
    })
}
