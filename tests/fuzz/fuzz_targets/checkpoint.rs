//! Fuzzes the checkpoint parser. The input edits a valid file: a flag byte, then triples of a position and an XOR mask.
//!
//! With an odd flag the checksums are repaired, and queries must only terminate. Otherwise they must also be right.
#![no_main]

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use redrive::io::Storage;
use redrive::replay::{Checkpoints, Replay, TransactionEntry};
use redrive::testing::MemoryStorage;
use redrive_tests::logs::{Shape, random_log};

const FILE: &str = "/logs/__transaction_state-0/redrive-checkpoint";
/// Positions of the hash key's low half and of the per-state entries.
const KEY_AT: usize = 24;
const STATES_AT: usize = 138;

static VALID: LazyLock<(MemoryStorage, Replay, Vec<u8>, Vec<TransactionEntry>)> = LazyLock::new(|| {
    let (storage, log) = (MemoryStorage::new(), random_log(3, &Shape::broker_like()));
    for segment in log.segments {
        storage.write(Path::new(FILE).with_file_name(segment.file_name()), segment.bytes);
    }
    storage.write(
        "/logs/replication-offset-checkpoint",
        format!("0\n1\n__transaction_state 0 {}\n", log.log_end_offset - 3),
    );
    let replay = Replay::open(Arc::new(storage.clone()), ["/logs"]).unwrap().skip_refused();
    let covered = replay.clone().durable_only(true).run().unwrap();
    covered.partitions[0].write_checkpoint(&Checkpoints::Auto, &|_| ControlFlow::Continue(())).unwrap();
    let file = storage.open(Path::new(FILE)).unwrap().map().unwrap().to_vec();
    let entries = replay.run().unwrap().maps().flat_map(|map| map.sorted().unwrap()).collect();
    (storage, replay.checkpoints(Checkpoints::Auto), file, entries)
});

fn repair(file: &mut [u8]) -> Option<()> {
    let word = |file: &[u8], at: usize| Some(u32::from_be_bytes(*file.get(at..)?.first_chunk()?));
    let seal = |file: &mut [u8], range: std::ops::Range<usize>, mask: u32, at: usize| {
        let crc = crc32c::crc32c(file.get(range)?) ^ mask;
        file.get_mut(at..at + 4).map(|field| field.copy_from_slice(&crc.to_be_bytes()))
    };
    let (key, header_end) = (word(file, KEY_AT)?, 20 + word(file, 12)? as usize);
    let mut at = header_end;
    for entry in (STATES_AT..).step_by(20).take(8) {
        let len = word(file, entry + 12)? as usize;
        seal(file, at..at + len, 0, entry + 16);
        at += len;
    }
    for (block, number) in (at.next_multiple_of(512)..file.len()).step_by(512).zip(0..) {
        seal(file, block..block + 508, key ^ number, block + 508);
    }
    seal(file, 20..header_end, 0, 16)
}

fuzz_target!(|bytes: &[u8]| {
    let Some((flag, edits)) = bytes.split_first() else { return };
    let (storage, replay, valid, entries) = &*VALID;
    let mut file = valid.clone();
    for [high, low, mask] in edits.as_chunks().0 {
        file[usize::from(u16::from_be_bytes([*high, *low])) % valid.len()] ^= mask;
    }
    let is_forged = flag % 2 == 1 && repair(&mut file).is_some() && file != *valid;
    storage.write(FILE, file);
    let loaded = replay.run().unwrap();
    let is_right =
        entries.iter().all(|entry| loaded.get(entry.stored_id()).ok().flatten().as_ref() == Some(entry));
    let are_pending_right = loaded.pending_completion().all(|entry| entries.contains(&entry.unwrap()));
    loaded.partitions[0].verify_skipped(&|_| ControlFlow::Continue(())).unwrap();
    assert!(is_forged || is_right && are_pending_right);
});
