//! Times durable commits through `Store`, against redb, fjall and raft-engine. Those three are the *peers*, which only
//! a build with the `peers` feature has.
//!
//! The functions get the benchmark's context as `b`. `b.size` picks a value for a smoke, default or full run.
//! `b.rounds_within(0)` gives just enough rounds for a confidence interval.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use redrive::store::{Producer, Topic};
use redrive::{Store, TopicConfig};

use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "commits",
    "Durable commits against redb, fjall and raft-engine",
    "Wall time per durable commit of 100-byte records with ascending 16-byte keys, with one thread per producer and \
     default options. A partition is a table in redb and a keyspace in fjall, which commits a write batch with \
     `PersistMode::SyncData`. In raft-engine, each producer appends entries to a Raft group of its own for each \
     partition, in recycled 16 MiB files. By default it compresses a batch of 8 KiB or more, and these values are \
     all the same, so it also runs uncompressed. Each round starts every engine in turn on an empty directory, and reads all \
     records back.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([3, 5], [2, 2]);

const VALUE: [u8; 100] = [7; 100];

/// The shape of each commit, and the number of threads that commit.
#[derive(Clone, Copy)]
struct CommitShape {
    producers: usize,
    partitions: usize,
    /// The number of records that a commit adds to each partition.
    records: u64,
}

/// A storage engine under test. It has one partition, table or keyspace for each partition of the `CommitShape`.
trait Subject: Sized + Sync {
    fn open(dir: &Path, shape: CommitShape) -> Outcome<Self>;
    /// Durably and atomically adds the keys to every partition.
    fn commit(&self, producer: usize, keys: &[[u8; 16]]) -> Outcome;
    /// Counts the records of all partitions.
    fn count(&self) -> Outcome<u64>;
}

/// Returns one engine's seconds per commit.
type Measure = fn(&Bench, CommitShape) -> Outcome<f64>;

#[cfg(feature = "peers")]
const PEERS: &[(&str, Measure)] = &[
    ("redb", measure::<peers::Redb>),
    ("fjall", measure::<peers::Fjall>),
    ("raft-engine", measure::<peers::RaftEngine<true>>),
    ("uncompressed raft-engine", measure::<peers::RaftEngine<false>>),
];
#[cfg(not(feature = "peers"))]
const PEERS: &[(&str, Measure)] = &[];

fn run(b: &mut Bench) -> Outcome {
    if PEERS.is_empty() {
        b.skip("redb, fjall and raft-engine", "build with --features peers");
    }
    let one = |records| CommitShape { producers: 1, partitions: 1, records };
    // Each pair is the required ratio and the goal against redb, and then against fjall. A lower ratio is better.
    // raft-engine has no target, because it writes one log and compresses the equal values.
    for (name, shape, targets) in [
        ("1 record", one(1), [(1.0, 0.3), (2.0, 0.9)]),
        ("100 records", one(100), [(1.0, 0.3), (2.0, 0.7)]),
        ("10,000 records", one(10_000), [(0.38, 0.2), (0.47, 0.3)]),
        (
            "64 producers, 2 partitions",
            CommitShape { producers: 64, partitions: 2, records: 1 },
            [(1.0, 0.1), (1.0, 0.3)],
        ),
    ] {
        let mut cases = vec![(name.to_owned(), measure::<RedriveCommitter> as Measure)];
        for (index, (peer, measure)) in PEERS.iter().enumerate() {
            let case = format!("{peer}, {name}");
            let ratio = b.cost(name, &case);
            if let Some(&(required, goal)) = targets.get(index) {
                ratio.required(required).goal(goal);
            }
            cases.push((case, *measure));
        }

        for round in b.rounds_within(0) {
            for (case, measure) in alternating(round, &cases) {
                let seconds = measure(b, shape)?;
                b.record(case, Unit::Seconds, seconds);
            }
        }
    }

    for round in b.rounds_within(0) {
        for (name, partitions) in alternating(round, [("50 partitions", 50), ("1 partition", 1)]) {
            let seconds = measure::<RedriveCommitter>(b, CommitShape { partitions, ..one(1) })?;
            b.record(name, Unit::Seconds, seconds);
        }
    }
    b.cost("50 partitions", "1 partition").required(5.0).goal(2.0);
    Ok(())
}

