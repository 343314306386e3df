//! The faults of `random`: restarts with lost files and stale checkpoints, and compaction by another program.
//!
//! A [`Run`] performs these itself, and leaves every other operation to its [`Workload`].

use redrive::internals::LogState;
use redrive::log::{Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, bases, log_name, memory, on_disk, state};
use redrive_tests::models::partition::Batch;
use redrive_tests::workload::{Operation, Shape, Weights, Workload};

use super::support::index_file;
use crate::support::{ABORT_ENTRY_BYTES, ABORT_MARKER_FIELD, Abort, CLEAN_SHUTDOWN};

/// A bug injected between the log and its readers, to show that the checks detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Only the fetched segment is searched for aborted transactions.
    OneIndex,
    /// Each fetch lists all aborted transactions of the log.
    AllEntries,
    /// A marker counts before it is replicated.
    EarlyMarkers,
    /// The high watermark is the limit at both isolation levels.
    NoStableOffset,
    /// The position is after the last record instead of the last batch.
    LastRecord,
    /// Markers are delivered.
    Markers,
    /// Fetches begin one batch too late.
    SkipsBatch,
    /// A transaction index is lost and not checked.
    LostIndex,
    /// A transaction index has an entry for an unknown producer, which readers cannot notice.
    ForeignEntry,
}

/// One random run: a log, and the workload that drives it and its model.
pub(crate) struct Run {
    dir: Fixture,
    config: LogConfig,
    /// `None` during a restart.
    log: Option<Log>,
    pub(crate) workload: Workload,
    /// The log start when producer state was last rebuilt. The log may or may not know a transaction that has no batch
    /// at or after it, or that compaction removed entirely.
    pub(crate) known_from: i64,
    /// Whether transaction indexes were lost.
    pub(crate) lacks_indexes: bool,
    /// How often files of a kind were lost.
    pub(crate) losses: u64,
    pub(crate) bug: Option<Bug>,
}

/// The marker offset of an encoded transaction index entry.
fn marker_of(entry: &[u8]) -> i64 {
    i64::from_be_bytes(entry[ABORT_MARKER_FIELD].try_into().expect("eight bytes"))
}

/// Adds an entry of an unknown producer to a transaction index, unless the index is empty.
fn append_foreign_entry(index: &mut Vec<u8>) {
    let Some(last_entry) = index.rchunks_exact(ABORT_ENTRY_BYTES).next() else { return };
    let marker = marker_of(last_entry);
    let foreign = Abort { producer: 99, first: marker, marker: marker + 1, stable: marker + 2 };
    index.extend(index_file(&[foreign]));
}

impl Run {
    pub(crate) fn new(seed: u64, shape: Shape, config: LogConfig, bug: Option<Bug>) -> Self {
        // The compacted segments written here have no timestamps, so retention would delete them.
        let config = LogConfig { retention_ms: -1, ..config };
        let dir = if seed % 10 == 9 { on_disk() } else { memory().0 };
        let log = Some(dir.open(&config));
        let workload = Workload::new(seed, shape);
        Self { dir, config, log, workload, known_from: 0, lacks_indexes: false, losses: 0, bug }
    }

    pub(crate) fn log(&self) -> &Log {
        self.log.as_ref().expect("an open log")
    }

    /// Draws and performs one operation.
    pub(crate) fn step(&mut self, weights: &Weights) -> Operation {
        let log = self.log.as_ref().expect("an open log");
        let operation = self.workload.draw(log, weights);
        match operation {
            Operation::Restart { is_clean } => {
                let recovery_point = self.close(is_clean);
                self.lose_files();
                self.open(is_clean, recovery_point);
            }
            Operation::CompactElsewhere(end) => self.compact(end),
            _ => {
                // A truncation that removes batches rebuilds the producer state.
                if matches!(operation, Operation::Truncate(offset) if offset < self.workload.model.end) {
                    self.known_from = self.workload.model.start;
                }
                self.workload.run(log, &operation);
            }
        }
        operation
    }

