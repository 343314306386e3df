//! Reads the statistics of a loaded partition of the transaction log.
//!
//! One pass is enough while the files are as they were loaded. That is not so if a broker's cleaner has replaced a
//! file, or if a lenient load has skipped corruption. Two passes are then used: the first reads the live (latest)
//! records through the loaded map, and the second reads the superseded records from the files.
//!
//! `Latest` has the statistics of the live records, and `History` those of the superseded ones. A group here is the set
//! of transactional ids that have one name pattern, such as `kafka-sink-*`.

use std::hash::BuildHasher;
use std::ops::ControlFlow;

use hashbrown::DefaultHashBuilder;
use redrive::Error;
use redrive::inspect::IdHistory;
use redrive::internals::{LogWalk, WalkedRecord};
use redrive::replay::PartitionMap;
use redrive::transaction_log::{Key, TransactionState, decode_utf8};
use redrive::types::Offset;

use super::counters::Counters;
use super::history::{History, HistoryPass, Layout};
use super::latest::{Context, Latest, LatestPass};

/// The offset of each live record and the index of its id's group, in log order.
pub(crate) struct LiveOffsets {
    offsets: Vec<Offset>,
    groups: Vec<u16>,
}

/// Reads all statistics in one pass.
pub(crate) fn read_all(
    partition: i32,
    log: &LogWalk<'_>,
    layout: &Layout<'_>,
    counters: Counters,
    context: &Context<'_>,
) -> Result<(Latest, History), Error> {
    let mut latest_pass = LatestPass::new(partition, context);
    let mut history_pass = HistoryPass::new(partition, layout, counters);
    // These two buffers describe the live records among the `records` of one call.
    let mut group_indexes = Vec::new();
    let mut live_indexes = Vec::new();

    log.for_each_hashed(&mut |records, hashes| {
        // Collects the indexes of the live records. They come at random, so a branch would be mispredicted. Instead,
        // every index is written, and `count` moves past it only if the record is live.
        live_indexes.resize(records.len(), 0);
        let mut count = 0;
        for (index, record) in records.iter().enumerate() {
            live_indexes[count] = index;
            count += usize::from(record.live.is_some());
        }
        let live_records = live_indexes[..count].iter().map(|index| &records[*index]);
        group_indexes.clear();
        group_indexes.extend(
            live_records.clone().map(|record| latest_pass.latest.groups.index(record.id.unwrap_or_default())),
        );

        for (record, group) in live_records.zip(&group_indexes) {
            if let Some(entry) = record.entry() {
                latest_pass.add(entry, *group);
            }
        }

        // The history takes every record in order. Each live one comes with its group, which is the next in the buffer.
        let mut remaining_groups = group_indexes.iter();
        for (record, hash) in records.iter().zip(hashes) {
            let index = if record.live.is_some() { remaining_groups.next() } else { None };
            let group = index.map(|index| &mut latest_pass.latest.groups.all[usize::from(*index)]);
            history_pass.add(record, *hash, group);
        }
    })?;

    latest_pass.latest.groups.finish();
    Ok((latest_pass.latest, history_pass.finish()))
}