/// Returns the seconds per commit. A shorter run comes first, so that creating files is not counted.
fn measure<S: Subject>(b: &Bench, shape: CommitShape) -> Outcome<f64> {
    const WARM_UP_PHASE: u128 = 0;
    const MEASURED_PHASE: u128 = 1;

    let dir = b.temp_dir()?;
    let time = Duration::from_millis(b.size(5, 250, 1500));
    let subject = S::open(dir.path(), shape)?;
    let warm_up = commit_for(&subject, shape, WARM_UP_PHASE, time / 10)?;

    let started = Instant::now();
    let commits = commit_for(&subject, shape, MEASURED_PHASE, time)?;
    let seconds = started.elapsed().as_secs_f64() / commits as f64;

    let expected = (warm_up + commits) * shape.records * shape.partitions as u64;
    b.same_answer("the number of records", subject.count()?, expected)?;
    Ok(seconds)
}

/// Lets every producer commit for `time`, and returns the number of commits.
///
/// A key consists of `phase` (4 bytes), the record's number (8 bytes) and the producer (4 bytes). The phase keeps the
/// keys of the warm-up apart from those of the measurement.
fn commit_for(subject: &impl Subject, shape: CommitShape, phase: u128, time: Duration) -> Outcome<u64> {
    let started = Instant::now();
    let produce = |producer: usize| -> Outcome<u64> {
        let mut commits = 0;
        let mut keys = Vec::new();
        while commits == 0 || started.elapsed() < time {
            let numbers = commits * shape.records..(commits + 1) * shape.records;
            keys.clear();
            keys.extend(
                numbers.map(|n| (phase << 96 | u128::from(n) << 32 | producer as u128).to_be_bytes()),
            );
            subject.commit(producer, &keys)?;
            commits += 1;
        }
        Ok(commits)
    };
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..shape.producers).map(|number| scope.spawn(move || produce(number))));
        threads.into_iter().map(|thread| thread.join().map_err(|_| "a producer panicked")?).sum()
    })
}

struct RedriveCommitter {
    topic: Topic,
    /// One producer for each thread.
    producers: Vec<Producer>,
}

impl Subject for RedriveCommitter {
    fn open(dir: &Path, shape: CommitShape) -> Outcome<Self> {
        let store = Store::open(dir)?;
        let producers = (0..shape.producers).map(|number| store.producer(&format!("p-{number}")));
        let topic = store.topic("orders", TopicConfig::partitions(shape.partitions.try_into()?))?;
        Ok(Self { topic, producers: producers.collect::<Result<_, _>>()? })
    }

    fn commit(&self, producer: usize, keys: &[[u8; 16]]) -> Outcome {
        let mut txn = self.producers[producer].begin()?;
        for partition in 0..self.topic.partition_count() {
            keys.iter().try_for_each(|key| txn.send(&self.topic, partition, key, VALUE))?;
        }
        Ok(txn.commit()?)
    }

    fn count(&self) -> Outcome<u64> {
        let mut count = 0;
        for partition in 0..self.topic.partition_count() {
            for record in self.topic.read_committed(partition, ..)? {
                record?;
                count += 1;
            }
        }
        Ok(count)
    }
}

#[cfg(feature = "peers")]
mod peers {
    use std::fs::File;
    use std::path::Path;
    use std::sync::Mutex;

    use fjall::{Keyspace, KeyspaceCreateOptions, PersistMode};
    use protobuf::well_known_types::BytesValue;
    use raft_engine::{Config, Engine, LogBatch, ReadableSize};
    use redb::{ReadableDatabase, ReadableTableMetadata, TableDefinition};

    use super::{CommitShape, Outcome, Subject, VALUE};
    use crate::scenarios::raft_engine_peer::{self, Entries, FILE_SIZE};

    pub(super) struct Redb {
        database: redb::Database,
        table_names: Vec<String>,
    }

