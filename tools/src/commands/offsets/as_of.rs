//! `offsets --as-of`: loads the offsets as they were at an earlier time, and reports why the result may be wrong.
//!
//! A first pass finds each partition's *cut*, which is its first record after that time. A second load then stops at
//! the cut. The first pass also looks for *gaps*, where compaction has removed records that the load may need.
//!
//! The cleaner removes a commit once it has read a later record of the same key. So a key's offset at that time can be
//! lost only if the key changed afterwards, and the log has a gap where the commit could have been. Such a key is a
//! *suspect*. Its offset is still safe if the cleaner has not read the change. Two things together show that:
//!
//! - The change is in the broker's active segment, which its cleaner never reads. The cleaner may have read any other
//!   segment, even one without gaps, because a running pass rewrites the earlier segments first. A mirror does not show
//!   where the broker's segments end, so it can never meet this condition.
//! - Between the last gap and the change, some key has two records. This condition is for a follower, which may have
//!   copied a gap from a leader whose segments end elsewhere. If the leader's compaction pass had read the second of
//!   those records, it would have removed the first.

use std::collections::BTreeMap;

use redrive::Error;
use redrive::batch::{BatchFrame, Record};
use redrive::log_dir::LogDir;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetKey};
use redrive::replay::LoadedOffsets;
use redrive::transaction_log::decode_utf8;
use redrive::types::Offset;

use super::positions::{Pass, Passed, Positions, Update, read_partitions};
use super::selection::{Selection, describe_key};
use crate::cluster::{Bootstrap, Client};
use crate::diagnosis::facts::LostStart;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::load::Loader;
use crate::input::manifest::Manifest;
use crate::input::values::{parse_duration, parse_time};
use crate::input::view::LoadView;
use crate::output::console::Console;
use crate::output::text::{counted, now_ms, utc};

/// The state at an earlier time.
pub(super) struct Past {
    pub(super) loaded: LoadedOffsets,
    /// The reasons why it may differ from what the coordinator had then.
    pub(super) doubts: Vec<String>,
    /// The leader epoch of each partition's last record up to the time, or `None` if it has no such record.
    pub(super) epochs: Vec<(i32, Option<i32>)>,
    /// The selected offsets that had been deleted by that time, and not committed again.
    pub(super) deleted: Vec<DeletedOffset>,
}

/// A key whose last record before the time is a tombstone.
#[derive(Clone)]
pub(super) struct DeletedOffset {
    pub(super) group: String,
    /// The key, as a message names it.
    pub(super) key: String,
    /// Its last committed offset, unless compaction has removed that commit.
    pub(super) last: Option<i64>,
    pub(super) deleted_ms: i64,
}

/// The pass over one partition. Its *cut* is the first record after the time, at which the second load stops.
struct Search<'a> {
    time_ms: i64,
    selection: &'a Selection<'a>,
    positions: Positions,
    /// The time of the first batch.
    first_ms: Option<i64>,
    /// The leader epoch of the last record before the cut.
    epoch: Option<i32>,
    /// The first record that was written after the time.
    cut: Option<Offset>,
    /// The end of the last gap up to the cut.
    gap_end_before_cut: Option<Offset>,
    /// Whether records from the cut on may have been removed.
    has_gap_after_cut: bool,
    /// The end of the last gap so far.
    last_gap_end: Offset,
    /// The first record whose key already has a record after the last gap.
    first_duplicate: Option<Offset>,
    suspects: Vec<Suspect>,
    has_selected_key: bool,
    /// The selected changes after the cut that are dated before it.
    backdated: u64,
    /// By group, topic and partition.
    deleted: BTreeMap<(Vec<u8>, Vec<u8>, i32), DeletedOffset>,
}

/// A selected key whose commit at the time may have been in a gap.
struct Suspect {
    /// The log offset of the key's first change after the cut.
    changed_at: Offset,
    /// The key, as a message names it.
    key: String,
}

