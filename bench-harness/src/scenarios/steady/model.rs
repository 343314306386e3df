//! The reference model of a key-value table: the records of each commit, and the values that a read may return.
//!
//! Keys are numbered from 0, and commits from 1. In this file, `number` is always that of a key. A commit's number
//! determines its keys and values. Each value starts with the number of its commit, which is called its *version*. The
//! initial fill writes version 0 of every key.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::scenarios::engines::{Engine, Key, Record, key};
use crate::scenarios::table_logs::scramble;
use crate::suite::Outcome;

fn version_of(value: &[u8]) -> Option<u64> {
    value.first_chunk().copied().map(u64::from_be_bytes)
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    pub(crate) commit_records: u64,
}

impl Workload {
    /// The size of the keys and values of this many records.
    pub(crate) fn bytes(&self, records: u64) -> f64 {
        records as f64 * (size_of::<Key>() + self.value_bytes) as f64
    }

    /// Returns a key's record at a version. The value is pseudo-random, so that it does not compress.
    pub(crate) fn record(&self, number: u64, version: u64) -> Record {
        let seed = scramble(scramble(number) ^ version);
        let mut value = Vec::with_capacity(self.value_bytes.next_multiple_of(8));
        value.extend_from_slice(&version.to_be_bytes());
        while value.len() < self.value_bytes {
            value.extend_from_slice(&scramble(seed ^ value.len() as u64).to_be_bytes());
        }
        value.truncate(self.value_bytes);
        (key(number), value)
    }

    /// Commits version 0 of every key, in order.
    pub(crate) fn fill(&self, engine: &dyn Engine) -> Outcome {
        for first in (0..self.keys).step_by(self.commit_records as usize) {
            let numbers = first..self.keys.min(first + self.commit_records);
            engine.commit(&Vec::from_iter(numbers.map(|number| self.record(number, 0))))?;
        }
        Ok(())
    }

    /// The numbers of the keys that a commit updates. They may repeat.
    fn updated_by(self, commit: u64) -> impl Iterator<Item = u64> {
        let first = commit * self.commit_records;
        (first..first + self.commit_records).map(move |record| scramble(record) % self.keys)
    }
}

/// The state of a filled table with one writer, which has at most one commit in flight.
pub(super) struct Model {
    workload: Workload,
    /// The last acknowledged version of each key.
    versions: Vec<AtomicU64>,
    acknowledged: Mutex<u64>,
}

impl Model {
    pub(super) fn new(workload: Workload) -> Self {
        let versions = Vec::from_iter((0..workload.keys).map(|_| AtomicU64::new(0)));
        // Touches every page now, so that the model does not count as growth of the engine's heap.
        versions.iter().for_each(|version| version.store(0, Ordering::SeqCst));
        Self { workload, versions, acknowledged: Mutex::new(0) }
    }

    /// The number of acknowledged commits. While the guard is held, only the commit after those can be in flight.
    pub(super) fn acknowledged(&self) -> MutexGuard<'_, u64> {
        self.acknowledged.lock().expect("no holder panics")
    }

    pub(super) fn next_commit(&self) -> Vec<Record> {
        let commit = *self.acknowledged() + 1;
        self.workload.updated_by(commit).map(|number| self.workload.record(number, commit)).collect()
    }

    pub(super) fn acknowledge(&self) {
        let mut commit = self.acknowledged();
        *commit += 1;
        for number in self.workload.updated_by(*commit) {
            self.versions[number as usize].store(*commit, Ordering::SeqCst);
        }
    }

    fn version(&self, number: u64) -> u64 {
        self.versions[number as usize].load(Ordering::SeqCst)
    }

    /// Checks a read that runs concurrently with the writer. It must return the value that was last acknowledged before
    /// the read, or the value of a commit that overlapped the read.
    pub(super) fn check_read(
        &self,
        number: u64,
        get: impl FnOnce(&Key) -> Outcome<Option<Vec<u8>>>,
    ) -> Outcome {
        let version_before = self.version(number);
        let found = get(&key(number))?;

        // A concurrent commit is one that updates this key, and is at most the commit that is in flight now.
        let is_concurrent = |version: u64| {
            version > version_before
                && version <= *self.acknowledged() + 1
                && self.workload.updated_by(version).any(|updated| updated == number)
        };

        let expected_version = match found.as_deref().and_then(version_of) {
            Some(version) if is_concurrent(version) => version,
            _ => version_before,
        };
        self.check_value(number, expected_version, found)
    }

    /// Checks every key after a kill. The commit that was in flight must be there completely or not at all.
    pub(super) fn check_recovered(self, get: impl Fn(&Key) -> Outcome<Option<Vec<u8>>>) -> Outcome {
        // One key of the commit in flight shows whether the commit survived. The check of all keys then covers its
        // other keys.
        let in_flight = *self.acknowledged() + 1;
        let probe = self.workload.updated_by(in_flight).next().expect("a commit has records");
        let probe_version = get(&key(probe))?.as_deref().and_then(version_of);
        if probe_version == Some(in_flight) {
            self.acknowledge();
        }

        (0..self.workload.keys)
            .try_for_each(|number| self.check_value(number, self.version(number), get(&key(number))?))
    }

    fn check_value(&self, number: u64, version: u64, found: Option<Vec<u8>>) -> Outcome {
        let (_, expected) = self.workload.record(number, version);
        let problem = match found {
            None => "is missing".to_owned(),
            Some(value) if value == expected => return Ok(()),
            Some(value) => match version_of(&value).filter(|other| *other != version) {
                Some(other) => format!("has that of commit {other}"),
                None => "has other bytes".to_owned(),
            },
        };
        Err(format!("key {number} should have the value of commit {version}, but {problem}").into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    const WORKLOAD: Workload = Workload { keys: 1000, value_bytes: 20, commit_records: 4 };

    #[test]
    fn a_read_may_return_only_the_acknowledged_value_or_that_in_flight() {
        let model = Model::new(WORKLOAD);
        model.acknowledge();
        let [first, second, third] =
            [1, 2, 3].map(|commit| WORKLOAD.updated_by(commit).next().expect("a key"));
        let value = |number, version| Some(WORKLOAD.record(number, version).1);
        for (case, number, found, is_right) in [
            ("acknowledged", first, value(first, 1), true),
            ("before the commit in flight", second, value(second, 0), true),
            ("in flight", second, value(second, 2), true),
            ("stale", first, value(first, 0), false),
            ("not in the commit in flight", first, value(first, 2), false),
            ("not yet written", third, value(third, 3), false),
            ("of another key", first, value(second, 1), false),
            ("missing", first, None, false),
        ] {
            assert_eq!(model.check_read(number, |_| Ok(found)).is_ok(), is_right, "{case}");
        }
    }

    #[test]
    fn a_lost_or_partial_commit_fails_the_check_after_a_kill() {
        for (case, acknowledged, in_flight, is_right) in [
            ("without the commit in flight", 0..4, 0..0, true),
            ("with it", 0..4, 0..4, true),
            ("with its start", 0..4, 0..3, false),
            ("with its end", 0..4, 1..4, false),
            ("without an acknowledged commit", 0..0, 0..0, false),
        ] {
            let model = Model::new(WORKLOAD);
            let mut table: HashMap<_, _> =
                (0..WORKLOAD.keys).map(|number| WORKLOAD.record(number, 0)).collect();
            table.extend(model.next_commit().drain(acknowledged));
            model.acknowledge();
            table.extend(model.next_commit().drain(in_flight));
            assert_eq!(model.check_recovered(|key| Ok(table.get(key).cloned())).is_ok(), is_right, "{case}");
        }
    }
}
