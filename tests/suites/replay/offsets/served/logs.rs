//! Histories, and the disks of closed stores that hold them.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use redrive::io::Storage;
use redrive::testing::CrashStorage;
use redrive_tests::logs::{BatchSpec, RecordSpec};

use super::replica::{ALWAYS, CHECKPOINT, NEVER, NOW_MS, Outcome, Replica};
use crate::offsets::model::Step;
use crate::offsets::writer::{
    CLASSIC_GROUP, COMMIT, NO_PRODUCER, Written, commits, empty_classic_group, end_of, group_key, marker,
    of_producer,
};

/// The log end offset of [`short_history`].
pub(super) const HISTORY_END: i64 = 8;
/// The producer whose transaction is still open there.
pub(super) const OPEN_PRODUCER: i64 = 8;
const COMMITTED_PRODUCER: i64 = 7;
/// The number of its batches that [`written`] puts in the first segment.
pub(super) const FIRST_SEGMENT_BATCHES: usize = 4;

/// Moves a batch to the end of a history, and closes the gaps between its records.
pub(super) fn after(history: &[Written], (mut batch, steps): Written) -> Written {
    batch.base_offset = end_of(history);
    batch.records.iter_mut().zip(0..).for_each(|(record, delta)| record.offset_delta = delta);
    (batch, steps)
}

pub(super) fn single(offset: i64, key: Vec<u8>, value: Option<Vec<u8>>, step: Step) -> Written {
    let records = vec![RecordSpec::new(0, key, value)];
    (BatchSpec { base_offset: offset, records, ..of_producer(NO_PRODUCER) }, vec![step])
}

/// A batch with the metadata of a classic group without members.
pub(super) fn classic_group(offset: i64, id: &str) -> Written {
    let key = group_key(CLASSIC_GROUP, id.as_bytes());
    single(offset, key, Some(empty_classic_group()), Step::Group(id.into(), "classic"))
}

/// A group with metadata, plain and transactional offsets, and an open transaction.
pub(super) fn short_history() -> Vec<Written> {
    vec![
        commits(0, NO_PRODUCER, "g", &[(0, 10), (1, 11)]),
        classic_group(2, "g"),
        commits(3, COMMITTED_PRODUCER, "h", &[(0, 20)]),
        marker(4, COMMITTED_PRODUCER, COMMIT),
        commits(5, OPEN_PRODUCER, "g", &[(1, 30), (2, 31)]),
        commits(7, NO_PRODUCER, "g", &[(1, 40)]),
    ]
}

/// Writes and closes that history in two segments, so that only a replay reads the first.
pub(super) fn written(checkpoint_bytes_min: i64) -> Outcome<CrashStorage> {
    let disk = CrashStorage::new(0);
    let replica = Replica::open(&disk, checkpoint_bytes_min)?;
    replica.append(&short_history()[..FIRST_SEGMENT_BATCHES])?;
    replica.partition.log().roll(NOW_MS)?;
    replica.append(&short_history()[FIRST_SEGMENT_BATCHES..])?;
    replica.check(&short_history(), "before the close")?;
    replica.store.close()?;
    Ok(disk)
}

/// Opens and checks a store, and returns whether it has replayed its log.
pub(super) fn is_replayed(disk: &CrashStorage, history: &[Written], context: &str) -> Outcome<bool> {
    let replica = Replica::open(disk, NEVER)?;
    replica.check(history, context)?;
    replica.store.close()?;
    Ok(replica.observed.has_read_first_segment.load(SeqCst))
}

pub(super) fn put_checkpoint(disk: &CrashStorage, bytes: &[u8]) -> io::Result<()> {
    let _ = disk.remove_file(Path::new(CHECKPOINT));
    disk.create_file(Path::new(CHECKPOINT))?.write_at(0, bytes)
}

/// A closed store whose checkpoint has many blocks: `groups` groups of 10 offsets, and as many offsets in the group `large`.
/// They are all in the first segment. The second has one offset of the group `last`.
pub(super) fn written_in_blocks(groups: i64) -> Outcome<(CrashStorage, Vec<Written>)> {
    let mut history = Vec::new();
    for number in 0..groups {
        let own = Vec::from_iter((0..10).map(|partition| (partition, number)));
        history.push(commits(end_of(&history), NO_PRODUCER, &format!("group-{number}"), &own));
        let of_large = Vec::from_iter((0..10).map(|part| (10 * number as i32 + part, number)));
        history.push(commits(end_of(&history), NO_PRODUCER, "large", &of_large));
    }

    let disk = CrashStorage::new(0);
    let replica = Replica::open(&disk, ALWAYS)?;
    replica.append(&history)?;
    replica.partition.log().roll(NOW_MS)?;
    history.push(commits(end_of(&history), NO_PRODUCER, "last", &[(0, 1)]));
    replica.replicate(&history[history.len() - 1..])?;
    replica.wait_until_warm();
    replica.store.close()?;
    Ok((disk, history))
}
