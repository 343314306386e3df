//! The *hot paths*: workloads that `bench flamegraph` profiles and `bench gate` counts.
//!
//! `prepare` writes a path's input, and `run` repeats the path under a profiler. Only the work inside a call of
//! `section` is measured.

use std::ops::ControlFlow;
use std::path::Path;
use std::process::Command;
use std::{env, fmt};

use clap::ValueEnum;
use redrive::internals::{TableSettings, TableSnapshot};
use redrive::log::MarkerRequest;
use redrive::producer_state::Isolation;
use redrive::replay::{Checkpoints, IoChoice};
use redrive_tools::generate::{Spec, Volume, generate};
use tempfile::TempDir;

use super::section::{Section, section};
use super::store_paths;
use crate::data;
use crate::logs::{self, NOW_MS, ONE_THREAD};
use crate::scenarios::lived_in::history::History;
use crate::scenarios::{checkpoints, committed, compaction, markers, table_logs};
use crate::suite::{Outcome, Writer, built_in_cli, stdout_of};

const LOG: &str = compaction::LOG;

/// A workload on a warm log, with one thread unless stated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum HotPath {
    /// Replay of a compacted log
    ReplayDistinct,
    /// Replay of a log with about 22 records per id
    ReplayUpdateHeavy,
    /// A load from checkpoints with a 1% tail
    CheckpointLoad,
    /// Appends of 1,024 markers that each end a transaction
    MarkerAppend,
    /// A read_committed scan of 200-byte batches, 10% aborted
    ReadCommitted,
    /// Compaction by key of a log that is 95% superseded
    Compaction,
    /// The load of a table from commits of 100 records, each with a new key
    TableLoad,
    /// A clean restart of a store that got its ids by use, until its first commit, on all threads
    Window,
    /// The load of transactional offset commits, as Kafka Streams writes them, on all threads
    OffsetsLoad,
    /// The whole `redrive profile` command on a log with about 22 records per id, on all threads
    ProfileCommand,
    /// Durable commits of 100 records through a store, on all threads
    Commit,
    /// Updates and reads of a table with 1 kB values, with its compaction, on all threads
    TableUpdates,
}

impl fmt::Display for HotPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl HotPath {
    /// Whether `bench gate` counts its instructions. A count on all threads would depend on their timing.
    pub(super) fn is_counted(self) -> bool {
        !matches!(
            self,
            Self::Window | Self::OffsetsLoad | Self::ProfileCommand | Self::Commit | Self::TableUpdates
        )
    }

    /// Writes an input of about `records` records into a new directory below `parent`.
    pub(super) fn prepare(self, parent: &Path, records: u64) -> Outcome<TempDir> {
        let dir = tempfile::tempdir_in(parent)?;
        let generate_log = |writer, ids| -> Outcome {
            let seed = 1;
            let mut spec = Spec::new(writer, seed, NOW_MS);
            spec.volume = Volume::Ids(ids);
            // Partitions are as large as those of a log with 10 M ids in 50 partitions.
            spec.partitions = u32::try_from(ids.div_ceil(200_000))?.try_into()?;
            Ok(generate(&spec, dir.path(), &mut ()).map(drop)?)
        };

        match self {
            Self::ReplayDistinct => generate_log(Writer::Distinct, records)?,
            Self::ReplayUpdateHeavy | Self::ProfileCommand => {
                let records_per_id = 22;
                generate_log(Writer::UpdateHeavy, records / records_per_id)?;
            }
            Self::CheckpointLoad => {
                generate_log(Writer::Distinct, records)?;
                let partitions = redrive::replay(&dir)?.run()?.partitions;
                for outcome in &partitions {
                    outcome.write_checkpoint(&Checkpoints::Auto, &|_| ControlFlow::Continue(()))?;
                    // The tail after the checkpoints has 1% of the records, shared evenly among the partitions.
                    checkpoints::append_tail(outcome, records as usize / 100 / partitions.len())?;
                }
            }
            Self::MarkerAppend | Self::Commit | Self::TableUpdates => {}
            Self::ReadCommitted => {
                let batch_bytes = 200;
                committed::write(dir.path(), LOG, batch_bytes, records * batch_bytes as u64);
            }
            Self::Compaction => {
                let bytes_per_record = 160;
                compaction::write(dir.path(), LOG, records * bytes_per_record, compaction::VERSIONS);
            }
            Self::TableLoad => {
                // This value of `compression.type` keeps the batches as the producer wrote them.
                let codec = "producer";
                let keys = records;
                let write = |store: &Path| table_logs::write(store, codec, 0..records, keys);
                logs::import_partition(dir.path(), table_logs::PARTITION, write)?;
            }
            // As in Flink, each transaction has a new id. Each id leaves four records in the transaction log.
            Self::Window => History::flink(records / 4).create(dir.path())?,
            Self::OffsetsLoad => {
                let mut generate = built_in_cli(&env::current_exe()?);
                generate.args(["generate", "streams", "--coordinator=group", "--transactions=100"]);
                generate.arg(format!("--ids={}", records / 100)).arg("--out").arg(dir.path());
                stdout_of(&mut generate)?;
            }
        }
        Ok(dir)
    }

