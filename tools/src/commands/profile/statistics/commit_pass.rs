//! Reads a loaded partition of `__consumer_offsets` again, to collect the statistics for a profile.
//!
//! A record is live if it is the latest of its key, and otherwise superseded. The pass counts both kinds as `Work`,
//! which is what Kafka's load must process. It also finds what keeps the cleaner from removing the superseded records,
//! and which groups write them.
//!
//! A consumer group without members is idle after five minutes without a commit, and abandoned after a day. The live
//! records of abandoned groups are totalled by the pattern of their ids, such as `console-consumer-*`.

use std::mem;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use hashbrown::{DefaultHashBuilder, HashMap};
use redrive::Error;
use redrive::internals::{BatchRange, LoadCheck};
use redrive::offsets_log::Key;
use redrive::replay::OffsetMap;
use redrive::types::Offset;

use super::chunks::{ChunkPass, ChunkedLog, READ_BYTES, SUMMARY_BYTES_MAX};
use super::commit_chunk::{CheckedRecord, CommitChunk, GroupEvent, LoadedKeys};
use super::commits::{ABANDONED_AFTER, BusyGroup, Commits, IDLE_AFTER, OpenCommit, RebalancingGroup};
use super::history::{Cursor, History, Layout, Place};
use super::ids::{IDS_MAX, rank};
use super::latest::Context;
use super::scan::Scan;
use super::series::{Series, SeriesTable};
use crate::diagnosis::idle::idle_since;
use crate::load_model::Work;
use crate::output::text::{age, sanitize};

/// A transaction that is open for longer than the default of `transaction.max.timeout.ms` holds up the cleaner.
const BLOCKING_AFTER: Duration = Duration::from_secs(900);
/// A group rebalances too often if this many of its records are superseded.
const REBALANCE_RECORDS_MIN: u64 = 20;
/// The size of an offset's tombstone, without the names in its key.
const TOMBSTONE_BYTES: usize = 22;

/// The statistics of one group.
#[derive(Default)]
struct Activity {
    /// Its offset records in the log, including the superseded ones.
    commits: u64,
    /// The partitions for which it has a committed offset.
    offsets: u64,
    /// If the group is abandoned, the index of its id's name pattern in `latest.groups`.
    pattern: Option<u16>,
    /// Its live records, if it is idle but not yet abandoned.
    recently_idle: Option<Box<Work>>,
    /// The series of its key with the most superseded commits.
    busiest: Option<Series>,
    /// Its superseded records other than offsets. Most groups have none.
    rebalances: Option<Box<Work>>,
}

/// The part of the log that a record is in: a closed segment that the cleaner can compact, a closed segment that an
/// open transaction keeps it from, or the active segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Zone {
    Cleanable,
    Blocked,
    Active,
}

/// What the threads of the pass share.
struct CommitPass<'a> {
    loaded: &'a LoadedKeys,
    /// The offsets that the load has covered. A running broker may have appended more.
    offsets: Range<Offset>,
    series: SeriesTable,
}

/// The statistics of the [chunks](super::chunks) so far.
struct CommitTotals<'a> {
    scan: &'a mut Scan,
    cursor: Cursor,
    chunks: u32,
    /// The number of each group, which is its index in the next three lists.
    groups: &'a HashMap<Box<[u8]>, u32>,
    ids: Vec<&'a [u8]>,
    activities: Vec<Activity>,
    /// Whether the group is known to exist in `load_check`, so that a further commit changes nothing there.
    is_created: Vec<bool>,
    /// Tests whether Kafka 4.x can load each record.
    load_check: LoadCheck,
    /// The latest record so far of each key that describes a group, its members or their assignments.
    metadata: HashMap<Box<[u8]>, (Work, Zone)>,
    /// The number of live records outside the cleanable zone.
    uncleanable_keys: u64,
}

