//! Opens, reads, checkpoints and drops tables, concurrently with the writes of their step.

use std::collections::{BTreeMap, BTreeSet};

use redrive::batch::{BatchBuilder, Compression, NewRecord};
use redrive::store::{PartitionSnapshot, Record};
use redrive::{Offset, StoreError, Topic, TopicConfig, block_on};

use super::{Action, Chosen};
use crate::model::Place;
use crate::observe::seen_record;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;
use crate::tables::{self, Entry, read_snapshot};

/// A topic outside the model, whose checks would read all its records after every step.
const WIDE_TOPIC: &str = "wide";
const WIDE_KEYS: u64 = 600;
const BATCHES_BEFORE_LOAD: usize = 12;
const BATCHES_AFTER_LOAD: usize = 4;

/// The options of a table that the process keeps.
#[derive(Clone, Copy)]
enum KeptOptions {
    /// These open a second table, which shares the checkpoint files of the one that is compared.
    Default,
    WithoutCheckpoints,
    /// Those of the table that is compared with the logs.
    Compared,
}

/// The results of reading a table and one of its partitions.
struct TableRead {
    /// The end of the partition's readable offsets before the snapshot was taken.
    visible_end: i64,
    snapshot_records: Checked<Vec<Record>>,
    snapshot: PartitionSnapshot,
    table_records: Vec<Record>,
}

/// A snapshot that is kept across steps, with the records that it had at first.
pub(crate) struct KeptSnapshot {
    snapshot: PartitionSnapshot,
    entries: Vec<Entry>,
}

