//! The served offsets follow the log through appends, truncations, elections and restarts.

use std::sync::atomic::Ordering::SeqCst;
use std::thread;

use redrive::offsets_log::OffsetCommit;
use redrive::store::block_on;
use redrive::testing::CrashStorage;
use redrive::{Offset, TopicPartition};
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

use super::logs::{HISTORY_END, OPEN_PRODUCER, after, is_replayed, short_history, written};
use super::replica::{ALWAYS, NEVER, NOW_MS, Outcome, Replica, STABLE_ONLY};
use crate::offsets::writer::{COMMIT, NO_PRODUCER, commits, end_of, marker, random_batches};

/// What happens to a follower before it gets more batches.
#[derive(Clone, Copy)]
enum Event {
    Restart,
    Truncation,
    Roll,
    SometimesReset,
    PowerLoss,
    Nothing,
}

const EVENT_WEIGHTS: [(Event, u64); 6] = [
    (Event::Restart, 2),
    (Event::Truncation, 1),
    (Event::Roll, 1),
    (Event::SometimesReset, 1),
    (Event::PowerLoss, 1),
    (Event::Nothing, 6),
];

#[test]
fn random_appends_truncations_and_restarts_of_a_follower_equal_the_model() -> Outcome {
    let mut checkpoints = 0;
    let mut warm_elections = 0;
    for seed in 0..scaled(4, 200) {
        let disk = CrashStorage::new(seed);
        let mut rng = Rng::new(seed);
        let mut history = Vec::new();
        let mut batches =
            random_batches(seed, 400).into_iter().filter(|(batch, _)| batch.records.len() <= 10);
        let mut replica = Replica::open(&disk, ALWAYS)?;

        for step in 0..30 {
            let loads = replica.observed.loads.load(SeqCst);
            match rng.pick_weighted(&EVENT_WEIGHTS) {
                Event::Restart => {
                    replica.store.close()?;
                    checkpoints += replica.observed.checkpoints.load(SeqCst);
                    replica = Replica::open(&disk, *rng.pick(&[ALWAYS, ALWAYS, 2000, NEVER]))?;
                }
                Event::Truncation => {
                    history.truncate(history.len().saturating_sub(rng.below(6) as usize));
                    replica.partition.truncate_to(Offset(end_of(&history)))?;
                }
                Event::Roll => _ = replica.partition.log().roll(NOW_MS)?,
                Event::SometimesReset if rng.once_in(3) => {
                    history.clear();
                    replica.partition.reset(Offset(0))?;
                }
                Event::PowerLoss => {
                    replica.partition.log().sync()?;
                    replica.lose_power(&disk, seed);
                    replica = Replica::open(&disk, ALWAYS)?;
                }
                Event::SometimesReset | Event::Nothing => {}
            }

            for batch in batches.by_ref().take(rng.below(6) as usize) {
                let (mut batch, steps) = after(&history, batch);
                // Some batches follow a gap, as in a compacted log.
                batch.base_offset += i64::from(!history.is_empty() && rng.once_in(20));
                history.push((batch, steps));
                replica.append(&history[history.len() - 1..])?;
            }

            replica.check(&history, &format!("seed {seed}, step {step}"))?;
            warm_elections += usize::from(replica.observed.loads.load(SeqCst) == loads);
        }
    }

    // The seeds must have reached both checkpoints and elections without a load.
    assert!(checkpoints >= 5 && warm_elections >= 40, "{checkpoints}, {warm_elections}");
    Ok(())
}

#[test]
fn a_follower_that_drops_only_unreplicated_records_is_elected_without_a_load() -> Outcome {
    let replica = Replica::open_warm(&written(NEVER)?, NEVER)?;
    replica.append(&[commits(HISTORY_END, NO_PRODUCER, "g", &[(0, 99)])])?;
    replica.partition.truncate_to(Offset(HISTORY_END))?;

    let tail = vec![
        marker(HISTORY_END, OPEN_PRODUCER, COMMIT),
        commits(HISTORY_END + 1, NO_PRODUCER, "g", &[(5, 50), (6, 60)]),
    ];
    replica.append(&tail)?;
    // This high watermark is inside the last batch.
    replica.partition.set_high_watermark(Offset(HISTORY_END + 2))?;
    replica.wait_until_warm();

    replica.check(&[short_history(), tail].concat(), "after the election")?;
    assert_eq!(replica.observed.loads.load(SeqCst), 1);
    Ok(())
}

#[test]
fn a_follower_that_restarts_its_log_at_a_later_offset_forgets_the_old_offsets() -> Outcome {
    let replica = Replica::open_warm(&written(ALWAYS)?, NEVER)?;
    replica.partition.reset(Offset(HISTORY_END))?;
    let snapshot = [commits(HISTORY_END, NO_PRODUCER, "g", &[(3, 1)])];
    replica.append(&snapshot)?;
    replica.check(&snapshot, "after the reset")
}

#[test]
fn a_long_backlog_is_replayed_and_checkpointed_by_a_follower_that_closes() -> Outcome {
    let disk = written(ALWAYS)?;
    let replica = Replica::open_warm(&disk, ALWAYS)?;
    let offsets = Vec::from_iter((0..1000).map(|number| (number % 40, number.into())));
    let backlog = Vec::from_iter(
        (0..30).map(|n| commits(HISTORY_END + 1000 * n, NO_PRODUCER, &format!("group-{n}"), &offsets)),
    );

    // On one core, a load starts no pool, and runs on the thread that has found the backlog.
    let has_one_core = thread::available_parallelism()?.get() == 1;
    replica.observed.loads_on_any_thread.store(has_one_core, SeqCst);
    replica.replicate(&backlog)?;
    replica.store.close()?;
    assert!(replica.observed.has_read_first_segment.load(SeqCst));
    assert!(!is_replayed(&disk, &[short_history(), backlog].concat(), "after the backlog")?);
    Ok(())
}

#[test]
fn a_leader_keeps_its_state_through_a_burst_of_commits() -> Outcome {
    let replica = Replica::open(&written(ALWAYS)?, NEVER)?;
    let served = replica.lead(1)?;

    let offsets =
        Vec::from_iter((0..1000).map(|n| (TopicPartition::new("orders", n), OffsetCommit::new(1, 1))));
    (0..20).try_for_each(|_| served.commit("burst", &offsets, None).map(drop))?;
    replica.replicate(&[])?;

    assert_eq!(block_on(served.fetch("burst", None, STABLE_ONLY))?.len(), 1000);
    assert_eq!(replica.observed.loads.load(SeqCst), 1);
    Ok(())
}
