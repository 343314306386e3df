//! One flipped bit in a batch header: every way to read gives the right answer or an error.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::batch::NewRecord;
use redrive::internals::{LogState, TableSettings, TableSnapshot, recover_partition};
use redrive::log::{FetchLimits, LogConfig, ReadUpTo};
use redrive::store::{Record, Store, StoreError, Topic, TopicConfig};
use redrive::testing::CrashStorage;
use redrive::testing::MemoryStorage;
use redrive::types::TopicPartition;
use redrive::{Isolation, Offset};
use redrive_tests::scale::scaled;

use super::client::client_transaction;
use super::image::{Image, capture, is_segment, restore};
use super::layout::{HEADER_BYTES, LAST_OFFSET_DELTA_AT, LEADER_EPOCH_AT, LENGTH_AT};
use super::support::{ABORT, DIR, Outcome, on};

const PARTITION: &str = "events-0";
const HEADER_BITS: usize = HEADER_BYTES * 8;
const BASE_OFFSET_BITS: usize = 64;

/// The result of each way to read, or `None` for an error.
type Answers = BTreeMap<String, Option<String>>;

/// The place of a batch in its segment, and its offsets.
struct Header {
    path: PathBuf,
    position: usize,
    offsets: RangeInclusive<i64>,
}

fn headers(image: &Image) -> Vec<Header> {
    let mut headers = Vec::new();
    for (path, bytes) in image.iter().filter(|(path, _)| path.starts_with(PARTITION) && is_segment(path)) {
        let mut position = 0;
        while position < bytes.len() {
            let field = |at: usize, len: usize| {
                bytes[position + at..][..len].iter().fold(0, |value, byte| value << 8 | i64::from(*byte))
            };
            let base_offset = field(0, 8);
            let last_offset = base_offset + field(LAST_OFFSET_DELTA_AT, 4);
            let length = field(LENGTH_AT, 4) as usize;

            headers.push(Header { path: path.clone(), position, offsets: base_offset..=last_offset });
            position += LEADER_EPOCH_AT + length;
        }
    }
    headers
}

/// Whether a flip moves a batch within a gap, of which the log holds no evidence.
fn moves_within_gap(headers: &[Header], number: usize, bit: usize, end: i64) -> bool {
    if bit >= BASE_OFFSET_BITS {
        return false;
    }

    let offsets = &headers[number].offsets;
    let base = offsets.start() ^ 1 << (BASE_OFFSET_BITS - 1 - bit);
    let lowest = headers[..number].last().map_or(0, |before| before.offsets.end() + 1);
    let next = headers.get(number + 1).map_or(end, |after| *after.offsets.start());
    base >= lowest && base + (offsets.end() - offsets.start()) < next
}

/// Notes the result of `read` as the answer to `question`.
fn ask<T: std::fmt::Debug>(
    answers: &mut Answers,
    question: impl ToString,
    read: impl FnOnce() -> Outcome<T>,
) {
    answers.insert(question.to_string(), read().ok().map(|answer| format!("{answer:?}")));
}

/// Notes each record as an answer of its own, so that those before an error are checked too.
fn ask_each(answers: &mut Answers, question: &str, read: impl FnOnce(&mut Vec<String>) -> Outcome) {
    let mut records = Vec::new();
    ask(answers, question, || read(&mut records).map(|()| records.len()));
    for (number, record) in records.into_iter().enumerate() {
        answers.insert(format!("{question}, record {number}"), Some(record));
    }
}

