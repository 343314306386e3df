//! Compares the [sides](crate::scenarios::sides) on markers that end open transactions, in another order than they
//! began. Times are per marker.
//!
//! Each round opens transactions on the same logs, with one batch in each of their partitions, and times their markers.
//! As under transaction version 2, a marker has the next producer epoch, which is that of the next round.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use redrive::Logs;
use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord, TransactionMarker};
use redrive::log::{LeaderRequest, Log, LogConfig, MarkerRequest};
use redrive::log_dir::{EndedTransaction, LedLog, end_transactions};
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::floors::{PlainFile, push_batch};
use crate::logs::{self, LEADER_EPOCH, NOW_MS};
use crate::scenarios::sides::{Comparison, Sample, Side, Sides, digest_of_files};
use crate::suite::{Bench, Outcome};

const TOPIC: &str = "ended";
/// The partitions of a transaction, if there are several logs.
const WIDTH: usize = 10;

#[derive(Clone, Copy)]
struct Endings {
    partitions: usize,
    transactions: usize,
    /// The markers in one call of `append_markers`. Kafka has no such call. Several partitions get all their markers
    /// from one call of `end_transactions`.
    per_call: usize,
    /// Whether every tenth producer aborts. This needs a single partition.
    has_aborts: bool,
}

const SINGLE: Endings = Endings { partitions: 1, transactions: 10_000, per_call: 1, has_aborts: false };
const BULK: Endings = Endings { per_call: 64, has_aborts: true, ..SINGLE };
/// One marker in each partition.
const FAILOVER: Endings = Endings { partitions: 1000, transactions: 1000 / WIDTH, ..SINGLE };

const CASES: [(Endings, Comparison); 4] = [
    (SINGLE, Comparison::named("1 per call")),
    (BULK, Comparison::named("64 per call")),
    (
        Endings { transactions: 100_000, ..BULK },
        Comparison::named("64 per call, 100,000 open").target(Side::Floor, 3.3, 1.5),
    ),
    (FAILOVER, Comparison::named("1,000 partitions")),
];

pub(super) fn measure(b: &mut Bench) -> Outcome {
    // Two sides keep several descriptors for each partition.
    logs::raise_descriptor_limit()?;
    let divisor = b.size(50, 1, 1);

    let mut sides = Sides::new(b)?;
    for (endings, comparison) in CASES {
        let endings = endings.divided_by(divisor);
        let (_root, logs) = endings.open_logs(&sides.clear(Side::Redrive)?)?;
        let mut floor = MarkerFloor::create(endings, &sides.clear(Side::Floor)?)?;

        sides.compare(b, &comparison, |sides, side, round| {
            let sample = match side {
                Side::Redrive => endings.with_redrive(&logs, round)?,
                Side::Kafka => endings.with_kafka(sides, round)?,
                Side::Floor => floor.run(round)?,
            };
            // The files grow with each round, so only the first two compare them.
            let answer = (round < 2).then(|| digest_of_files(&sides.dir(side))).transpose()?;
            Ok(Sample { answer, ..sample.per((endings.transactions * endings.width()) as f64) })
        })?;
    }
    Ok(())
}

impl Endings {
    fn divided_by(self, divisor: usize) -> Self {
        Self {
            partitions: self.partitions.div_ceil(divisor),
            transactions: self.transactions / divisor,
            ..self
        }
    }

    fn width(&self) -> usize {
        self.partitions.min(WIDTH)
    }

    fn partitions_of(&self, producer: usize) -> impl Iterator<Item = usize> {
        (producer * self.width()..(producer + 1) * self.width()).map(|number| number % self.partitions)
    }

    /// Returns the markers of a round. Multiplying by a prime scatters their producers.
    fn markers(&self, round: u32) -> Vec<TransactionMarker> {
        let marker = |number: usize| {
            let producer = number * 7919 % self.transactions;
            let committed = !(self.has_aborts && producer.is_multiple_of(10));
            let end = EndTransactionMarker { committed, coordinator_epoch: 0 };
            TransactionMarker {
                producer_id: ProducerId(producer as i64),
                producer_epoch: round as i16 + 1,
                end,
            }
        };
        (0..self.transactions).map(marker).collect()
    }

    /// Returns the open directory, and its logs by partition number.
    fn open_logs(&self, dir: &Path) -> Outcome<(Logs, Vec<Arc<Log>>)> {
        let root = Logs::open(dir, logs::options(LogConfig::default()))?;
        let logs =
            (0..self.partitions as i32).map(|number| root.log(TOPIC, number)).collect::<Result<_, _>>()?;
        Ok((root, logs))
    }

