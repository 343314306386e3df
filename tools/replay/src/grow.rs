//! `--grow-to`: repeats the live records of a loaded log under new ids, and replays that larger copy.
//!
//! The *copy* is a temporary `__transaction_state` with one record for each new transactional id. The record's value
//! comes from a *sample*, which is a live record of the input. The samples are used in rotation.
//!
//! This file uses only the engine's public API, so it is also an example of how to read a loaded map, write Kafka's
//! batches, cancel a load and look up an id.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use redrive::Offset;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::replay::{Cancel, IoChoice, Loaded, TransactionEntry};
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, TransactionState, encode_key, partition_for};

use crate::scratch::ScratchDirectory;

/// The copy repeats about this many records at most, drawn evenly from the input. Each partition may add one more.
const SAMPLES_MAX: usize = 100_000;
/// Kafka's default for `transaction.state.log.num.partitions`.
const DEFAULT_PARTITIONS: u32 = 50;
/// The most partitions that the copy can have.
const PARTITIONS_MAX: u32 = 10_000;
/// Kafka's default for `transaction.state.log.segment.bytes`.
const SEGMENT_BYTES: usize = 100 << 20;
/// The write buffers of all partitions together.
const BUFFER_BYTES: usize = 16 << 20;
/// An upper bound for what a mapped load needs for each id. It keeps no copy of the id, and its tables take about half of
/// this once they have stopped growing.
const INDEX_BYTES_PER_ID: u64 = 32;

/// The number of ids in each transaction state. The index is the state's discriminant.
type StateCounts = [u64; TransactionState::ALL.len()];

/// The replay of a copy, which has been checked and deleted.
pub(crate) struct GrownLog {
    pub(crate) loaded: Loaded,
    /// The time to read the copy's files and do nothing else, on as many threads as the replay had.
    pub(crate) plain_read: Duration,
    /// The last id that was written, as a lookup returned it.
    pub(crate) found: TransactionEntry,
}

/// Writes a temporary log of `ids` ids that are like those of `input`, and replays it.
pub(crate) fn replay_copy(input: &Loaded, ids: u64, cancel: &Cancel) -> Result<GrownLog, Box<dyn Error>> {
    let (samples, partitions) = draw_samples(input)?;
    let directory = create_directory(&samples, ids)?;
    let mut writers = Vec::new();
    for number in 0..partitions.get() {
        writers.push(PartitionWriter::create(directory.path(), number)?);
    }
    let written = write_ids(&mut writers, partitions, &samples, ids, cancel)?;

    // The copy is private and has just been written, so map it even where the kernel does not say what is cached.
    let replay = redrive::replay(directory.path())?.io(IoChoice::Mmap);
    // `()` is the observer of the load's progress, and ignores it.
    let loaded = replay.run_with(&mut (), cancel)?;
    let segments: Vec<_> = writers.into_iter().flat_map(|writer| writer.segments).collect();
    let plain_read = time_plain_read(&segments, loaded.threads)?;

    check_states(&loaded, &written)?;
    let last = sample_for(&samples, ids - 1);
    let id = new_id(last, ids - 1);
    match loaded.get(&id)? {
        Some(found) if found.value() == last.value() => Ok(GrownLog { loaded, plain_read, found }),
        _ => Err(format!("the replay of the copy lost the value of {id}; please report this").into()),
    }
}

/// Creates the directory for a copy with `ids` ids. It first estimates the size of the copy and of its index, so that a
/// copy that does not fit is refused before it is written.
fn create_directory(samples: &[TransactionEntry], ids: u64) -> Result<ScratchDirectory, Box<dyn Error>> {
    let mut sample_bytes = 0;
    for sample in samples {
        // Every number in the copy is below `ids`, so this id has the longest suffix.
        let id = new_id(sample, ids);
        sample_bytes += encode_batch(Offset(0), &id, sample)?.len();
    }
    let log_bytes = ids.saturating_mul(sample_bytes.div_ceil(samples.len()) as u64);
    let index_bytes = ids.saturating_mul(INDEX_BYTES_PER_ID);
    ScratchDirectory::create(log_bytes, index_bytes)
}

/// Writes `ids` new ids, each to the partition that Kafka would choose. `writers` has one writer for each partition.
fn write_ids(
    writers: &mut [PartitionWriter],
    partitions: NonZero<u32>,
    samples: &[TransactionEntry],
    ids: u64,
    cancel: &Cancel,
) -> Result<StateCounts, Box<dyn Error>> {
    let buffer_bytes = BUFFER_BYTES / writers.len();
    let mut written = [0; TransactionState::ALL.len()];
    for number in 0..ids {
        if cancel.is_cancelled() {
            return Err(redrive::Error::Cancelled.into());
        }
        let sample = sample_for(samples, number);
        let id = new_id(sample, number);
        let writer = &mut writers[partition_for(id.as_bytes(), partitions) as usize];
        writer.append(&id, sample)?;
        if writer.buffer.len() >= buffer_bytes {
            writer.flush()?;
        }
        written[sample.state() as usize] += 1;
    }
    writers.iter_mut().try_for_each(PartitionWriter::flush)?;
    Ok(written)
}

