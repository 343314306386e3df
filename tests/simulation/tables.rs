//! The reference model of a table: a map built from the records that `read_committed` shows.
//!
//! [`read_logs`] reads a topic, [`expect`] derives what its table should show, and [`show`] asks the real table.
//!
//! A table shows a transaction as a whole, so it can have records after the last stable offset. In some cases it is free
//! to show them or not, and [`compare`] accepts either: see [`Log::optional`] and [`Log::hidden`].

use std::collections::{BTreeMap, BTreeSet};

use redrive::batch::{BatchFrame, Decompressor};
use redrive::internals::partition_for_key;
use redrive::store::{PartitionSnapshot, Record};
use redrive::{ReadUpTo, Store, StoreError, Table, TableOptions, Topic};

use crate::history::{Focus, TableChecks};
use crate::model::{SERIAL_DIGITS, TOPICS, Target};
use crate::observe::topic_number;
use crate::planted::Bug;
use crate::process::Process;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;
use crate::world::World;

/// The keys that a comparison looks up. Iteration covers all.
const LOOKUPS_MAX: usize = 8;
/// The key of a commit marker: version 0 and type 1, in two bytes each.
const COMMIT_MARKER_KEY: &[u8] = &[0, 0, 0, 1];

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

/// The start of a key or value. That identifies a value by its serial number, and the model checks the rest in the log.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(16)]).into_owned()
}

/// The committed records of a partition, and the offsets that they were read from.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Log {
    offsets: std::ops::Range<i64>,
    records: Vec<Entry>,
    /// The committed transactions after `offsets` whose first records may have been deleted or compacted. A table that has
    /// shown one keeps showing it, and a new load does not.
    optional: Vec<Vec<Entry>>,
    /// The records after `offsets` of all committed transactions. `iter` and `len` may show them, in all partitions or none.
    hidden: Vec<Entry>,
    /// If partitions were added from this one on, the end offsets that the earlier ones had then.
    addition: Option<Vec<i64>>,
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
pub(crate) fn options(world: &World) -> TableOptions {
    TableOptions::default().threads(world.settings.table_threads).cache_bytes(1000)
}

/// Whether a read of the topic's whole table would wait for an open transaction, as it does on a replicated leader.
pub(crate) fn would_wait(world: &World, topic: &Topic) -> bool {
    let mut partitions = (0..topic.partition_count()).filter_map(|number| topic.partition(number).ok());
    world.is_replicated()
        && partitions.any(|one| {
            one.leader_epoch().is_some() && one.offsets().last_stable_offset < one.offsets().log_end_offset
        })
}

/// Compares each topic's table with its logs, while no client writes. A table that the process holds has followed the
/// logs, and any other is loaded now.
pub(crate) fn check_tables(world: &World, store: &Store, may_fail: bool) -> Checked {
    if world.settings.tables == TableChecks::Unused {
        return Ok(());
    }
    for topic in
        TOPICS.into_iter().filter_map(|name| store.get_topic(name)).filter(|topic| !would_wait(world, topic))
    {
        match compare(world, &topic) {
            Ok(checked) => checked?,
            Err(error) => Invariant::Availability
                .require(may_fail, || format!("the table of {} failed: {error}", topic.name()))?,
        }
    }
    Ok(())
}

/// Makes the process hold a current table of each topic, which must then follow the next change. It must have met no fault.
pub(crate) fn keep_tables(world: &World, process: &Process) -> Checked {
    for topic in TOPICS.into_iter().filter_map(|name| process.store.get_topic(name)) {
        let failed = |error| {
            Invariant::Availability.violated(format!("the table of {} failed: {error}", topic.name()))
        };
        let table = topic.table_with(options(world)).map_err(failed)?;
        if !would_wait(world, &topic) {
            table.len().map_err(failed)?;
        }
        let _replaced = lock(&process.tables).insert(topic_number(&topic), table);
    }
    Ok(())
}

