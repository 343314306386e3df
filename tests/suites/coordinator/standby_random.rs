//! After any history, a promoted standby answers like a full replay.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use redrive::coordinator::{Clock, InitProducerIdRequest};
use redrive::internals::replace_file;
use redrive::io::{FileSystem, Storage};
use redrive::testing::CrashStorage;
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareCommit,
};
use redrive::types::Offset;
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

use crate::harness::replica::{Replica, eager, id};
use crate::harness::{DAY_MS, NOW};

const IDS: u64 = 40;
const STEPS: usize = 200;

struct History<'a> {
    rng: Rng,
    /// `None` on real files, where checkpoints are trusted by inode.
    crashes: Option<CrashStorage>,
    old_checkpoints: Vec<Vec<u8>>,
    seen: &'a mut BTreeMap<&'static str, usize>,
}

impl History<'_> {
    fn count(&mut self, event: &'static str, happened: bool) {
        *self.seen.entry(event).or_default() += usize::from(happened);
    }

    fn ids(&mut self) -> Vec<u64> {
        (0..=self.rng.below(12)).map(|_| self.rng.below(IDS)).collect()
    }

    fn step(&mut self, mut replica: Replica) -> Replica {
        match self.rng.below(24) {
            0..=6 => self.write(&replica),
            7..=9 => replica.replicate(),
            10 => _ = replica.log.roll(replica.clock.now_ms()).expect("a roll"),
            11 | 12 => self.compact(&replica),
            13 => self.truncate(&mut replica),
            14 | 15 => replica.coordinator.catch_up(),
            16 => replica.coordinator.maintain_standby(),
            17 => self.checkpoint(&replica),
            18 => replica = self.restart(replica),
            19 | 20 => replica.resign(),
            21 | 22 => self.promote(&mut replica),
            _ => self.expire(&replica),
        }
        assert_eq!(replica.status().error, None);
        if replica.shard().is_some() {
            // A full listing flattens the index, so it must be rare.
            let states: &[_] = if self.rng.once_in(10) { &[] } else { &["Ongoing", "PrepareCommit"] };
            replica.check(self.ids(), states);
        }
        replica
    }

    fn write(&mut self, replica: &Replica) {
        let Some(shard) = replica.shard() else {
            let state = *self.rng.pick(&[Empty, Ongoing, PrepareCommit, CompleteCommit, CompleteAbort]);
            return replica.append(self.ids(), (!self.rng.once_in(4)).then_some(state));
        };
        replica.clock.advance(1);
        for number in self.ids() {
            let request = InitProducerIdRequest::new(60_000);
            shard.init_producer_id(id(number).as_bytes(), &request, replica.clock.now_ms(), Box::new(|_| {}));
        }
        replica.cluster.requests().into_iter().for_each(|request| request.written());
        replica.coordinator.poll();
    }

    fn compact(&mut self, replica: &Replica) {
        let before = replica.replayed();
        // The second pass deletes tombstones.
        for _ in 0..=self.rng.below(2) {
            replica.clock.advance(DAY_MS);
            let report = replica.compact(!self.rng.once_in(3));
            self.count("compaction", report.bytes_after < report.bytes_before);
        }
        assert_eq!(replica.replayed(), before);
    }

    fn truncate(&mut self, replica: &mut Replica) {
        replica.resign();
        let end = replica.log.log_end_offset().0;
        // Only an unclean election truncates below the high watermark.
        let lowest = if self.rng.once_in(2) { 0 } else { replica.log.high_watermark().0 };
        let offset = Offset(lowest.max(end - self.rng.below(30) as i64));
        self.count(
            "truncation",
            replica.log.truncate_to(offset, replica.clock.now_ms()).expect("a truncation"),
        );
    }

    fn checkpoint(&mut self, replica: &Replica) {
        if replica.coordinator.write_checkpoints().expect("a checkpoint") > 0 {
            let end = replica.status().checkpoint_offset.expect("a checkpoint");
            assert!(end <= replica.log.high_watermark().min(replica.log.durable_offset()));
            self.old_checkpoints.extend(read(&*replica.log.storage(), &replica.checkpoint_path()));
        }
    }

    fn restart(&mut self, replica: Replica) -> Replica {
        let (storage, path) = (replica.log.storage(), replica.checkpoint_path());
        let mut replica = replica.restart(self.rng.once_in(2), || {
            self.crashes.as_ref().inspect(|crashes| crashes.power_loss(self.rng.draw()));
            let Some(mut bytes) = read(&*storage, &path).filter(|bytes| !bytes.is_empty()) else { return };
            let at = self.rng.below(bytes.len() as u64) as usize;
            match self.rng.below(7) {
                0 | 1 => bytes[at] ^= 1 << self.rng.below(8),
                2 => bytes.truncate(at),
                3 if !self.old_checkpoints.is_empty() => {
                    bytes.clone_from(self.rng.pick(&self.old_checkpoints))
                }
                _ => return,
            }
            self.count("bad checkpoint", true);
            replace_file(&*storage, &path, &bytes).expect("a replaced file");
        });
        if self.rng.once_in(2) {
            self.promote(&mut replica)
        } else {
            replica.coordinator.catch_up()
        }
        self.count("load from a checkpoint", replica.status().checkpoint_offset.is_some());
        replica
    }

    fn promote(&mut self, replica: &mut Replica) {
        let before = replica.status();
        replica.promote();
        self.count(
            "warm election",
            before.lag > 0 && replica.status().bytes_replayed == before.bytes_replayed,
        );
        if self.rng.once_in(3) {
            replica.replicate();
            let decided = replica.shard().expect("a shard").take_decided(usize::MAX);
            let prepared = replica.replayed().into_iter().filter(|(_, entry)| matches!(entry.status, 2 | 3));
            assert_eq!(
                BTreeSet::from_iter(decided.iter().map(|one| one.transactional_id.to_vec())),
                prepared.map(|(id, _)| id.into_bytes()).collect()
            );
        }
        if self.rng.once_in(2) {
            replica.check(0..IDS, &["Ongoing"]);
        }
    }

    fn expire(&mut self, replica: &Replica) {
        let before = replica.replayed().len();
        replica.clock.advance(5 * DAY_MS);
        replica.coordinator.run_maintenance();
        replica.coordinator.poll();
        self.count("expiry", replica.replayed().len() < before);
    }
}

fn read(storage: &dyn Storage, path: &Path) -> Option<Vec<u8>> {
    Some(storage.open(path).ok()?.map().ok()?.to_vec())
}

#[test]
fn a_standby_always_equals_a_full_replay() {
    let mut seen = BTreeMap::new();
    for seed in 0..scaled(16, 320) {
        println!("seed {seed}");
        let directory = tempfile::tempdir().expect("a directory");
        let crashes = (seed % 8 != 0).then(|| CrashStorage::new(seed));
        let (storage, root): (Arc<dyn Storage>, _) = match &crashes {
            Some(crashes) => (Arc::new(crashes.clone()), Path::new("/")),
            None => (Arc::new(FileSystem), directory.path()),
        };
        let mut history =
            History { rng: Rng::new(seed), crashes, old_checkpoints: Vec::new(), seen: &mut seen };
        let first = Replica::open(storage, root, &eager(), NOW, false);
        let mut replica = (0..STEPS).fold(first, |replica, _| history.step(replica));
        replica.promote();
        replica.check(0..IDS, &[]);
    }
    println!("{seen:?}");
    assert!(seen.len() == 6 && seen.values().all(|count| *count >= 15), "{seen:?}");
}
