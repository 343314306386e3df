//! Makes a read on a leader wait for the acknowledged commits that its table does not show yet.
//!
//! A table ends at the last stable offset. With replicas or a marker transport, a commit can be acknowledged while its records
//! are *unstable*, which is at or after that offset:
//!
//! - An earlier transaction is open in the partition.
//! - The commit's marker has not arrived, because EndTxn is answered at the decision. The leader cannot tell such a transaction
//!   from an open one.
//! - The leader is new, and its high watermark is still below its predecessor's.
//!
//! Every acknowledged record is below the high watermark once that has reached the log end offset of the election. So a read
//! waits for that, and then until the records that concern it are stable.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Instant;

use crate::format::types::Offset;
use crate::log::LogOffsets;
use crate::read_committed::Isolation::ReadCommitted;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::{Partition, Role};
use crate::store::task::block_for;
use crate::sys::lock_order::{OrderedMutex, TableUnstableKeys};
use crate::sys::threshold::Threshold;

/// The most keys that a partition tells apart. With more, a lookup of any key waits for the older records.
const KEYS_MAX: Threshold<usize> = Threshold::new(1 << 16, &[2]);

/// The keys of one partition's unstable records, so that a lookup waits only for its own key, and reads each record once.
#[derive(Debug, Default)]
pub(super) struct UnstableKeys {
    /// The leadership in which the records were read. After it, the log may have been truncated.
    role: Role,
    read_to: Offset,
    /// The offset after each key's last record, by the key's hash. A collision only causes a needless wait.
    ends: HashMap<u64, Offset>,
    /// The keys of the records below this offset are not listed.
    listed_from: Offset,
    hasher: RandomState,
}

impl UnstableKeys {
    /// Returns the offset that the last stable offset must reach to pass a key's records below the high watermark.
    fn end_of(&mut self, partition: &Partition, role: Role, key: &[u8]) -> Result<Offset> {
        let view = partition.log().view();
        let LogOffsets { last_stable_offset, high_watermark, .. } = view.offsets();
        if self.role != role || self.read_to <= last_stable_offset {
            *self = Self { role, read_to: last_stable_offset, ..Self::default() };
        }

        if self.read_to < high_watermark {
            let mut records = view.with_open_transactions().into_records(self.read_to, ReadCommitted);
            while let Some(record) = records.next()? {
                if let Some(key) = record.key {
                    self.insert(key, record.offset, last_stable_offset);
                }
            }
            self.read_to = high_watermark;
        }
        let end = self.ends.get(&self.hasher.hash_one(key)).copied();
        Ok(end.unwrap_or_default().max(self.listed_from))
    }

    fn insert(&mut self, key: &[u8], offset: Offset, last_stable_offset: Offset) {
        if self.ends.len() >= KEYS_MAX.get() {
            self.ends.retain(|_, end| *end > last_stable_offset);
            // If few keys have become stable, the next one would repeat this pass.
            if self.ends.len() > KEYS_MAX.get() / 2 {
                self.ends.clear();
                self.listed_from = offset;
            }
        }
        self.ends.insert(self.hasher.hash_one(key), offset.next());
    }
}

/// Waits until a leader's table shows every commit to `key`, or to any key, that was acknowledged before the call.
/// `waits_since` is set at the first wait, so that all partitions of a read share one timeout.
pub(super) fn wait_until_stable(
    partition: &Partition,
    keys: &OrderedMutex<TableUnstableKeys, UnstableKeys>,
    key: Option<&[u8]>,
    waits_since: &mut Option<Instant>,
) -> Result<()> {
    let role = partition.role();
    if role.leader_epoch.is_none() {
        return Ok(());
    }
    let mut wait = |is_done: &dyn Fn(LogOffsets) -> bool| {
        if is_done(partition.offsets()) {
            return Ok(());
        }
        let waited = waits_since.get_or_insert_with(Instant::now).elapsed();
        let time_left = partition.0.context.request_timeout().saturating_sub(waited);
        block_for(partition.wait_until(role, is_done), time_left).unwrap_or_else(|| {
            let offset = partition.offsets().last_stable_offset.0;
            Err(StoreError::Unstable { partition: partition.topic_partition().clone(), offset })
        })
    };

    wait(&|offsets| offsets.high_watermark >= role.elected_at)?;
    let end = match key {
        Some(key) => keys.lock().end_of(partition, role, key)?,
        None => partition.offsets().high_watermark,
    };
    wait(&|offsets| offsets.last_stable_offset >= end)
}