/// Compares one table with its logs. The outer error is a failed call, which a fault may excuse.
fn compare(world: &World, topic: &Topic) -> Result<Checked, StoreError> {
    let logs = read_logs(topic)?;
    let step = world.model().step;
    let table = topic.table_with(options(world))?;

    let mut expected = Shown::default();
    let mut shown = Shown::default();
    for variant in variants(&logs) {
        expected = expect(&variant, step);
        shown = show(world, topic, &table, expected.lookups.keys())?;

        // With several partitions, `iter` and `len` may also show all the hidden commits.
        let whole = expect(&with_hidden_commits(variant), step);
        if logs.len() > 1 && shown.records == whole.records {
            expected = Shown { len: whole.len, is_empty: whole.is_empty, records: whole.records, ..expected };
        }
        if shown == expected {
            break;
        }
    }

    // The cleaner, retention or a marker may have changed the logs.
    if shown != expected && read_logs(topic)? != logs {
        return Ok(Ok(()));
    }
    if world.settings.focus == Focus::Tables
        && !world.model().may_have_open
        && let Err(violation) = check_last_writes(world, topic, &shown.records)
    {
        return Ok(Err(violation));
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

/// A user who sends each key to `partition_for` sees its last write, whatever the partition count, the cleaner and the
/// clock have done since.
fn check_last_writes(world: &World, topic: &Topic, records: &[Entry]) -> Checked {
    let number = topic_number(topic);
    let model = world.model();
    let mut by_key = BTreeMap::<&str, Vec<_>>::new();
    for (serial, write) in model.writes.iter().enumerate() {
        if let Target::Record { key } = &write.target
            && write.place.topic == number
            && model.fate_of(write).may_be_committed()
        {
            by_key.entry(key).or_default().push((serial, write));
        }
    }

    for (key, writes) in by_key {
        let possible = model.possibly_last(writes.iter().copied());
        let record = records.iter().find(|record| record.key == key);
        let serial = record.and_then(|record| record.value.as_ref()?.get(..SERIAL_DIGITS)?.parse().ok());
        Invariant::Tables.require(possible.contains(&serial), || {
            format!("{key} of {} is {record:?}, but its last write is one of {possible:?}", topic.name())
        })?;
        let has_moved = writes.iter().any(|(_, write)| write.place != writes[0].1.place);
        world.count_event("moved keys", has_moved.into());
    }
    Ok(())
}

fn read_logs(topic: &Topic) -> Result<Vec<Log>, StoreError> {
    let read = |partition| {
        let offsets = topic.offsets(partition)?;
        let replica = topic.partition(partition)?;
        let mut records = entries(topic.read_committed(partition, ..)?)?;
        let LateCommits { required, optional, hidden } = read_late_commits(replica.log(), offsets.end)?;
        records.extend(required);
        Ok(Log { offsets, records, optional, hidden, addition: read_addition(replica.log())? })
    };
    (0..topic.partition_count()).map(read).collect()
}

/// The records of committed transactions that `read_committed` does not show yet.
struct LateCommits {
    /// The rest of each transaction whose first record it does show.
    required: Vec<Entry>,
    /// See [`Log::optional`].
    optional: Vec<Vec<Entry>>,
    /// See [`Log::hidden`].
    hidden: Vec<Entry>,
}

/// Scans a log up to its high watermark for committed records from `end` on, where `read_committed` stops.
fn read_late_commits(log: &redrive::log::Log, end: i64) -> Result<LateCommits, redrive::Error> {
    let view = log.view();
    let mut next = view.offsets().log_start_offset;
    let mut open = BTreeMap::<_, Vec<Entry>>::new();
    let mut required = Vec::new();
    let mut optional = Vec::new();
    let mut hidden = Vec::new();
    let mut last_markers = BTreeMap::new();
    // The highest offset below `end` that the log may lack so far.
    let mut last_missing = next.0 - 1;
    let mut decompressor = Decompressor::new();

    while view.offsets().high_watermark.0 > end {
        // A limit of one byte reads a single batch.
        let at_least_one = true;
        let bytes = view.read(next, 1, ReadUpTo::HighWatermark, at_least_one)?.bytes;
        let Ok((frame, _)) = BatchFrame::parse(&bytes) else { break };
        if next.0 < end && frame.base_offset() > next {
            last_missing = frame.base_offset().0 - 1;
        }
        if frame.base_offset().0 < end && frame.records_count() <= frame.last_offset_delta() {
            last_missing = frame.last_offset().0;
        }
        next = frame.last_offset().next();
        let batch = frame.verify().expect("a valid batch");

        for record in batch.records(&mut decompressor, &log.limits()).expect("records") {
            let record = record.expect("a record");
            if frame.is_control() {
                let records = open.remove(&frame.producer_id()).unwrap_or_default();
                let is_commit = record.key == Some(COMMIT_MARKER_KEY);
                // A transaction begins after its producer's previous marker.
                let previous_marker = last_markers.insert(frame.producer_id(), record.offset.0);
                let may_lack_start = last_missing > previous_marker.unwrap_or(-1);

                hidden.extend(records.iter().filter(|record| is_commit && record.offset >= end).cloned());
                if is_commit && records.first().is_some_and(|first| first.offset < end) {
                    required.extend(records.into_iter().filter(|record| record.offset >= end));
                } else if is_commit && may_lack_start && !records.is_empty() {
                    optional.push(records);
                }
            } else if frame.is_transactional() && record.offset >= view.offsets().log_start_offset {
                open.entry(frame.producer_id()).or_default().push(Entry {
                    key: text(record.key.unwrap_or_default()),
                    offset: record.offset.0,
                    timestamp: record.timestamp,
                    value: record.value.map(text),
                });
            }
        }
    }

    required.sort_by_key(|record| record.offset);
    Ok(LateCommits { required, optional, hidden })
}

fn with_hidden_commits(mut logs: Vec<Log>) -> Vec<Log> {
    for Log { records, hidden, .. } in &mut logs {
        records.append(hidden);
        records.sort_by_key(|record| record.offset);
        records.dedup();
    }
    logs
}

/// The logs with each choice of their optional transactions, starting with none.
fn variants(logs: &[Log]) -> Vec<Vec<Log>> {
    let mut variants = vec![logs.to_vec()];
    for (partition, log) in logs.iter().enumerate() {
        for transaction in &log.optional {
            for mut variant in variants.clone() {
                let records = &mut variant[partition].records;
                records.extend_from_slice(transaction);
                records.sort_by_key(|record| record.offset);
                variants.push(variant);
            }
        }
    }
    variants
}

/// Reads [`Log::addition`]. After two lines of header, each line of its file ends with one partition's end offset.
fn read_addition(log: &redrive::log::Log) -> Result<Option<Vec<i64>>, redrive::Error> {
    let path = log.directory().join("redrive-partitions-added");
    let bytes = match log.storage().open(&path).and_then(|file| file.map()) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(redrive::Error::Io { operation: "read", path, source }),
    };
    let end = |line: &str| line.rsplit(' ').next()?.parse().ok();
    Ok(String::from_utf8_lossy(&bytes).lines().skip(2).map(end).collect())
}

fn entries(records: impl Iterator<Item = Result<Record, StoreError>>) -> Result<Vec<Entry>, StoreError> {
    records.map(|record| Ok(Entry::of(&record?))).collect()
}

/// Decides between the records of one key in several partitions. The fields are compared in order, and the highest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    /// How often partitions had been added when the record was written.
    additions: usize,
    timestamp: i64,
    /// Whether the default partitioner chose this partition for the key at that time.
    is_in_default_partition: bool,
    partition: i32,
}

