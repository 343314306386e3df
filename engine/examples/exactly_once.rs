//! Processes each record once, however often it is killed: `cargo run --example exactly_once [DIRECTORY]`

use redrive::{Store, StoreError, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let temporary = tempfile::tempdir()?;
    let store = Store::open(std::env::args_os().nth(1).unwrap_or(temporary.path().into()))?;
    let words = store.topic("words", TopicConfig::partitions(2))?;
    let mut txn = store.producer("source")?.begin()?;
    for word in ["apples", "pears", "plums"] {
        txn.send(&words, words.partition_for(word), word, word)?;
    }
    txn.commit()?;
    Ok(process(&store)?)
}

pub(crate) fn process(store: &Store) -> Result<(), StoreError> {
    let input = store.topic("words", TopicConfig::partitions(2))?;
    let output = store.topic("capitals", TopicConfig::partitions(2))?;
    let producer = store.producer("capitalizer")?; // First, so that no older instance moves a position.
    for partition in 0..input.partition_count() {
        let mut next = store.position("capitalizer", &input, partition)?.unwrap_or(0);
        while next < input.offsets(partition)?.end {
            let mut txn = producer.begin()?;
            let mut records = input.read_committed(partition, next..)?;
            for record in records.by_ref().take(10) {
                let value = record?.value().unwrap_or_default().to_ascii_uppercase();
                txn.send(&output, output.partition_for(&value), &value, &value)?;
            }
            next = records.next_offset();
            txn.set_position("capitalizer", &input, partition, next)?;
            txn.commit()?; // The output and the position, or neither.
            println!("partition {partition} is processed up to offset {next}");
        }
    }
    Ok(())
}
