//! The logs that the sides append and fetch, and the digest of the records that they read.

use std::path::{Path, PathBuf};

use redrive::batch::{BatchBuilder, Compression, EndTransactionMarker, TransactionMarker};
use redrive::log::{Fetch, LeaderRequest, Log, MarkerRequest};
use redrive::types::{Offset, ProducerId};

use crate::logs::{self, LEADER_EPOCH, NOW_MS};
use crate::scenarios::table_logs::scramble;
use crate::suite::{Bench, Outcome};

/// A log of one segment, which producers write in random order.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    /// Batches of data, except in a smoke run.
    pub(crate) batches: u64,
    pub(crate) batch_records: u64,
    pub(crate) compression: Compression,
    pub(crate) producers: u64,
    /// Batches of a transaction, or `None` for idempotent producers.
    pub(crate) transaction_batches: Option<u64>,
    pub(crate) aborted_percent: u64,
    /// Whether one more producer has a transaction that spans the whole log, and aborts.
    pub(crate) has_long_transaction: bool,
}

impl Shape {
    /// The name of the partition directory.
    pub(crate) const LOG: &str = "input-0";

    /// 10 MB in batches of about 200 bytes.
    pub(crate) const SMALL_BATCHES: Self = Self {
        batches: 50_000,
        batch_records: 1,
        compression: Compression::None,
        producers: 20,
        transaction_batches: None,
        aborted_percent: 0,
        has_long_transaction: false,
    };

    /// 10 MB in batches of about 16 kB.
    pub(crate) const LARGE_BATCHES: Self = Self { batches: 625, batch_records: 116, ..Self::SMALL_BATCHES };

    /// Returns ten times as many batches, in transactions of ten.
    pub(crate) const fn in_transactions(self, aborted_percent: u64) -> Self {
        Self { batches: 10 * self.batches, transaction_batches: Some(10), aborted_percent, ..self }
    }

    /// Writes the log into the log directory `dir`, with one append for each batch as on a leader. Returns the path of
    /// its segment.
    pub(crate) fn write(&self, b: &Bench, dir: &Path) -> Outcome<PathBuf> {
        let log = logs::open_log(dir, Self::LOG);
        let long_producer = self.producers;
        let mut batches_sent = vec![0; self.producers as usize + 1];
        let is_committed = |number: u64| scramble(!number) % 100 >= self.aborted_percent;

        for number in 0..b.size((self.batches / 1000).max(30), self.batches, self.batches) {
            let is_long = self.has_long_transaction && number == 0;
            let producer = if is_long { long_producer } else { scramble(number) % self.producers };
            let sent = &mut batches_sent[producer as usize];
            let mut batch = self.batch(number, producer, *sent)?;
            log.append_as_leader(&mut batch, &LeaderRequest::new(LEADER_EPOCH, NOW_MS))?;

            *sent += 1;
            if !is_long && self.transaction_batches.is_some_and(|batches| sent.is_multiple_of(batches)) {
                end_transaction(&log, producer, is_committed(number))?;
            }
        }

        // The oldest transaction ends last.
        for open in log.ongoing_transactions().iter().rev() {
            let producer = open.producer_id.0 as u64;
            end_transaction(&log, producer, producer != long_producer && is_committed(producer))?;
        }
        log.close()?;
        Ok(logs::files(dir, "log")?.remove(0))
    }

    fn batch(&self, number: u64, producer: u64, batches_sent: u64) -> Outcome<Vec<u8>> {
        let sequence = (batches_sent * self.batch_records) as i32;
        let mut builder = BatchBuilder::new(Offset(0));
        builder.compression(self.compression).producer(ProducerId(producer as i64), 0, sequence);
        if self.transaction_batches.is_some() {
            builder.transactional();
        }

        for record in number * self.batch_records..(number + 1) * self.batch_records {
            let (key, value) = key_and_value(scramble(record) % 1_000_000, record);
            let timestamp = NOW_MS + (record / 100) as i64;
            builder.push(&logs::record(timestamp, &key, &value))?;
        }
        Ok(builder.build()?)
    }
}

fn end_transaction(log: &Log, producer: u64, committed: bool) -> Outcome {
    let end = EndTransactionMarker { committed, coordinator_epoch: 0 };
    let marker = TransactionMarker { producer_id: ProducerId(producer as i64), producer_epoch: 0, end };
    // Under transaction version 1, the producer keeps its epoch.
    let request = MarkerRequest { marker, transaction_version: 1 };
    log.append_markers(&[request], LEADER_EPOCH, NOW_MS)?.results.remove(0)?;
    Ok(())
}

/// Returns a key of 12 bytes, and 120 bytes of JSON that differ for each `number`.
pub(crate) fn key_and_value(user: u64, number: u64) -> (Vec<u8>, Vec<u8>) {
    let key = format!("user-{user:07}");
    let random = scramble(!number);
    let cents = random % 10_000;
    let state = ["new", "paid", "shipped", "returned"][(random >> 62) as usize];
    let json = format!(r#"{{"order":"{random:016x}","user":"{key}","cents":{cents},"state":"{state}"}}"#);
    (key.into_bytes(), format!("{json:120}").into_bytes())
}

/// Summarises a record cheaply enough for a timed loop. The digests of several records are added up.
#[inline(always)]
pub(crate) fn digest(offset: i64, key: &[u8], value: &[u8]) -> i64 {
    // This byte is a digit of the order.
    offset + key.len() as i64 + value.get(10).map_or(0, |byte| i64::from(*byte))
}

/// Reads up to `records_max` records of a fetch. Returns their digest, and the offset of the next fetch.
#[inline]
pub(crate) fn digest_of_fetch(fetch: &Fetch, records_max: usize) -> Outcome<(i64, Offset)> {
    let mut records = fetch.records();
    let mut sum = 0;
    for _ in 0..records_max {
        let Some(record) = records.next()? else { break };
        sum += digest(record.offset.0, record.key.unwrap_or_default(), record.value.unwrap_or_default());
    }
    Ok((sum, records.next_offset()))
}
