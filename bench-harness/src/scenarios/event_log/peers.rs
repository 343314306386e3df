//! Stores the events of the `event-log` scenario in the engines that redrive is compared with. In redb and fjall, an
//! event's key is its sequence number. In raft-engine, an event is a log entry.

use std::path::Path;

use redb::{ReadableDatabase, ReadableTable};

use super::events::{EventLog, EventsRead, consume, event};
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
    fn read(&self, from: u64, count_max: usize) -> Outcome<EventsRead> {
        let events = self.begin_read()?.open_table(EVENTS)?;
        let mut count = 0;
        for entry in ReadableTable::range(&events, from..)?.take(count_max) {
            let (_, value) = entry?;
            count += consume(value.value());
        }
        Ok(EventsRead { count, next: from + count })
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
    fn read(&self, from: u64, count_max: usize) -> Outcome<EventsRead> {
        let (events, _database) = self;
        let mut count = 0;
        for entry in events.range(from.to_be_bytes()..).take(count_max) {
            count += consume(&entry.value()?);
        }
        Ok(EventsRead { count, next: from + count })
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
        let syncs = false;
        engine.write(&mut batch, syncs)?;
    }
    Ok(Box::new(engine))
}

impl EventLog for raft_engine::Engine {
    fn read(&self, from: u64, count_max: usize) -> Outcome<EventsRead> {
        let end = from.saturating_add(count_max as u64).min(self.last_index(RAFT_GROUP).unwrap_or(0));
        let mut entries = Vec::new();
        let mut count = 0;
        for first in (from..end).step_by(RAFT_FETCH_ENTRIES as usize) {
            let fetch_end = end.min(first + RAFT_FETCH_ENTRIES);
            let bytes_max = None;
            // An event's Raft index is its position plus 1.
            self.fetch_entries_to::<Entries>(RAFT_GROUP, first + 1, fetch_end + 1, bytes_max, &mut entries)?;
            count += entries.drain(..).map(|entry| consume(Entries::record(&entry))).sum::<u64>();
        }
        Ok(EventsRead { count, next: from + count })
    }
}
