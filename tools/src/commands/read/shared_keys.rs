//! Finds the keys that are in several partitions of a topic, as after a change of the partitioner or the partition
//! count.
//!
//! Offsets order the records of only one partition, so such a key has no single latest record. A partition's table is
//! an index from each of its keys to the latest record of that key.

use std::hash::{BuildHasher, RandomState};
use std::num::NonZero;

use hashbrown::HashMap;
use redrive::Error;
use redrive::internals::{TableRecord, TableSnapshot};
use serde::Serialize;

use crate::output::console::{Console, Style};
use crate::output::json::base64;
use crate::output::text::{counted, quoted, utc};
use crate::process::memory;

const EXAMPLES_MAX: usize = 10;
/// The longest key in a message, in characters.
const KEY_CHARS_MAX: usize = 200;
/// The peak memory for each key, while the map grows.
const ENTRY_BYTES: u64 = 100;
/// The keys get at most the remaining memory divided by this.
const MEMORY_DIVISOR: u64 = 8;
/// With this many keys, the map has 420 MB, and the probability of any hash collision is 1 in 200,000.
const KEYS_MAX: u64 = 14_000_000;

#[derive(Serialize)]
pub(super) struct SharedKeys {
    /// The number of keys that have a value in one partition, and a value or a tombstone in another.
    count: u64,
    /// Whether the keys of all partitions that were read fitted into memory.
    complete: bool,
    examples: Vec<Example>,
    /// Where each key has been seen so far, by the key's hash.
    #[serde(skip)]
    seen: HashMap<u64, KeyPresence>,
    #[serde(skip)]
    keys_max: u64,
    #[serde(skip)]
    hasher: RandomState,
}

#[derive(Clone, Copy)]
enum KeyPresence {
    /// The key is not known to be shared. This is the record of it that was seen last.
    Single(Place),
    /// The key has been counted as shared.
    Shared,
}

#[derive(Serialize)]
struct Example {
    /// In base64.
    key: String,
    records: Vec<Place>,
    /// The key as it appears in messages.
    #[serde(skip)]
    shown: String,
    #[serde(skip)]
    hash: u64,
}

/// The latest record of a key in one partition.
#[derive(Clone, Copy, Serialize)]
struct Place {
    partition: i32,
    timestamp: i64,
    tombstone: bool,
}

impl SharedKeys {
    pub(super) fn new() -> Self {
        let fitting = memory::share(NonZero::<usize>::MIN) / MEMORY_DIVISOR / ENTRY_BYTES;
        Self {
            count: 0,
            complete: true,
            examples: Vec::new(),
            seen: HashMap::new(),
            keys_max: fitting.clamp(1, KEYS_MAX),
            hasher: RandomState::new(),
        }
    }

    /// Adds every key of a partition, including the deleted ones.
    pub(super) fn add_table(&mut self, partition: i32, table: &TableSnapshot) -> Result<(), Error> {
        for record in table.changes(table.log_start_offset())? {
            let record = record?;
            let hash = self.hasher.hash_one(&record.key()[..]);
            // A table that was resumed from a checkpoint can list a key twice, with a superseded record first. For a
            // new key that is harmless, because the later record replaces the superseded one in `seen`. So the costly
            // lookup that detects a superseded record is done only for a key that was seen before.
            let is_superseded = self.seen.contains_key(&hash)
                && table.latest(&record.key())?.is_some_and(|latest| latest.offset() != record.offset());
            if !is_superseded {
                self.insert(hash, partition, &record);
            }
        }
        Ok(())
    }

    /// Adds the latest record of one key in a partition.
    pub(super) fn add(&mut self, partition: i32, record: &TableRecord) {
        self.insert(self.hasher.hash_one(&record.key()[..]), partition, record);
    }

    fn insert(&mut self, hash: u64, partition: i32, record: &TableRecord) {
        let place =
            Place { partition, timestamp: record.consumed().timestamp, tombstone: record.is_tombstone() };
        match self.seen.get(&hash).copied() {
            None => {
                if (self.seen.len() as u64) < self.keys_max {
                    self.seen.insert(hash, KeyPresence::Single(place));
                } else {
                    self.complete = false;
                }
            }
            Some(KeyPresence::Single(earlier)) => {
                let are_both_tombstones = earlier.tombstone && place.tombstone;
                if earlier.partition == partition || are_both_tombstones {
                    self.seen.insert(hash, KeyPresence::Single(place));
                } else {
                    self.count_as_shared(hash, record, earlier, place);
                }
            }
            Some(KeyPresence::Shared) => {
                if let Some(example) = self.examples.iter_mut().find(|example| example.hash == hash) {
                    example.records.push(place);
                }
            }
        }
    }

    /// Counts the key of `record`, which has now been found in a second partition.
    fn count_as_shared(&mut self, hash: u64, record: &TableRecord, first: Place, second: Place) {
        self.seen.insert(hash, KeyPresence::Shared);
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            let key = record.key();
            let records = vec![first, second];
            self.examples.push(Example {
                key: base64(&key),
                records,
                shown: quoted(&key, KEY_CHARS_MAX),
                hash,
            });
        }
    }

    pub(super) fn report(&self, console: &mut Console) {
        let describe = |place: &Place| {
            let kind = if place.tombstone { "tombstone" } else { "value" };
            format!("a {kind} in partition {} ({} UTC)", place.partition, utc(place.timestamp))
        };
        for Example { shown, records, .. } in &self.examples {
            let records: Vec<_> = records.iter().map(describe).collect();
            console.say(Style::Warning, format!("the key {shown} has {}", records.join(" and ")));
        }
        if self.count > 0 {
            let sentence = format!(
                "found {} in several partitions; an application that reads the whole topic keeps the record that it reads last",
                counted(self.count, "key")
            );
            console.say(Style::Warning, sentence);
        }
        if !self.complete {
            let sentence = format!(
                "only the first {} were looked for in other partitions; --key checks any one",
                counted(self.keys_max, "key")
            );
            console.say(Style::Warning, sentence);
        }
    }
}
