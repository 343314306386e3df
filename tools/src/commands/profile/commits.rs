//! The pass over a loaded partition of `__consumer_offsets`: which records are live, what keeps the cleaner from the
//! others, and which groups write them.

use std::hash::BuildHasher;
use std::iter::Peekable;
use std::time::Duration;
use std::vec;

use hashbrown::{HashMap, HashSet};
use redrive::Error;
use redrive::batch::{BatchFrame, Record};
use redrive::inspect::IdHistory;
use redrive::internals::LoadCheck;
use redrive::offsets_log::{GroupType, Key};
use redrive::replay::OffsetMap;
use redrive::types::Offset;
use serde::Serialize;

use super::families::Families;
use super::history::{Cursor, History, Layout};
use super::ids::{IDS_MAX, rank};
use super::latest::Context;
use super::scan::Scan;
use crate::commands::offsets::idle_since;
use crate::load_model::Work;
use crate::output::text::{age, sanitize};

/// A group without members is abandoned after this time without a commit.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(86_400);
/// A consumer that uses assign() is no member, but commits within the default of `max.poll.interval.ms`.
pub(super) const IDLE_AFTER: Duration = Duration::from_secs(300);
/// A group commits too often if it commits a partition again in less than this time.
pub(super) const FREQUENT_MS: f64 = 1000.0;
/// The default of `auto.commit.interval.ms`, which the saving for such groups assumes.
pub(super) const USUAL_MS: f64 = 5000.0;
/// Fewer superseded commits of a partition do not show a rate.
const COMMITS_MIN: u64 = 10;
/// The size of an offset's tombstone, without the names in its key.
const TOMBSTONE_BYTES: usize = 22;

/// The statistics that only `__consumer_offsets` has.
#[derive(Debug, Default)]
pub(super) struct Commits {
    pub(super) offsets: u64,
    pub(super) pending: u64,
    /// [`Work::collections`] of the whole log.
    pub(super) collections: u64,
    pub(super) busiest: Vec<BusyGroup>,
    /// The superseded commits that groups would not have written at the usual interval.
    pub(super) excess_records: u64,
    /// The size of the tombstones that would delete the largest idle group.
    pub(super) deletion_bytes_max: usize,
    /// The groups that are idle, but not yet abandoned.
    pub(super) recently_idle: Families,
    /// Oldest first.
    pub(super) open: Vec<OpenCommit>,
    /// The index of the segment at which a hanging transaction stops the cleaner.
    pub(super) blocked_segment: Option<usize>,
    /// The superseded records in the closed segments from there on. They are not in [`History::cleanable`].
    pub(super) blocked: Work,
    /// Whether it has records that Kafka 3.9 does not write by default.
    pub(super) is_kafka4: bool,
    /// Why Kafka 4.x cannot load the partition, safe for a terminal.
    pub(super) load_failure: Option<String>,
}

/// A group with many commits.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BusyGroup {
    pub(super) partition: i32,
    pub(super) group: String,
    /// Its offset records, superseded ones among them.
    pub(super) commits: u64,
    pub(super) offsets: u64,
    /// The mean time between two commits of its busiest partition.
    pub(super) interval_ms: Option<f64>,
}

/// A transaction that has committed offsets, and has no marker yet.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OpenCommit {
    pub(super) partition: i32,
    pub(super) producer_id: i64,
    pub(super) first_offset: i64,
    pub(super) age_ms: u64,
    /// It is older than `transaction.max.timeout.ms`.
    pub(super) overdue: bool,
}

/// What the pass needs to know about a group, and finds out.
#[derive(Default)]
struct Activity {
    commits: u64,
    offsets: u64,
    /// Its index in `latest.groups`, if it is abandoned.
    pattern: Option<u16>,
    /// Its live records, if it is idle but not yet abandoned.
    recently_idle: Option<Box<Work>>,
    /// By the hash of their key.
    superseded: HashMap<u64, Series>,
}

/// The superseded commits of one key.
struct Series {
    commits: u64,
    first_ms: i64,
    last_ms: i64,
}

/// The part of the log that a record is in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Zone {
    Cleanable,
    Blocked,
    Active,
}

struct Pass<'a> {
    scan: &'a mut Scan,
    cursor: Cursor<'a>,
    /// The log offsets of the committed and pending offsets that are still to come.
    live: Peekable<vec::IntoIter<Offset>>,
    groups: HashMap<Box<[u8]>, Activity>,
    /// The latest record of each key that describes a group.
    metadata: HashMap<Box<[u8]>, (Work, Zone)>,
    /// The live records that the cleaner cannot read.
    uncleanable_keys: u64,
    /// The last offset of the last batch that was counted.
    counted_batch: Option<Offset>,
    load_check: LoadCheck,
    collections: Collections,
}

/// Counts the collections that Kafka 4.x creates for transactional commits (OffsetMetadataManager).
#[derive(Default)]
struct Collections {
    /// The base offset of the current batch.
    batch: Option<Offset>,
    /// The topics in that batch so far.
    topics: HashSet<Box<[u8]>>,
}

