//! Commits from several tasks while another follows the topic: `cargo run --example tokio`

use redrive::{Store, StoreError, Topic, TopicConfig};
use tokio::task::JoinSet;

const TILLS: usize = 3;
const SALES: usize = 4;

async fn sell(store: Store, sales: Topic, till: String) -> Result<(), StoreError> {
    let producer = store.producer_async(&till).await?;
    for sale in 0..SALES {
        let mut txn = producer.begin()?;
        txn.send(&sales, 0, &till, format!("sale {sale}"))?;
        txn.commit_async().await?;
    }
    Ok(())
}

async fn follow(sales: Topic) -> Result<(), StoreError> {
    let mut next = 0;
    let mut seen = 0;
    while seen < TILLS * SALES {
        sales.wait_async(0, next).await?;
        for record in sales.read_committed(0, next..)? {
            let record = record?;
            println!("{record:?}");
            next = record.offset() + 1;
            seen += 1;
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // `open`, `topic` and `close` are blocking calls. On a busy runtime, call them in `spawn_blocking`.
    let dir = tempfile::tempdir()?;
    let store = Store::open(&dir)?;
    let sales = store.topic("sales", TopicConfig::partitions(1))?;

    let mut tasks = JoinSet::new();
    tasks.spawn(follow(sales.clone()));
    for till in 0..TILLS {
        tasks.spawn(sell(store.clone(), sales.clone(), format!("till-{till}")));
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(store.close()?)
}
