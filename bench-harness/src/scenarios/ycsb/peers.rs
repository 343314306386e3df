//! fjall with its optimistic transactions, and redb, whose write transactions run one at a time.

use std::path::Path;

use fjall::{KeyspaceCreateOptions, OptimisticTxDatabase, OptimisticTxKeyspace, PersistMode, Readable};
use redb::{ReadableDatabase, ReadableTable, TableDefinition};

use super::subject::{MISSING, Subject, incremented};
use crate::scenarios::engines::{Key, Record};
use crate::suite::Outcome;

const SYNC: Option<PersistMode> = Some(PersistMode::SyncData);

pub(super) struct Fjall {
    users: OptimisticTxKeyspace,
    database: OptimisticTxDatabase,
}

impl Fjall {
    pub(super) fn open(dir: &Path) -> Outcome<Self> {
        let database = OptimisticTxDatabase::builder(dir).open()?;
        Ok(Self { users: database.keyspace("users", KeyspaceCreateOptions::default)?, database })
    }
}

impl Subject for Fjall {
    fn write(&self, _: usize, records: &[Record]) -> Outcome {
        let mut txn = self.database.write_tx()?.durability(SYNC);
        records.iter().for_each(|(key, value)| txn.insert(&self.users, &key[..], &value[..]));
        Ok(txn.commit()?.map_err(|_| "a transaction without reads has had a conflict")?)
    }

    fn read(&self, key: &Key) -> Outcome<Vec<u8>> {
        Ok(self.users.get(key)?.ok_or(MISSING)?.to_vec())
    }

    fn increment(&self, _: usize, key: &Key) -> Outcome {
        loop {
            let mut txn = self.database.write_tx()?.durability(SYNC);
            let value = txn.get(&self.users, key)?.ok_or(MISSING)?;
            txn.insert(&self.users, &key[..], incremented(&value));
            if txn.commit()?.is_ok() {
                return Ok(());
            }
        }
    }
}

const USERS: TableDefinition<'_, &Key, &[u8]> = TableDefinition::new("users");

pub(super) struct Redb(redb::Database);

impl Redb {
    pub(super) fn open(dir: &Path) -> Outcome<Self> {
        Ok(Self(redb::Database::create(dir.join("redb"))?))
    }
}

impl Subject for Redb {
    fn write(&self, _: usize, records: &[Record]) -> Outcome {
        let txn = self.0.begin_write()?;
        let mut users = txn.open_table(USERS)?;
        for (key, value) in records {
            users.insert(key, &value[..])?;
        }
        drop(users);
        Ok(txn.commit()?)
    }

    fn read(&self, key: &Key) -> Outcome<Vec<u8>> {
        let users = self.0.begin_read()?.open_table(USERS)?;
        Ok(users.get(key)?.ok_or(MISSING)?.value().to_vec())
    }

    fn increment(&self, _: usize, key: &Key) -> Outcome {
        let txn = self.0.begin_write()?;
        let mut users = txn.open_table(USERS)?;
        let value = incremented(users.get(key)?.ok_or(MISSING)?.value());
        users.insert(key, &value[..])?;
        drop(users);
        Ok(txn.commit()?)
    }
}
