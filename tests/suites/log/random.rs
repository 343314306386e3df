//! Compares a log with its reference model on random operations under different segment and index settings. Batches,
//! offsets, epochs and producers must match after each step.

use redrive::internals::LogState;
use redrive::io::Region;
use redrive::log::{Log, LogConfig};
use redrive_tests::harness::log::{
    Fixture, batches_from, epochs, every_batch, memory, on_disk, producers, state,
};
use redrive_tests::models::partition::{Batch, Partition, Producer};
use redrive_tests::scale::scaled;
use redrive_tests::workload::{Counts, Kind, Operation, Shape, Weights, Workload};

/// The model knows the producers exactly, so the batches do not depend on the log's segments.
fn shape() -> Shape {
    Shape { time_spread_ms: 5000, asks_log: false, ..Shape::default() }
}

/// After a truncation inside a batch, the log end after a restart depends on the segments. That kind comes last.
const WEIGHTS: [(Kind, u64); 19] = [
    (Kind::Plain, 20),
    (Kind::Idempotent, 12),
    (Kind::Transactional, 4),
    (Kind::Follow, 12),
    (Kind::Marker, 8),
    (Kind::Coordinate, 8),
    (Kind::NextEpoch, 3),
    (Kind::Roll, 4),
    (Kind::TruncateAtBoundary, 4),
    (Kind::Reset, 1),
    (Kind::SetHighWatermark, 4),
    (Kind::Replicate, 4),
    (Kind::DeleteToBoundary, 4),
    (Kind::Flush, 4),
    (Kind::RemoveDeleted, 4),
    (Kind::CleanRestart, 4),
    (Kind::UncleanRestart, 4),
    (Kind::Retry, 1),
    (Kind::TruncateAnywhere, 2),
];
const AT_BOUNDARIES: &Weights = WEIGHTS.split_last().expect("weights").1;

struct Run {
    dir: Fixture,
    workload: Workload,
    /// Regions that readers have borrowed, and a copy of each.
    borrowed: Vec<(Region, Vec<u8>)>,
}

impl Run {
    /// Occasionally borrows every segment, or releases the borrowed regions.
    fn borrow(&mut self, log: &Log) {
        let rng = &mut self.workload.generator.rng;
        if rng.once_in(6) {
            let view = log.view();
            let regions = view.segments().iter().map(|segment| segment.bytes().expect("bytes"));
            self.borrowed.extend(regions.map(|region| (region.clone(), region.to_vec())));
        } else if rng.once_in(6) {
            self.borrowed.clear();
        }
    }

    fn restart(&mut self, log: Log, is_clean: bool) -> Log {
        if is_clean {
            log.close().expect("closed");
        }

        let config = log.config();
        let from = LogState {
            recovery_point: log.recovery_point(),
            log_start_offset: Some(log.log_start_offset()),
            high_watermark: Some(log.high_watermark()),
            ..state(is_clean)
        };

        drop(log);
        let (log, report) = self.dir.open_as(&config, &from);
        assert!(!report.lost_records(), "{report:?}");
        assert_eq!(is_clean, report.segments.is_empty(), "{report:?}");

        // The rest applies to the model what a restart may change.
        let model = &mut self.workload.model;
        let end = log.log_end_offset().0;
        // An epoch without a batch is forgotten.
        model.epochs.retain(|entry| entry[1] < end);
        let found = epochs(&log);
        if !is_clean && model.epochs.is_empty() && !found.is_empty() {
            // Like Kafka, recovery restores it from a batch below the log start that is still in its segment.
            assert!(readable(model).is_empty());
            let last = model.batches.last().expect("a batch");
            assert_eq!(found, [[i64::from(last.partition_leader_epoch), model.start]]);
            model.epochs = found;
        }
        if end < model.end {
            // A log end in a gap between batches is not stored anywhere.
            assert!(end >= model.data_end().max(model.start), "the log ends at {end}");
            model.truncate(end);
        }
        log
    }

