//! Damage that `verify` must find in any directory.

use std::path::PathBuf;

use redrive::inspect::verify::PartitionReport;
use redrive_tests::logs::Rng;

use crate::image::{Image, base_offset};

/// Damages a partition. Returns `None`, having changed nothing, if it has no suitable file.
type Plant = fn(&mut Image, &PartitionReport, &mut Rng) -> Option<()>;

/// The finding that each kind of damage must cause, and whether it needs a clean shutdown, without which startup
/// repairs it.
pub(crate) const DAMAGE: [(&str, bool, Plant); 6] = [
    ("crc", false, flip_a_bit_in_a_batch),
    ("snapshot-differs", false, rewind_a_producer),
    ("epoch-mismatch", false, raise_the_first_epoch),
    ("index-entry-false", true, shift_an_index_entry),
    ("missing-transaction-index", true, delete_a_transaction_index),
    ("checkpoint-beyond-log", true, empty_the_last_segment),
];

fn choose(files: Vec<PathBuf>, rng: &mut Rng) -> Option<PathBuf> {
    (!files.is_empty()).then(|| rng.pick(&files).clone())
}

fn int64(bytes: &[u8], at: usize) -> i64 {
    i64::from_be_bytes(bytes[at..at + 8].try_into().unwrap())
}

/// The first offset that must still be intact; `None` if the topic is compacted.
fn intact_from(image: &Image, log: &PartitionReport) -> Option<i64> {
    let epochs = str::from_utf8(image.files.get(&log.path.join("leader-epoch-checkpoint"))?).ok()?;
    let first: i64 = epochs.lines().nth(2)?.split_once(' ')?.1.parse().ok()?;
    let topic = &log.topic_partition.topic;
    (!topic.starts_with("compacted") && !topic.starts_with("__")).then(|| first.max(log.log_start_offset.0))
}

fn flip_a_bit_in_a_batch(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    const MAX_TIMESTAMP: usize = 35;
    let mut sealed = image.list(&log.path, "log");
    sealed.pop();
    let bytes = image.files.get_mut(&choose(sealed, rng)?)?;
    // An empty batch may have -1 here. A value below that is reported as a bad frame, before the CRC is checked.
    let timestamp = bytes.get_mut(MAX_TIMESTAMP..MAX_TIMESTAMP + 8).filter(|field| int64(field, 0) >= 0)?;
    timestamp[2 + rng.below(6) as usize] ^= 1 << rng.below(8);
    Some(())
}

/// Lowers the last offset of a producer, under a valid checksum.
fn rewind_a_producer(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    const HEADER: usize = 10;
    const ENTRY: usize = 46;
    const LAST_OFFSET: usize = 14;
    let start = intact_from(image, log)?;
    let path = choose(image.list(&log.path, "snapshot"), rng)
        .filter(|path| base_offset(path) <= log.log_end_offset.0)?;
    let bytes = image.files.get_mut(&path)?;
    let mut entries =
        (0..bytes.len().checked_sub(HEADER)? / ENTRY).map(|number| HEADER + number * ENTRY + LAST_OFFSET);
    let at = entries.find(|at| int64(bytes, *at) > start + 10)?;
    let lowered = int64(bytes, at) - 1;
    bytes[at..at + 8].copy_from_slice(&lowered.to_be_bytes());
    let crc = crc32c::crc32c(&bytes[6..]);
    bytes[2..6].copy_from_slice(&crc.to_be_bytes());
    Some(())
}

fn raise_the_first_epoch(image: &mut Image, log: &PartitionReport, _: &mut Rng) -> Option<()> {
    let start = intact_from(image, log).filter(|start| start + 10 < log.log_end_offset.0)?;
    image
        .files
        .insert(log.path.join("leader-epoch-checkpoint"), format!("0\n1\n9999 {start}\n").into())
        .map(drop)
}

fn shift_an_index_entry(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    let path = choose(image.list(&log.path, "index"), rng)?;
    *image.files.get_mut(&path)?.get_mut(7)? ^= 1;
    Some(())
}

fn delete_a_transaction_index(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    const FIRST_OFFSET: usize = 10;
    let (start, path) = (intact_from(image, log)?, choose(image.list(&log.path, "txnindex"), rng)?);
    let has_records = image.files[&path].chunks_exact(34).any(|entry| int64(entry, FIRST_OFFSET) >= start);
    has_records.then(|| drop(image.files.remove(&path)))
}

fn empty_the_last_segment(image: &mut Image, log: &PartitionReport, _: &mut Rng) -> Option<()> {
    let path = image.list(&log.path, "log").pop()?;
    image.files.get_mut(&path).filter(|bytes| !bytes.is_empty()).map(Vec::clear)
}