/// Reads the partition in every way that a bare `Log` offers. A log that is refused gives no answers.
fn read_log(image: &Image, state: &LogState) -> Answers {
    let mut answers = Answers::new();
    let storage = MemoryStorage::new();
    for (path, bytes) in image.iter().filter(|(path, _)| path.starts_with(PARTITION)) {
        storage.write(Path::new(DIR).join(path), bytes.clone());
    }

    let directory = Path::new(DIR).join(PARTITION);
    let partition = TopicPartition::new("events", 0);
    let config = LogConfig { segment_index_bytes: 1024, ..LogConfig::default() };
    let Ok((log, recovery)) = recover_partition(Arc::new(storage), &directory, partition, config, state)
    else {
        return answers;
    };
    // A log without a store follows Kafka's rules of recovery, and reports what they have truncated.
    if recovery.segments.iter().any(|segment| segment.cut.is_some()) {
        return answers;
    }

    for start in state.log_start_offset.unwrap_or_default().0..state.recovery_point.0 {
        ask_each(&mut answers, &format!("records from {start}"), |found| {
            let mut records = log.records(Offset(start), Isolation::ReadCommitted);
            while let Some(record) = records.next()? {
                found.push(format!("{} {:?}", record.offset, record.key));
            }
            Ok(())
        });
        ask(&mut answers, format!("time {start}"), || {
            let found = log.find_by_timestamp(start, ReadUpTo::HighWatermark, &log.limits())?;
            Ok(found.map(|found| found.offset))
        });
    }

    for bytes_max in [1, 1000] {
        ask_each(&mut answers, &format!("fetches of {bytes_max} bytes"), |found| {
            let mut next = log.log_start_offset();
            loop {
                let limits = FetchLimits { bytes_max, at_least_one: true };
                let mut records = log.fetch(next, &limits, Isolation::ReadCommitted)?.records();
                while let Some(record) = records.next()? {
                    found.push(format!("{} {:?}", record.offset, record.key));
                }
                if records.next_offset() == next {
                    return Ok(());
                }
                next = records.next_offset();
            }
        });
    }

    ask(&mut answers, "largest timestamp", || {
        Ok(log.find_max_timestamp(&log.limits())?.map(|found| found.offset))
    });
    ask_each(&mut answers, "table", |found| {
        for record in TableSnapshot::load(&log, &TableSettings::default())?.records()? {
            let record = record?;
            found.push(format!("{} {:?}", record.offset(), &*record.key()));
        }
        Ok(())
    });
    answers
}

fn note(found: &mut Vec<String>, records: impl Iterator<Item = Result<Record, StoreError>>) -> Outcome {
    for record in records {
        found.push(format!("{:?}", record?));
    }
    Ok(())
}

/// Reads the partition in every way that a `Store` offers. A store that is refused gives no answers.
fn read_store(image: &Image, state: &LogState) -> Answers {
    let mut answers = Answers::new();
    let storage = restore(image);
    let Ok(store) = on(&storage).open(DIR) else { return answers };
    let events = store.get_topic("events").expect("the topic");

    for start in 0..state.recovery_point.0 {
        ask_each(&mut answers, &format!("from {start}"), |found| {
            note(found, events.read_committed(0, start..)?)
        });
        ask_each(&mut answers, &format!("below {start}"), |found| {
            note(found, events.read_committed(0, ..start)?)
        });
        ask(&mut answers, format!("time {start}"), || Ok(events.offset_for_time(0, start)?));
    }

    ask_each(&mut answers, "table", |found| note(found, events.table()?.iter()?));
    ask(&mut answers, "get", || Ok(events.table()?.record("a")?));
    ask(&mut answers, "conflict", || {
        let mut txn = store.producer("checker")?.begin()?;
        txn.expect_no_records_from(&events, 0, state.recovery_point.0 - 2)?;
        match txn.commit() {
            Ok(()) => Ok(false),
            Err(error) if error.is_conflict() => Ok(true),
            Err(error) => Err(error.into()),
        }
    });

    // Once the backup has succeeded, a failure to read it is a wrong answer.
    ask(&mut answers, "backup", || {
        store.backup("/data/backup")?;
        let copy = on(&storage).open("/data/backup").expect("the backup opens");
        Ok(Vec::from_iter(copy.get_topic("events").expect("the topic").read_committed(0, ..)?))
    });

    if events.compact().is_ok() {
        ask_each(&mut answers, "compacted table", |found| note(found, events.table()?.iter()?));
    }
    answers
}

