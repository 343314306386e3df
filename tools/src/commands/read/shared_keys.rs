//! Finds the keys that are in several partitions of a topic, as after a change of the partitioner or the partition count.
//!
//! Offsets order the records of only one partition, so such a key has no single latest record.

use std::hash::{BuildHasher, RandomState};
use std::num::NonZero;

use hashbrown::HashMap;
use redrive::Error;
use redrive::replay::{TableRecord, TableSnapshot};
use serde::Serialize;

use crate::output::console::{Console, Style};
use crate::output::json::base64;
use crate::output::text::{counted, quoted, utc};
use crate::process::memory;

const EXAMPLES_MAX: usize = 10;
/// The peak memory for each key, while the map grows.
const ENTRY_BYTES: u64 = 100;
/// The keys get at most the remaining memory divided by this.
const MEMORY_DIVISOR: u64 = 8;
/// With this many keys, the map has 420 MB, and two have the same hash with a probability of 1 in 200,000.
const KEYS_MAX: u64 = 14_000_000;

#[derive(Serialize)]
pub(super) struct SharedKeys {
    /// The number of keys that have a value in one partition, and a value or a tombstone in another.
    count: u64,
    /// Whether the keys of all partitions that were read fitted into memory.
    complete: bool,
    examples: Vec<Example>,
    /// The first place of each key, by its hash. `None` once the key has been counted.
    #[serde(skip)]
    seen: HashMap<u64, Option<Place>>,
    #[serde(skip)]
    keys_max: u64,
    #[serde(skip)]
    hasher: RandomState,
}

#[derive(Serialize)]
struct Example {
    /// In base64.
    key: String,
    records: Vec<Place>,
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
            // A table that was resumed from a checkpoint can list a key twice, with a superseded record first. The
            // costly lookup is done only for a key that was seen before. For a new key, the later record replaces the
            // superseded one in `seen`.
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
            None if self.seen.len() as u64 >= self.keys_max => self.complete = false,
            // The key has already been counted as shared.
            Some(None) => {
                if let Some(example) = self.examples.iter_mut().find(|example| example.hash == hash) {
                    example.records.push(place);
                }
            }
            Some(Some(first)) if first.partition != partition && !(first.tombstone && place.tombstone) => {
                self.seen.insert(hash, None);
                self.count += 1;
                if self.examples.len() < EXAMPLES_MAX {
                    let key = record.key();
                    let records = vec![first, place];
                    self.examples.push(Example {
                        key: base64(&key),
                        records,
                        shown: quoted(&key, 200),
                        hash,
                    });
                }
            }
            // The key is new, or was seen only in this partition, or both of its records are tombstones.
            _ => _ = self.seen.insert(hash, Some(place)),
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
