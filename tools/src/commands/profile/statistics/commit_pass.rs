//! Reads a loaded partition of `__consumer_offsets` again, to collect the statistics for a profile.
//!
//! A record is live if it is the latest of its key, and otherwise superseded. The pass counts both kinds as `Work`,
//! which is what Kafka's load must process. It also finds what keeps the cleaner from removing the superseded records,
//! and which groups write them.
//!
//! A consumer group without members is idle after five minutes without a commit, and abandoned after a day. The live
//! records of abandoned groups are totalled by the pattern of their ids, such as `console-consumer-*`.

use std::hash::BuildHasher;
use std::iter::Peekable;
use std::time::Duration;
use std::vec;

use hashbrown::{DefaultHashBuilder, HashMap, HashTable};
use redrive::Error;
use redrive::batch::{BatchFrame, Record};
use redrive::inspect::IdHistory;
use redrive::internals::LoadCheck;
use redrive::offsets_log::{GroupType, Key, OffsetKey};
use redrive::replay::OffsetMap;
use redrive::types::Offset;

use super::commits::{
    ABANDONED_AFTER, BusyGroup, Commits, FREQUENT_MS, IDLE_AFTER, OpenCommit, RebalancingGroup,
};
use super::history::{Cursor, History, Layout};
use super::ids::{IDS_MAX, rank};
use super::latest::Context;
use super::scan::Scan;
use crate::commands::offsets::idle_since;
use crate::load_model::Work;
use crate::output::text::{age, sanitize};

/// The default of `auto.commit.interval.ms`. A group that commits too often is compared with this interval.
const USUAL_MS: f64 = 5000.0;
/// A transaction that is open for longer than the default of `transaction.max.timeout.ms` holds up the cleaner.
const BLOCKING_AFTER: Duration = Duration::from_secs(900);
/// A group rebalances too often if this many of its records are superseded.
const REBALANCE_RECORDS_MIN: u64 = 20;
/// A key needs this many superseded commits before their interval is computed.
const COMMITS_MIN: u64 = 10;
/// The size of an offset's tombstone, without the names in its key.
const TOMBSTONE_BYTES: usize = 22;
/// The version of an offset commit's value that Kafka 3.9 does not write.
const KAFKA_4_COMMIT_VERSION: u8 = 4;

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

/// A key with superseded commits.
struct SupersededKey {
    /// The hash of the key in its usual encoding, which is record type 1.
    hash: u64,
    /// The index of its group in `activities`.
    activity: usize,
    /// The number of its topic in [`Collections`].
    topic: usize,
    series: Series,
}

/// The number and time span of one key's superseded commits. The derived order compares the number first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Series {
    commits: u64,
    first_ms: i64,
    last_ms: i64,
}

/// The part of the log that a record is in: a closed segment that the cleaner can compact, a closed segment that an
/// open transaction keeps it from, or the active segment.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Zone {
    #[default]
    Cleanable,
    Blocked,
    Active,
}

/// What the loaded map says about the groups. Each field becomes the field of the same name in `CommitPass`.
struct LoadedGroups {
    live: Vec<Offset>,
    groups: HashMap<Box<[u8]>, usize>,
    activities: Vec<Activity>,
}

struct CommitPass<'a> {
    scan: &'a mut Scan,
    cursor: Cursor<'a>,
    /// The positions in the log of the live commits, committed or pending, that the pass has not reached yet. Sorted.
    live: Peekable<vec::IntoIter<Offset>>,
    /// The index of each group in `activities`.
    groups: HashMap<Box<[u8]>, usize>,
    activities: Vec<Activity>,
    superseded_keys: HashTable<SupersededKey>,
    hasher: DefaultHashBuilder,
    /// Space for encoding a key.
    encoded: Vec<u8>,
    /// Whether `extend_run` may be used. It does not validate records, and so relies on a load that has validated all.
    takes_runs: bool,
    run: CommitRun,
    /// The latest record so far of each key that describes a group, its members or their assignments.
    metadata: HashMap<Box<[u8]>, (Work, Zone)>,
    /// The number of live records outside the cleanable zone.
    uncleanable_keys: u64,
    /// The last offset of the last batch that was counted.
    counted_batch: Option<Offset>,
    /// Tests whether Kafka 4.x can load each record.
    load_check: LoadCheck,
    collections: Collections,
}

/// Superseded commits that follow each other in a batch, for one group. Nearly all records of a log that is not
/// compacted are in such runs.
#[derive(Default)]
struct CommitRun {
    /// The first offset that is live or in another batch; `None` without a run.
    end: Option<Offset>,
    zone: Zone,
    /// The index of the group in `activities`.
    activity: usize,
    /// The work of the first record, whose size and kind the others share.
    first: Work,
    /// The number of records after the first.
    records: u64,
    /// The Java collections that Kafka creates for those records.
    collections: u64,
}