/// Builds a store, and flips each bit of each header of its topic.
fn sweep(config: TopicConfig, fill: impl FnOnce(&Store, &Topic) -> Outcome) -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).open(DIR)?;
    let events =
        store.topic("events", config.set("index.interval.bytes", 150).set("segment.ms", i64::MAX))?;
    fill(&store, &events)?;
    let offsets = events.offsets(0)?;
    store.close()?;

    let state = LogState {
        clean_shutdown: true,
        recovery_point: Offset(offsets.end),
        high_watermark: Some(Offset(offsets.end)),
        log_start_offset: Some(Offset(offsets.start)),
        ..LogState::default()
    };
    let mut image = capture(&storage);
    let headers = headers(&image);
    assert!(headers.len() >= 4, "{} batches", headers.len());

    let mut wrong = Vec::new();
    for is_store in [false, true] {
        let read = if is_store { read_store } else { read_log };
        // A short run takes a share of the flips, which differs between the batches. For a log, three batches in a row
        // cover every bit. A store is slower to open, so its share is smaller.
        let stride = scaled(if is_store { 47 } else { 3 }, 1);
        let expected = read(&image, &state);
        assert!(expected.len() > 10, "{expected:?}");
        assert!(expected.values().all(Option::is_some), "{expected:?}");

        let mut opened = 0;
        for flip in (0..headers.len() * HEADER_BITS).step_by(stride) {
            let number = flip / HEADER_BITS;
            let bit = flip % HEADER_BITS;
            if moves_within_gap(&headers, number, bit, offsets.end) {
                continue;
            }

            let Header { path, position, .. } = &headers[number];
            let toggle = |image: &mut Image| {
                image.get_mut(path).expect("a segment")[position + bit / 8] ^= 0x80 >> (bit % 8)
            };
            toggle(&mut image);
            let answers = read(&image, &state);
            toggle(&mut image);

            opened += usize::from(!answers.is_empty());
            let first_wrong = answers
                .iter()
                .find(|&(question, answer)| answer.is_some() && expected.get(question) != Some(answer));
            if let Some(answer) = first_wrong {
                wrong.push(format!("bit {bit} of batch {number}: {answer:?}"));
            }
        }

        // A store checks the end of each log when it opens, which may be all of a small one.
        assert!(
            is_store || opened > headers.len() * HEADER_BITS / stride / 2,
            "only {opened} flips have reached a reader"
        );
    }
    assert!(wrong.is_empty(), "{} wrong answers:\n{}", wrong.len(), wrong.join("\n"));
    Ok(())
}

/// Commits a record for each letter, with rising timestamps.
fn commit_keys(store: &Store, topic: &Topic, keys: &str) -> Outcome {
    let mut txn = store.producer("writer")?.begin()?;
    for (key, timestamp) in keys.bytes().zip(topic.offsets(0)?.end + 1..) {
        txn.send_record(
            topic,
            0,
            &NewRecord { timestamp, key: Some(&[key]), value: Some(b"v"), headers: &[] },
        )?;
    }
    Ok(txn.commit()?)
}

/// Appends batches of 128 bytes, so that a flipped length can lead to the start of a later batch.
fn append_keys(topic: &Topic, keys: &str) -> Outcome {
    for (key, timestamp) in keys.bytes().zip(topic.offsets(0)?.end + 1..) {
        topic.append_record(
            0,
            &NewRecord { timestamp, key: Some(&[key]), value: Some(&[7; 58]), headers: &[] },
        )?;
    }
    Ok(())
}

#[test]
fn a_flip_in_a_plain_log_gives_the_right_answer_or_an_error() -> Outcome {
    sweep(TopicConfig::partitions(1), |_, events| append_keys(events, "abcdef"))
}

#[test]
fn a_flip_in_a_transactional_log_gives_the_right_answer_or_an_error() -> Outcome {
    sweep(TopicConfig::partitions(1), |store, events| {
        commit_keys(store, events, "abc")?;
        client_transaction(store, events, &[vec!["a".into()]], "aborted", ABORT)?;
        commit_keys(store, events, "de")
    })
}

#[test]
fn a_flip_in_a_compacted_log_gives_the_right_answer_or_an_error() -> Outcome {
    sweep(TopicConfig::partitions(1).compacted(), |store, events| {
        commit_keys(store, events, "abc")?;
        append_keys(events, "bbdb")?;
        events.compact()?;
        append_keys(events, "ae")
    })
}

#[test]
fn a_flip_in_a_trimmed_log_gives_the_right_answer_or_an_error() -> Outcome {
    sweep(TopicConfig::partitions(1), |store, events| {
        for keys in ["bcd", "efa", "g"] {
            commit_keys(store, events, keys)?;
        }
        assert_eq!(events.delete_records(0, 5)?, 5);
        Ok(())
    })
}

#[test]
fn a_flip_in_a_log_of_several_segments_gives_the_right_answer_or_an_error() -> Outcome {
    sweep(TopicConfig::partitions(1).set("segment.bytes", 400), |_, events| append_keys(events, "abcdefg"))
}
