//! Lets the index compare an id with the key of an older record in the mapped log, so that it needs no copies of ids.

use crate::format::batch::{HEADER_LEN, read_varint, read_varlong};
use crate::format::transaction_log::{Key, decode_utf8};
use crate::replay::scan::Mappings;
use crate::replay::transactions::index::{BatchHead, LogKeys};

impl LogKeys for Mappings<'_> {
    #[inline(always)]
    fn from(&self, address: u64) -> &[u8] {
        self.at(address)
    }

    #[inline(always)]
    fn head(&self, address: u64) -> Option<&BatchHead> {
        self.first_at(address)
    }

    #[cold]
    fn is(&self, address: u64, id: &[u8]) -> bool {
        let Some((stored, len)) = only_id(self.at(address)) else { return false };
        // Kafka replaces malformed UTF-8 in an id, so different bytes can decode to the same id.
        stored.get(..len).is_some_and(|stored| stored == id || decode_utf8(stored).as_bytes() == id)
    }
}

/// Finds the id in the first record of a validated, uncompressed batch. Returns the bytes that start with the id, and
/// the id's length.
#[inline(always)]
fn only_id(batch: &[u8]) -> Option<(&[u8], usize)> {
    // Skip the record's length, attributes, timestamp delta and offset delta.
    let mut rest = batch.get(HEADER_LEN..)?;
    read_varint(&mut rest)?;
    rest = rest.get(1..)?;
    read_varlong(&mut rest)?;
    read_varint(&mut rest)?;

    let key_len = read_varint(&mut rest)?;
    let key = rest.get(..usize::try_from(key_len).ok()?)?;
    match Key::parse(key) {
        // The id follows the key's version and the id's length, of two bytes each.
        Ok(Key::TransactionalId(id)) => Some((&rest[4..], id.len())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::{BatchBuilder, NewRecord};
    use crate::format::transaction_log::encode_key;
    use crate::format::types::{Offset, TopicPartition};
    use crate::log::{Addresses, LogListing, RecoveryState, SegmentInfo};
    use crate::replay::key_index::ArenaExtent;
    use crate::replay::transactions::index::{
        ApplyContext, CandidateList, IdIndex, NewestRecord, RecordKind, Side,
    };
    use crate::sys::hash::IdHasher;
    use crate::sys::io::memory::MemoryStorage;
    use crate::sys::machine::cpu::CpuKind;
    use crate::sys::machine::lines::Lines;

    /// Whether the index finds the ids at `address` and in `batch` equal when their hashes collide.
    fn is_same_id(cpu: CpuKind, keys: &Mappings<'_>, address: u64, batch: &[u8]) -> bool {
        let (window, len) = only_id(batch).unwrap();
        let mut list = CandidateList::default();
        for address in [address, 1 << 30] {
            list.push(window, len, 0, NewestRecord::new(address, RecordKind::Tombstone)).unwrap();
        }
        let mut index = IdIndex::new(0, Lines::zeroed).unwrap();
        let hasher = &IdHasher::new(false, cpu);
        let side = &Side::default();
        let extent = &mut ArenaExtent::default();
        let with = ApplyContext { hasher, long_ids: &list.long_ids, keys, side, extent };
        assert_eq!(index.apply_exclusive(list.candidates(), with), 2);
        index.len() == 1
    }

    /// Ids that are alike in all but one byte or in their length, in batches whose lengths take one byte or two.
    #[test]
    fn keys_are_equal_only_if_their_ids_are() {
        let mut ids: Vec<Vec<u8>> = [0, 1, 20, 58, 59, 60, 61, 90].map(|len| vec![b'x'; len]).to_vec();
        ids.extend([20usize, 60, 90].map(|len| [vec![b'x'; len - 1], vec![b'y']].concat()));
        ids.push(b"yxxxxxxxxxxxxxxxxxxx".to_vec());
        let mut batches = Vec::new();
        for id in &ids {
            for value in [None, Some(&[0; 10][..]), Some(&[0; 200])] {
                // With a horizon the record's time is relative to that, and takes two bytes.
                for horizon in [None, Some(5)] {
                    let mut key = Vec::new();
                    encode_key(id, &mut key).unwrap();
                    let mut builder = BatchBuilder::new(Offset(0));
                    horizon.into_iter().for_each(|horizon| {
                        builder.delete_horizon(horizon);
                    });
                    builder
                        .push(&NewRecord { timestamp: 700, key: Some(&key), value, headers: &[] })
                        .unwrap();
                    batches.push((id, builder.build().unwrap()));
                }
            }
        }

        let storage = MemoryStorage::new();
        let bytes: Vec<u8> = batches.iter().flat_map(|(_, batch)| batch.clone()).chain([0; 64]).collect();
        let path = std::path::PathBuf::from("/t-0/00000000000000000000.log");
        let len = bytes.len() as u64;
        storage.write(&path, bytes);
        let listing = LogListing {
            topic_partition: TopicPartition { topic: "t".to_owned(), partition: 0 },
            directory: "/t-0".into(),
            segments: vec![SegmentInfo { base_offset: Offset(0), path, len, has_index: false }],
            log_start_checkpoint: None,
            recovery: RecoveryState::default(),
        };
        let addresses = Addresses::of(&listing).unwrap();
        let mappings = Mappings::new(&storage, &listing, &addresses, true);
        mappings.open(0).unwrap();

        let step = if cfg!(miri) { 11 } else { 1 };
        for cpu in CpuKind::all() {
            let mut address = 0;
            for (older, older_batch) in &batches {
                for (id, batch) in batches.iter().step_by(step) {
                    let is = is_same_id(cpu, &mappings, address, batch);
                    assert_eq!(is, older == id, "{} and {} bytes", older.len(), id.len());
                    assert_eq!(mappings.is(address, id), older == id);
                }
                address += older_batch.len() as u64;
            }
        }
    }
}
