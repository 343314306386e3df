//! Random requests of plain, idempotent and transactional producers.
//!
//! [`Workload`] chooses each request, and a [`Writer`] delivers it to a store or a cluster. The settings are small
//! enough that rolls, retention, compaction and expiration all happen within seconds.

use std::collections::HashMap;

use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng, TRANSACTIONAL};

pub(crate) const PARTITIONS: i32 = 2;

const PRODUCERS: usize = 16;
/// The first producers take most steps. The others are mostly idle, so they expire.
const BUSY_PRODUCERS: usize = 4;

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

struct Topic {
    name: &'static str,
    settings: &'static [(&'static str, &'static str)],
}

const TOPICS: [Topic; 5] = [
    Topic { name: "limited-by-time", settings: &[("retention.ms", "4000")] },
    Topic {
        name: "limited-by-size",
        settings: &[("retention.bytes", "5000"), ("message.timestamp.type", "LogAppendTime")],
    },
    Topic { name: "compacted", settings: &[("cleanup.policy", "compact")] },
    Topic {
        name: "compacted-and-limited",
        settings: &[("cleanup.policy", "compact,delete"), ("retention.ms", "8000")],
    },
    // DeleteRecords shortens this topic.
    Topic { name: "trimmed", settings: &[("retention.bytes", "50000")] },
];

/// The properties that every topic has in addition to its own.
const TOPIC_SETTINGS: [(&str, &str); 5] = [
    ("segment.ms", "2000"),
    ("index.interval.bytes", "200"),
    ("file.delete.delay.ms", "300"),
    // Longer than the checkpoint interval, or Kafka could reopen a transaction whose marker is gone.
    ("delete.retention.ms", "4000"),
    ("min.cleanable.dirty.ratio", "0.1"),
];

/// A topic's name and a partition's number.
pub(crate) type Partition = (&'static str, i32);

/// A producer id and its epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Identity {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Producer {
    pub(crate) transactional_id: Option<String>,
    /// Whether it uses transaction version 2.
    pub(crate) bumps_epoch: bool,
    pub(crate) identity: Identity,
    /// Whether it has an identity, and no request has failed since it got it.
    is_ready: bool,
    is_in_transaction: bool,
    /// The next sequence number of each partition that it has written in this epoch.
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
    fn init(&mut self, producer: &Producer) -> Option<Identity>;
    fn add_partition(&mut self, producer: &Producer, partition: Partition) -> Option<()>;
    /// Returns the base offset.
    fn produce(&mut self, producer: &Producer, partition: Partition, batch: Vec<u8>) -> Option<i64>;
    /// Returns the identity for the next transaction, which only a producer that bumps its epoch uses.
    fn end(&mut self, producer: &Producer, commits: bool) -> Option<Identity>;
    fn delete_records(&mut self, partition: Partition, below: i64) -> Option<()>;
}

pub(crate) struct Workload {
    pub(crate) rng: Rng,
    producers: Vec<Producer>,
}

impl Workload {
    pub(crate) fn new(seed: u64, writer: &mut dyn Writer) -> Self {
        let segment_bytes = [(writer.segment_bytes_property(), "1500")];
        for topic in TOPICS {
            let settings = [topic.settings, &TOPIC_SETTINGS, &segment_bytes].concat();
            writer.create_topic(topic.name, &settings).expect("a topic");
        }

        // Three of four producers are transactional.
        let producer = |number: usize| Producer {
            transactional_id: (number % 4 != 3).then(|| format!("soak-{number}")),
            bumps_epoch: number.is_multiple_of(2),
            ..Producer::default()
        };
        Self { rng: Rng::new(seed), producers: (0..PRODUCERS).map(producer).collect() }
    }

    /// Takes one step of one producer. After a failure, the producer starts again like a new process.
    pub(crate) fn step(&mut self, writer: &mut dyn Writer) {
        let rng = &mut self.rng;
        let candidates = if rng.once_in(4) { PRODUCERS } else { BUSY_PRODUCERS };
        let producer = &mut self.producers[rng.below(candidates as u64) as usize];
        producer.is_ready = end_or_write(producer, writer, rng).is_some();
    }
}

/// Ends the producer's transaction or writes a batch, sometimes after a restart of the producer.
fn end_or_write(producer: &mut Producer, writer: &mut dyn Writer, rng: &mut Rng) -> Option<()> {
    if !producer.is_ready || rng.once_in(60) {
        producer.identity = writer.init(producer)?;
        producer.is_in_transaction = false;
        producer.sequences.clear();
    }

    if producer.is_in_transaction && rng.once_in(3) {
        let commits = !rng.once_in(3);
        let next = writer.end(producer, commits)?;
        producer.is_in_transaction = false;
        if producer.bumps_epoch {
            producer.identity = next;
            producer.sequences.clear();
        }
        return Some(());
    }

    write_batch(producer, writer, rng)
}

/// A batch with few distinct keys and some tombstones, so that compaction has work.
fn random_batch(record_count: i32, base_timestamp: i64, rng: &mut Rng) -> BatchSpec {
    let record = |offset_delta| {
        let value = (!rng.once_in(8)).then(|| vec![b'v'; rng.below(120) as usize]);
        let timestamp_delta = rng.below(5) as i64;
        let key = vec![rng.below(12) as u8];
        RecordSpec { timestamp_delta, ..RecordSpec::new(offset_delta, key, value) }
    };
    let records = (0..record_count).map(record).collect();
    let codec = if rng.once_in(6) { Codec::Gzip } else { Codec::None };
    BatchSpec { records, codec, base_timestamp, ..BatchSpec::default() }
}

fn write_batch(producer: &mut Producer, writer: &mut dyn Writer, rng: &mut Rng) -> Option<()> {
    let topic = rng.pick(&TOPICS).name;
    let partition = (topic, rng.below(PARTITIONS as u64) as i32);
    // The size cycles from one to three records as the producer reaches new partitions.
    let record_count = 1 + producer.sequences.len() as i32 % 3;
    let mut batch = random_batch(record_count, writer.now_ms(), rng);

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

    // A producer without a transactional id sends a third of its batches as a plain producer.
    let is_idempotent = producer.transactional_id.is_some() || !rng.once_in(3);
    if is_idempotent {
        let sequence = producer.sequences.entry(partition).or_default();
        batch.producer_id = producer.identity.id;
        batch.producer_epoch = producer.identity.epoch;
        batch.base_sequence = *sequence;
        *sequence += batch.records.len() as i32;
    }

    let offset = writer.produce(producer, partition, batch.encode())?;
    if topic == "trimmed" && rng.once_in(15) {
        writer.delete_records(partition, (offset - rng.below(40) as i64).max(0));
    }
    Some(())
}
