//! Opens, reads, checkpoints and drops tables, concurrently with the writes of their step.

use std::collections::BTreeSet;

use redrive::StoreError;
use redrive::store::{PartitionSnapshot, Record};

use super::{Action, Chosen};
use crate::model::Place;
use crate::observe::seen_record;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;
use crate::tables::{self, Entry, read_snapshot};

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
        let opened = match self.random.below(8) {
            // A second table, which shares the checkpoint files of the one that is compared.
            0 => topic.table(),
            1 => topic.table_with(tables::options(self.world).checkpoints(false).memory_bytes_max(1 << 30)),
            _ => topic.table_with(tables::options(self.world)),
        };
        let Some(table) = self.finish_write("table", opened)? else { return Ok(()) };
        if self.random.once_in(2) {
            self.answer("checkpoint", table.checkpoint(), self.may_be_interrupted())?;
        }
        // Dropped without the lock, because that writes its checkpoints.
        let replaced = lock(&self.process.tables).insert(place.topic, table);
        drop(replaced);
        Ok(())
    }

    /// Whatever runs concurrently, a table has one committed value for each key, and all that was visible before.
    pub(super) fn read_table(&mut self) -> Checked {
        self.check_kept_snapshot()?;
        let Some(Chosen { topic, place }) = self.choose_partition() else { return Ok(()) };
        let read = || {
            let table = topic.table_with(tables::options(self.world))?;
            let visible_end = topic.offsets(place.partition)?.end;
            let snapshot = table.snapshot(place.partition)?;
            let all = table.iter()?.collect::<Result<Vec<_>, _>>()?;
            table.len()?;
            Ok::<_, StoreError>((visible_end, read_snapshot(&snapshot)?, snapshot, all))
        };
        let Some((visible_end, records, snapshot, all)) = self.finish_write("a table", read())? else {
            return Ok(());
        };
        let records = records?;
        Invariant::Tables.require(snapshot.offset() >= visible_end || self.world.is_replicated(), || {
            format!("a snapshot of {place:?} ends at {}, before {visible_end}", snapshot.offset())
        })?;
        for record in &records {
            self.world.model().check_record(place, &seen_record(record))?;
        }
        self.check_whole_table(place.topic, &all)?;
        let entries = records.iter().map(Entry::of).collect();
        *lock(&self.process.snapshot) = Some(KeptSnapshot { snapshot, entries });
        Ok(())
    }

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
