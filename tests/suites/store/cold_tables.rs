//! Tables on a real disk: what they read outside the page cache, what they keep there, and copies of their directory.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nix::sys::resource::{UsageWho, getrusage};
use redrive::internals::evict_file;
use redrive::io::FileSystem;
use redrive::store::{Store, StoreOptions, Table, TopicConfig};
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::kernel_probe::require_eviction;
use tempfile::TempDir;

use super::support::{Outcome, eventually};

const KEYS: u64 = 20_000;
const PAGE: u64 = 4096;

fn value(key: u64) -> Vec<u8> {
    key.to_be_bytes().repeat(125)
}

fn open(options: StoreOptions, directory: &Path) -> Outcome<(Store, Table)> {
    let store = options.set("log.cleaner.threads", 0).open(directory)?;
    let table = store.get_topic("stock").ok_or("no topic")?.table()?;
    Ok((store, table))
}

/// A closed store with a table of 20 MB in batches of 1 MB, and its checkpoint.
fn filled() -> Outcome<TempDir> {
    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory)?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    let producer = store.producer("writer")?;
    for first in (0..KEYS).step_by(1000) {
        let mut txn = producer.begin()?;
        for key in first..first + 1000 {
            txn.send(&stock, 0, key.to_be_bytes(), value(key))?;
        }
        txn.commit()?;
    }

    stock.table()?.checkpoint()?;
    store.close()?;
    Ok(directory)
}

/// Drops the files of `stock-0` from the page cache.
fn evict(directory: &Path) -> Outcome {
    for entry in fs::read_dir(directory.join("stock-0"))? {
        let file = File::open(entry?.path())?;
        file.sync_data()?;
        evict_file(&file)?;
    }
    Ok(())
}

/// The bytes that this thread has read from the device.
fn read_bytes() -> Outcome<u64> {
    Ok(getrusage(UsageWho::RUSAGE_THREAD)?.block_reads().unsigned_abs() * 512)
}