/// Parses a time, or a duration before now.
pub(super) fn parse_past_time(text: &str) -> Result<i64, String> {
    parse_time(text).or_else(|error| {
        let ago = parse_duration(text).map_err(|_| format!("{error}, or a time ago such as 10m"))?;
        Ok(now_ms().saturating_sub(ago.as_millis().try_into().unwrap_or(i64::MAX)).max(0))
    })
}

/// Loads the partitions of `current` again, up to a time.
pub(super) fn load(
    loader: &Loader<'_>,
    mut current: LoadedOffsets,
    time_ms: i64,
    selection: &Selection<'_>,
    console: &Console,
) -> Result<Past, Failure> {
    let view = LoadView::from(&current);
    let searches = read_partitions(loader, &view, || Search::new(time_ms, selection))?;

    let directories = loader.replay.directories()?;
    let is_from_broker =
        |directory: &LogDir| matches!(Manifest::read(directory.root(), Coordinator::Group), Ok(None));
    let mut doubts = doubts(&searches, directories.iter().all(is_from_broker));
    doubts.extend(implausible_time(&searches, time_ms));
    for directory in directories {
        doubts.extend(stale_mirror(&directory, &searches, time_ms));
        // The second load stops at the cut, so it cannot tell lost segments from those that it skips. Check here.
        let is_read = |path| current.partitions.iter().any(|outcome| &outcome.directory == path);
        for partition in directory.partitions().iter().filter(|partition| is_read(&partition.path)) {
            if let Err(error @ Error::MissingRecords(_)) = directory.check_complete(partition) {
                doubts.push(error.to_string());
            }
        }
    }

    let epochs = searches.iter().map(|search| (search.partition, search.pass.epoch)).collect();
    let deleted = searches.iter().flat_map(|search| search.pass.deleted.values().cloned()).collect();
    let ends: Vec<_> = searches
        .into_iter()
        .map(|search| (search.partition, search.pass.cut.unwrap_or(search.end)))
        .collect();
    // The ends come from the first load, so the second lacks what that has lacked.
    let omissions = std::mem::take(&mut current.omissions);
    drop(current);

    let mut loader = loader.clone();
    loader.replay = loader.replay.until(ends);
    let mut loaded = loader.run_offsets(console)?;
    loaded.omissions.extend(omissions);
    Ok(Past { loaded, doubts, epochs, deleted })
}

/// For partitions whose start retention has deleted, reports whether an election since the time may have lost offsets.
///
/// Suppose that an offset was committed before the log start. If it has changed since the time, its key is a suspect,
/// and has been reported. If it has not changed, it is normally still in the coordinator's memory, and `lost` has
/// compared that memory with the log. But an election reloads the memory from the log, and then no trace of the offset
/// is left.
pub(super) fn election_doubt(
    past: &Past,
    lost: &LostStart,
    client: &Client,
    console: &mut Console,
) -> Result<Option<String>, Failure> {
    let (_, topology) = Bootstrap::connect(client, &[Coordinator::Group], &[], console)?;
    for &(partition, epoch) in past.epochs.iter().filter(|(partition, _)| lost.has(*partition)) {
        let current = topology.leaders.get(partition as usize).map(|leader| leader.epoch);
        // `None` is less than any epoch. So if the log has no record up to the time, an election is assumed.
        if epoch < current {
            return Ok(Some(format!(
                "rows may be missing, because {CONSUMER_OFFSETS_TOPIC}-{partition} has lost its start, and an election since \
                 that time may have dropped the offsets from before that start; check that each consumed partition has a row"
            )));
        }
    }
    Ok(None)
}

