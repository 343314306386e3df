//! The engines behind one interface, each with its default options.

use std::path::Path;

use redrive::{Producer, Store, Table, Topic, TopicConfig};

use super::model::{Key, Record};
use crate::suite::{EngineName, Outcome};

const TABLE: &str = "state";
pub(super) const NEEDS_PEERS: &str = "build with --features peers";

pub(super) trait Engine: Send + Sync {
    /// Writes the records atomically and durably.
    fn commit(&self, records: &[Record]) -> Outcome;
    /// Copies the value, so that a mapped one is really read.
    fn get(&self, key: &Key) -> Outcome<Option<Vec<u8>>>;
    fn count_keys(&self) -> Outcome<u64>;
}

/// Creates or recovers an engine, ready for reads and writes.
pub(super) fn open(name: EngineName, dir: &Path, partitions: i32) -> Outcome<Box<dyn Engine>> {
    match name {
        EngineName::Redrive => Ok(Box::new(Redrive::open(dir, partitions)?)),
        #[cfg(feature = "peers")]
        EngineName::Fjall => Ok(Box::new(peers::Fjall::open(dir)?)),
        #[cfg(feature = "peers")]
        EngineName::Redb => Ok(Box::new(redb::Database::create(dir.join("redb"))?)),
        #[cfg(not(feature = "peers"))]
        EngineName::Fjall | EngineName::Redb => Err(NEEDS_PEERS.into()),
    }
}

struct Redrive {
    table: Table,
    producer: Producer,
    topic: Topic,
}

impl Redrive {
    fn open(dir: &Path, partitions: i32) -> Outcome<Self> {
        let store = Store::open(dir)?;
        let topic = store.topic(TABLE, TopicConfig::partitions(partitions).compacted())?;
        Ok(Self { table: topic.table()?, producer: store.producer("writer")?, topic })
    }
}

impl Engine for Redrive {
    fn commit(&self, records: &[Record]) -> Outcome {
        let mut txn = self.producer.begin()?;
        for (key, value) in records {
            txn.send(&self.topic, self.topic.partition_for(key), key, value)?;
        }
        Ok(txn.commit()?)
    }

    fn get(&self, key: &Key) -> Outcome<Option<Vec<u8>>> {
        Ok(self.table.get(key)?.map(|value| value.to_vec()))
    }

    fn count_keys(&self) -> Outcome<u64> {
        Ok(self.table.len()? as u64)
    }
}

#[cfg(feature = "peers")]
mod peers {
    use fjall::{Keyspace, KeyspaceCreateOptions, PersistMode};
    use redb::{ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition};

    use super::{Engine, Key, Outcome, Path, Record, TABLE};

    pub(super) struct Fjall {
        keyspace: Keyspace,
        database: fjall::Database,
    }

    impl Fjall {
        pub(super) fn open(dir: &Path) -> Outcome<Self> {
            let database = fjall::Database::builder(dir).open()?;
            Ok(Self { keyspace: database.keyspace(TABLE, KeyspaceCreateOptions::default)?, database })
        }
    }

    impl Engine for Fjall {
        fn commit(&self, records: &[Record]) -> Outcome {
            let mut batch = self.database.batch().durability(Some(PersistMode::SyncData));
            for (key, value) in records {
                batch.insert(&self.keyspace, &key[..], &value[..]);
            }
            Ok(batch.commit()?)
        }

        fn get(&self, key: &Key) -> Outcome<Option<Vec<u8>>> {
            Ok(self.keyspace.get(key)?.map(|value| value.to_vec()))
        }

        fn count_keys(&self) -> Outcome<u64> {
            Ok(self.keyspace.len()? as u64)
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
    }
}