    fn with_redrive(&self, logs: &[Arc<Log>], round: u32) -> Outcome<Sample> {
        for producer in 0..self.transactions {
            for partition in self.partitions_of(producer) {
                let mut batch = data_batch(producer, round)?;
                let appended = logs[partition]
                    .append_as_leader(&mut batch, &LeaderRequest::new(LEADER_EPOCH, NOW_MS))?;
                appended.ok_or("no whole batch")?.ticket.wait()?;
            }
        }

        let transaction_version = 2;
        let markers = self.markers(round);
        let requests =
            Vec::from_iter(markers.iter().map(|&marker| MarkerRequest { marker, transaction_version }));
        let ended = Vec::from_iter(markers.iter().map(|&marker| {
            let partitions = self.partitions_of(marker.producer_id.0 as usize);
            let partitions = partitions.map(|number| logs[number].topic_partition().clone()).collect();
            EndedTransaction { marker, transaction_version, partitions }
        }));
        let lead = |at: &TopicPartition| {
            Ok(LedLog { log: Arc::clone(&logs[at.partition as usize]), leader_epoch: LEADER_EPOCH })
        };

        let sample = Sample::of(|| {
            if let [log] = logs {
                for call in requests.chunks(self.per_call) {
                    assert!(
                        log.append_markers(call, LEADER_EPOCH, NOW_MS)?.results.iter().all(Result::is_ok)
                    );
                }
            } else {
                for result in end_transactions(&ended, NOW_MS, lead, |_, _| {}) {
                    assert!(result.partitions.iter().all(Result::is_ok));
                    result.ticket.wait()?;
                }
            }
            Ok(0)
        })?;

        for log in logs {
            log.update_high_watermark(log.log_end_offset())?;
        }
        Ok(sample)
    }

    fn with_kafka(&self, sides: &mut Sides, round: u32) -> Outcome<Sample> {
        if round == 0 {
            sides.clear(Side::Kafka)?;
        }
        let Self { partitions, transactions, has_aborts, .. } = self;
        sides.ask(&format!("end {partitions} {transactions} {has_aborts} {round} {LEADER_EPOCH}"))
    }
}

fn partition_name(number: usize) -> String {
    format!("{TOPIC}-{number}")
}

fn data_batch(producer: usize, round: u32) -> Outcome<Vec<u8>> {
    let mut builder = BatchBuilder::new(Offset(0));
    builder.producer(ProducerId(producer as i64), round as i16, 0).transactional().leader_epoch(LEADER_EPOCH);
    builder.push(&NewRecord { timestamp: NOW_MS, value: Some(&[0; 130]), ..NewRecord::default() })?;
    Ok(builder.build()?)
}

/// Writes the same files as a log, with the same number of writes. It keeps no producer state: the entries of the
/// transaction index are worked out before the clock starts.
struct MarkerFloor {
    endings: Endings,
    partitions: Vec<FloorPartition>,
    transaction_index: PlainFile,
}

struct FloorPartition {
    segment: PlainFile,
    next_offset: i64,
}

impl MarkerFloor {
    fn create(endings: Endings, dir: &Path) -> Outcome<Self> {
        let mut partitions = Vec::new();
        for number in 0..endings.partitions {
            let dir = dir.join(partition_name(number));
            fs::create_dir(&dir)?;
            partitions
                .push(FloorPartition { segment: PlainFile::create(&dir.join("0.log"))?, next_offset: 0 });
        }
        Ok(Self { endings, partitions, transaction_index: PlainFile::create(&dir.join("0.txnindex"))? })
    }

    fn run(&mut self, round: u32) -> Outcome<Sample> {
        let endings = self.endings;
        let markers = endings.markers(round);
        let index_entries = index_entries(&markers, self.partitions[0].next_offset);
        let mut bytes = Vec::new();

        let data = data_batch(0, round)?;
        for producer in 0..endings.transactions {
            for number in endings.partitions_of(producer) {
                self.partitions[number].append([(&data[..], producer as i64)], &mut bytes)?;
            }
        }

        let template = |committed| logs::marker_batch(Offset(0), ProducerId(0), round as i16 + 1, committed);
        let templates = [template(false)?, template(true)?];
        let batch_of = |marker: &TransactionMarker| {
            (&templates[usize::from(marker.end.committed)][..], marker.producer_id.0)
        };

        Sample::of(|| {
            let mut entries = &index_entries[..];
            for call in markers.chunks(endings.per_call) {
                for number in endings.partitions_of(call[0].producer_id.0 as usize) {
                    self.partitions[number].append(call.iter().map(batch_of), &mut bytes)?;
                }
                let aborts = call.iter().filter(|marker| !marker.end.committed).count();
                let own = entries.split_off(..aborts).ok_or("too few index entries")?;
                self.transaction_index.append(own.as_flattened())?;
            }
            Ok(0)
        })
    }
}

impl FloorPartition {
    /// Appends copies of batches for these producers, with one write.
    fn append<'a>(
        &mut self,
        batches: impl IntoIterator<Item = (&'a [u8], i64)>,
        buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        buffer.clear();
        for (template, producer_id) in batches {
            push_batch(buffer, template, self.next_offset, producer_id);
            self.next_offset += 1;
        }
        self.segment.append(buffer)
    }
}

/// Returns the transaction index's entry for each abort, if producer 0 has written at `start`, and the others after it.
fn index_entries(markers: &[TransactionMarker], start: i64) -> Vec<[u8; 34]> {
    let markers_start = start + markers.len() as i64;
    let mut open = BTreeSet::from_iter(start..markers_start);
    let mut entries = Vec::new();
    for (marker, last_offset) in markers.iter().zip(markers_start..) {
        let first_offset = start + marker.producer_id.0;
        open.remove(&first_offset);
        if !marker.end.committed {
            let last_stable_offset = open.first().copied().unwrap_or(last_offset + 1);
            let fields = [marker.producer_id.0, first_offset, last_offset, last_stable_offset];
            // The entry starts with its version, which is 0.
            let mut entry = [0; 34];
            entry[2..].copy_from_slice(fields.map(i64::to_be_bytes).as_flattened());
            entries.push(entry);
        }
    }
    entries
}
