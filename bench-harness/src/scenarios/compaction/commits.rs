//! Times the commits of a [`Store`] under `--data`: alone, while [`Topic::compact`] runs, and until the space of the old
//! segments is free.

use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use redrive::store::{Producer, Store, Topic, TopicConfig};

use super::background::{PASS_LIMIT, PhaseLatencies, SYNCED_PERIOD, settle_time, write_during};
use crate::logs;
use crate::scenarios::table_logs::scramble;
use crate::suite::{Bench, Outcome, alternate};

const VALUE: [u8; 1000] = [7; 1000];
/// The records of each commit that fills the topic.
const FILL_RECORDS: usize = 1000;

pub(super) fn measure(b: &mut Bench) -> Outcome {
    let keys = b.size(2000, 100_000, 400_000);
    b.note(format!(
        "A store with default settings has {keys} keys with values of 1 kB, and four updates for every five keys. One thread \
         commits 500 single records a second, while another calls `Topic::compact`."
    ));
    for round in b.fewest_rounds() {
        measure_new_store(b, round, keys)?;
    }
    Ok(())
}

fn measure_new_store(b: &mut Bench, round: u32, keys: u64) -> Outcome {
    let dir = b.temp_dir()?;
    let store = Store::open(dir.path())?;
    let topic = store.topic("t", TopicConfig::partitions(1).compacted())?;
    let producer = store.producer("p")?;
    // Less than half of the log is dead, so the store starts no pass by itself.
    let records = keys / 5 * 9;
    for first in (0..records).step_by(FILL_RECORDS) {
        commit(&producer, &topic, keys, first..records.min(first + FILL_RECORDS as u64))?;
    }
    // Neither side should pay for the work that follows the fill, such as the cleaner's first estimate.
    store.sync()?;
    thread::sleep(Duration::from_millis(b.size(0, 1500, 3000)));
    let filled = topic.offsets(0)?;

    let write = || commit(&producer, &topic, keys, 0..1);
    let settle_time = settle_time(b);
    let compact_and_free = || -> Outcome<_> {
        let pass = write_during(SYNCED_PERIOD, write, || topic.compact())?;
        let started = Instant::now();
        let wait_until_free = || {
            while !is_free(&store, dir.path()) && started.elapsed() < PASS_LIMIT {
                thread::sleep(10 * SYNCED_PERIOD);
            }
            thread::sleep(settle_time);
            Ok(())
        };
        Ok((pass, write_during(SYNCED_PERIOD, write, wait_until_free)?))
    };
    let quiet_time = Duration::from_millis(b.size(10, 500, 2000));
    let wait = || {
        thread::sleep(quiet_time);
        Ok(())
    };
    let (compacted, alone) = alternate(round, compact_and_free, || write_during(SYNCED_PERIOD, write, wait));
    let (pass, freeing) = compacted?;

    if topic.read_committed(0, filled)?.count() as u64 > keys || !is_free(&store, dir.path()) {
        return Err("the store has not freed the space of the superseded records".into());
    }
    b.same_answer("the keys after the pass", topic.table()?.len()? as u64, keys)?;
    store.close()?;

    let has_targets = true;
    PhaseLatencies { alone: alone?, pass, freeing }.record(b, "commit", has_targets);
    Ok(())
}

/// Commits the records with these numbers, and returns the time for that. The first ones add the keys, and the later
/// ones update them at random.
fn commit(producer: &Producer, topic: &Topic, keys: u64, numbers: Range<u64>) -> Outcome<Duration> {
    let started = Instant::now();
    let mut transaction = producer.begin()?;
    for number in numbers {
        let key = if number < keys { number } else { scramble(number) % keys };
        transaction.send(topic, 0, key.to_be_bytes(), VALUE)?;
    }
    transaction.commit()?;
    Ok(started.elapsed())
}

/// Whether no deleted segment of the topic has a name or takes space. The store unlinks a file before it frees it.
fn is_free(store: &Store, dir: &Path) -> bool {
    let is_segment = |path: &std::path::PathBuf| path.to_string_lossy().ends_with(".log.deleted");
    let is_unlinked =
        logs::files(&dir.join("t-0"), "deleted").is_ok_and(|files| !files.iter().any(is_segment));
    is_unlinked && store.metrics().pinned_bytes == 0
}