/// Reports a time that the log cannot answer for, which is usually in the wrong unit or time zone.
fn implausible_time(searches: &[Passed<Search<'_>>], time_ms: i64) -> Option<String> {
    let now_ms = now_ms();
    // A later record shows that the time has passed on the broker's clock.
    if time_ms > now_ms && searches.iter().all(|search| search.pass.cut.is_none()) {
        return Some(format!(
            "that time is in the future, so these are the latest offsets; it is now {} UTC, and a local time needs its \
             zone, as in 2026-12-01T08:30+02:00",
            utc(now_ms)
        ));
    }
    let first_ms = searches.iter().filter_map(|search| search.pass.first_ms).min()?;
    (time_ms < first_ms).then(|| {
        format!("that time is before the log's first record, of {} UTC; choose a later one", utc(first_ms))
    })
}

/// Reports a mirror that was last updated before the time.
fn stale_mirror(directory: &LogDir, searches: &[Passed<Search<'_>>], time_ms: i64) -> Option<String> {
    let manifest = Manifest::read(directory.root(), Coordinator::Group).ok()??;
    let has_no_cut =
        |number| searches.iter().any(|search| search.partition == number && search.pass.cut.is_none());
    // A partition with a cut has a record after the time, so its copy is recent enough.
    let states = manifest.partitions.iter().filter(|state| has_no_cut(state.partition));
    let updated_ms = states.map(|state| state.as_of_ms).min().filter(|ms| *ms < time_ms)?;
    // The message advises a new directory. Updating this mirror would copy a partition again from its start if the
    // broker has compacted it, and so would lose the earlier commits.
    Some(format!(
        "the copy ends at {} UTC, before that time; choose an earlier time, or keep this copy and mirror into a new \
         directory",
        utc(updated_ms)
    ))
}

/// The reasons why the loaded offsets may differ from those at the time: damage, compaction, or skewed clocks.
/// `has_broker_segments` is false if the input includes a mirror.
fn doubts(searches: &[Passed<Search<'_>>], has_broker_segments: bool) -> Vec<String> {
    let mut doubts = Vec::new();
    for Passed { partition, pass, end, error, .. } in searches {
        let Some(error) = error else { continue };
        let name = format!("{CONSUMER_OFFSETS_TOPIC}-{partition}");
        if pass.cut.is_none() {
            doubts.push(format!(
                "the offsets in {name} may be older than that time, because it cannot be read from offset {end} on; \
                 pass another replica: {error}"
            ));
        } else if pass.gap_end_before_cut.is_some() {
            doubts.push(format!("cannot tell whether compaction has removed offsets from {name}: {error}"));
        }
    }

    let mut lost = Vec::new();
    for search in searches {
        let active_segment = if has_broker_segments { search.last_segment } else { None };
        lost.extend(search.pass.lost_keys(active_segment));
    }
    // Only the partitions with a selected key matter. But if compaction has left no trace of the selected groups, they
    // could have been in any partition.
    let is_selection_found = searches.iter().any(|search| search.pass.has_selected_key);
    let is_relevant = |pass: &Search<'_>| pass.has_selected_key || !is_selection_found;
    let is_compacted = |pass: &Search<'_>| pass.gap_end_before_cut.is_some() && pass.has_gap_after_cut;
    let remedy = match has_broker_segments {
        true => "choose a later time, or pass a replica or a backup that is less compacted",
        false => {
            "choose a later time, or pass a broker's log directory, which shows more than a copy, or a backup"
        }
    };
    if let Some(example) = lost.first() {
        doubts.push(format!(
            "compaction may have removed {} of that time, such as that of {example}, so rows may be missing or too \
             old; {remedy}",
            counted(lost.len() as u64, "offset")
        ));
    } else if searches.iter().any(|search| is_relevant(&search.pass) && is_compacted(&search.pass)) {
        doubts.push(format!(
            "compaction has passed that time, so offsets that were deleted more than delete.retention.ms ago are \
             missing; {remedy}"
        ));
    }

    let backdated: u64 = searches.iter().map(|search| search.pass.backdated).sum();
    if backdated > 0 {
        doubts.push(format!(
            "left out {} dated before that time but written after it, as when the brokers' clocks differ; see --history",
            counted(backdated, "change")
        ));
    }
    doubts
}

impl<'a> Search<'a> {
    fn new(time_ms: i64, selection: &'a Selection<'a>) -> Self {
        Self {
            time_ms,
            selection,
            positions: Positions::default(),
            first_ms: None,
            epoch: None,
            cut: None,
            gap_end_before_cut: None,
            has_gap_after_cut: false,
            last_gap_end: Offset(0),
            first_duplicate: None,
            suspects: Vec::new(),
            has_selected_key: false,
            backdated: 0,
            deleted: BTreeMap::new(),
        }
    }

    /// The keys of the suspects whose change the cleaner may have read. `active_segment` is the base offset of the
    /// broker's active segment, if the input shows it.
    fn lost_keys(&self, active_segment: Option<Offset>) -> impl Iterator<Item = &String> {
        // A gap in the active segment was copied from another log, so that segment proves nothing about the cleaner.
        let active_segment = active_segment.filter(|base| self.last_gap_end <= *base);
        // The offset from which both conditions in this file's header hold, if they hold anywhere.
        let unread_from =
            active_segment.zip(self.first_duplicate).map(|(base, duplicate)| base.max(duplicate));
        let may_be_cleaned = move |suspect: &&Suspect| match unread_from {
            Some(from) => suspect.changed_at < from,
            None => true,
        };
        self.suspects.iter().filter(may_be_cleaned).map(|suspect| &suspect.key)
    }
}

impl Pass for Search<'_> {
    fn add(&mut self, batch: &BatchFrame<'_>, record: &Record<'_>, follows_gap: bool) {
        self.first_ms.get_or_insert(batch.max_timestamp());
        let is_after_time = batch.max_timestamp() > self.time_ms;
        if follows_gap {
            self.last_gap_end = record.offset;
            self.first_duplicate = None;
            // The gap just before the cut may be on both sides of the time.
            self.has_gap_after_cut |= is_after_time || self.cut.is_some();
            if self.cut.is_none() {
                self.gap_end_before_cut = Some(record.offset);
            }
        }
        if is_after_time {
            self.cut.get_or_insert(record.offset);
        }
        if self.cut.is_none() {
            self.epoch = Some(batch.partition_leader_epoch());
        }

        // Any key can show how far the cleaner has come.
        let is_tracked = |_: &OffsetKey<'_>| true;
        self.positions.apply(batch, record, is_tracked, |Update { key, before, after }| {
            // Count two records of a key only if both are after the last gap. A resumed mirror may have fetched the
            // records before a gap earlier, before the compaction pass that made the gap.
            if before.is_some_and(|before| before.log_offset >= self.last_gap_end) {
                self.first_duplicate.get_or_insert(after.log_offset);
            }

            if !self.selection.has(&key) {
                return;
            }
            self.has_selected_key = true;
            let Some(cut) = self.cut else {
                let id = || (key.group.to_vec(), key.topic.to_vec(), key.partition);
                if after.offset.is_none() {
                    // A second tombstone changes nothing.
                    self.deleted.entry(id()).or_insert_with(|| DeletedOffset {
                        group: decode_utf8(key.group).into_owned(),
                        key: describe_key(&key),
                        last: before.and_then(|before| before.offset),
                        deleted_ms: batch.max_timestamp(),
                    });
                } else if before.is_some_and(|before| before.offset.is_none()) {
                    self.deleted.remove(&id());
                }
                return;
            };
            if !is_after_time {
                self.backdated += 1;
            }
            // The key is a suspect if this is its first change after the cut, and a gap before the cut may have held a
            // newer commit than the one that the log still has.
            let is_first_change = before.is_none_or(|before| before.applied_at < cut);
            let may_lack_commit = match (self.gap_end_before_cut, before) {
                (None, _) => false,
                (Some(_), None) => true,
                (Some(gap_end), Some(before)) => before.log_offset < gap_end,
            };
            if is_first_change && may_lack_commit {
                self.suspects.push(Suspect { changed_at: after.log_offset, key: describe_key(&key) });
            }
        });
    }
}
