//! Transfers from several tasks without a lock: `cargo run --example ledger`

use redrive::{Store, Table, TopicConfig, Transaction};
use tokio::task::JoinSet;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const ACCOUNTS: [&str; 3] = ["alice", "bob", "carol"];
const OPENING_BALANCE: i64 = 100;

fn add(txn: &mut Transaction, accounts: &Table, account: &str, amount: i64) -> Result<()> {
    let total = balance(txn.get(accounts, account)?.as_deref())? + amount;
    Ok(txn.put(accounts, account, total.to_be_bytes())?)
}

fn balance(value: Option<&[u8]>) -> Result<i64> {
    match value {
        Some(bytes) => Ok(i64::from_be_bytes(bytes.try_into()?)),
        None => Ok(OPENING_BALANCE),
    }
}

async fn teller(store: Store, accounts: Table, number: usize) -> Result<()> {
    let producer = store.producer_async(&format!("teller-{number}")).await?;
    let from = ACCOUNTS[number % ACCOUNTS.len()];
    let to = ACCOUNTS[(number + 1) % ACCOUNTS.len()];
    for _ in 0..10 {
        // The closure runs again if another task has changed one of the balances.
        let transfer = |txn: &mut Transaction| {
            add(txn, &accounts, from, -1)?;
            add(txn, &accounts, to, 1)
        };
        producer.transact_async(transfer).await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(&dir)?;
    let accounts = store.topic("accounts", TopicConfig::partitions(2).compacted())?.table()?;

    let mut tasks = JoinSet::new();
    for number in 0..8 {
        tasks.spawn(teller(store.clone(), accounts.clone(), number));
    }
    while let Some(result) = tasks.join_next().await {
        result??;
        // Other tasks are still running, but the balances of a snapshot always add up to 300.
        let snapshot = accounts.snapshot_all()?;
        let balances = ACCOUNTS.iter().map(|account| balance(snapshot.get(account)?.as_deref()));
        println!("{:?}", balances.collect::<Result<Vec<_>>>()?);
    }
    Ok(store.close()?)
}