    /// Closes or abandons the log. Returns its recovery point or an older one.
    fn close(&mut self, is_clean: bool) -> Offset {
        let log = self.log.take().expect("an open log");
        if is_clean {
            log.close().expect("closed");
        }
        let point = log.recovery_point();
        let generator = &mut self.workload.generator;
        if generator.rng.once_in(2) { point } else { Offset(generator.below(point.0 + 1)) }
    }

    /// Opens the log, sometimes with a stale high watermark.
    fn open(&mut self, is_clean: bool, recovery_point: Offset) {
        let Workload { generator, model, .. } = &mut self.workload;
        if generator.rng.once_in(3) {
            model.high_watermark = model.start + generator.below(model.high_watermark - model.start + 1);
        }

        let from = LogState {
            recovery_point,
            log_start_offset: Some(Offset(model.start)),
            high_watermark: Some(Offset(model.high_watermark)),
            ..state(is_clean)
        };
        let (log, report) = self.dir.open_as(&self.config, &from);
        assert!(!report.lost_records(), "{report:?}");
        assert_eq!(log.log_end_offset().0, model.end);
        assert_eq!(log.high_watermark().0, model.high_watermark);

        // Crash recovery rebuilds the indexes after the recovery point, so from offset 0 it rebuilds them all.
        if !is_clean && recovery_point <= Offset(0) {
            self.lacks_indexes = false;
        }
        self.known_from = model.start;
        self.log = Some(log);
    }

    /// Removes random kinds of files from the stopped log, or plants [`Bug::ForeignEntry`].
    fn lose_files(&mut self) {
        let names = self.dir.with_suffix(".txnindex");
        // The entry goes into the first of several indexes, which cannot belong to the active segment.
        if self.bug == Some(Bug::ForeignEntry) && names.len() > 1 {
            self.dir.edit(&names[0], append_foreign_entry);
            return;
        }

        // Without the abort counts, a lost transaction index goes unnoticed.
        for suffix in [".txnindex", ".snapshot", "abort-counts"] {
            if self.workload.generator.rng.once_in(3) {
                let names = self.dir.with_suffix(suffix);
                for name in &names {
                    self.dir.remove(name);
                }
                self.lacks_indexes |= suffix == ".txnindex" && !names.is_empty();
                self.losses += 1;
            }
        }
    }

    /// Closes the log, and rewrites the segments below `end` as the model's cleaner leaves them.
    fn compact(&mut self, end: i64) {
        let bases = bases(self.log());
        let recovery_point = self.close(CLEAN_SHUTDOWN);
        let Workload { generator, model, .. } = &mut self.workload;
        model.compact(bases[0], end, &mut generator.rng);

        let leaves_empty_indexes = generator.rng.once_in(2);
        for pair in bases.windows(2).take_while(|pair| pair[0] < end) {
            let base = pair[0];
            let segment_batches =
                model.batches.iter().filter(|batch| (base..pair[1]).contains(&batch.base_offset));
            self.dir
                .put(log_name(base), &segment_batches.clone().map(Batch::bytes).collect::<Vec<_>>().concat());
            for suffix in [".index", ".timeindex"] {
                let name = format!("{base:020}{suffix}");
                // Missing indexes trigger recovery; empty ones make lookups take the slow path.
                if leaves_empty_indexes { self.dir.put(name, b"") } else { self.dir.remove(name) }
            }

            // An entry stays as long as its marker does.
            let name = format!("{base:020}.txnindex");
            if self.dir.names().contains(&name) {
                let markers = segment_batches.filter(|batch| batch.commits().is_some());
                let markers: Vec<i64> = markers.map(|marker| marker.base_offset).collect();
                self.dir.edit(name, |bytes| {
                    let entries =
                        bytes.chunks(ABORT_ENTRY_BYTES).filter(|entry| markers.contains(&marker_of(entry)));
                    *bytes = entries.collect::<Vec<_>>().concat();
                });
            }
        }

        self.lose_files();
        self.open(CLEAN_SHUTDOWN, recovery_point);
    }
}