impl Action<'_> {
    /// The process keeps a table until it is dropped here, even after its topic was deleted.
    pub(super) fn keep_table(&mut self) -> Checked {
        let Some(Chosen { topic, place }) = self.choose_partition() else { return Ok(()) };
        let kept = lock(&self.process.tables).remove(&place.topic);
        if kept.is_some() && self.random.once_in(3) {
            return Ok(());
        }

        let options = self.random.pick_weighted(&[
            (KeptOptions::Default, 1),
            (KeptOptions::WithoutCheckpoints, 1),
            (KeptOptions::Compared, 6),
        ]);
        let opened = match options {
            KeptOptions::Default => topic.table(),
            KeptOptions::WithoutCheckpoints => {
                topic.table_with(tables::options(self.world).checkpoints(false).memory_bytes_max(1 << 30))
            }
            KeptOptions::Compared => topic.table_with(tables::options(self.world)),
        };
        let Some(table) = self.finish_write("table", opened)? else { return Ok(()) };
        if self.random.once_in(2) {
            self.answer("checkpoint", table.checkpoint(), self.may_be_interrupted())?;
        }

        // The replaced table is dropped without the lock, because it then writes its checkpoints.
        let replaced = lock(&self.process.tables).insert(place.topic, table);
        drop(replaced);
        Ok(())
    }

    /// Whatever runs concurrently, a table has one committed value for each key, and all that was visible before.
    pub(super) fn read_table(&mut self) -> Checked {
        self.check_kept_snapshot()?;
        let Some(Chosen { topic, place }) = self.choose_partition() else { return Ok(()) };

        if tables::would_wait(self.world, &topic) {
            return Ok(());
        }

        let read = || {
            let table = topic.table_with(tables::options(self.world))?;
            let visible_end = topic.offsets(place.partition)?.end;
            let snapshot = table.snapshot(place.partition)?;
            let table_records = table.iter()?.collect::<Result<Vec<_>, _>>()?;
            table.len()?;
            let snapshot_records = read_snapshot(&snapshot)?;
            Ok(TableRead { visible_end, snapshot_records, snapshot, table_records })
        };
        let read = read();
        if matches!(read, Err(StoreError::Unstable { .. })) && self.world.model().may_have_open {
            return Ok(());
        }
        let Some(read) = self.finish_write("a table", read)? else { return Ok(()) };
        let TableRead { visible_end, snapshot_records, snapshot, table_records } = read;

        let records = snapshot_records?;
        Invariant::Tables.require(snapshot.offset() >= visible_end || self.world.is_replicated(), || {
            format!("a snapshot of {place:?} ends at {}, before {visible_end}", snapshot.offset())
        })?;
        for record in &records {
            self.world.model().check_record(place, &seen_record(record))?;
        }
        self.check_whole_table(place.topic, &table_records)?;

        let entries = records.iter().map(Entry::of).collect();
        *lock(&self.process.snapshot) = Some(KeptSnapshot { snapshot, entries });
        Ok(())
    }

    /// Checks a table with enough keys for its index to grow, keys of many lengths, and records without a key.
    pub(super) fn load_wide_table(&mut self) -> Checked {
        let compared = self.compare_wide_table();
        self.finish("a wide table", compared)?.unwrap_or(Ok(()))
    }

    fn compare_wide_table(&mut self) -> Result<Checked, StoreError> {
        // A fault may have left the topic of an earlier step.
        if self.store().get_topic(WIDE_TOPIC).is_some() {
            self.store().delete_topic(WIDE_TOPIC)?;
        }
        let topic = self.store().create_topic(WIDE_TOPIC, TopicConfig::partitions(1))?;

        let mut expected = BTreeMap::new();
        self.append_wide(&topic, BATCHES_BEFORE_LOAD, &mut expected)?;
        let table = topic.table_with(tables::options(self.world))?;
        self.append_wide(&topic, BATCHES_AFTER_LOAD, &mut expected)?;

        let mut wrong = Vec::new();
        for (key, value) in &expected {
            if table.get(key)?.as_deref() != value.as_deref() {
                wrong.push(key);
            }
        }
        let live = expected.values().flatten().count();
        let counts = [table.len()?, table.iter()?.collect::<Result<Vec<_>, _>>()?.len()];

        self.store().delete_topic(WIDE_TOPIC)?;
        Ok(Invariant::Tables.require(wrong.is_empty() && counts == [live; 2], || {
            format!("a table of {live} keys counts {counts:?}, and has wrong values for {wrong:?}")
        }))
    }

    /// Appends random batches, and keeps the last value of each key in `latest`.
    fn append_wide(
        &mut self,
        topic: &Topic,
        batches: usize,
        latest: &mut BTreeMap<String, Option<Vec<u8>>>,
    ) -> Result<(), StoreError> {
        let timestamp = self.world.scheduler.now_ms();
        for _ in 0..batches {
            let mut batch = BatchBuilder::new(Offset(0));
            if self.random.once_in(6) {
                batch.compression(Compression::Lz4);
            }
            for _ in 0..=self.random.below(80) {
                let number = self.random.below(WIDE_KEYS) as usize;
                let key = (!self.random.once_in(100)).then(|| format!("{}{number}", "k".repeat(number % 70)));
                let value = (!self.random.once_in(8)).then(|| self.random.draw().to_be_bytes().to_vec());
                let record = NewRecord {
                    timestamp,
                    key: key.as_deref().map(str::as_bytes),
                    value: value.as_deref(),
                    headers: &[],
                };
                batch.push(&record).expect("a valid record");
                latest.extend(key.map(|key| (key, value)));
            }
            block_on(topic.partition(0)?.append(&mut batch.build().expect("a valid batch"), None)?)?;
        }
        Ok(())
    }

    /// Each record of a table may be visible, and has a key of its own.
    fn check_whole_table(&self, topic: usize, records: &[Record]) -> Checked {
        let model = self.world.model();
        let mut keys = BTreeSet::new();
        for record in records.iter().map(seen_record) {
            let write = record.serial.and_then(|serial| model.writes.get(serial));
            let partition = write.map_or(0, |write| write.place.partition);
            model.check_record(Place { topic, partition }, &record)?;
            Invariant::Tables
                .require(keys.insert(record.key.clone()), || format!("{} occurs twice", record.key))?;
        }
        Ok(())
    }

    /// Nothing that happens to the log changes a snapshot.
    fn check_kept_snapshot(&self) -> Checked {
        let Some(KeptSnapshot { snapshot, entries }) = lock(&self.process.snapshot).take() else {
            return Ok(());
        };
        let Some(records) = self.answer("an old snapshot", read_snapshot(&snapshot), self.may_fail())? else {
            return Ok(());
        };
        let now = Vec::from_iter(records?.iter().map(Entry::of));
        self.world.count_event("kept snapshots", 1);
        Invariant::Tables
            .require(now == entries, || format!("a snapshot had {entries:?}, and now has {now:?}"))
    }
}