/// The first of two passes, which reads the live records through the map.
pub(crate) fn read_latest(
    partition: i32,
    map: &PartitionMap,
    context: &Context<'_>,
) -> Result<(Latest, LiveOffsets), Error> {
    let mut pass = LatestPass::new(partition, context);
    let mut live =
        LiveOffsets { offsets: Vec::with_capacity(map.len()), groups: Vec::with_capacity(map.len()) };
    map.for_each(&TransactionState::ALL, |entry| {
        let group = pass.latest.groups.index(entry.stored_id());
        pass.add(entry, group);
        live.offsets.push(entry.offset());
        live.groups.push(group);
        if context.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok((pass.latest, live))
}

/// The second of two passes, which reads the files and adds the superseded records to the groups of `latest`. It fails
/// on a corrupt batch even after a lenient load, since the counts would be wrong.
pub(crate) fn read_history(
    partition: i32,
    log: &IdHistory<'_>,
    layout: &Layout<'_>,
    counters: Counters,
    latest: &mut Latest,
    live: LiveOffsets,
) -> Result<History, Error> {
    let mut live = live.offsets.into_iter().zip(live.groups).peekable();
    let mut pass = HistoryPass::new(partition, layout, counters);
    // If a file had been replaced, the first pass has loaded the map again, and so may have seen newer records. An id's
    // live record can then be after `layout.end`. This pass stops there, so it must keep the id's text from an earlier
    // record.
    pass.names_all_ids = true;
    let hasher = DefaultHashBuilder::default();

    let read = log.each_record(|record, _, position| {
        let offset = record.offset;
        if offset >= layout.end {
            return Ok(());
        }
        let id = match record.key.map(Key::parse) {
            Some(Ok(Key::TransactionalId(id))) => Some(id),
            _ => None,
        };

        // A running broker's cleaner may have removed records since the first pass, so their offsets are skipped.
        while live.next_if(|(live_offset, _)| *live_offset < offset).is_some() {}
        let live_entry = live.next_if(|(live_offset, _)| *live_offset == offset);

        let walked = WalkedRecord {
            position,
            offset,
            timestamp: record.timestamp,
            size: record.size,
            id,
            value: record.value,
            live: None,
        };
        let hash = hasher.hash_one(id.map(decode_utf8));
        let group = live_entry.map(|(_, index)| &mut latest.groups.all[usize::from(index)]);
        pass.add(&walked, hash, group);
        Ok(())
    });

    latest.groups.finish();
    read.map(|()| pass.finish())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use redrive::io::FileSystem;
    use redrive::log_dir::LogDir;
    use redrive::replay::Cancel;
    use redrive_tests::harness::replay::Root;
    use redrive_tests::logs::{Shape, random_log};

    use super::*;

    /// Everything but the caches of the groups, whose order is random.
    fn describe(mut latest: Latest, history: &History) -> String {
        let groups = std::mem::take(&mut latest.groups).all;
        format!("{latest:#?} {groups:#?} {history:#?}")
    }

    fn assert_passes_agree(root: &Path) {
        let cancel = &Cancel::new();
        let hour = Duration::from_secs(3600);
        let context = Context {
            now_ms: 1_800_000_000_000,
            id_expiration: hour,
            transaction_timeout_max: hour,
            owners: &Default::default(),
            cancel,
        };
        let dir = LogDir::open(Arc::new(FileSystem), root).unwrap();
        let (log, _) = dir.listing(&dir.partitions()[0]).unwrap();
        let loaded = redrive::replay(root).unwrap().run().unwrap();
        let (map, stats) = loaded.partitions[0].result.as_ref().unwrap();
        let layout =
            Layout { segments: &log.segments, closed_bytes: log.bytes() / 2, end: stats.log_end_offset };

        let walk = LogWalk::new(map, loaded.io, cancel);
        let (latest, history) = read_all(0, &walk, &layout, Counters::new(0), &context).unwrap();
        assert_eq!(Some(latest.work.bytes), loaded.partitions[0].live_bytes());
        let (mut expected, live) = read_latest(0, map, &context).unwrap();
        let records = IdHistory::new(&FileSystem, &log);
        let expected_history =
            read_history(0, &records, &layout, Counters::new(0), &mut expected, live).unwrap();
        assert_eq!(describe(latest, &history), describe(expected, &expected_history));

        let none_reached = LiveOffsets { offsets: Vec::new(), groups: Vec::new() };
        let without_live =
            read_history(0, &records, &layout, Counters::new(0), &mut Latest::default(), none_reached)
                .unwrap();
        let most = |history: &History| history.busiest.first().map(|id| id.records);
        assert!(most(&without_live) >= most(&history), "an id is ranked without its live record");
    }

    #[test]
    fn one_pass_over_a_random_log_gives_the_statistics_of_two() {
        for seed in 0..40 {
            let shape = if seed % 2 == 0 { Shape::broker_like() } else { Shape::default() };
            let dir = tempfile::tempdir().unwrap();
            Root::of(&random_log(seed, &shape).segments).on_disk(dir.path());
            assert_passes_agree(dir.path());
        }
    }
}