    /// Adds the command that calls [`Self::run`] to a profiler's command line.
    pub(super) fn append_command(self, profiler: &mut Command, dir: &Path, repeats: u32) -> Outcome {
        profiler
            .arg(env::current_exe()?)
            .args(["hot-path", &self.to_string(), &repeats.to_string()])
            .arg(dir);
        Ok(())
    }

    /// Repeats the workload on a prepared directory, and returns its measured sections as JSON.
    pub fn run(self, dir: &Path, repeats: u32) -> Outcome<String> {
        let mut sections = Vec::new();
        (0..repeats).try_for_each(|_| self.once(dir, &mut sections))?;
        Ok(serde_json::to_string(&sections)?)
    }

    /// Runs the workload once, and adds its measured sections to `sections`.
    fn once(self, dir: &Path, sections: &mut Vec<Section>) -> Outcome {
        match self {
            Self::ReplayDistinct | Self::ReplayUpdateHeavy => load(dir, Checkpoints::Off, sections)?,
            Self::CheckpointLoad => load(dir, Checkpoints::Auto, sections)?,
            Self::MarkerAppend => {
                let dir = tempfile::tempdir_in(dir)?;
                let log = logs::open_log(dir.path(), LOG);
                let request =
                    |producer| MarkerRequest { marker: markers::marker(producer), transaction_version: 0 };
                let requests: Vec<_> = (0..1024).map(request).collect();
                let leader_epoch = 0;

                for _ in 0..20 {
                    markers::open_transactions(&log, 0..requests.len());
                    let appended = section(sections, || log.append_markers(&requests, leader_epoch, NOW_MS))?;
                    assert!(appended.results.iter().all(Result::is_ok));
                    log.update_high_watermark(log.log_end_offset())?;
                }
            }
            Self::ReadCommitted => {
                let log = logs::open_log(dir, LOG);
                section(sections, || committed::consume(&log, Isolation::ReadCommitted));
                log.close()?;
            }
            Self::Compaction => {
                let files = data::files_below(dir)?;
                let copy = tempfile::tempdir_in(dir)?;
                data::copy(&files, dir, copy.path())?;
                let (log, mut cleaner) = compaction::open(copy.path(), LOG);
                section(sections, || compaction::pass(&log, &mut cleaner, compaction::VERSIONS));
            }
            Self::TableLoad => {
                // The log is opened without a store, because the store's background threads would be counted too.
                let log = logs::open_log(dir, table_logs::PARTITION);
                log.update_high_watermark(log.log_end_offset())?;
                let mut settings = TableSettings::default();
                settings.threads = ONE_THREAD;
                let table = section(sections, || TableSnapshot::load(&log, &settings))?;
                assert!(!table.is_empty()?);
                log.close()?;
            }
            Self::Window => {
                // A restart commits with only the first id, so a history of one id serves for a store of any size.
                let restarted = section(sections, || History::flink(1).restart(dir))?;
                restarted.store.close()?;
            }
            Self::OffsetsLoad => {
                let loaded = section(sections, || redrive::replay(dir)?.run_offsets())?;
                assert!(loaded.is_complete());
            }
            Self::ProfileCommand => {
                let mut profile = built_in_cli(&env::current_exe()?);
                section(sections, || stdout_of(profile.arg("profile").arg(dir)))?;
            }
            Self::Commit => store_paths::commit(tempfile::tempdir_in(dir)?.path(), sections)?,
            // The repeats share a store, so that it has dead data when the cleaner starts.
            Self::TableUpdates => store_paths::update_table(dir, sections)?,
        }
        Ok(())
    }
}

/// Replays `dir` on one thread and visits the transactions that await completion, as one measured section.
fn load(dir: &Path, checkpoints: Checkpoints, sections: &mut Vec<Section>) -> Outcome {
    let loaded = section(sections, || {
        let replay = redrive::replay(dir)?.threads(ONE_THREAD).io(IoChoice::Mmap).checkpoints(checkpoints);
        let loaded = replay.counts_states(false).run()?;
        loaded.pending_completion().try_for_each(|entry| entry.map(drop))?;
        Outcome::Ok(loaded)
    })?;
    assert!(loaded.is_complete() && loaded.partitions.iter().all(|one| one.checkpoint().rejected.is_none()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_has_a_section_and_a_commit_for_each_repeat() -> Outcome {
        let dir = HotPath::Window.prepare(&env::temp_dir(), 4)?;
        let sections: Vec<Section> = serde_json::from_str(&HotPath::Window.run(dir.path(), 2)?)?;
        let orders = redrive::Store::open(&dir)?.get_topic("orders").ok_or("no topic")?;
        assert_eq!((sections.len(), orders.read_committed(0, ..)?.count()), (2, 3));
        Ok(())
    }
}