    fn check(&self, log: &Log, why: &str) {
        assert!(
            self.borrowed.iter().all(|(region, copy)| region[..] == copy[..]),
            "borrowed bytes changed, {why}"
        );

        let model = &self.workload.model;
        let offsets = log.offsets();
        assert_eq!(offsets.log_end_offset.0, model.end, "end, {why}");
        assert_eq!(offsets.log_start_offset.0, model.start, "start, {why}");
        assert_eq!(offsets.high_watermark.0, model.high_watermark, "high watermark, {why}");
        assert_eq!(epochs(log), model.epochs, "epochs, {why}");
        assert!(batches_from(log, model.start) == readable(model), "batches, {why}");

        let mut known = model.producers();
        for entry in producers(log) {
            let Some(expected) = known.remove(&entry.producer_id.0) else {
                panic!("{entry:?} has no batch in the log, {why}");
            };
            // The state of a producer with batches below the log start depends on the segment layout.
            if expected.since < model.start {
                continue;
            }
            let found = Producer {
                epoch: entry.producer_epoch,
                batch: entry.last_batch.map(|b| (b.last_sequence, b.last_offset.0, b.offset_delta)),
                time: entry.last_timestamp,
                coordinator_epoch: entry.coordinator_epoch,
                open: entry.current_txn_first_offset.map(|offset| offset.0),
                since: expected.since,
            };
            assert_eq!(found, expected, "producer {}, {why}", entry.producer_id.0);
        }

        assert!(known.values().all(|producer| producer.since < model.start), "{known:?}, {why}");
        assert_eq!(log.producer_state().unwrap().map_end_offset().0, model.end, "map end, {why}");
    }
}

/// The batches at or after the log start.
fn readable(model: &Partition) -> Vec<&[u8]> {
    model.batches[model.readable(model.start, model.end)].iter().map(Batch::bytes).collect()
}

/// Small and large segments, small and large indexes, sparse and dense index entries.
fn configs() -> [LogConfig; 5] {
    [
        LogConfig {
            segment_bytes: 1000,
            segment_index_bytes: 4096,
            index_interval_bytes: 0,
            ..every_batch()
        },
        LogConfig { segment_bytes: 1000, segment_index_bytes: 60, index_interval_bytes: 0, ..every_batch() },
        LogConfig {
            segment_bytes: 4000,
            segment_index_bytes: 4096,
            index_interval_bytes: 300,
            ..every_batch()
        },
        LogConfig {
            segment_bytes: 1 << 20,
            segment_index_bytes: 4096,
            index_interval_bytes: 4096,
            ..every_batch()
        },
        LogConfig {
            segment_bytes: 1 << 20,
            segment_index_bytes: 120,
            index_interval_bytes: 100,
            ..every_batch()
        },
    ]
}

fn run(dir: Fixture, seed: u64, config: &LogConfig, steps: usize, weights: &Weights) -> Workload {
    let mut log = dir.open(config);
    let mut run = Run { dir, workload: Workload::new(seed, shape()), borrowed: Vec::new() };
    for step in 0..steps {
        let operation = run.workload.draw(&log, weights);
        match operation {
            Operation::Restart { is_clean } => log = run.restart(log, is_clean),
            _ => _ = run.workload.run(&log, &operation),
        }
        run.borrow(&log);
        run.check(&log, &format!("seed {seed}, step {step}, {operation:?}, {config:?}"));
    }
    run.workload
}

/// The reference model has no segments, so logs that match it also match each other.
#[test]
fn random_operations_match_the_model_under_all_segment_settings() {
    let mut counts = Counts::default();
    for seed in 0..scaled(8, 40) {
        let runs = configs().map(|config| run(memory().0, seed, &config, 150, AT_BOUNDARIES));
        let first = &runs[0].model;
        for Workload { model, counts: drawn, .. } in &runs {
            assert!(readable(model) == readable(first), "seed {seed}");
            assert_eq!(model.end, first.end, "seed {seed}");
            counts.add(drawn);
        }
    }
    counts.assert_at_least(scaled(4, 21), AT_BOUNDARIES);
}

#[test]
fn random_operations_with_truncation_inside_batches_match_the_model() {
    for seed in 100..scaled(105, 130) {
        for config in &configs() {
            run(memory().0, seed, config, 150, &WEIGHTS);
        }
    }
}

#[test]
fn random_operations_on_the_file_system_match_the_model() {
    for seed in 200..scaled(202, 215) {
        for config in &configs() {
            run(on_disk(), seed, config, 80, &WEIGHTS);
        }
    }
}