    fn table(name: &str) -> TableDefinition<'_, &'static [u8; 16], &'static [u8]> {
        TableDefinition::new(name)
    }

    fn names(shape: CommitShape) -> impl Iterator<Item = String> {
        (0..shape.partitions).map(|number| format!("orders-{number}"))
    }

    impl Subject for Redb {
        fn open(dir: &Path, shape: CommitShape) -> Outcome<Self> {
            Ok(Self {
                database: redb::Database::create(dir.join("redb"))?,
                table_names: names(shape).collect(),
            })
        }

        fn commit(&self, _: usize, keys: &[[u8; 16]]) -> Outcome {
            let txn = self.database.begin_write()?;
            for name in &self.table_names {
                let mut table = txn.open_table(table(name))?;
                keys.iter().try_for_each(|key| table.insert(key, &VALUE[..]).map(drop))?;
            }
            Ok(txn.commit()?)
        }

        fn count(&self) -> Outcome<u64> {
            let txn = self.database.begin_read()?;
            self.table_names.iter().map(|name| Ok(txn.open_table(table(name))?.len()?)).sum()
        }
    }

    pub(super) struct Fjall {
        keyspaces: Vec<Keyspace>,
        database: fjall::Database,
    }

    impl Subject for Fjall {
        fn open(dir: &Path, shape: CommitShape) -> Outcome<Self> {
            let database = fjall::Database::builder(dir).open()?;
            let keyspaces = names(shape).map(|name| database.keyspace(&name, KeyspaceCreateOptions::default));
            Ok(Self { keyspaces: keyspaces.collect::<Result<_, _>>()?, database })
        }

        fn commit(&self, _: usize, keys: &[[u8; 16]]) -> Outcome {
            let mut batch = self.database.batch().durability(Some(PersistMode::SyncData));
            for keyspace in &self.keyspaces {
                keys.iter().for_each(|key| batch.insert(keyspace, &key[..], &VALUE[..]));
            }
            Ok(batch.commit()?)
        }

        fn count(&self) -> Outcome<u64> {
            self.keyspaces.iter().map(|keyspace| Ok(keyspace.len()? as u64)).sum()
        }
    }

    pub(super) struct RaftEngine<const COMPRESSES: bool> {
        engine: Engine,
        writers: Vec<Mutex<Writer>>,
    }

    /// A producer's state. A Raft group has one writer, because its entries must arrive in the order of their indexes.
    struct Writer {
        groups: Vec<u64>,
        last_index: u64,
        entries: Vec<BytesValue>,
        batch: LogBatch,
    }

    /// The group that fills the first file. No producer has it.
    const FILLER_GROUP: u64 = 0;
    /// Makes `Engine::write` sync the batch.
    const SYNC: bool = true;

    impl<const COMPRESSES: bool> Subject for RaftEngine<COMPRESSES> {
        /// A long-running raft-engine overwrites recycled files, whose syncs are cheaper than those of new ones. This
        /// puts a new engine in that state.
        fn open(dir: &Path, shape: CommitShape) -> Outcome<Self> {
            let mut config = raft_engine_peer::config(dir)?;
            if !COMPRESSES {
                config.batch_compression_threshold = ReadableSize(0);
            }
            let engine = Engine::open(Config {
                prefill_for_recycle: true,
                prefill_limit: Some(ReadableSize(4 * FILE_SIZE.0)),
                ..config
            })?;

            // The first file is never a recycled one. Fill it, so that the commits go to the files after it.
            let mut filler = LogBatch::default();
            filler.put(FILLER_GROUP, b"filler".to_vec(), vec![0; FILE_SIZE.0.try_into()?])?;
            engine.write(&mut filler, SYNC)?;
            for file in crate::data::files_below(dir)? {
                File::open(file)?.sync_all()?;
            }

            let mut groups = FILLER_GROUP + 1..;
            let writers = (0..shape.producers).map(|_| {
                Mutex::new(Writer {
                    groups: groups.by_ref().take(shape.partitions).collect(),
                    last_index: 0,
                    entries: Vec::new(),
                    batch: LogBatch::default(),
                })
            });
            Ok(Self { engine, writers: writers.collect() })
        }

        fn commit(&self, producer: usize, keys: &[[u8; 16]]) -> Outcome {
            let mut writer = self.writers[producer].lock().map_err(|_| "a producer panicked")?;
            let Writer { groups, last_index, entries, batch } = &mut *writer;
            entries.resize_with(keys.len(), BytesValue::default);
            for (entry, key) in entries.iter_mut().zip(keys) {
                *last_index += 1;
                Entries::fill(entry, *last_index, key, &VALUE);
            }
            for group in groups {
                batch.add_entries::<Entries>(*group, entries)?;
            }
            self.engine.write(batch, SYNC)?;
            Ok(())
        }

        fn count(&self) -> Outcome<u64> {
            let mut count = 0;
            for group in self.engine.raft_groups() {
                for index in 1..=self.engine.last_index(group).unwrap_or(0) {
                    let entry = self.engine.get_entry::<Entries>(group, index)?;
                    if entry.is_some_and(|entry| Entries::record(&entry).ends_with(&VALUE)) {
                        count += 1;
                    }
                }
            }
            Ok(count)
        }
    }
}
