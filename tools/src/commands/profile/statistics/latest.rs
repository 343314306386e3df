//! Statistics of the latest record of each id. Those are the records that stay on a coordinator's heap.

use std::time::Duration;

use redrive::internals::ValueOutline;
use redrive::replay::{Cancel, EntryRef};
use redrive::transaction_log::{TransactionState, decode_utf8};

use super::groups::{GroupLinks, Groups};
use super::ids::{LargestId, OpenTransaction, owned_id, rank};
use super::owners::Owners;
use crate::load_model::Work;
use crate::output::text::age;

/// The classes of transaction ages: a label and the exclusive upper bound in seconds.
pub(crate) const AGES: [(&str, u64); 6] = [
    ("under 10 s", 10),
    ("10 s to 1 min", 60),
    ("1 to 15 min", 900),
    ("15 min to 1 h", 3600),
    ("1 h to 1 d", 86_400),
    ("over 1 d", u64::MAX),
];
/// A transaction with this many partitions is very wide.
pub(crate) const WIDE: u64 = 100;
/// The advice for wide transactions estimates its saving as if each of them had only this many partitions.
pub(crate) const NARROW: u64 = 10;
/// The default interval of Kafka's expiry task.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The settings of a scan.
pub(crate) struct Context<'a> {
    /// The Unix time in ms from which ages count.
    pub(crate) now_ms: i64,
    pub(crate) id_expiration: Duration,
    /// An open transaction that is older than this counts as hanging, unless `owners` has its own timeout.
    pub(crate) transaction_timeout_max: Duration,
    pub(crate) owners: &'a Owners,
    pub(crate) cancel: &'a Cancel,
}

impl Context<'_> {
    /// The Unix time in ms before which an idle id should have expired.
    pub(crate) fn expired_before_ms(&self) -> i64 {
        let idle_ms = self.id_expiration.saturating_add(EXPIRY_INTERVAL).as_millis();
        self.now_ms.saturating_sub(idle_ms.try_into().unwrap_or(i64::MAX))
    }
}

/// Statistics of the records that list at least [`WIDE`] partitions.
#[derive(Clone, Debug, Default)]
pub(crate) struct WideRecordStats {
    pub(crate) records: u64,
    /// The work for the partitions above [`NARROW`].
    pub(crate) excess: Work,
    /// The largest number of partitions in a record, and that record's transactional id.
    pub(crate) widest: (u64, String),
}

impl WideRecordStats {
    /// Counts a record that lists `width` partitions, if it is wide.
    #[inline(always)]
    pub(crate) fn measure(&mut self, id: &[u8], width: u64, is_live: bool) {
        if width >= WIDE {
            self.add(id, width, is_live);
        }
    }

    /// Adds the statistics of later records.
    pub(super) fn merge(&mut self, later: &Self) {
        self.records += later.records;
        self.excess += later.excess;
        if later.widest.0 > self.widest.0 {
            self.widest.clone_from(&later.widest);
        }
    }

    fn add(&mut self, id: &[u8], width: u64, is_live: bool) {
        self.records += 1;
        self.excess.topic_partitions += width - NARROW;
        // A partition number takes 4 bytes in the record.
        self.excess.bytes += 4 * (width - NARROW);
        self.excess.live_topic_partitions += u64::from(is_live) * (width - NARROW);
        if width > self.widest.0 {
            self.widest = (width, decode_utf8(id).into_owned());
        }
    }
}

/// Statistics of the latest records.
#[derive(Debug, Default)]
pub(crate) struct LiveRecordStats {
    pub(crate) work: Work,
    /// The ids that Kafka should have expired, or the offsets of abandoned groups.
    pub(crate) expired: Work,
    pub(crate) wide: WideRecordStats,
    pub(crate) groups: Groups,
    pub(crate) largest: Vec<LargestId>,
    pub(crate) oldest: Vec<OpenTransaction>,
    /// Open transactions in each class of [`AGES`].
    pub(crate) open_by_age: [u64; AGES.len()],
}

