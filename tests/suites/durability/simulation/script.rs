//! Seeded workloads.

use redrive_tests::logs::Rng;

/// One action. Partition 0 is a coordinator's, and partition 1 is written by producers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// One append of `count` coordinator batches, or of one producer batch with `count` records.
    Append {
        partition: usize,
        count: usize,
        bytes: usize,
    },
    /// A batch within a transaction.
    InTransaction,
    /// The marker that ends it.
    Marker {
        is_commit: bool,
    },
    Roll(usize),
    /// Flushes all but the last `except` offsets.
    Flush {
        partition: usize,
        except: i64,
    },
    Sync(usize),
    /// Runs the syncer's pending work.
    SyncWaiting,
    Checkpoint,
    CheckpointRecovery(usize),
    RaiseHighWatermark(usize),
    /// Removes the last `by` offsets.
    Truncate {
        partition: usize,
        by: i64,
    },
    /// Empties the log and restarts it at another offset.
    Reset {
        partition: usize,
        above: i64,
    },
    /// Deletes up to `except` offsets below the high watermark.
    Delete {
        partition: usize,
        except: i64,
    },
    RemoveDeleted(usize),
    NewEpoch(usize),
    CleanRestart,
}

pub(crate) fn script(seed: u64, steps: usize) -> Vec<Step> {
    let rng = &mut Rng::new(seed);
    let below = |rng: &mut Rng, bound: u64| rng.below(bound) as usize;
    (0..steps)
        .map(|_| {
            let partition = below(rng, 2);
            match rng.below(40) {
                // Some seeds never delete, so that producer state can be rebuilt from the log.
                34 | 35 if (seed / 4).is_multiple_of(2) => Step::SyncWaiting,
                0..13 => Step::Append {
                    partition,
                    count: 1 + below(rng, 3),
                    bytes: [10, 80, 200, 400][below(rng, 4)],
                },
                13..16 => Step::InTransaction,
                16..18 => Step::Marker { is_commit: rng.once_in(2) },
                18..20 => Step::Roll(partition),
                20..23 => Step::Flush { partition, except: rng.below(4) as i64 },
                23..25 => Step::Sync(partition),
                25..29 => Step::SyncWaiting,
                29..31 => Step::Checkpoint,
                31..33 => Step::RaiseHighWatermark(partition),
                33 => Step::Truncate { partition, by: 1 + rng.below(12) as i64 },
                34 if rng.once_in(4) => Step::Reset { partition, above: rng.below(20) as i64 },
                34 | 35 => Step::Delete { partition, except: rng.below(6) as i64 },
                36 => Step::RemoveDeleted(partition),
                37 => Step::NewEpoch(partition),
                38 => Step::CleanRestart,
                _ => Step::SyncWaiting,
            }
        })
        .collect()
}

/// A script with recovery checkpoints and more truncations.
pub(crate) fn script_with_checkpoints(seed: u64, steps: usize) -> Vec<Step> {
    let (mut script, rng) = (script(seed, steps), &mut Rng::new(!seed));
    for at in (3..steps).step_by(3).rev() {
        let partition = rng.below(2) as usize;
        let step = match rng.below(6) {
            0 => Step::Truncate { partition, by: 1 + rng.below(3) as i64 },
            _ => Step::CheckpointRecovery(partition),
        };
        script.insert(at, step);
    }
    script
}
