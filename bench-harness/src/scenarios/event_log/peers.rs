//! The same events in redb and fjall, with sequence numbers as keys, and in raft-engine as log entries.

use std::path::Path;

use redb::{ReadableDatabase, ReadableTable};

use super::events::{EventLog, consume, event};
use crate::scenarios::raft_engine_peer::{Entries, config};
use crate::suite::Outcome;

/// Opens an engine, and adds this many events.
type Open = fn(&Path, u64) -> Outcome<Box<dyn EventLog>>;

pub(super) const PEERS: [(&str, Open); 3] =
    [("redb", open_redb), ("fjall", open_fjall), ("raft-engine", open_raft_engine)];

const EVENTS: redb::TableDefinition<u64, &[u8]> = redb::TableDefinition::new("events");
const RAFT_GROUP: u64 = 1;
/// The entries in one write to raft-engine.
const RAFT_WRITE_ENTRIES: u64 = 10;
/// The most entries in one fetch.
const RAFT_FETCH_ENTRIES: u64 = 1000;

fn open_redb(dir: &Path, records: u64) -> Outcome<Box<dyn EventLog>> {
    let database = redb::Database::create(dir.join("redb"))?;
    if records > 0 {
        let txn = database.begin_write()?;
        let mut events = txn.open_table(EVENTS)?;
        for number in 0..records {
            events.insert(number, &event(number)[..])?;
        }
        drop(events);
        txn.commit()?;
    }
    Ok(Box::new(database))
}

impl EventLog for redb::Database {
    fn read(&self, from: u64, count_max: usize) -> Outcome<(u64, u64)> {
        let events = self.begin_read()?.open_table(EVENTS)?;
        let mut count = 0;
        for entry in ReadableTable::range(&events, from..)?.take(count_max) {
            count += consume(entry?.1.value());
        }
        Ok((count, from + count))
    }
}

fn open_fjall(dir: &Path, records: u64) -> Outcome<Box<dyn EventLog>> {
    let database = fjall::Database::builder(dir).open()?;
    let events = database.keyspace("events", fjall::KeyspaceCreateOptions::default)?;
    for number in 0..records {
        events.insert(number.to_be_bytes(), &event(number)[..])?;
    }
    Ok(Box::new((events, database)))
}

impl EventLog for (fjall::Keyspace, fjall::Database) {
    fn read(&self, from: u64, count_max: usize) -> Outcome<(u64, u64)> {
        let mut count = 0;
        for entry in self.0.range(from.to_be_bytes()..).take(count_max) {
            count += consume(&entry.value()?);
        }
        Ok((count, from + count))
    }
}

fn open_raft_engine(dir: &Path, records: u64) -> Outcome<Box<dyn EventLog>> {
    let engine = raft_engine::Engine::open(config(dir)?)?;
    let mut batch = raft_engine::LogBatch::default();
    let mut entries = Vec::new();
    for first in (0..records).step_by(RAFT_WRITE_ENTRIES as usize) {
        entries.resize_with(RAFT_WRITE_ENTRIES.min(records - first) as usize, Default::default);
        for (entry, number) in entries.iter_mut().zip(first..) {
            // Raft's indexes start at 1.
            Entries::fill(entry, number + 1, &[], &event(number));
        }
        batch.add_entries::<Entries>(RAFT_GROUP, &entries)?;
        engine.write(&mut batch, false)?;
    }
    Ok(Box::new(engine))
}

impl EventLog for raft_engine::Engine {
    fn read(&self, from: u64, count_max: usize) -> Outcome<(u64, u64)> {
        let end = from.saturating_add(count_max as u64).min(self.last_index(RAFT_GROUP).unwrap_or(0));
        let mut entries = Vec::new();
        let mut count = 0;
        for first in (from..end).step_by(RAFT_FETCH_ENTRIES as usize) {
            let last = end.min(first + RAFT_FETCH_ENTRIES);
            self.fetch_entries_to::<Entries>(RAFT_GROUP, first + 1, last + 1, None, &mut entries)?;
            count += entries.drain(..).map(|entry| consume(Entries::record(&entry))).sum::<u64>();
        }
        Ok((count, from + count))
    }
}
