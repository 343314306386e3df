//! The first pass over a loaded partition: the latest record of each id.

use std::ops::ControlFlow;
use std::time::Duration;

use redrive::Error;
use redrive::replay::{Cancel, EntryRef, PartitionMap};
use redrive::transaction_log::{Topics, TransactionState, ValueFields};
use redrive::types::Offset;

use super::groups::Groups;
use super::ids::{LargestId, OpenTransaction, owned_id, rank};
use crate::load_model::Work;
use crate::output::text::age;

/// The classes of transaction ages: a label and the exclusive upper bound in seconds.
pub(super) const AGES: [(&str, u64); 6] = [
    ("under 10 s", 10),
    ("10 s to 1 min", 60),
    ("1 to 15 min", 900),
    ("15 min to 1 h", 3600),
    ("1 h to 1 d", 86_400),
    ("over 1 d", u64::MAX),
];
/// A transaction with this many partitions is very wide.
pub(super) const WIDE: u64 = 100;
/// The width that the saving for wide transactions assumes.
pub(super) const NARROW: u64 = 10;
/// The default interval of Kafka's expiry task.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The settings of a scan.
pub(super) struct Context<'a> {
    /// The Unix time in ms from which ages count.
    pub(super) now_ms: i64,
    pub(super) id_expiration: Duration,
    /// An older transaction is hanging.
    pub(super) transaction_timeout_max: Duration,
    pub(super) cancel: &'a Cancel,
}

/// Statistics of the records that list at least [`WIDE`] partitions.
#[derive(Clone, Debug, Default)]
pub(super) struct Wide {
    pub(super) records: u64,
    /// The work for the partitions above [`NARROW`].
    pub(super) excess: Work,
    /// The largest number of partitions, and its id.
    pub(super) widest: (u64, String),
}

impl Wide {
    /// Returns the number of partitions that a record lists, and counts the record if it is wide.
    #[inline]
    pub(super) fn measure(&mut self, id: &[u8], topics: Option<Topics<'_>>, is_live: bool) -> u64 {
        let width = topics.map_or(0, |topics| topics.map(|topic| topic.partition_ids().len() as u64).sum());
        if width >= WIDE {
            self.records += 1;
            self.excess.topic_partitions += width - NARROW;
            self.excess.bytes += 4 * (width - NARROW);
            self.excess.live_topic_partitions += u64::from(is_live) * (width - NARROW);
            if width > self.widest.0 {
                self.widest = (width, String::from_utf8_lossy(id).into_owned());
            }
        }
        width
    }
}

/// Statistics of the latest records.
#[derive(Debug, Default)]
pub(super) struct Latest {
    pub(super) work: Work,
    /// The ids that Kafka should have expired, or the offsets of abandoned groups.
    pub(super) expired: Work,
    pub(super) wide: Wide,
    pub(super) groups: Groups,
    pub(super) largest: Vec<LargestId>,
    pub(super) oldest: Vec<OpenTransaction>,
    /// Open transactions in each class of [`AGES`].
    pub(super) open_by_age: [u64; AGES.len()],
    /// The offset and group of each record, in log order. The second pass consumes them.
    pub(super) offsets: (Vec<Offset>, Vec<u16>),
}

impl Latest {
    pub(super) fn read(partition: i32, map: &PartitionMap, context: &Context<'_>) -> Result<Self, Error> {
        let offsets = (Vec::with_capacity(map.len()), Vec::with_capacity(map.len()));
        let mut latest = Self { offsets, ..Self::default() };
        let idle_ms = context.id_expiration.saturating_add(EXPIRY_INTERVAL).as_millis();
        let expired_before = context.now_ms.saturating_sub(idle_ms.try_into().unwrap_or(i64::MAX));
        map.for_each(&TransactionState::ALL, |entry| {
            latest.add(partition, entry, context.now_ms, expired_before);
            if context.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(latest)
    }

    fn add(&mut self, partition: i32, entry: EntryRef<'_>, now_ms: i64, expired_before: i64) {
        // The load has validated the value.
        let Ok(view) = &entry.view() else { return };
        let (id, state, bytes) = (entry.stored_id(), entry.state(), entry.stored_bytes());
        let width = self.wide.measure(id, view.partitions(), true);
        let work = Work {
            records: 1,
            bytes: bytes.into(),
            topic_partitions: width,
            ids: 1,
            live_topic_partitions: width,
            id_bytes: id.len() as u64,
            ..Work::default()
        };
        self.work += work;
        let index = self.groups.index(id);
        self.offsets.0.push(entry.offset());
        self.offsets.1.push(index);
        let group = &mut self.groups.all[usize::from(index)];
        group.ids += 1;
        group.records += 1;
        group.live_bytes += work.bytes;
        if width > 0 {
            group.offer_example(id);
        }
        if state == TransactionState::Ongoing || state.is_pending_completion() {
            self.add_open(partition, entry, view.fields(), now_ms);
        } else {
            group.idle += work;
            if view.fields().last_update_timestamp_ms < expired_before {
                self.expired += work;
            }
        }
        let (offset, transaction_status) = (entry.offset().0, state.name());
        let largest = || LargestId { partition, offset, id: owned_id(entry), transaction_status, bytes };
        rank(&mut self.largest, |other| other.bytes >= bytes, largest);
    }

    fn add_open(&mut self, partition: i32, entry: EntryRef<'_>, fields: &ValueFields<'_>, now_ms: i64) {
        let start = Some(fields.start_timestamp_ms).filter(|ms| *ms >= 0);
        let age = age(start.unwrap_or(fields.last_update_timestamp_ms), now_ms).unwrap_or_default();
        self.open_by_age[AGES.partition_point(|(_, end)| *end <= age.as_secs())] += 1;
        let (age_ms, timeout_ms) = (age.as_millis() as u64, fields.transaction_timeout_ms);
        let transaction_status = entry.state().name();
        let open =
            || OpenTransaction { partition, id: owned_id(entry), transaction_status, age_ms, timeout_ms };
        rank(&mut self.oldest, |other| other.age_ms >= age_ms, open);
    }
}