impl LiveRecordStats {
    /// Forgets all records, but keeps the indexes of the groups.
    pub(super) fn clear(&mut self) {
        *self = Self { groups: std::mem::take(&mut self.groups), ..Self::default() };
        self.groups.clear_counts();
    }

    /// Adds the statistics of later records.
    pub(super) fn merge(&mut self, later: &Self, links: &mut GroupLinks) {
        self.work += later.work;
        self.expired += later.expired;
        self.wide.merge(&later.wide);
        links.merge(&later.groups, &mut self.groups);
        for id in &later.largest {
            rank(&mut self.largest, |other| other.bytes >= id.bytes, || id.clone());
        }
        for open in &later.oldest {
            rank(&mut self.oldest, |other| other.age_ms >= open.age_ms, || open.clone());
        }
        for (sum, count) in self.open_by_age.iter_mut().zip(later.open_by_age) {
            *sum += count;
        }
    }
}

/// Collects the [`LiveRecordStats`] of a part of the transaction log.
pub(crate) struct LatestPass {
    pub(crate) latest: LiveRecordStats,
    partition: i32,
    now_ms: i64,
    expired_before_ms: i64,
}

impl LatestPass {
    pub(crate) fn new(partition: i32, context: &Context<'_>) -> Self {
        let expired_before_ms = context.expired_before_ms();
        Self { latest: LiveRecordStats::default(), partition, now_ms: context.now_ms, expired_before_ms }
    }

    /// Adds the next entry in log order. `index` is that of its id's group in [`LiveRecordStats::groups`].
    #[inline(always)]
    pub(crate) fn add(&mut self, entry: EntryRef<'_>, index: u16) {
        // The load has validated the value.
        let Some(value) = ValueOutline::of(entry.value()) else { return };
        let latest = &mut self.latest;
        let id = entry.stored_id();
        let state = entry.state();
        let bytes = entry.stored_bytes();

        // Kafka ignores the partitions of an empty transaction.
        let width = if state == TransactionState::Empty { 0 } else { value.partitions };
        latest.wide.measure(id, width, true);
        let work = Work {
            records: 1,
            bytes: bytes.into(),
            topic_partitions: width,
            ids: 1,
            live_topic_partitions: width,
            id_bytes: id.len() as u64,
            ..Work::default()
        };
        latest.work += work;

        let group = &mut latest.groups.all[usize::from(index)];
        group.ids += 1;
        group.records += 1;
        group.live_bytes += work.bytes;
        if width > 0 {
            group.offer_example(id);
        }

        if state == TransactionState::Ongoing || state.is_pending_completion() {
            let start = Some(value.start_timestamp_ms).filter(|ms| *ms >= 0);
            self.add_open(
                entry,
                start.unwrap_or(value.last_update_timestamp_ms),
                value.transaction_timeout_ms,
            );
        } else {
            group.idle += work;
            if value.last_update_timestamp_ms < self.expired_before_ms {
                latest.expired += work;
            }
        }

        let partition = self.partition;
        let largest = move || LargestId {
            partition,
            offset: entry.offset().0,
            id: owned_id(entry),
            transaction_status: state.name(),
            bytes,
        };
        rank(&mut self.latest.largest, move |other| other.bytes >= bytes, largest);
    }

    #[inline(always)]
    fn add_open(&mut self, entry: EntryRef<'_>, since_ms: i64, timeout_ms: i32) {
        let age = age(since_ms, self.now_ms).unwrap_or_default();
        self.latest.open_by_age[AGES.partition_point(|(_, end)| *end <= age.as_secs())] += 1;

        let age_ms = age.as_millis() as u64;
        let partition = self.partition;
        let open = move || OpenTransaction {
            partition,
            id: owned_id(entry),
            transaction_status: entry.state().name(),
            age_ms,
            timeout_ms,
        };
        rank(&mut self.latest.oldest, |other| other.age_ms >= age_ms, open);
    }
}
