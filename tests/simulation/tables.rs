//! The reference model of a table: a map built from the records that `read_committed` shows.

use std::collections::{BTreeMap, BTreeSet};

use redrive::store::{PartitionSnapshot, Record};
use redrive::{Store, StoreError, Table, TableOptions, Topic};

use crate::history::Tables;
use crate::model::TOPICS;
use crate::planted::Bug;
use crate::rules::{Checked, Invariant};
use crate::world::World;

/// The keys that a comparison looks up, besides those in several partitions. Iteration covers all.
const LOOKUPS_MAX: usize = 6;

/// A record in a form that can be compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    key: String,
    offset: i64,
    timestamp: i64,
    value: Option<String>,
}

impl Entry {
    pub(crate) fn of(record: &Record) -> Self {
        let key = text(record.key().unwrap_or_default());
        Self { key, offset: record.offset(), timestamp: record.timestamp(), value: record.value().map(text) }
    }
}

/// The model checks whole values in the log, and each starts with its serial number.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(16)]).into_owned()
}

/// The committed records of a partition, and the offsets that they were read from.
#[derive(Debug, PartialEq, Eq)]
struct Log {
    offsets: std::ops::Range<i64>,
    records: Vec<Entry>,
}

/// Everything that a table shows.
#[derive(Debug, Default, PartialEq, Eq)]
struct Shown {
    len: usize,
    is_empty: bool,
    records: Vec<Entry>,
    /// What `get` and `record` return for some keys in the logs, and for one that is not.
    lookups: BTreeMap<String, (Option<String>, Option<Entry>)>,
    /// Each partition's snapshot, with its offset.
    partitions: Vec<(i64, Vec<Entry>)>,
}

/// The options of most tables. A history has few enough bytes that a small cache still evicts.
pub(crate) fn options() -> TableOptions {
    TableOptions::default().threads(1).cache_bytes(1000)
}

/// Compares each topic's table with its logs, while no client writes. A table that the process holds has followed the
/// logs, and any other is loaded now.
pub(crate) fn check_tables(world: &World, store: &Store, may_fail: bool) -> Checked {
    if world.settings.tables == Tables::Unused {
        return Ok(());
    }
    for topic in TOPICS.into_iter().filter_map(|name| store.get_topic(name)) {
        match compare(world, &topic) {
            Ok(checked) => checked?,
            Err(error) => Invariant::Availability
                .require(may_fail, || format!("the table of {} failed: {error}", topic.name()))?,
        }
    }
    Ok(())
}

fn compare(world: &World, topic: &Topic) -> Result<Checked, StoreError> {
    let logs = read_logs(topic)?;
    let expected = expect(topic, &logs);
    let table = topic.table_with(options())?;
    let shown = show(world, topic, &table, expected.lookups.keys())?;
    // The cleaner, retention or a marker may have changed the logs.
    if shown != expected && read_logs(topic)? != logs {
        return Ok(Ok(()));
    }
    let partition_records: usize = expected.partitions.iter().map(|(_, records)| records.len()).sum();
    let is_resumed = expected.len > 0 && table.stats()?.scanned_bytes == 0;
    world.count_event("compared tables", (expected.len > 0).into());
    world.count_event("tables with shared keys", (partition_records > expected.len).into());
    world.count_event("tables from checkpoints", is_resumed.into());
    Ok(Invariant::Tables.require(shown == expected, || {
        format!("the table of {} shows {shown:?}, but its logs give {expected:?}", topic.name())
    }))
}

fn read_logs(topic: &Topic) -> Result<Vec<Log>, StoreError> {
    let read = |partition| {
        let offsets = topic.offsets(partition)?;
        Ok(Log { offsets, records: entries(topic.read_committed(partition, ..)?)? })
    };
    (0..topic.partition_count()).map(read).collect()
}

fn entries(records: impl Iterator<Item = Result<Record, StoreError>>) -> Result<Vec<Entry>, StoreError> {
    records.map(|record| Ok(Entry::of(&record?))).collect()
}

fn expect(topic: &Topic, logs: &[Log]) -> Shown {
    // By key, the latest record in each partition that has one.
    let mut latest = BTreeMap::<&str, BTreeMap<i32, &Entry>>::new();
    for (partition, log) in (0..).zip(logs) {
        for record in &log.records {
            latest.entry(&record.key).or_default().insert(partition, record);
        }
    }
    let mut shown = Shown::default();
    let mut deciding = BTreeSet::new();
    for (key, records) in &latest {
        let rank = |(partition, record): &(&i32, &&Entry)| {
            (record.timestamp, **partition == topic.partition_for(key), **partition)
        };
        let (partition, record) = records.iter().max_by_key(rank).expect("a record for each key");
        deciding.insert((*partition, record.offset));
        let live = record.value.is_some().then(|| (*record).clone());
        if records.len() > 1 || shown.lookups.len() < LOOKUPS_MAX {
            shown.lookups.insert((*key).to_owned(), (record.value.clone(), live));
        }
    }
    shown.lookups.insert("absent".to_owned(), (None, None));
    for (partition, log) in (0..).zip(logs) {
        let mut live = log.records.clone();
        live.retain(|record| record.value.is_some() && latest[&*record.key][&partition] == record);
        shown.records.extend(live.iter().filter(|one| deciding.contains(&(partition, one.offset))).cloned());
        shown.partitions.push((log.offsets.end, live));
    }
    shown.len = shown.records.len();
    shown.is_empty = shown.records.is_empty();
    shown
}

fn show<'k>(
    world: &World,
    topic: &Topic,
    table: &Table,
    keys: impl Iterator<Item = &'k String>,
) -> Result<Shown, StoreError> {
    let mut shown = Shown {
        len: table.len()?,
        is_empty: table.is_empty()?,
        records: entries(table.iter()?)?,
        ..Shown::default()
    };
    for key in keys {
        let value = if world.has_bug(Bug::TableAsksOnePartition) {
            table.snapshot(topic.partition_for(key))?.get(key)?
        } else {
            table.get(key)?
        };
        let record = table.record(key)?.as_ref().map(Entry::of);
        shown.lookups.insert(key.clone(), (value.as_deref().map(text), record));
    }
    for partition in 0..topic.partition_count() {
        let snapshot = table.snapshot(partition)?;
        shown.partitions.push((snapshot.offset(), entries(snapshot.iter())?));
    }
    Ok(shown)
}

/// Returns a snapshot's records, or a violation if its lookups, count or offset disagree with them.
pub(crate) fn read_snapshot(snapshot: &PartitionSnapshot) -> Result<Checked<Vec<Record>>, StoreError> {
    let records: Vec<_> = snapshot.iter().collect::<Result<_, _>>()?;
    let mut agrees = snapshot.len()? == records.len() && snapshot.is_empty()? == records.is_empty();
    for record in &records {
        let key = record.key().unwrap_or_default();
        agrees &= record.offset() < snapshot.offset()
            && record.value().is_some()
            && snapshot.get(key)?.as_deref() == record.value()
            && snapshot.record(key)?.as_ref().map(Entry::of) == Some(Entry::of(record));
    }
    let checked =
        Invariant::Tables.require(agrees, || format!("a snapshot disagrees with its records {records:?}"));
    Ok(checked.map(|()| records))
}