#[test]
#[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
fn a_cold_lookup_reads_a_few_pages_of_a_large_batch_also_in_a_read_only_store() -> Outcome {
    require_eviction();
    let directory = filled()?;
    for options in [StoreOptions::default(), StoreOptions::default().read_only()] {
        let (_store, table) = open(options, directory.path())?;
        let mut for_gets = Vec::new();
        let mut for_headers = Vec::new();
        for key in (500..KEYS).step_by(1700) {
            evict(directory.path())?;
            let before = read_bytes()?;
            assert_eq!(table.get(key.to_be_bytes())?.as_deref(), Some(&value(key)[..]));
            let after_get = read_bytes()?;
            for_gets.push(after_get - before);

            let record = table.record(key.to_be_bytes())?.ok_or("no record")?;
            assert_eq!(record.offset() as u64, key + key / 1000, "each commit has a marker");
            for_headers.push(read_bytes()? - after_get);
        }

        // A page or two each of the index and the log, and their checksums. A few calls may also page in the test's own code.
        for (mut reads, pages_max) in [(for_gets, 6), (for_headers, 4)] {
            reads.sort_unstable();
            assert!((1..=pages_max * PAGE).contains(&reads[reads.len() - 3]), "{reads:?}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
fn a_cold_iteration_keeps_its_read_ahead_between_lookups_in_the_same_segment() -> Outcome {
    require_eviction();
    let directory = filled()?;
    let (_store, table) = open(StoreOptions::default(), directory.path())?;
    evict(directory.path())?;

    let waits = || getrusage(UsageWho::RUSAGE_THREAD).map(|usage| usage.major_page_faults());
    let before = waits()?;
    for (key, record) in (0..).zip(table.iter()?) {
        assert_eq!(record?.value(), Some(&value(key)[..]));
        if key % 500 == 0 {
            table.get((KEYS - 1 - key).to_be_bytes())?.ok_or("no value")?;
        }
    }

    let waits = waits()? - before;
    assert!(waits < 1000, "{waits} waits for the 5,000 pages of the log");
    Ok(())
}

#[test]
#[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
fn a_cold_checkpoint_after_a_few_updates_reads_only_their_older_keys_from_the_log() -> Outcome {
    require_eviction();
    let directory = filled()?;
    let (store, table) = open(StoreOptions::default(), directory.path())?;
    let stock = store.get_topic("stock").ok_or("no topic")?;

    for key in (0..KEYS).step_by(1000) {
        stock.append(0, key.to_be_bytes(), "new")?;
    }
    assert_eq!(table.get(0_u64.to_be_bytes())?.as_deref(), Some(&b"new"[..]));

    evict(directory.path())?;
    let before = read_bytes()?;
    table.checkpoint()?;
    let read = read_bytes()? - before;
    assert!(read < 10_000_000, "{read} bytes were read for a log of 20 MB");
    assert_eq!(table.len()?, KEYS as usize);
    Ok(())
}

#[test]
#[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
fn a_cold_open_reads_only_a_few_pages_around_a_recovery_checkpoint() -> Outcome {
    require_eviction();
    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory)?;
    let stock = store.topic("stock", TopicConfig::partitions(1))?;
    for key in 0..600_u64 {
        stock.append(0, key.to_be_bytes(), value(key))?;
        if key == 300 {
            assert!(stock.partition(0)?.log().checkpoint_recovery(1)?);
        }
    }
    store.close()?;
    drop((stock, store));

    evict(directory.path())?;
    let before = read_bytes()?;
    // Only this thread's reads are counted.
    let _store = Store::options().set("num.recovery.threads.per.data.dir", 1).open(&directory)?;
    let read = read_bytes()? - before;
    assert!((1..25 * PAGE).contains(&read), "{read} bytes");
    Ok(())
}

/// Counts the bytes that are read from the topic's offset indexes.
struct IndexReads(Arc<AtomicUsize>);

impl Hooks for IndexReads {
    fn after_read(&self, path: &Path, _: u64, bytes: &mut [u8]) {
        if path.to_string_lossy().contains("stock-0") && path.extension().is_some_and(|end| end == "index") {
            self.0.fetch_add(bytes.len(), Ordering::SeqCst);
        }
    }
}

#[test]
fn the_first_reads_of_a_large_segment_do_not_load_its_offset_index() -> Outcome {
    let directory = filled()?;
    for is_sealed in [false, true] {
        let read = Arc::new(AtomicUsize::new(0));
        let storage = with_hooks(Arc::new(FileSystem), IndexReads(Arc::clone(&read)));
        let store = Store::options().storage(storage).set("log.cleaner.threads", 0).open(&directory)?;
        let stock = store.get_topic("stock").ok_or("no topic")?;

        let read_from = |key: u64| -> Outcome<usize> {
            let before = read.load(Ordering::SeqCst);
            // Each commit of 1,000 keys has a marker.
            let offset = (key + key / 1000) as i64;
            let record = stock.read_committed(0, offset..)?.next().ok_or("no record")??;
            assert_eq!(record.value(), Some(&value(key)[..]));
            Ok(read.load(Ordering::SeqCst) - before)
        };

        for key in [0, 9_999, 12_345] {
            let bytes = read_from(key)?;
            assert!(bytes <= 16 * 8, "{bytes} bytes of 2,500 entries for key {key}; sealed: {is_sealed}");
        }

        let many: Outcome<usize> = (0..KEYS).step_by(777).map(read_from).sum();
        assert!(many? > 10_000, "many reads load the index");
        assert_eq!(read_from(5_000)?, 0);

        // The second round reads the same segment as a sealed one.
        stock.partition(0)?.log().roll(0)?;
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_directory_that_was_copied_gives_the_same_answers_and_gets_its_own_checkpoint() -> Outcome {
    let original = filled()?;
    let parent = tempfile::tempdir()?;
    let copy = parent.path().join("copy");
    assert!(Command::new("cp").arg("-a").arg(original.path()).arg(&copy).status()?.success());
    let checkpoint = || fs::read(copy.join("stock-0/redrive-table-checkpoint"));
    let copied = checkpoint()?;

    for _ in 0..2 {
        let (store, table) = open(StoreOptions::default(), &copy)?;
        for key in 0..KEYS {
            assert_eq!(table.get(key.to_be_bytes())?.as_deref(), Some(&value(key)[..]));
        }
        assert_eq!(table.len()?, KEYS as usize);
        assert_eq!(table.stats()?.scanned_bytes, 0);
        store.close()?;
    }

    // It names the new files, so that a load need not compare all their bytes. That takes birth times.
    assert_eq!(checkpoint()? != copied, fs::metadata(&copy)?.created().is_ok());
    Ok(())
}

#[test]
fn a_snapshot_of_a_damaged_checkpoint_needs_no_file_that_a_later_store_has_replaced() -> Outcome {
    let directory = filled()?;
    let checkpoint = directory.path().join("stock-0/redrive-table-checkpoint");
    let mut bytes = fs::read(&checkpoint)?;
    bytes[100_000] ^= 1;
    fs::write(&checkpoint, bytes)?;

    let options = StoreOptions::default().set("redrive.max.open.files", 1);
    let (store, table) = open(options, directory.path())?;
    let snapshot = table.snapshot(0)?;
    store.topic("other", TopicConfig::partitions(4))?.append(0, "key", "value")?;
    store.close()?;

    fs::remove_dir_all(directory.path().join("stock-0"))?;
    for key in 0..KEYS {
        assert_eq!(snapshot.get(key.to_be_bytes())?.as_deref(), Some(&value(key)[..]));
    }
    Ok(())
}

#[test]
fn a_kept_value_shows_its_replaced_segment_in_the_pinned_bytes_until_it_is_dropped() -> Outcome {
    let directory = tempfile::tempdir()?;
    let store = StoreOptions::default().set("log.cleaner.threads", 0).open(&directory)?;
    let config = TopicConfig::partitions(1).compacted().set("file.delete.delay.ms", 0);
    let stock = store.topic("stock", config)?;
    let table = stock.table()?;

    stock.append(0, "small", "1")?;
    for _ in 0..3 {
        stock.append(0, "large", vec![7; 100_000])?;
    }

    let segment_bytes = stock.partition(0)?.log().size();
    let kept = table.get("small")?.ok_or("no value")?;
    assert_eq!(store.metrics().pinned_bytes, 0);

    stock.compact()?;
    // After this, the table itself no longer needs the segment.
    table.checkpoint()?;
    eventually(|| store.metrics().pinned_bytes == segment_bytes);
    assert!(store.metrics().to_string().contains(&format!("\ntxnlog_pinned_bytes {segment_bytes}\n")));
    assert_eq!(*kept, *b"1");

    drop(kept);
    eventually(|| store.metrics().pinned_bytes == 0);
    Ok(())
}

#[test]
fn a_kept_value_of_a_deleted_topic_shows_in_the_pinned_bytes_until_it_is_dropped() -> Outcome {
    let directory = tempfile::tempdir()?;
    let store = StoreOptions::default().set("log.retention.check.interval.ms", 10).open(&directory)?;
    let stock = store.topic("stock", TopicConfig::partitions(1).set("file.delete.delay.ms", 0))?;
    stock.append(0, "small", "1")?;
    stock.append(0, "large", vec![7; 100_000])?;
    let segment_bytes = stock.partition(0)?.log().size();
    let kept = stock.table()?.get("small")?.ok_or("no value")?;
    drop(stock);

    store.delete_topic("stock")?;
    eventually(|| store.metrics().pinned_bytes == segment_bytes);
    assert_eq!(*kept, *b"1");
    drop(kept);
    eventually(|| store.metrics().pinned_bytes == 0);
    Ok(())
}
