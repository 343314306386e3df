//! Transfers from several tasks without a lock: `cargo run --example ledger`

use redrive::{Store, Table, Topic, TopicConfig, Transaction};
use tokio::task::JoinSet;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const ACCOUNTS: [&str; 3] = ["alice", "bob", "carol"];
const OPENING: i64 = 100;

#[derive(Clone)]
struct Accounts {
    topic: Topic,
    table: Table,
}

impl Accounts {
    fn add(&self, txn: &mut Transaction, account: &str, amount: i64) -> Result<()> {
        let total = balance(txn.get(&self.table, account)?.as_deref())? + amount;
        Ok(txn.send(&self.topic, self.topic.partition_for(account), account, total.to_be_bytes())?)
    }
}

fn balance(value: Option<&[u8]>) -> Result<i64> {
    value.map_or(Ok(OPENING), |bytes| Ok(i64::from_be_bytes(bytes.try_into()?)))
}

async fn teller(store: Store, accounts: Accounts, number: usize) -> Result<()> {
    let producer = store.producer_async(&format!("teller-{number}")).await?;
    let from = ACCOUNTS[number % ACCOUNTS.len()];
    let to = ACCOUNTS[(number + 1) % ACCOUNTS.len()];
    for _ in 0..10 {
        // The closure runs again if another task has changed one of the balances.
        let transfer = |txn: &mut Transaction| {
            accounts.add(txn, from, -1)?;
            accounts.add(txn, to, 1)
        };
        producer.transact_async(transfer).await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(&dir)?;
    let topic = store.topic("accounts", TopicConfig::partitions(2).compacted())?;
    let accounts = Accounts { table: topic.table()?, topic };

    let mut tasks = JoinSet::new();
    for number in 0..8 {
        tasks.spawn(teller(store.clone(), accounts.clone(), number));
    }
    while let Some(result) = tasks.join_next().await {
        result??;
        // Other tasks are still running, but the balances of a snapshot always add up to 300.
        let snapshot = accounts.table.snapshot_all()?;
        let balances = ACCOUNTS.iter().map(|account| balance(snapshot.get(account)?.as_deref()));
        println!("{:?}", balances.collect::<Result<Vec<_>>>()?);
    }
    Ok(store.close()?)
}
