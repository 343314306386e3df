//! redrive, fjall and redb behind one key-value interface, each with its default options. fjall and redb are the
//! *peers*, which only a build with the `peers` feature has.

use std::path::Path;

use redrive::{Producer, Store, Table, Topic, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::suite::{Bench, EngineName, Outcome};

const TABLE: &str = "state";
pub(super) const NEEDS_PEERS: &str = "build with --features peers";

pub(super) type Key = [u8; 16];
pub(super) type Record = (Key, Vec<u8>);

pub(super) fn key(number: u64) -> Key {
    u128::from(number).to_be_bytes()
}

pub(super) fn topic_name(number: u32) -> String {
    format!("{TABLE}{number}")
}

pub(crate) trait Engine: Send + Sync {
    /// Writes the records atomically and durably.
    fn commit(&self, records: &[Record]) -> Outcome;
    /// Returns a key's latest value. It is copied, so that a value in a mapped file is really read.
    fn get(&self, key: &Key) -> Outcome<Option<Vec<u8>>>;
    fn count_keys(&self) -> Outcome<u64>;
    /// Shuts down cleanly.
    fn close(self: Box<Self>) -> Outcome;
}

/// How the keys are spread. fjall has a keyspace for each partition of each topic, and redb always has one table.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) topics: u32,
    pub(super) partitions: i32,
}

impl Layout {
    pub(super) fn one_topic(partitions: i32) -> Self {
        Self { topics: 1, partitions }
    }

    pub(super) fn partitions_total(self) -> u32 {
        self.topics * self.partitions.unsigned_abs()
    }
}

/// Returns redrive, and fjall if this build has it.
pub(super) fn redrive_and_fjall(b: &mut Bench) -> Vec<(&'static str, EngineName)> {
    let mut engines = vec![("redrive", EngineName::Redrive)];
    if cfg!(feature = "peers") {
        engines.push(("fjall", EngineName::Fjall));
    } else {
        b.skip("fjall", NEEDS_PEERS);
    }
    engines
}

/// Creates or recovers an engine, ready for reads and writes.
pub(super) fn open(name: EngineName, dir: &Path, layout: Layout) -> Outcome<Box<dyn Engine>> {
    match name {
        EngineName::Redrive => Ok(Box::new(Redrive::open(dir, layout)?)),
        #[cfg(feature = "peers")]
        EngineName::Fjall => Ok(Box::new(peers::Fjall::open(dir, layout)?)),
        #[cfg(feature = "peers")]
        EngineName::Redb => Ok(Box::new(redb::Database::create(dir.join("redb"))?)),
        #[cfg(not(feature = "peers"))]
        EngineName::Fjall | EngineName::Redb => Err(NEEDS_PEERS.into()),
    }
}

/// Fails unless the engine has this record.
pub(super) fn expect_record(engine: &dyn Engine, (key, value): &Record) -> Outcome {
    if engine.get(key)?.as_ref() == Some(value) {
        return Ok(());
    }
    Err(format!("key {} does not have its last committed value", u128::from_be_bytes(*key)).into())
}

/// Commits as many keys as the layout has partitions, in one transaction, and reads them back.
pub(super) fn write_and_read(engine: &dyn Engine, layout: Layout, value: &str) -> Outcome {
    let numbers = 0..u64::from(layout.partitions_total());
    let records = Vec::from_iter(numbers.map(|number| (key(number), value.into())));
    engine.commit(&records)?;
    records.iter().try_for_each(|record| expect_record(engine, record))
}

/// Picks a key's topic or keyspace. Consecutive keys go to consecutive topics.
fn pick<'a, T>(all: &'a [T], key: &Key) -> &'a T {
    &all[u128::from_be_bytes(*key) as usize % all.len()]
}

struct Redrive {
    tables: Vec<(Table, Topic)>,
    producer: Producer,
    store: Store,
}

