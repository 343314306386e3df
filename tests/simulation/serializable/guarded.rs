//! Transactions that update a guard key, and then read outside the transaction.

use redrive::{Producer, Result, Store, Table, Topic, TopicConfig, Transaction, block_on};
use redrive_tests::logs::Rng;

use crate::scheduler::hold_back;

const GUARD: &str = "guard";

/// A way to find the number of items without the transaction.
#[derive(Clone, Copy, Debug)]
enum Scan {
    Len,
    Snapshot,
    Record,
    Log,
    Position,
}

/// Each commit adds an item, and stores the number of items in the guard and in a position.
pub(super) struct Inventory {
    store: Store,
    guards: Table,
    items: Table,
    item_log: Topic,
}

fn decode(value: Option<&[u8]>) -> usize {
    value.map_or(0, |value| usize::from_be_bytes(value.try_into().expect("a count")))
}

impl Inventory {
    pub(super) fn new(store: &Store) -> Result<Self> {
        let guards = store.topic("guards", TopicConfig::partitions(1))?.table()?;
        let item_log = store.topic("items", TopicConfig::partitions(2))?;
        Ok(Self { store: store.clone(), guards, items: item_log.table()?, item_log })
    }

    /// Commits an item. Returns a description if its scan has disagreed with its guard.
    pub(super) fn add_item(&self, producer: &Producer, random: &mut Rng) -> Result<Option<String>> {
        let scan = *random.pick(&[Scan::Len, Scan::Snapshot, Scan::Record, Scan::Log, Scan::Position]);
        let body = |transaction: &mut Transaction| {
            let count = decode(transaction.get(&self.guards, GUARD)?.as_deref());
            let found = self.count(scan)?;
            hold_back();
            transaction.put(&self.guards, GUARD, (count + 1).to_be_bytes())?;
            transaction.put(&self.items, count.to_be_bytes(), "")?;
            transaction.set_position(GUARD, &self.item_log, 0, count as i64 + 1)?;
            Ok((found != count).then(|| format!("{scan:?} has found {found} of {count} items")))
        };
        match random.below(3) {
            0 => producer.transact(body),
            1 => block_on(producer.transact_async(body)),
            _ => {
                let mut transaction = producer.begin()?;
                let mismatch = body(&mut transaction)?;
                transaction.commit().map(|()| mismatch)
            }
        }
    }

    fn count(&self, scan: Scan) -> Result<usize> {
        let count_records = |partition| -> Result<usize> {
            Ok(self.item_log.read_committed(partition, ..)?.collect::<Result<Vec<_>>>()?.len())
        };
        Ok(match scan {
            Scan::Len => self.items.len()?,
            Scan::Snapshot => self.items.snapshot_all()?.iter().collect::<Result<Vec<_>>>()?.len(),
            Scan::Record => self.guards.record(GUARD)?.map_or(0, |record| decode(record.value())),
            Scan::Log => count_records(0)? + count_records(1)?,
            Scan::Position => self.store.position(GUARD, &self.item_log, 0)?.unwrap_or(0) as usize,
        })
    }
}
