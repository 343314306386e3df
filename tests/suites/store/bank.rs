//! A bank on a `Store`, and its audit. A transfer writes two balances to different partitions of a compacted topic,
//! and its number to the topic `journal`. The audit recomputes every balance from that topic.
//!
//! A *teller* is a producer with accounts of its own. The number of a transfer determines its accounts and its amount.

use std::sync::Arc;

use redrive::coordinator::TransactionVersion::V2;
use redrive::internals::SteppedCoordinator;
use redrive::store::{Producer, Store, StoreError, StoreOptions, Topic, TopicConfig, block_on};
use redrive::testing::ManualClock;

use super::support::{ABORT, STATE, batch, eventually, init, text};

pub(super) const TELLERS: usize = 3;
const ACCOUNTS: usize = 3;
const OPENING: [i64; ACCOUNTS] = [1000; ACCOUNTS];

/// The number of transfers of each teller.
pub(super) type Counts = [usize; TELLERS];

pub(super) struct Bank {
    pub(super) store: Store,
    clock: Arc<ManualClock>,
    accounts: Topic,
    journal: Topic,
    /// A planted bug: the debit is committed on its own.
    pub(super) splits_transfers: bool,
}

/// Applies a transfer and returns its two accounts.
fn apply(balances: &mut [i64; ACCOUNTS], number: usize) -> [usize; 2] {
    let from = number % ACCOUNTS;
    let to = (number + 1 + number / 5 % 2) % ACCOUNTS;
    let amount = 1 + number as i64 * 37 % 101;
    balances[from] -= amount;
    balances[to] += amount;
    [from, to]
}

fn balances_after(count: usize) -> [i64; ACCOUNTS] {
    let mut balances = OPENING;
    for number in 0..count {
        apply(&mut balances, number);
    }
    balances
}

impl Bank {
    pub(super) fn open(
        options: StoreOptions,
        dir: &str,
        clock: &Arc<ManualClock>,
    ) -> Result<Self, StoreError> {
        // These small limits make background work frequent, even in a short run.
        let store = options
            .clock(clock.clone())
            .set("transaction.state.log.num.partitions", 2)
            .set("transactional.id.expiration.ms", 30)
            .set("transaction.remove.expired.transaction.cleanup.interval.ms", 1)
            .set("log.flush.offset.checkpoint.interval.ms", 60)
            .set("redrive.checkpoint.min.bytes", 128)
            .set("redrive.max.open.files", 16)
            .set("redrive.journal.file.bytes", 8192)
            .set("redrive.hold.max.ms", 60_000)
            .open(dir)?;

        let compacted = |count, bytes| {
            let config = TopicConfig::partitions(count).compacted().set("segment.bytes", bytes);
            config.set("delete.retention.ms", 20).set("file.delete.delay.ms", 0)
        };
        store.topic(STATE, compacted(2, 3000))?;
        let accounts = store.topic("accounts", compacted(ACCOUNTS as i32, 1000))?;
        let journal = store.topic("journal", TopicConfig::partitions(1))?;
        Ok(Self { store, clock: clock.clone(), accounts, journal, splits_transfers: false })
    }

    /// Runs concurrent transfers, aborted forgeries and id expiration. Reports each teller's acknowledged count.
    pub(super) fn run(
        &self,
        from: Counts,
        rounds: usize,
        mut acknowledge: impl FnMut(usize, usize),
    ) -> Result<(), StoreError> {
        let producers = (0..TELLERS).map(|teller| self.store.producer(&format!("teller-{teller}")));
        let producers = producers.collect::<Result<Vec<_>, _>>()?;
        let broker = self.store.broker();

        for round in 0..rounds {
            let start = |teller| self.transfer(&producers[teller], teller, from[teller] + round);
            let commits: Vec<_> = (0..TELLERS).map(start).collect();
            let mut result = if round % 3 == 0 { self.forge(from[0] + round) } else { Ok(()) };

            // Even after an error, each commit that succeeds must be reported.
            for (teller, commit) in commits.into_iter().enumerate() {
                let committed = commit.and_then(block_on);
                if committed.is_ok() {
                    acknowledge(teller, from[teller] + round + 1);
                }
                result = result.and(committed);
            }
            result?;

            self.clock.advance(20);
            SteppedCoordinator::of(&broker).run_maintenance();
            SteppedCoordinator::of(&broker).maintain_standby();
        }
        Ok(())
    }

