//! Reads one megabyte of a large partition of `__consumer_offsets`, to learn what its bytes cost.
//!
//! Kafka 4 loads a few groups' plain commits at over 100 MB/s, and commits in transactions at under 10 MB/s. No range
//! from the size alone is useful for both. The records of `__transaction_state` differ far less.

use std::collections::HashSet;
use std::fs::File;
use std::hash::BuildHasher;
use std::io::Read;

use kafka_protocol::messages::ListOffsetsRequest;
use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::log::LogListing;

use crate::cluster::Broker;
use crate::diagnosis::question::{FETCH_BYTES, newest_batches};
use crate::load_model::{Loader, Work};

/// About this many commits fill [`FETCH_BYTES`].
const EXCERPT_RECORDS: u64 = 10_000;
/// Fewer records than this say too little about the rest of a partition.
const RECORDS_MIN: u64 = 100;
/// If few keys repeat within an excerpt, it cannot show their number. Beyond this many, an update costs hardly more.
const MANY_KEYS: u64 = 100_000;
/// The [collections](Work::collections) for a transaction's commits in one topic, besides one for each record.
const COLLECTIONS_PER_BATCH: u64 = 5;

/// Kafka 4.0 has added this version of ListOffsets (KIP-1075).
const KAFKA_4_LIST_OFFSETS_VERSION: i16 = 10;

/// The counts of some consecutive batches, and the code that loads them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Excerpt {
    loader: Loader,
    work: Work,
}

impl Excerpt {
    /// Reads the newest records of a partition from its leader. Returns `None` after any error, such as a missing ACL.
    pub(super) fn fetch(leader: &mut Broker<'_>, partition: i32) -> Option<Self> {
        let bytes = newest_batches(leader, partition, EXCERPT_RECORDS)?.bytes;
        let is_kafka_4 =
            leader.supports::<ListOffsetsRequest>(KAFKA_4_LIST_OFFSETS_VERSION..=i16::MAX).ok()?;
        Self::count(&bytes, if is_kafka_4 { Loader::Group4 } else { Loader::Group3 })
    }

    /// Reads the start of a partition's largest segment. Returns `None` after any error, which the full read reports.
    pub(super) fn read(log: &LogListing, loader: Loader) -> Option<Self> {
        let segment = log.segments.iter().max_by_key(|segment| segment.len)?;
        let mut bytes = Vec::new();
        File::open(&segment.path).ok()?.take(FETCH_BYTES as u64).read_to_end(&mut bytes).ok()?;
        Self::count(&bytes, loader)
    }

    /// Counts the whole batches at the start of `bytes`.
    fn count(mut bytes: &[u8], loader: Loader) -> Option<Self> {
        let limits = Limits::default().with_decompressed_bytes_max(FETCH_BYTES as usize);
        let mut decompressor = Decompressor::new();
        let mut keys = HashSet::<u64>::new();
        let mut work = Work::default();
        while work.records < EXCERPT_RECORDS
            && let Ok((batch, rest)) = BatchFrame::parse(bytes)
        {
            bytes = rest;
            let mut records = 0;
            for record in batch.verify().ok()?.records(&mut decompressor, &limits).ok()? {
                keys.insert(keys.hasher().hash_one(record.ok()?.key));
                records += 1;
            }

            work += Work { records, bytes: batch.size() as u64, batches: 1, ..Work::default() };
            if batch.is_control() {
                work.markers += records;
            } else if batch.is_transactional() {
                work.transactional_records += records;
                work.collections += COLLECTIONS_PER_BATCH + records;
            }
        }

        let keys = keys.len() as u64;
        work.ids = if 2 * keys <= work.records { keys } else { MANY_KEYS };
        (work.records >= RECORDS_MIN).then_some(Self { loader, work })
    }

    /// The modelled time for a partition that has `bytes` of such records.
    pub(super) fn seconds(&self, bytes: u64) -> f64 {
        let work = self.work.scaled(bytes as f64 / self.work.bytes as f64);
        self.loader.seconds(Work { ids: self.work.ids.min(work.records), ..work })
    }
}

#[cfg(test)]
mod tests {
    use redrive_tests::logs::{BatchSpec, TRANSACTIONAL};

    use super::*;

    /// 1,000 batches of one commit each, and the start of another.
    fn batches(keys: i64, attributes: i16) -> Vec<u8> {
        let batch = |offset: i64| {
            let plain = BatchSpec::single(offset, format!("{:030}", offset % keys).into(), Some(vec![0; 30]));
            BatchSpec { attributes, producer_id: 7, producer_epoch: 0, base_sequence: 0, ..plain }.encode()
        };
        let mut bytes: Vec<_> = (0..=1000).flat_map(batch).collect();
        bytes.pop();
        bytes
    }

    #[test]
    fn a_gigabyte_takes_longer_with_many_keys_and_far_longer_with_transactions() {
        for (keys, attributes, expected) in
            [(10, 0, 4.0..6.0), (1000, 0, 15.0..25.0), (10, TRANSACTIONAL, 200.0..400.0)]
        {
            let seconds =
                Excerpt::count(&batches(keys, attributes), Loader::Group4).unwrap().seconds(1_000_000_000);
            assert!(expected.contains(&seconds), "{keys} keys, attributes {attributes}: {seconds}");
        }
    }

    #[test]
    fn too_few_or_corrupt_records_give_no_excerpt() {
        let mut bytes = batches(10, 0);
        assert!(Excerpt::count(&bytes[..1000], Loader::Group4).is_none());
        bytes[100] ^= 1;
        assert!(Excerpt::count(&bytes, Loader::Group4).is_none());
    }
}