impl Collections {
    /// The producer's pending offsets, and the group's entry in those and in the index of open transactions.
    const PER_BATCH: u64 = 3;
    /// The topic's entry in both.
    const PER_TOPIC: u64 = 2;
    /// The set of producers that have a pending offset for the partition.
    const PER_RECORD: u64 = 1;

    /// Treats each batch as a transaction, which is how clients send their offsets.
    fn count(&mut self, batch: Offset, topic: &[u8]) -> u64 {
        let mut count = Self::PER_RECORD;
        if self.batch.replace(batch) != Some(batch) {
            self.topics.clear();
            count += Self::PER_BATCH;
        }
        if !self.topics.contains(topic) {
            self.topics.insert(topic.into());
            count += Self::PER_TOPIC;
        }
        count
    }
}

/// Fills in `latest`, `history` and `commits` of the scan.
pub(super) fn read(
    scan: &mut Scan,
    map: &OffsetMap,
    log: &IdHistory<'_>,
    layout: &Layout<'_>,
    context: &Context<'_>,
) -> Result<(), Error> {
    find_open(scan, map, layout, context);
    let (mut live, mut groups) = (Vec::new(), HashMap::new());
    for group in map.groups() {
        let pending = group.pending.iter().map(|pending| &pending.offset);
        live.extend(group.offsets.iter().chain(pending).map(|offset| offset.log_offset));
        let offsets = group.offsets.len() as u64;
        scan.commits.offsets += offsets;
        scan.commits.pending += group.pending.len() as u64;
        scan.latest.work.groups += u64::from(group.group_type.is_some());
        let idle = idle_since(&group).and_then(|ms| age(ms, context.now_ms));
        let pattern = idle.filter(|idle| *idle >= ABANDONED_AFTER).map(|_| {
            let index = scan.latest.groups.index(group.id.as_bytes());
            scan.latest.groups.all[usize::from(index)].ids += 1;
            scan.latest.expired.groups += 1;
            index
        });
        let is_idle = idle >= Some(IDLE_AFTER);
        if is_idle {
            let bytes =
                group.offsets.iter().map(|offset| group.id.len() + offset.topic.len() + TOMBSTONE_BYTES);
            scan.commits.deletion_bytes_max = scan.commits.deletion_bytes_max.max(bytes.sum());
        }
        let recently_idle =
            (is_idle && pattern.is_none()).then(|| Box::new(Work { groups: 1, ..Work::default() }));
        groups.insert(
            group.id.into_bytes().into(),
            Activity { commits: group.commits, offsets, pattern, recently_idle, ..Activity::default() },
        );
    }
    live.sort_unstable();
    let cursor;
    (cursor, scan.history) = Cursor::new(layout);
    let (live, metadata) = (live.into_iter().peekable(), HashMap::new());
    let mut pass = Pass {
        scan,
        cursor,
        live,
        groups,
        metadata,
        uncleanable_keys: 0,
        counted_batch: None,
        load_check: LoadCheck::default(),
        collections: Collections::default(),
    };
    log.each_record_of(
        |batch| batch.base_offset() < layout.end,
        |batch, record, _, position| {
            pass.add(batch, record, position);
            Ok::<_, Error>(())
        },
    )?;
    pass.finish();
    Ok(())
}

fn find_open(scan: &mut Scan, map: &OffsetMap, layout: &Layout<'_>, context: &Context<'_>) {
    let open = map.open_transactions().iter().take(IDS_MAX).map(|open| {
        let age = age(open.first_timestamp_ms, context.now_ms).unwrap_or_default();
        OpenCommit {
            partition: scan.partition,
            producer_id: open.producer_id.0,
            first_offset: open.first_offset.0,
            age_ms: age.as_millis() as u64,
            overdue: age > context.transaction_timeout_max,
        }
    });
    scan.commits.open = open.collect();
    // The cleaner works on whole segments.
    scan.commits.blocked_segment = scan.commits.open.iter().find(|open| open.overdue).map(|open| {
        layout
            .segments
            .partition_point(|segment| segment.base_offset.0 <= open.first_offset)
            .saturating_sub(1)
    });
}