    fn transfer(
        &self,
        producer: &Producer,
        teller: usize,
        number: usize,
    ) -> Result<impl Future<Output = Result<(), StoreError>>, StoreError> {
        let mut balances = balances_after(number);
        let mut txn = producer.begin()?;
        for account in apply(&mut balances, number) {
            txn.send(&self.accounts, account as i32, teller.to_string(), balances[account].to_string())?;
            if self.splits_transfers {
                std::mem::replace(&mut txn, producer.begin()?).commit()?;
            }
        }

        txn.send(&self.journal, 0, teller.to_string(), number.to_string())?;
        Ok(txn.commit_async())
    }

    /// Writes a false balance and aborts, under an id that is then left to expire.
    fn forge(&self, number: usize) -> Result<(), StoreError> {
        let broker = self.store.broker();
        let id = format!("forger-{number}").into_bytes();
        let producer = init(&broker, &id)?;
        let partition = self.accounts.partition(0)?;
        block_on(async {
            broker.append(&partition, &mut batch(producer, "0", "1000000"), Some((&id, V2))).await?.await?;
            broker.end_transaction(&id, producer, ABORT, V2).await.map(drop)
        })
    }

    /// Waits until both topics have been compacted and the first forger's id has expired.
    pub(super) fn await_cleanup(&self, has_crashed: impl Fn() -> bool) {
        let broker = self.store.broker();
        let state = self.store.get_topic(STATE).expect("the topic");
        let is_compacted = |topic: &Topic| {
            let first = |partition| topic.read_committed(partition, ..).ok()?.next()?.ok();
            (0..2).filter_map(first).any(|record| record.offset() > 2)
        };

        eventually(|| {
            self.clock.advance(1);
            SteppedCoordinator::of(&broker).run_maintenance();
            let has_expired = block_on(broker.describe_transaction(b"forger-0")).is_err();
            has_crashed() || has_expired && is_compacted(&state) && is_compacted(&self.accounts)
        });
    }

    /// Checks a store that was just opened, and returns the transfers that it has.
    pub(super) fn audit(&self, acknowledged: Counts) -> Result<Counts, String> {
        let mut counts = Counts::default();
        for (teller, number) in read(&self.journal, 0)? {
            if number != counts[teller] as i64 {
                return Err(format!("journal: teller {teller} has {number} after {counts:?}"));
            }
            counts[teller] += 1;
        }

        // Each teller may have one more commit than was acknowledged.
        let is_possible =
            |teller: usize| (acknowledged[teller]..=acknowledged[teller] + 1).contains(&counts[teller]);
        if !(0..TELLERS).all(is_possible) {
            return Err(format!("lost commit: found {counts:?}, acknowledged {acknowledged:?}"));
        }

        for partition in self.store.broker().partitions() {
            if !partition.log().ongoing_transactions().is_empty() {
                return Err(format!("hanging transaction in {partition:?}"));
            }
        }

        let mut balances = [OPENING; TELLERS];
        for account in 0..ACCOUNTS as i32 {
            for (teller, balance) in read(&self.accounts, account)? {
                balances[teller][account as usize] = balance;
            }
        }
        if balances.iter().any(|balances| balances.iter().sum::<i64>() != OPENING.iter().sum::<i64>()) {
            return Err(format!("wrong total: {balances:?} after {counts:?}"));
        }
        if balances != counts.map(balances_after) {
            return Err(format!("partial transaction: {balances:?} after {counts:?}"));
        }
        Ok(counts)
    }
}

/// The teller and the value of each committed record.
fn read(topic: &Topic, partition: i32) -> Result<Vec<(usize, i64)>, String> {
    let records = topic.read_committed(partition, ..).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let records = records.map_err(|error| error.to_string())?;
    let number = |bytes| text(bytes).parse::<i64>().expect("a number");
    Ok(records.iter().map(|record| (number(record.key()) as usize, number(record.value()))).collect())
}