/// Fills in `latest`, `history` and `commits` of the scan. `is_validated` says that the load has skipped nothing.
pub(super) fn read(
    scan: &mut Scan,
    map: &OffsetMap,
    log: &ChunkedLog<'_>,
    context: &Context<'_>,
    is_validated: bool,
) -> Result<(), Error> {
    find_open(scan, map, log.layout, context);
    let (loaded, activities) = read_groups(scan, map, context, is_validated);
    let mut ids = vec![&[][..]; activities.len()];
    for (id, number) in &loaded.groups {
        ids[*number as usize] = id;
    }

    let (cursor, history) = Cursor::new(log.layout, log.stats.records + log.stats.control_batches);
    scan.history = history;
    let mut totals = CommitTotals {
        scan,
        cursor,
        chunks: 0,
        groups: &loaded.groups,
        is_created: vec![false; ids.len()],
        ids,
        activities,
        load_check: LoadCheck::default(),
        metadata: HashMap::new(),
        uncleanable_keys: 0,
    };

    let offsets = log.listing.log_start_offset()..log.stats.log_end_offset;
    let pass = CommitPass { loaded: &loaded, offsets, series: SeriesTable::new() };
    log.run(&pass, &mut totals)?;
    totals.finish(pass.series);
    Ok(())
}

/// Takes each group's live commits from the map, and counts the group in `scan` according to how long it has been idle.
fn read_groups(
    scan: &mut Scan,
    map: &OffsetMap,
    context: &Context<'_>,
    is_validated: bool,
) -> (LoadedKeys, Vec<Activity>) {
    let mut live = Vec::new();
    let mut groups = HashMap::new();
    let mut activities = Vec::new();
    for group in map.groups() {
        let pending = group.pending.iter().map(|pending| &pending.offset);
        live.extend(group.offsets.iter().chain(pending).map(|offset| offset.log_offset));
        let offsets = group.offsets.len() as u64;
        scan.commits.offsets += offsets;
        scan.commits.pending += group.pending.len() as u64;
        scan.latest.work.groups += u64::from(group.group_type.is_some());

        let idle_time = idle_since(&group).and_then(|ms| age(ms, context.now_ms));
        let is_idle = idle_time.is_some_and(|time| time >= IDLE_AFTER);
        let is_abandoned = idle_time.is_some_and(|time| time >= ABANDONED_AFTER);
        if is_idle {
            let bytes =
                group.offsets.iter().map(|offset| group.id.len() + offset.topic.len() + TOMBSTONE_BYTES);
            scan.commits.deletion_bytes_max = scan.commits.deletion_bytes_max.max(bytes.sum());
        }

        let mut activity = Activity { commits: group.commits, offsets, ..Activity::default() };
        if is_abandoned {
            // `latest.groups` has an entry for each pattern of ids, and not for each consumer group.
            let pattern = scan.latest.groups.index(group.id.as_bytes());
            scan.latest.groups.all[usize::from(pattern)].ids += 1;
            scan.latest.expired.groups += 1;
            activity.pattern = Some(pattern);
        } else if is_idle {
            activity.recently_idle = Some(Box::new(Work { groups: 1, ..Work::default() }));
        }
        groups.insert(group.id.into_bytes().into(), activities.len() as u32);
        activities.push(activity);
    }
    scan.latest.groups.finish();
    live.sort_unstable();
    (LoadedKeys { live, groups, hasher: DefaultHashBuilder::default(), is_validated }, activities)
}

/// Lists the oldest open transactions in `scan`, and finds the segment at which one of them stops the cleaner.
fn find_open(scan: &mut Scan, map: &OffsetMap, layout: &Layout<'_>, context: &Context<'_>) {
    let open = map.open_transactions().iter().take(IDS_MAX).map(|open| {
        let age = age(open.first_timestamp_ms, context.now_ms).unwrap_or_default();
        // The owner is the producer's entry in the transaction log, which has the transaction's own timeout.
        let owner = context.owners.get(&open.producer_id.0);
        let no_timeout_cap = i64::MAX;
        let overdue = match owner {
            Some(owner) => owner.deadline.is_missed(context.now_ms, no_timeout_cap),
            None => age > context.transaction_timeout_max,
        };
        let is_long_but_allowed = owner.is_some() && age > BLOCKING_AFTER;
        OpenCommit {
            partition: scan.partition,
            producer_id: open.producer_id.0,
            first_offset: open.first_offset.0,
            age_ms: age.as_millis() as u64,
            overdue,
            blocks_cleaner: overdue || is_long_but_allowed,
        }
    });
    scan.commits.open = open.collect();

    // The cleaner works on whole segments, so it stops at the segment that has the transaction's first record.
    let blocking = scan.commits.open.iter().find(|open| open.blocks_cleaner);
    scan.commits.blocked_segment = blocking.map(|open| layout.segment_of(Offset(open.first_offset)));
}