/// Returns the samples, and the number of partitions of the input's topic.
fn draw_samples(input: &Loaded) -> Result<(Vec<TransactionEntry>, NonZero<u32>), Box<dyn Error>> {
    let ids = input.maps().map(|map| map.len()).sum::<Result<usize, _>>()?;
    if ids == 0 {
        return Err("the log has no ids to repeat; try the directory tests/fixtures/txn-state-50".into());
    }

    let mut samples = Vec::new();
    // The partition in which each sample was found.
    let mut found_in = Vec::new();
    for partition in &input.partitions {
        let Some(map) = partition.map() else { continue };
        for (number, entry) in map.iter().enumerate() {
            let entry = entry?;
            if number % ids.div_ceil(SAMPLES_MAX) == 0 {
                samples.push(entry);
                found_in.push(partition.topic_partition.partition);
            }
        }
    }

    // A broker may have only some of the partitions, and no file records how many the topic has. So search for a count
    // with which the partitioner puts each sampled id in the partition where it was found.
    let fits = |count: &NonZero<u32>| {
        let mut pairs = samples.iter().zip(&found_in);
        pairs.all(|(entry, partition)| partition_for(entry.stored_id(), *count) == *partition)
    };
    let counts = [DEFAULT_PARTITIONS].into_iter().chain(1..=PARTITIONS_MAX);
    let Some(partitions) = counts.filter_map(NonZero::new).find(fits) else {
        return Err(format!(
            "the ids are not where a topic of up to {PARTITIONS_MAX} partitions has them; check the log with `redrive verify`"
        )
        .into());
    };
    Ok((samples, partitions))
}

/// The sample that the new id with this number repeats.
fn sample_for(samples: &[TransactionEntry], number: u64) -> &TransactionEntry {
    &samples[(number % samples.len() as u64) as usize]
}

fn new_id(sample: &TransactionEntry, number: u64) -> String {
    format!("{}-{number}", sample.id())
}

/// A batch of one record, as a coordinator writes it.
fn encode_batch(offset: Offset, id: &str, sample: &TransactionEntry) -> Result<Vec<u8>, Box<dyn Error>> {
    let mut key = Vec::new();
    encode_key(id.as_bytes(), &mut key)?;
    let record = NewRecord { key: Some(&key), value: Some(sample.value()), ..NewRecord::default() };
    // A broker always sets the leader epoch. Without one, the batch would take the slow path of the replay.
    Ok(BatchBuilder::new(offset).leader_epoch(0).push(&record)?.build()?)
}

/// Appends to one partition of the copy. It keeps no file open, because a topic can have more partitions than a process
/// has descriptors.
struct PartitionWriter {
    directory: PathBuf,
    /// The last is the active segment.
    segments: Vec<PathBuf>,
    /// The size of the active segment, with the buffer.
    segment_bytes: usize,
    buffer: Vec<u8>,
    next_offset: i64,
}

impl PartitionWriter {
    fn create(log_directory: &Path, partition: u32) -> io::Result<Self> {
        let directory = log_directory.join(format!("{TRANSACTION_STATE_TOPIC}-{partition}"));
        fs::create_dir(&directory)?;
        let mut writer =
            Self { directory, segments: Vec::new(), segment_bytes: 0, buffer: Vec::new(), next_offset: 0 };
        writer.start_segment();
        Ok(writer)
    }

    fn start_segment(&mut self) {
        self.segments.push(self.directory.join(format!("{:020}.log", self.next_offset)));
        self.segment_bytes = 0;
    }

    fn append(&mut self, id: &str, sample: &TransactionEntry) -> Result<(), Box<dyn Error>> {
        if self.segment_bytes >= SEGMENT_BYTES {
            self.flush()?;
            self.start_segment();
        }

        let batch = encode_batch(Offset(self.next_offset), id, sample)?;
        self.buffer.extend_from_slice(&batch);
        self.segment_bytes += batch.len();
        self.next_offset += 1;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        let path = self.segments.last().expect("an active segment");
        let file = File::options().create(true).append(true).open(path);
        let written = file.and_then(|mut file| file.write_all(&self.buffer));
        self.buffer.clear();
        written.map_err(|error| {
            format!("cannot write {}: {error}; set TMPDIR to another directory", path.display())
        })
    }
}

fn time_plain_read(segments: &[PathBuf], threads: usize) -> io::Result<Duration> {
    let read_all = |paths: &[PathBuf]| -> io::Result<()> {
        // A buffer that stays in the CPU's cache makes the read as fast as it can be.
        let mut buffer = vec![0; 128 << 10];
        for path in paths {
            let mut file = File::open(path)?;
            while file.read(&mut buffer)? > 0 {}
        }
        Ok(())
    };

    let begun = Instant::now();
    thread::scope(|scope| {
        let shares = segments.chunks(segments.len().div_ceil(threads));
        let readers: Vec<_> = shares.map(|share| scope.spawn(move || read_all(share))).collect();
        readers.into_iter().try_for_each(|reader| reader.join().expect("a read does not panic"))
    })?;
    Ok(begun.elapsed())
}

/// Checks that the load has every partition, and as many ids in each state as were written.
fn check_states(loaded: &Loaded, written: &StateCounts) -> Result<(), String> {
    for state in TransactionState::ALL {
        let stats = loaded.partitions.iter().filter_map(|partition| partition.stats());
        let found: u64 = stats.map(|stats| stats.by_state.count(state)).sum();
        let expected = written[state as usize];
        if found != expected {
            return Err(format!(
                "the replay of the copy has {found} ids in {state}, not {expected}; please report this"
            ));
        }
    }
    Ok(())
}
