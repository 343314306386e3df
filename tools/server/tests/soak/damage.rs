//! Damage that `verify` must find in any directory.
//!
//! A snapshot, an epoch or a transaction index can be proved wrong only by batches that are still in the log. Damage
//! to those files therefore concerns offsets from [`intact_from`] on.

use std::ops::Range;
use std::path::PathBuf;

use redrive::internals::verify::PartitionReport;
use redrive_tests::logs::Rng;

use crate::image::{Image, base_offset};

pub(crate) struct Damage {
    /// The kind of finding that the damage must cause.
    pub(crate) finding: &'static str,
    /// Whether it is an error only after a clean shutdown, because startup repairs it otherwise.
    pub(crate) needs_clean_shutdown: bool,
    /// Damages a partition. Returns `None`, having changed nothing, if it has no suitable file.
    pub(crate) plant: fn(&mut Image, &PartitionReport, &mut Rng) -> Option<()>,
}

pub(crate) const DAMAGE: [Damage; 6] = [
    Damage { finding: "crc", needs_clean_shutdown: false, plant: flip_a_bit_in_a_batch },
    Damage { finding: "snapshot-differs", needs_clean_shutdown: false, plant: rewind_a_producer },
    Damage { finding: "epoch-mismatch", needs_clean_shutdown: false, plant: raise_the_first_epoch },
    Damage { finding: "index-entry-false", needs_clean_shutdown: true, plant: shift_an_index_entry },
    Damage {
        finding: "missing-transaction-index",
        needs_clean_shutdown: true,
        plant: delete_a_transaction_index,
    },
    Damage { finding: "checkpoint-beyond-log", needs_clean_shutdown: true, plant: empty_the_last_segment },
];

/// A distance in offsets that spans several batches, because each has at most three records.
const MARGIN: i64 = 10;

fn choose(files: Vec<PathBuf>, rng: &mut Rng) -> Option<PathBuf> {
    (!files.is_empty()).then(|| rng.pick(&files).clone())
}

fn int64(bytes: &[u8], at: usize) -> i64 {
    i64::from_be_bytes(bytes[at..at + 8].try_into().unwrap())
}

/// The first offset that must still be intact; `None` if the topic is compacted.
fn intact_from(image: &Image, log: &PartitionReport) -> Option<i64> {
    let topic = &log.topic_partition.topic;
    if topic.starts_with("compacted") || topic.starts_with("__") {
        return None;
    }

    // After a version and a count, each line has an epoch and its start offset.
    let epochs = str::from_utf8(image.files.get(&log.path.join("leader-epoch-checkpoint"))?).ok()?;
    let (_, epoch_start) = epochs.lines().nth(2)?.split_once(' ')?;
    let epoch_start: i64 = epoch_start.parse().ok()?;
    Some(epoch_start.max(log.log_start_offset.0))
}

fn flip_a_bit_in_a_batch(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    /// The position of the field in a batch.
    const MAX_TIMESTAMP: usize = 35;

    let mut sealed = image.list(&log.path, "log");
    sealed.pop();
    let bytes = image.files.get_mut(&choose(sealed, rng)?)?;

    // An empty batch may have -1 here. A value below that is reported as a bad frame, before the CRC is checked.
    let timestamp = bytes.get_mut(MAX_TIMESTAMP..MAX_TIMESTAMP + 8).filter(|field| int64(field, 0) >= 0)?;

    // Only the six low bytes change, so the timestamp does not become negative.
    let bit = rng.below(8);
    let byte = 2 + rng.below(6) as usize;
    timestamp[byte] ^= 1 << bit;
    Some(())
}

/// Lowers the last offset of a producer, under a valid checksum.
fn rewind_a_producer(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    // The layout of a producer snapshot. The checksum covers all bytes after it.
    const CRC: Range<usize> = 2..6;
    const HEADER_BYTES: usize = 10;
    const ENTRY_BYTES: usize = 46;
    const LAST_OFFSET_IN_ENTRY: usize = 14;

    let start = intact_from(image, log)?;
    let path = choose(image.list(&log.path, "snapshot"), rng)
        .filter(|path| base_offset(path) <= log.log_end_offset.0)?;
    let bytes = image.files.get_mut(&path)?;

    // The producer's last batch must still be in the log, to contradict the snapshot.
    let entries = bytes.len().checked_sub(HEADER_BYTES)? / ENTRY_BYTES;
    let mut positions = (0..entries).map(|entry| HEADER_BYTES + entry * ENTRY_BYTES + LAST_OFFSET_IN_ENTRY);
    let at = positions.find(|at| int64(bytes, *at) > start + MARGIN)?;
    let lowered = int64(bytes, at) - 1;
    bytes[at..at + 8].copy_from_slice(&lowered.to_be_bytes());

    let crc = crc32c::crc32c(&bytes[CRC.end..]);
    bytes[CRC].copy_from_slice(&crc.to_be_bytes());
    Some(())
}

fn raise_the_first_epoch(image: &mut Image, log: &PartitionReport, _: &mut Rng) -> Option<()> {
    let start = intact_from(image, log).filter(|start| start + MARGIN < log.log_end_offset.0)?;
    let checkpoint = image.files.get_mut(&log.path.join("leader-epoch-checkpoint"))?;

    // The lines are the version, the number of entries, and an epoch that no batch has with its start offset.
    *checkpoint = format!("0\n1\n9999 {start}\n").into();
    Some(())
}

fn shift_an_index_entry(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    /// The lowest byte of the file position in the first entry.
    const POSITION_LOW_BYTE: usize = 7;

    let path = choose(image.list(&log.path, "index"), rng)?;
    *image.files.get_mut(&path)?.get_mut(POSITION_LOW_BYTE)? ^= 1;
    Some(())
}

fn delete_a_transaction_index(image: &mut Image, log: &PartitionReport, rng: &mut Rng) -> Option<()> {
    const ENTRY_BYTES: usize = 34;
    const FIRST_OFFSET_IN_ENTRY: usize = 10;

    let start = intact_from(image, log)?;
    let path = choose(image.list(&log.path, "txnindex"), rng)?;

    // The index is needed only if the log still has the records of one of its aborted transactions.
    let mut entries = image.files[&path].as_chunks::<ENTRY_BYTES>().0.iter();
    let has_records = entries.any(|entry| int64(entry, FIRST_OFFSET_IN_ENTRY) >= start);
    if !has_records {
        return None;
    }
    image.files.remove(&path);
    Some(())
}

fn empty_the_last_segment(image: &mut Image, log: &PartitionReport, _: &mut Rng) -> Option<()> {
    let path = image.list(&log.path, "log").pop()?;
    image.files.get_mut(&path).filter(|bytes| !bytes.is_empty()).map(Vec::clear)
}
