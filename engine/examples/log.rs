//! Uses all five parts on one directory, new or not: `cargo run --example log [DIRECTORY]`

use std::{error::Error, path::Path};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::log::{CleanupPolicy, LogConfig, MarkerRequest};
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, TransactionMetadata};
use redrive::{Clock, Isolation, Logs, Offset, ProducerId, SystemClock};

const LEADER_EPOCH: i32 = 0;
const PRODUCER: ProducerId = ProducerId(7);

fn main() -> Result<(), Box<dyn Error>> {
    let temporary = tempfile::tempdir()?;
    let path = std::env::args_os().nth(1).unwrap_or(temporary.path().into());
    println!("committed values: {:?}", run(path.as_ref())?);
    Ok(())
}

/// Commits one value and aborts another. Returns the values that a consumer sees before the cleaner has run.
pub(crate) fn run(path: &Path) -> Result<Vec<String>, Box<dyn Error>> {
    let now_ms = SystemClock.now_ms();
    let logs =
        Logs::open(path, LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() })?;
    let states = logs.log(TRANSACTION_STATE_TOPIC, 0)?;
    let stock = logs.log("stock", 0)?;

    // Replay the coordinator's state, and give the producer its next epoch. A real coordinator also records each step
    // of a transaction.
    let epoch = match logs.replay()?.get("billing")? {
        Some(entry) => entry.metadata()?.producer_epoch + 1,
        None => 0,
    };
    states.append_state(
        "billing",
        &TransactionMetadata::empty(PRODUCER, epoch, now_ms),
        LEADER_EPOCH,
        now_ms,
    )?;
    states.sync_and_publish()?;

    let end_transaction = |committed| -> Result<(), Box<dyn Error>> {
        let markers = [MarkerRequest::new(PRODUCER, epoch, committed)];
        stock.append_markers(&markers, LEADER_EPOCH, now_ms)?;
        Ok(())
    };
    if !stock.ongoing_transactions().is_empty() {
        end_transaction(false)?; // A crash has left it open.
    }

    // Append two transactions. With replicas, you would raise the high watermark only once they have the records.
    for (sequence, committed) in [(0, true), (1, false)] {
        let value = format!("epoch {epoch}, sequence {sequence}");
        let record = NewRecord {
            timestamp: now_ms,
            key: Some(b"apples"),
            value: Some(value.as_bytes()),
            headers: &[],
        };
        let mut batch = BatchBuilder::new(Offset(0));
        batch.producer(PRODUCER, epoch, sequence).transactional().push(&record)?;
        stock.append_batch(&batch, LEADER_EPOCH, now_ms)?;
        end_transaction(committed)?;
    }
    stock.sync_and_publish()?;

    // The records point into the mapped segments. The reader skips the markers and the aborted records.
    let mut values = Vec::new();
    let mut records = stock.records(stock.log_start_offset(), Isolation::ReadCommitted);
    while let Some(record) = records.next()? {
        values.push(String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned());
    }

    // The background cleaner would wait for far more dead data than this.
    logs.compact(&stock)?;
    logs.close()?;
    Ok(values)
}