impl Redrive {
    fn open(dir: &Path, layout: Layout) -> Outcome<Self> {
        let store = Store::open(dir)?;
        let config = TopicConfig::partitions(layout.partitions).compacted();
        let mut tables = Vec::new();
        for number in 0..layout.topics {
            let topic = store.topic(&topic_name(number), config.clone())?;
            tables.push((topic.table()?, topic));
        }
        Ok(Self { tables, producer: store.producer("writer")?, store })
    }
}

impl Engine for Redrive {
    fn commit(&self, records: &[Record]) -> Outcome {
        let mut txn = self.producer.begin()?;
        for (key, value) in records {
            let (_, topic) = pick(&self.tables, key);
            txn.send(topic, topic.partition_for(key), key, value)?;
        }
        Ok(txn.commit()?)
    }

    fn get(&self, key: &Key) -> Outcome<Option<Vec<u8>>> {
        let (table, _) = pick(&self.tables, key);
        Ok(table.get(key)?.map(|value| value.to_vec()))
    }

    fn count_keys(&self) -> Outcome<u64> {
        self.tables.iter().map(|(table, _)| Ok(table.len()? as u64)).sum()
    }

    fn close(self: Box<Self>) -> Outcome {
        Ok(self.store.close()?)
    }
}

#[cfg(feature = "peers")]
mod peers {
    use fjall::{Keyspace, KeyspaceCreateOptions, PersistMode};
    use redb::{ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition};

    use super::{Engine, Key, Layout, Outcome, Path, Record, TABLE, pick};

    pub(super) struct Fjall {
        keyspaces: Vec<Keyspace>,
        database: fjall::Database,
    }

    impl Fjall {
        pub(super) fn open(dir: &Path, layout: Layout) -> Outcome<Self> {
            let database = fjall::Database::builder(dir).open()?;
            let mut keyspaces = Vec::new();
            for number in 0..layout.partitions_total() {
                keyspaces
                    .push(database.keyspace(&format!("{TABLE}{number}"), KeyspaceCreateOptions::default)?);
            }
            Ok(Self { keyspaces, database })
        }
    }

    impl Engine for Fjall {
        fn commit(&self, records: &[Record]) -> Outcome {
            let mut batch = self.database.batch().durability(Some(PersistMode::SyncData));
            for (key, value) in records {
                batch.insert(pick(&self.keyspaces, key), &key[..], &value[..]);
            }
            Ok(batch.commit()?)
        }

        fn get(&self, key: &Key) -> Outcome<Option<Vec<u8>>> {
            Ok(pick(&self.keyspaces, key).get(key)?.map(|value| value.to_vec()))
        }

        fn count_keys(&self) -> Outcome<u64> {
            self.keyspaces.iter().map(|keyspace| Ok(keyspace.len()? as u64)).sum()
        }

        fn close(self: Box<Self>) -> Outcome {
            Ok(self.database.persist(PersistMode::SyncAll)?)
        }
    }

    const REDB_TABLE: TableDefinition<'_, &Key, &[u8]> = TableDefinition::new(TABLE);

    impl Engine for redb::Database {
        fn commit(&self, records: &[Record]) -> Outcome {
            let txn = self.begin_write()?;
            let mut table = txn.open_table(REDB_TABLE)?;
            for (key, value) in records {
                table.insert(key, &value[..])?;
            }
            drop(table);
            Ok(txn.commit()?)
        }

        /// Only a new read transaction sees the latest commit.
        fn get(&self, key: &Key) -> Outcome<Option<Vec<u8>>> {
            let table = self.begin_read()?.open_table(REDB_TABLE)?;
            Ok(table.get(key)?.map(|value| value.value().to_vec()))
        }

        fn count_keys(&self) -> Outcome<u64> {
            Ok(self.begin_read()?.open_table(REDB_TABLE)?.len()?)
        }

        /// Dropping the database closes it.
        fn close(self: Box<Self>) -> Outcome {
            Ok(())
        }
    }
}