impl<'a> ChunkPass for CommitPass<'a> {
    type Summary = CommitChunk;
    type Totals = CommitTotals<'a>;

    const BUFFER_BYTES: usize = READ_BYTES;

    fn new_summary(&self) -> CommitChunk {
        CommitChunk::default()
    }

    fn read(&self, chunk: &mut CommitChunk, _: Place, batches: &mut BatchRange<'_>) -> Result<(), Error> {
        chunk.begin(batches.next_offset, self.loaded);
        batches.for_each(self.offsets.clone(), |batch, records| {
            chunk.add_batch(batch, records, self.loaded)?;
            Ok(if chunk.bytes() < SUMMARY_BYTES_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })
    }

    fn merge(&self, chunk: &mut CommitChunk, place: Place, totals: &mut CommitTotals<'a>) {
        chunk.number = totals.chunks;
        totals.chunks += 1;
        totals.cursor.advance(&chunk.times, place, &mut totals.scan.history);

        let zone = totals.zone(place);
        totals.add_sums(chunk, zone);
        totals.apply_events(chunk, zone);
    }

    fn merge_unordered(&self, chunk: &CommitChunk) {
        self.series.add(&chunk.series, chunk.number);
    }
}

impl CommitTotals<'_> {
    fn zone(&self, place: Place) -> Zone {
        if place.is_active {
            Zone::Active
        } else if self.scan.commits.blocked_segment.is_some_and(|blocked| place.segment >= blocked) {
            Zone::Blocked
        } else {
            Zone::Cleanable
        }
    }

    fn add_sums(&mut self, CommitChunk { sums, live, .. }: &CommitChunk, zone: Zone) {
        *superseded(self.scan, zone) += sums.superseded;
        self.scan.history.tombstones += sums.tombstones;
        // A load skips a record of an unknown type, and the cleaner may keep it.
        self.scan.latest.work += sums.unknown;
        self.scan.commits.collections += sums.collections;
        self.scan.commits.is_kafka4 |= sums.is_kafka4;

        for &(group, work) in live {
            if zone != Zone::Cleanable {
                self.uncleanable_keys += work.ids;
            }
            add_live(self.scan, work, group.map(|number| &mut self.activities[number as usize]));
        }
    }

    fn apply_events(&mut self, chunk: &CommitChunk, zone: Zone) {
        let mut checked = chunk.checked.iter();
        for event in &chunk.events {
            match *event {
                GroupEvent::Commits(group) => {
                    let was_created = mem::replace(&mut self.is_created[group as usize], true);
                    if !was_created {
                        self.load_check.apply_commit(self.ids[group as usize]);
                    }
                }
                GroupEvent::Checked => {
                    let record = checked.next().expect("each such event has a record");
                    let key = &chunk.keys[record.key.clone()];
                    self.check_load(key, record);
                    if let Ok(Key::Group { group, .. }) = Key::parse(key) {
                        self.replace_metadata(key, group, record.work, zone);
                    }
                }
            }
        }
    }

    /// Tests whether Kafka can load a record. Only the first failure is reported.
    fn check_load(&mut self, key: &[u8], record: &CheckedRecord) {
        if self.scan.commits.load_failure.is_some() {
            return;
        }
        let effect = record.effect.clone().map_err(|failure| *failure);
        if let Err(failure) = effect.and_then(|effect| self.load_check.apply_effect(key, effect)) {
            self.scan.commits.load_failure =
                Some(sanitize(&format!("at offset {}, {failure}", record.offset)));
        }
    }