impl Precedence {
    fn of(record: &Entry, partition: i32, logs: &[Log]) -> Self {
        let all_additions = || logs.iter().flat_map(|log| &log.addition);
        let precedes_record =
            |ends: &&Vec<i64>| ends.get(partition as usize).is_none_or(|end| *end <= record.offset);
        let additions = all_additions().filter(precedes_record).count();

        // The next addition has an end offset for each partition that existed until then.
        let partition_count = all_additions().nth(additions).map_or(logs.len(), Vec::len);
        let default = partition_for_key(record.key.as_bytes(), partition_count as i32);
        Self {
            additions,
            timestamp: record.timestamp,
            is_in_default_partition: partition == default,
            partition,
        }
    }
}

/// Returns what a table of these logs must show. `step` chooses the keys to look up.
fn expect(logs: &[Log], step: usize) -> Shown {
    // By key, the latest record in each partition that has one.
    let mut latest = BTreeMap::<&str, BTreeMap<i32, &Entry>>::new();
    for (partition, log) in (0..).zip(logs) {
        for record in &log.records {
            latest.entry(&record.key).or_default().insert(partition, record);
        }
    }

    // One of those records decides each key's value in the whole table.
    let mut shown = Shown::default();
    let mut deciding = BTreeSet::new();
    let stride = latest.len().div_ceil(LOOKUPS_MAX);
    for (number, (key, records)) in latest.iter().enumerate() {
        let winner =
            records.iter().max_by_key(|(partition, record)| Precedence::of(record, **partition, logs));
        let (partition, record) = winner.expect("a record for each key");
        deciding.insert((*partition, record.offset));

        let live = record.value.is_some().then(|| (*record).clone());
        if (number + step).is_multiple_of(stride) {
            shown.lookups.insert((*key).to_owned(), (record.value.clone(), live));
        }
    }
    shown.lookups.insert("absent".to_owned(), (None, None));

    // A partition's snapshot ignores the other partitions.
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

enum Read {
    Lookups,
    IsEmpty,
    Len,
    Records,
    Snapshots,
}

/// Reads a table in every way, and looks up `keys`.
fn show<'k>(
    world: &World,
    topic: &Topic,
    table: &Table,
    mut keys: impl Iterator<Item = &'k String>,
) -> Result<Shown, StoreError> {
    let mut shown = Shown::default();
    // The first read brings the table up to date for the others, so they take turns.
    let mut reads = [Read::Lookups, Read::IsEmpty, Read::Len, Read::Records, Read::Snapshots];
    let first = world.model().step % reads.len();
    reads.rotate_left(first);

    for read in reads {
        match read {
            Read::Lookups => {
                for key in keys.by_ref() {
                    let value = if world.has_bug(Bug::TableAsksOnePartition) {
                        table.snapshot(topic.partition_for(key))?.get(key)?
                    } else {
                        table.get(key)?
                    };
                    let record = table.record(key)?.as_ref().map(Entry::of);
                    shown.lookups.insert(key.clone(), (value.as_deref().map(text), record));
                }
            }
            Read::IsEmpty => shown.is_empty = table.is_empty()?,
            Read::Len => shown.len = table.len()?,
            Read::Records => shown.records = entries(table.iter()?)?,
            Read::Snapshots => {
                for partition in 0..topic.partition_count() {
                    let snapshot = table.snapshot(partition)?;
                    shown.partitions.push((snapshot.offset(), entries(snapshot.iter())?));
                }
            }
        }
    }
    Ok(shown)
}

/// Returns a snapshot's records, or a violation if its lookups or count disagree with them.
pub(crate) fn read_snapshot(snapshot: &PartitionSnapshot) -> Result<Checked<Vec<Record>>, StoreError> {
    let records: Vec<_> = snapshot.iter().collect::<Result<_, _>>()?;
    let mut agrees = snapshot.len()? == records.len() && snapshot.is_empty()? == records.is_empty();
    for record in &records {
        let key = record.key().unwrap_or_default();
        agrees &= record.value().is_some()
            && snapshot.get(key)?.as_deref() == record.value()
            && snapshot.record(key)?.as_ref().map(Entry::of) == Some(Entry::of(record));
    }
    let checked =
        Invariant::Tables.require(agrees, || format!("a snapshot disagrees with its records {records:?}"));
    Ok(checked.map(|()| records))
}