impl Pass<'_> {
    fn add(&mut self, batch: &BatchFrame<'_>, record: &Record<'_>, position: u64) {
        self.cursor.advance(record.offset, record.timestamp, position, &mut self.scan.history);
        let zone = match self.scan.commits.blocked_segment {
            _ if self.cursor.is_in_active => Zone::Active,
            Some(blocked) if self.cursor.segment >= blocked => Zone::Blocked,
            _ => Zone::Cleanable,
        };
        // A running broker's cleaner may have removed records since the load.
        while self.live.next_if(|offset| *offset < record.offset).is_some() {}
        let is_live = self.live.next_if_eq(&record.offset).is_some();
        // A batch stays as long as one of its records, so it counts with the first live one if it has any.
        let last = batch.last_offset();
        let has_live_later = !is_live && self.live.peek().is_some_and(|offset| *offset <= last);
        let counts_batch = !has_live_later && self.counted_batch.replace(last) != Some(last);
        let key = record.key.unwrap_or_default();
        let parsed = Key::parse(key).ok().filter(|_| !batch.is_control());
        let collections = match parsed {
            Some(Key::Offset(key)) if batch.is_transactional() => {
                self.collections.count(batch.base_offset(), key.topic)
            }
            _ => 0,
        };
        self.scan.commits.collections += collections;
        let work = Work {
            records: 1,
            bytes: batch.size() as u64 / u64::from(batch.records_count().unsigned_abs()).max(1),
            batches: counts_batch.into(),
            transactional_records: (batch.is_transactional() && !batch.is_control()).into(),
            markers: batch.is_control().into(),
            collections,
            ..Work::default()
        };
        let live_work = Work { ids: 1, id_bytes: key.len() as u64, ..work };
        if !batch.is_control()
            && self.scan.commits.load_failure.is_none()
            && let Err(failure) = self.load_check.apply(record.key, record.value)
        {
            self.scan.commits.load_failure =
                Some(sanitize(&format!("at offset {}, {failure}", record.offset)));
        }
        if let Some(Key::Group { record_type, .. }) = parsed {
            self.scan.commits.is_kafka4 |= GroupType::of_record(record_type) != Some(GroupType::Classic);
            let previous = match record.value {
                Some(_) => self.metadata.insert(key.into(), (live_work, zone)),
                None => self.metadata.remove(key),
            };
            if let Some((work, zone)) = previous {
                *superseded(self.scan, zone) += Work { ids: 0, id_bytes: 0, ..work };
            }
        }
        match (parsed, record.value) {
            (Some(Key::Offset(key)), Some(value)) => {
                self.scan.commits.is_kafka4 |= value.starts_with(&[0, 4]);
                let activity = self.groups.get_mut(key.group);
                if is_live {
                    self.uncleanable_keys += u64::from(zone != Zone::Cleanable);
                    return add_live(self.scan, live_work, activity);
                }
                *superseded(self.scan, zone) += work;
                if let Some(Activity { superseded, .. }) = activity {
                    let (hash, ms) =
                        (superseded.hasher().hash_one((key.topic, key.partition)), record.timestamp);
                    let series =
                        superseded.entry(hash).or_insert(Series { commits: 0, first_ms: ms, last_ms: ms });
                    (series.commits, series.last_ms) = (series.commits + 1, ms);
                }
            }
            (Some(Key::Group { .. }), Some(_)) => {}
            (_, value) if value.is_none() || batch.is_control() => self.scan.history.tombstones += work,
            // A load skips a record of an unknown type, and the cleaner may keep it.
            _ => self.scan.latest.work += work,
        }
    }

    fn finish(self) {
        let Self { scan, mut groups, metadata, mut uncleanable_keys, .. } = self;
        for (key, (work, zone)) in metadata {
            let Ok(Key::Group { group, .. }) = Key::parse(&key) else { continue };
            uncleanable_keys += u64::from(zone != Zone::Cleanable);
            add_live(scan, work, groups.get_mut(group));
        }
        scan.history.keep_cleanable(uncleanable_keys);
        for (id, activity) in groups.iter().filter(|(_, activity)| activity.commits > 0) {
            let Activity { commits, offsets, ref superseded, .. } = *activity;
            scan.commits.excess_records += superseded.values().map(Series::excess).sum::<u64>();
            let busiest =
                superseded.values().max_by_key(|series| (series.commits, series.first_ms, series.last_ms));
            let interval_ms = busiest.and_then(Series::interval_ms);
            let (partition, group) = (scan.partition, String::from_utf8_lossy(id));
            if let Some(work) = &activity.recently_idle {
                scan.commits.recently_idle.add(&group, **work);
            }
            let stays_ahead = |other: &BusyGroup| (other.commits, &*group) > (commits, &other.group);
            let busy = || BusyGroup { partition, group: group.to_string(), commits, offsets, interval_ms };
            rank(&mut scan.commits.busiest, stays_ahead, busy);
        }
    }
}

impl Series {
    fn interval_ms(&self) -> Option<f64> {
        let period_ms = self.last_ms.saturating_sub(self.first_ms).max(0);
        (self.commits >= COMMITS_MIN).then(|| period_ms as f64 / (self.commits - 1) as f64)
    }

    /// The commits that the usual interval would have saved, if they are frequent.
    fn excess(&self) -> u64 {
        let frequent = self.interval_ms().filter(|ms| *ms < FREQUENT_MS);
        frequent.map_or(0, |ms| (self.commits as f64 * (1.0 - ms / USUAL_MS)) as u64)
    }
}

fn superseded(scan: &mut Scan, zone: Zone) -> &mut Work {
    let History { cleanable, active, .. } = &mut scan.history;
    match zone {
        Zone::Cleanable => cleanable,
        Zone::Blocked => &mut scan.commits.blocked,
        Zone::Active => active,
    }
}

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
