//! Random requests of plain, idempotent and transactional producers.

use std::collections::HashMap;

use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng, TRANSACTIONAL};

pub(crate) const PARTITIONS: i32 = 2;

/// Broker properties that all writers understand.
pub(crate) const SETTINGS: [(&str, &str); 9] = [
    ("transaction.state.log.num.partitions", "2"),
    ("producer.id.expiration.ms", "700"),
    ("transactional.id.expiration.ms", "6000"),
    ("transaction.abort.timed.out.transaction.cleanup.interval.ms", "500"),
    ("transaction.remove.expired.transaction.cleanup.interval.ms", "500"),
    ("log.index.size.max.bytes", "4096"),
    ("log.cleaner.dedupe.buffer.size", "2097152"),
    ("log.retention.check.interval.ms", "300"),
    ("log.flush.offset.checkpoint.interval.ms", "1500"),
];

const TOPICS: [(&str, &[(&str, &str)]); 5] = [
    ("limited-by-time", &[("retention.ms", "4000")]),
    ("limited-by-size", &[("retention.bytes", "5000"), ("message.timestamp.type", "LogAppendTime")]),
    ("compacted", &[("cleanup.policy", "compact")]),
    ("compacted-and-limited", &[("cleanup.policy", "compact,delete"), ("retention.ms", "8000")]),
    // Shortened by DeleteRecords.
    ("trimmed", &[("retention.bytes", "50000")]),
];
const TOPIC_SETTINGS: [(&str, &str); 5] = [
    ("segment.ms", "2000"),
    ("index.interval.bytes", "200"),
    ("file.delete.delay.ms", "300"),
    // Longer than the checkpoint interval, or Kafka could reopen a transaction whose marker is gone.
    ("delete.retention.ms", "4000"),
    ("min.cleanable.dirty.ratio", "0.1"),
];

pub(crate) type Partition = (&'static str, i32);

#[derive(Clone, Debug, Default)]
pub(crate) struct Producer {
    pub(crate) transactional_id: Option<String>,
    /// Whether it uses transaction version 2.
    pub(crate) bumps_epoch: bool,
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    is_ready: bool,
    is_in_transaction: bool,
    sequences: HashMap<Partition, i32>,
}

/// A writer of log directories. A request returns `None` if it failed or its outcome is unknown.
pub(crate) trait Writer {
    /// The topic property that accepts a tiny segment size.
    fn segment_bytes_property(&self) -> &'static str {
        "segment.bytes"
    }
    fn now_ms(&self) -> i64;
    fn create_topic(&mut self, name: &str, properties: &[(&str, &str)]) -> Option<()>;
    /// Returns the producer id and epoch, as does `end`.
    fn init(&mut self, producer: &Producer) -> Option<(i64, i16)>;
    fn add_partition(&mut self, producer: &Producer, partition: Partition) -> Option<()>;
    /// Returns the base offset.
    fn produce(&mut self, producer: &Producer, partition: Partition, batch: Vec<u8>) -> Option<i64>;
    fn end(&mut self, producer: &Producer, commits: bool) -> Option<(i64, i16)>;
    fn delete_records(&mut self, partition: Partition, below: i64) -> Option<()>;
}

pub(crate) struct Workload {
    pub(crate) rng: Rng,
    producers: Vec<Producer>,
}

impl Workload {
    pub(crate) fn new(seed: u64, writer: &mut dyn Writer) -> Self {
        let segment_bytes = [(writer.segment_bytes_property(), "1500")];
        for (name, own) in TOPICS {
            writer.create_topic(name, &[own, &TOPIC_SETTINGS, &segment_bytes].concat()).expect("a topic");
        }
        let producer = |number: usize| Producer {
            transactional_id: (number % 4 != 3).then(|| format!("soak-{number}")),
            bumps_epoch: number.is_multiple_of(2),
            ..Producer::default()
        };
        Self { rng: Rng::new(seed), producers: (0..16).map(producer).collect() }
    }

    /// Takes one step of one producer. After a failure, the producer starts again like a new process.
    pub(crate) fn step(&mut self, writer: &mut dyn Writer) {
        let rng = &mut self.rng;
        // The last producers are mostly idle, so they expire.
        let busy = if rng.once_in(4) { self.producers.len() } else { 4 };
        let producer = &mut self.producers[rng.below(busy as u64) as usize];
        producer.is_ready = step(producer, writer, rng).is_some();
    }
}

fn step(producer: &mut Producer, writer: &mut dyn Writer, rng: &mut Rng) -> Option<()> {
    if !producer.is_ready || rng.once_in(60) {
        (producer.id, producer.epoch) = writer.init(producer)?;
        producer.is_in_transaction = false;
        producer.sequences.clear();
    }
    if producer.is_in_transaction && rng.once_in(3) {
        let next = writer.end(producer, !rng.once_in(3))?;
        producer.is_in_transaction = false;
        if producer.bumps_epoch {
            (producer.id, producer.epoch) = next;
            producer.sequences.clear();
        }
        return Some(());
    }
    let partition = (rng.pick(&TOPICS).0, rng.below(PARTITIONS as u64) as i32);
    let record = |delta| {
        let value = (!rng.once_in(8)).then(|| vec![b'v'; rng.below(120) as usize]);
        RecordSpec {
            timestamp_delta: rng.below(5) as i64,
            ..RecordSpec::new(delta, vec![rng.below(12) as u8], value)
        }
    };
    let records: Vec<_> = (0..1 + producer.sequences.len() as i32 % 3).map(record).collect();
    let codec = if rng.once_in(6) { Codec::Gzip } else { Codec::None };
    let mut batch = BatchSpec { records, codec, base_timestamp: writer.now_ms(), ..BatchSpec::default() };
    if producer.transactional_id.is_some() {
        batch.attributes = TRANSACTIONAL;
        producer.is_in_transaction = true;
        if !producer.bumps_epoch {
            writer.add_partition(producer, partition)?;
            // The partition gets a marker without records.
            if rng.once_in(8) {
                return Some(());
            }
        }
    }
    if producer.transactional_id.is_some() || !rng.once_in(3) {
        let sequence = producer.sequences.entry(partition).or_default();
        (batch.producer_id, batch.producer_epoch, batch.base_sequence) =
            (producer.id, producer.epoch, *sequence);
        *sequence += batch.records.len() as i32;
    }
    let offset = writer.produce(producer, partition, batch.encode())?;
    if partition.0 == "trimmed" && rng.once_in(15) {
        writer.delete_records(partition, (offset - rng.below(40) as i64).max(0));
    }
    Some(())
}