/// Counts the Java collections that Kafka 4.x's `OffsetMetadataManager` creates while it loads transactional commits.
/// They add to its load time.
#[derive(Default)]
struct Collections {
    /// The base offset of the current batch.
    batch: Option<Offset>,
    /// A number for each topic.
    topics: HashMap<Box<[u8]>, usize>,
    /// For each topic's number, the base offset of the last batch that had the topic.
    last_batches: Vec<Option<Offset>>,
}

impl Collections {
    /// One collection for the producer's pending offsets, one for the group in those, and one for the group in the
    /// index of open transactions.
    const PER_BATCH: u64 = 3;
    /// Each topic gets one collection inside each of the group's two collections.
    const PER_TOPIC: u64 = 2;
    /// The set of producers that have a pending offset for the partition.
    const PER_RECORD: u64 = 1;

    /// Returns the topic's number, and assigns one if it is new.
    fn number(&mut self, topic: &[u8]) -> usize {
        if let Some(number) = self.topics.get(topic) {
            return *number;
        }
        self.topics.insert(topic.into(), self.last_batches.len());
        self.last_batches.push(None);
        self.last_batches.len() - 1
    }

    /// Returns the number of collections for a record of `batch`. Each batch counts as one transaction, because
    /// clients send a transaction's offsets together.
    fn count(&mut self, batch: Offset, topic: &[u8]) -> u64 {
        let previous_batch = self.batch.replace(batch);
        let for_batch = if previous_batch == Some(batch) { 0 } else { Self::PER_BATCH };
        let topic = self.number(topic);
        for_batch + self.count_further(topic)
    }

    /// Counts the collections for a further record of the current batch.
    #[inline(always)]
    fn count_further(&mut self, topic: usize) -> u64 {
        let topics_last_batch = std::mem::replace(&mut self.last_batches[topic], self.batch);
        let is_new_in_batch = topics_last_batch != self.batch;
        Self::PER_RECORD + u64::from(is_new_in_batch) * Self::PER_TOPIC
    }
}

/// Fills in `latest`, `history` and `commits` of the scan. `is_validated` says that the load has skipped nothing.
pub(crate) fn read(
    scan: &mut Scan,
    map: &OffsetMap,
    log: &IdHistory<'_>,
    layout: &Layout<'_>,
    context: &Context<'_>,
    is_validated: bool,
) -> Result<(), Error> {
    find_open(scan, map, layout, context);
    let LoadedGroups { live, groups, activities } = read_groups(scan, map, context);

    let (cursor, history) = Cursor::new(layout);
    scan.history = history;
    let mut pass = CommitPass {
        scan,
        cursor,
        live: live.into_iter().peekable(),
        groups,
        activities,
        superseded_keys: HashTable::new(),
        encoded: Vec::new(),
        hasher: DefaultHashBuilder::default(),
        takes_runs: is_validated,
        run: CommitRun::default(),
        metadata: HashMap::new(),
        uncleanable_keys: 0,
        counted_batch: None,
        load_check: LoadCheck::default(),
        collections: Collections::default(),
    };

    log.each_record_of(
        |batch| batch.base_offset() < layout.end,
        #[inline(always)]
        |batch, record, _, position| {
            pass.cursor.advance(record.offset, record.timestamp, position, &mut pass.scan.history);
            let has_extended_run = pass.extend_run(record).is_some();
            if !has_extended_run {
                pass.add(batch, record);
            }
            Ok::<_, Error>(())
        },
    )?;
    pass.finish();
    Ok(())
}

/// Takes each group's live commits from the map, and counts the group in `scan` according to how long it has been idle.
fn read_groups(scan: &mut Scan, map: &OffsetMap, context: &Context<'_>) -> LoadedGroups {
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
        groups.insert(group.id.into_bytes().into(), activities.len());
        activities.push(activity);
    }
    scan.latest.groups.finish();
    live.sort_unstable();
    LoadedGroups { live, groups, activities }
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
    scan.commits.blocked_segment = scan.commits.open.iter().find(|open| open.blocks_cleaner).map(|open| {
        layout
            .segments
            .partition_point(|segment| segment.base_offset.0 <= open.first_offset)
            .saturating_sub(1)
    });
}

