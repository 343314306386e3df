//! After any history, a promoted standby answers like a full replay.
//!
//! Each seed applies random [`Action`]s to one [`Replica`], which alternates between following and leading. After every step
//! as the leader, its lookups and listings are compared with the reference parser's reading of the log.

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

use crate::harness::replica::{Pass, Replica, Shutdown, eager, id};
use crate::harness::{DAY_MS, NOW, TRANSACTION_TIMEOUT_MS};

const IDS: u64 = 40;
const STEPS: usize = 200;

#[derive(Clone, Copy)]
enum Action {
    Write,
    Replicate,
    Roll,
    Compact,
    Truncate,
    CatchUp,
    Maintain,
    Checkpoint,
    Restart,
    Resign,
    Promote,
    Expire,
}

/// Each action and its weight.
const ACTIONS: [(Action, u64); 12] = [
    (Action::Write, 7),
    (Action::Replicate, 3),
    (Action::Roll, 1),
    (Action::Compact, 2),
    (Action::Truncate, 1),
    (Action::CatchUp, 2),
    (Action::Maintain, 1),
    (Action::Checkpoint, 1),
    (Action::Restart, 1),
    (Action::Resign, 2),
    (Action::Promote, 2),
    (Action::Expire, 1),
];

/// What happens to the checkpoint while the replica is down.
#[derive(Clone, Copy)]
enum Damage {
    FlippedBit,
    Truncated,
    Outdated,
    Nothing,
}

const DAMAGES: [(Damage, u64); 4] =
    [(Damage::FlippedBit, 2), (Damage::Truncated, 1), (Damage::Outdated, 1), (Damage::Nothing, 3)];

struct History<'a> {
    rng: Rng,
    /// `None` on real files, where checkpoints are trusted by inode.
    crashes: Option<CrashStorage>,
    old_checkpoints: Vec<Vec<u8>>,
    /// How often each situation that the test must cover has occurred, over all seeds.
    seen: &'a mut BTreeMap<&'static str, usize>,
}

impl History<'_> {
    fn count(&mut self, event: &'static str, happened: bool) {
        *self.seen.entry(event).or_default() += usize::from(happened);
    }

    fn draw_ids(&mut self) -> Vec<u64> {
        (0..=self.rng.below(12)).map(|_| self.rng.below(IDS)).collect()
    }

    fn step(&mut self, mut replica: Replica) -> Replica {
        match self.rng.pick_weighted(&ACTIONS) {
            Action::Write => self.write(&replica),
            Action::Replicate => replica.replicate(),
            Action::Roll => _ = replica.log.roll(replica.clock.now_ms()).expect("a roll"),
            Action::Compact => self.compact(&replica),
            Action::Truncate => self.truncate(&mut replica),
            Action::CatchUp => replica.coordinator.catch_up(),
            Action::Maintain => replica.coordinator.maintain_standby(),
            Action::Checkpoint => self.checkpoint(&replica),
            Action::Restart => replica = self.restart(replica),
            Action::Resign => replica.resign(),
            Action::Promote => self.promote(&mut replica),
            Action::Expire => self.expire(&replica),
        }

        assert_eq!(replica.status().error, None);
        if replica.shard().is_some() {
            // A full listing flattens the index, so it must be rare.
            let states: &[_] = if self.rng.once_in(10) { &[] } else { &["Ongoing", "PrepareCommit"] };
            replica.check_against_replay(self.draw_ids(), states);
        }
        replica
    }

    /// A follower gets another leader's records, and a leader gets requests.
    fn write(&mut self, replica: &Replica) {
        let Some(shard) = replica.shard() else {
            let state = *self.rng.pick(&[Empty, Ongoing, PrepareCommit, CompleteCommit, CompleteAbort]);
            let ids = self.draw_ids();
            let is_tombstone = self.rng.once_in(4);
            return replica.append(ids, (!is_tombstone).then_some(state));
        };

        replica.clock.advance(1);
        for number in self.draw_ids() {
            let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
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
            let report = replica.compact(*self.rng.pick(&[Pass::ByKey, Pass::Indexed, Pass::Indexed]));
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
        let is_truncated = replica.log.truncate_to(offset, replica.clock.now_ms()).expect("a truncation");
        self.count("truncation", is_truncated);
    }

    fn checkpoint(&mut self, replica: &Replica) {
        if replica.coordinator.write_checkpoints().expect("a checkpoint") > 0 {
            let end = replica.status().checkpoint_offset.expect("a checkpoint");
            assert!(end <= replica.log.high_watermark().min(replica.log.durable_offset()));
            self.old_checkpoints.extend(read(&*replica.log.storage(), &replica.checkpoint_path()));
        }
    }

    fn restart(&mut self, replica: Replica) -> Replica {
        let storage = replica.log.storage();
        let path = replica.checkpoint_path();
        let shutdown = *self.rng.pick(&[Shutdown::Clean, Shutdown::Unclean]);
        let mut replica = replica.restart(shutdown, || {
            if let Some(crashes) = &self.crashes {
                crashes.power_loss(self.rng.draw());
            }
            self.maybe_damage_checkpoint(&*storage, &path);
        });

        if self.rng.once_in(2) {
            self.promote(&mut replica)
        } else {
            replica.coordinator.catch_up()
        }
        self.count("load from a checkpoint", replica.status().checkpoint_offset.is_some());
        replica
    }

    fn maybe_damage_checkpoint(&mut self, storage: &dyn Storage, path: &Path) {
        let Some(mut bytes) = read(storage, path).filter(|bytes| !bytes.is_empty()) else { return };
        let at = self.rng.below(bytes.len() as u64) as usize;
        match self.rng.pick_weighted(&DAMAGES) {
            Damage::FlippedBit => bytes[at] ^= 1 << self.rng.below(8),
            Damage::Truncated => bytes.truncate(at),
            Damage::Outdated if !self.old_checkpoints.is_empty() => {
                bytes.clone_from(self.rng.pick(&self.old_checkpoints))
            }
            Damage::Outdated | Damage::Nothing => return,
        }
        self.count("bad checkpoint", true);
        replace_file(storage, path, &bytes).expect("a replaced file");
    }

    fn promote(&mut self, replica: &mut Replica) {
        let before = replica.status();
        replica.promote();
        self.count(
            "warm election",
            before.lag > 0 && replica.status().bytes_replayed == before.bytes_replayed,
        );

        // Exactly the transactions that the log shows as prepared must get markers.
        if self.rng.once_in(3) {
            replica.replicate();
            let decided = replica.shard().expect("a shard").take_decided(usize::MAX);
            let prepared = replica
                .replayed()
                .into_iter()
                .filter(|(_, entry)| matches!(entry.state, "PrepareCommit" | "PrepareAbort"));
            assert_eq!(
                BTreeSet::from_iter(decided.iter().map(|one| one.transactional_id.to_vec())),
                prepared.map(|(id, _)| id.into_bytes()).collect()
            );
        }
        if self.rng.once_in(2) {
            replica.check_against_replay(0..IDS, &["Ongoing"]);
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
        let first = Replica::open(storage, root, &eager(), NOW, Shutdown::Unclean);
        let mut replica = (0..STEPS).fold(first, |replica, _| history.step(replica));
        replica.promote();
        replica.check_against_replay(0..IDS, &[]);
    }

    println!("{seen:?}");
    assert_eq!(seen.len(), 6, "every call of `count` is reached: {seen:?}");
    assert!(seen.values().all(|count| *count >= 15), "{seen:?}");
}