    /// Takes a record that describes `group` as the latest of its key, and counts the previous one as superseded. The
    /// loaded map does not have these records, so only the end of the pass shows which of them are live. A tombstone has
    /// no `work`.
    fn replace_metadata(&mut self, key: &[u8], group: &[u8], work: Option<Work>, zone: Zone) {
        let number = self.groups.get(group).map(|number| *number as usize);
        if let Some(number) = number {
            // The record may have deleted the group.
            self.is_created[number] = false;
        }

        let previous = match work {
            Some(work) => self.metadata.insert(key.into(), (work, zone)),
            None => self.metadata.remove(key),
        };
        let Some((previous_work, previous_zone)) = previous else { return };

        *superseded(self.scan, previous_zone) += previous_work;
        if let Some(number) = number {
            **self.activities[number].rebalances.get_or_insert_default() += previous_work;
        }
    }

    /// Adds the totals that are known only after the last record, and ranks the groups.
    fn finish(self, series: SeriesTable) {
        let Self { scan, groups, ids, mut activities, metadata, mut uncleanable_keys, .. } = self;

        // The group records that nothing has superseded are live.
        for (key, (work, zone)) in metadata {
            let Ok(Key::Group { group, .. }) = Key::parse(&key) else { continue };
            uncleanable_keys += u64::from(zone != Zone::Cleanable);
            let live_work = Work { ids: 1, id_bytes: key.len() as u64, ..work };
            add_live(scan, live_work, groups.get(group).map(|number| &mut activities[*number as usize]));
        }
        // For each live record that the cleaner cannot reach, it keeps one superseded record of the same key.
        scan.history.keep_cleanable(uncleanable_keys);

        for (group, series) in series.into_series() {
            scan.commits.excess_records += series.excess();
            let busiest = &mut activities[group as usize].busiest;
            *busiest = Some(series).max(*busiest);
        }

        // The groups are in the order of their ids, so the same ones get the limited number of stems in every run.
        let groups = ids.iter().zip(&activities);
        for (id, activity) in groups.clone() {
            add_rebalances(&mut scan.commits, id, activity);
        }
        for (id, activity) in groups.filter(|(_, activity)| activity.commits > 0) {
            let Activity { commits, offsets, busiest, .. } = *activity;
            let interval_ms = busiest.as_ref().and_then(Series::interval_ms);
            let partition = scan.partition;
            let group = String::from_utf8_lossy(id);
            if let Some(work) = &activity.recently_idle {
                scan.commits.recently_idle.add(&group, **work);
            }
            // More commits rank first, and then the lower group id. That is why the ids are on opposite sides.
            let stays_ahead = |other: &BusyGroup| (other.commits, &*group) > (commits, &other.group);
            let busy = || BusyGroup { partition, group: group.to_string(), commits, offsets, interval_ms };
            rank(&mut scan.commits.busiest, stays_ahead, busy);
        }
    }
}

/// The scan's total for the superseded records in `zone`.
fn superseded(scan: &mut Scan, zone: Zone) -> &mut Work {
    let History { cleanable, active, .. } = &mut scan.history;
    match zone {
        Zone::Cleanable => cleanable,
        Zone::Blocked => &mut scan.commits.blocked,
        Zone::Active => active,
    }
}

/// Ranks a group among those that rebalance often, if it has enough superseded records about its members.
fn add_rebalances(commits: &mut Commits, id: &[u8], activity: &Activity) {
    let Some(&work) = activity.rebalances.as_deref().filter(|work| work.records >= REBALANCE_RECORDS_MIN)
    else {
        return;
    };
    commits.rebalances += work;
    let group = String::from_utf8_lossy(id);
    // More bytes rank first, and then the lower group id. That is why the ids are on opposite sides.
    let stays_ahead = |other: &RebalancingGroup| (other.bytes, &*group) > (work.bytes, &other.group);
    let new = || RebalancingGroup { group: group.to_string(), records: work.records, bytes: work.bytes };
    rank(&mut commits.rebalancing, stays_ahead, new);
}

/// Counts a live record in the scan. If its group is idle or abandoned, the record also counts towards those totals.
fn add_live(scan: &mut Scan, work: Work, activity: Option<&mut Activity>) {
    scan.latest.work += work;
    let Some(activity) = activity else { return };
    if let Some(live) = &mut activity.recently_idle {
        **live += work;
    }
    if let Some(index) = activity.pattern {
        scan.latest.expired += work;
        scan.latest.groups.all[usize::from(index)].idle += work;
    }
}