impl CommitPass<'_> {
    /// The fast path of [`add`](Self::add), for a record that continues the current run. Returns `None` if it does not.
    ///
    /// It skips `load_check`, which tests whether Kafka can load a record. That test cannot fail here, because the load
    /// has validated the value, and the first record of the run has created the group.
    #[inline(always)]
    fn extend_run(&mut self, record: &Record<'_>) -> Option<()> {
        let run = &mut self.run;
        // Without a run, `run.end` is `None`, which compares as less than any offset.
        let value = record.value.filter(|_| Some(record.offset) < run.end)?;
        let hash = self.hasher.hash_one(record.key?);
        let key =
            self.superseded_keys.find_mut(hash, |key| key.hash == hash && key.activity == run.activity)?;
        key.series.add(record.timestamp);
        run.records += 1;
        if run.first.transactional_records > 0 {
            run.collections += self.collections.count_further(key.topic);
        }
        self.scan.commits.is_kafka4 |= matches!(value, [0, KAFKA_4_COMMIT_VERSION, ..]);
        Some(())
    }

    /// Adds the records that the fast path has counted to the scan.
    fn end_run(&mut self) {
        if self.run.end.take().is_some() {
            let CommitRun { first, records, collections, zone, .. } = self.run;
            self.scan.commits.collections += collections;
            *superseded(self.scan, zone) += Work {
                records,
                bytes: records * first.bytes,
                transactional_records: records * first.transactional_records,
                collections,
                ..Work::default()
            };
        }
    }

    /// Adds a superseded commit to the series of its key.
    fn add_to_series(&mut self, key: OffsetKey<'_>, activity: usize, ms: i64) {
        self.encoded.clear();
        key.encode(&mut self.encoded).expect("names that were parsed fit a key");
        let hash = self.hasher.hash_one(&self.encoded[..]);
        let new = || SupersededKey {
            hash,
            activity,
            topic: self.collections.number(key.topic),
            series: Series { commits: 0, first_ms: ms, last_ms: ms },
        };
        let entry = self.superseded_keys.entry(hash, |other| other.hash == hash, |other| other.hash);
        entry.or_insert_with(new).into_mut().series.add(ms);
    }

    /// Counts any record. A superseded commit also starts a run, which the following records may extend.
    #[inline(never)]
    fn add(&mut self, batch: &BatchFrame<'_>, record: &Record<'_>) {
        self.end_run();
        let zone = self.zone();

        // A running broker's cleaner may have removed records since the load, so their offsets are skipped.
        while self.live.next_if(|offset| *offset < record.offset).is_some() {}
        let is_live = self.live.next_if_eq(&record.offset).is_some();
        let counts_batch = self.count_batch_once(batch, is_live);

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

        if !batch.is_control() {
            self.check_load(record);
        }
        if let Some(Key::Group { record_type, group, .. }) = parsed {
            self.scan.commits.is_kafka4 |= GroupType::of_record(record_type) != Some(GroupType::Classic);
            self.replace_metadata(record, group, live_work, zone);
        }

        match (parsed, record.value) {
            (Some(Key::Offset(names)), Some(value)) => {
                self.scan.commits.is_kafka4 |= value.starts_with(&[0, KAFKA_4_COMMIT_VERSION]);
                let activity = self.groups.get(names.group).copied();
                if is_live {
                    self.uncleanable_keys += u64::from(zone != Zone::Cleanable);
                    return add_live(self.scan, live_work, activity.map(|index| &mut self.activities[index]));
                }
                *superseded(self.scan, zone) += work;
                let Some(activity) = activity else { return };
                let after_batch = batch.last_offset().next();
                self.add_to_series(names, activity, record.timestamp);
                // The run ends with the batch, or before the next live record.
                let run_end = self.live.peek().map_or(after_batch, |live| after_batch.min(*live));
                let end = self.takes_runs.then_some(run_end);
                self.run = CommitRun { end, zone, activity, first: work, records: 0, collections: 0 };
            }
            // `replace_metadata` has taken this record.
            (Some(Key::Group { .. }), Some(_)) => {}
            // A tombstone or a transaction marker.
            (_, value) if value.is_none() || batch.is_control() => self.scan.history.tombstones += work,
            // A load skips a record of an unknown type, and the cleaner may keep it.
            _ => self.scan.latest.work += work,
        }
    }

    /// The zone of the record that the cursor is at.
    #[inline(always)]
    fn zone(&self) -> Zone {
        if self.cursor.is_in_active {
            Zone::Active
        } else if self.scan.commits.blocked_segment.is_some_and(|blocked| self.cursor.segment >= blocked) {
            Zone::Blocked
        } else {
            Zone::Cleanable
        }
    }

    /// Returns whether the cost of `batch` is counted with the current record. That is so for one record of each batch.
    ///
    /// The cleaner keeps a batch as long as it keeps any of its records. A batch with a live record is therefore
    /// counted with the first such record, and not with a superseded one before it.
    #[inline(always)]
    fn count_batch_once(&mut self, batch: &BatchFrame<'_>, is_live: bool) -> bool {
        let last = batch.last_offset();
        let waits_for_live_record = !is_live && self.live.peek().is_some_and(|offset| *offset <= last);
        if waits_for_live_record {
            return false;
        }
        let previously_counted = self.counted_batch.replace(last);
        previously_counted != Some(last)
    }

    /// Tests whether Kafka can load a record. Only the first failure is reported.
    #[inline(always)]
    fn check_load(&mut self, record: &Record<'_>) {
        if self.scan.commits.load_failure.is_some() {
            return;
        }
        if let Err(failure) = self.load_check.apply(record.key, record.value) {
            self.scan.commits.load_failure =
                Some(sanitize(&format!("at offset {}, {failure}", record.offset)));
        }
    }

    /// Takes a record that describes `group` as the latest of its key, and counts the previous one as superseded. The
    /// loaded map does not have these records, so only the end of the pass shows which of them are live.
    #[inline(always)]
    fn replace_metadata(&mut self, record: &Record<'_>, group: &[u8], live_work: Work, zone: Zone) {
        let key = record.key.unwrap_or_default();
        let previous = match record.value {
            Some(_) => self.metadata.insert(key.into(), (live_work, zone)),
            None => self.metadata.remove(key),
        };
        let Some((previous_work, previous_zone)) = previous else { return };

        let superseded_work = Work { ids: 0, id_bytes: 0, ..previous_work };
        *superseded(self.scan, previous_zone) += superseded_work;
        if let Some(index) = self.groups.get(group) {
            **self.activities[*index].rebalances.get_or_insert_default() += superseded_work;
        }
    }

    /// Adds the totals that are known only after the last record, and ranks the groups.
    fn finish(mut self) {
        self.end_run();
        let Self { scan, groups, mut activities, superseded_keys, metadata, mut uncleanable_keys, .. } = self;

        // The group records that nothing has superseded are live.
        for (key, (work, zone)) in metadata {
            let Ok(Key::Group { group, .. }) = Key::parse(&key) else { continue };
            uncleanable_keys += u64::from(zone != Zone::Cleanable);
            add_live(scan, work, groups.get(group).map(|index| &mut activities[*index]));
        }
        // For each live record that the cleaner cannot reach, it keeps one superseded record of the same key.
        scan.history.keep_cleanable(uncleanable_keys);

        for SupersededKey { activity, series, .. } in superseded_keys {
            scan.commits.excess_records += series.excess();
            let busiest = &mut activities[activity].busiest;
            *busiest = Some(series).max(*busiest);
        }

        let groups = groups.iter().map(|(id, index)| (id, &activities[*index]));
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

impl Series {
    #[inline(always)]
    fn add(&mut self, ms: i64) {
        self.commits += 1;
        self.last_ms = ms;
    }

    fn interval_ms(&self) -> Option<f64> {
        let period_ms = self.last_ms.saturating_sub(self.first_ms).max(0);
        (self.commits >= COMMITS_MIN).then(|| period_ms as f64 / (self.commits - 1) as f64)
    }

    /// The number of commits that would not have been written at the usual interval, or 0 if they are not frequent.
    fn excess(&self) -> u64 {
        let frequent = self.interval_ms().filter(|ms| *ms < FREQUENT_MS);
        frequent.map_or(0, |ms| (self.commits as f64 * (1.0 - ms / USUAL_MS)) as u64)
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use redrive::io::FileSystem;
    use redrive::log_dir::LogDir;
    use redrive::replay::Cancel;
    use redrive_tests::corpus::offsets_cases;

    use super::*;

    #[test]
    fn runs_in_a_brokers_log_give_the_statistics_of_single_records() {
        let cancel = &Cancel::new();
        let hour = Duration::from_secs(3600);
        let context = Context {
            now_ms: 1_900_000_000_000,
            id_expiration: hour,
            transaction_timeout_max: hour,
            owners: &Default::default(),
            cancel,
        };
        let mut superseded = 0;
        for case in offsets_cases() {
            let dir = LogDir::open(Arc::new(FileSystem), &case.data_dirs[0]).unwrap();
            let loaded = redrive::replay(&case.data_dirs[0]).unwrap().run_offsets().unwrap();
            for outcome in &loaded.partitions {
                let partition = dir
                    .partitions()
                    .iter()
                    .find(|partition| partition.topic_partition == outcome.topic_partition);
                let (log, _) = dir.listing(partition.unwrap()).unwrap();
                let (map, stats) = outcome.result.as_ref().unwrap();
                let layout = Layout {
                    segments: &log.segments,
                    closed_bytes: log.bytes() / 2,
                    end: stats.log_end_offset,
                };
                let [with_runs, without] = [true, false].map(|takes_runs| {
                    let mut scan = Scan::default();
                    read(&mut scan, map, &IdHistory::new(&FileSystem, &log), &layout, &context, takes_runs)
                        .unwrap();
                    superseded += scan.history.active.records;
                    format!("{:#?} {:#?} {:#?}", scan.commits, scan.history, scan.latest.work)
                });
                assert_eq!(with_runs, without, "{}", outcome.topic_partition);
            }
        }
        assert!(superseded > 100, "{superseded}");
    }
}
