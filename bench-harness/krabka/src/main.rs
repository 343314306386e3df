//! Runs one workload on krabka-log and prints `[times, answer]` as JSON.

mod workload;

use std::collections::HashMap;
use std::error::Error;
use std::time::Instant;
use std::{env, fs};

use bytes::Bytes;
use krabka_compression::RecordDecompressionPolicy;
use krabka_log::{Log, LogConfig, Offset, VerbatimBatch};
use krabka_protocol::records::validate_one_v2_batch;
use krabka_units::prelude::mebibytes;

struct Krabka(Log, Bytes);

impl workload::Subject for Krabka {
    fn append(&mut self, offset: i64) {
        let header = validate_one_v2_batch(&self.1).expect("a valid batch").header;
        self.0
            .append_verbatim_at(&VerbatimBatch::from_header(header, self.1.clone()), Offset(offset))
            .expect("an append");
    }

    fn read(&self, offset: i64, bytes: u32) -> u64 {
        let read =
            self.0.read_raw(Offset(offset), self.0.log_end_offset(), krabka_units::prelude::bytes(bytes));
        workload::digest(&read.expect("a read").bytes)
    }
}

/// Maps each key to the offset of its latest value, with the borrowing decoder.
fn replay(log: &Log) -> Result<HashMap<Vec<u8>, i64>, Box<dyn Error>> {
    let mut map = HashMap::<Vec<u8>, i64>::new();
    let mut next = log.log_start_offset();
    while next < log.log_end_offset() {
        let read = log.read_raw(next, log.log_end_offset(), mebibytes(1))?;
        let mut rest = &read.bytes[..];
        while !rest.is_empty() {
            let batch = validate_one_v2_batch(rest)?;
            batch.validate_records_with(RecordDecompressionPolicy::default(), |record| {
                let key = record.key.unwrap_or_default();
                let offset = batch.header.base_offset.get() + i64::from(record.offset_delta);
                match record.value {
                    Some(_) => map.insert(key.to_vec(), offset),
                    None => map.remove(key),
                };
            })?;
            rest = &rest[batch.total_len..];
        }
        let Some(last) = read.last_offset else { break };
        next = last + 1;
    }
    Ok(map)
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [command, partitions @ ..] if command == "replay" => {
            let logs = partitions
                .iter()
                .map(|dir| Log::open(dir, LogConfig::default()))
                .collect::<Result<Vec<_>, _>>()?;
            let started = Instant::now();
            let maps = logs.iter().map(replay).collect::<Result<Vec<_>, _>>()?;
            let seconds = started.elapsed().as_secs_f64();
            let offsets = maps.iter().flat_map(HashMap::values);
            println!("[{seconds:?}, [{}, {}]]", offsets.clone().count(), offsets.sum::<i64>());
        }
        [command, dir, batch, count] if command == "log" => {
            let batch = Bytes::from(fs::read(batch)?);
            let mut log = Krabka(Log::open(dir, LogConfig::default())?, batch.clone());
            let (seconds, digest) = workload::run(&mut log, batch.len().try_into()?, count.parse()?);
            println!("[{seconds:?}, {digest}]");
        }
        _ => return Err("usage: krabka-peer replay PARTITION_DIR... | log DIR BATCH_FILE COUNT".into()),
    }
    Ok(())
}
