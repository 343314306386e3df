//! Measures a *warm standby*: a follower that keeps the transaction state in memory, and writes checkpoints of it.
//!
//! The cases are its takeover after an election, the latency of appends during a checkpoint, and the bytes that
//! checkpoints write.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use redrive::compaction::{Cleaner, CleanerConfig};
use redrive::coordinator::{CoordinatorObserver, MarkerResponse, MarkerSender, PartitionLeader, ProducerIds};
use redrive::internals::{
    CoordinatorRecord, Leadership, LogToClean, Services, StandbyConfig, StateManagerSteps,
    SteppedCoordinator, TransactionCoordinatorConfig,
};
use redrive::log::{Log, LogConfig};
use redrive::log_dir::EndedTransaction;
use redrive::replay::Checkpoints;
use redrive::transaction_log::encode_key;
use redrive::types::{ProducerId, TopicPartition};

use super::compaction::completed_value;
use crate::logs::{self, NOW_MS};
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, count};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "standby",
    "Warm standby",
    "Takeover runs from the election of 50 partitions with 1,000 unapplied records until any id can be answered and \
     the pending completions are in memory. Checkpoints use the default throttle and write budget.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 4], [2, 4]);

const STATE_LOG: &str = "__transaction_state-0";
/// The number of records, over all partitions, that the standby has not applied when it is elected.
const UNAPPLIED: u64 = 1000;
/// The pause between two measured appends.
const APPEND_GAP: Duration = Duration::from_micros(50);

fn run(b: &mut Bench) -> Outcome {
    takeover(b)?;
    append_latency(b)?;
    bytes_written(b)
}

/// Records the time at which the coordinator starts to serve one partition.
struct ServedAt {
    partition: i32,
    time: OnceLock<Instant>,
}

impl CoordinatorObserver for ServedAt {
    fn served(&self, partition: i32, _: i32) {
        if partition == self.partition {
            self.time.get_or_init(Instant::now);
        }
    }
}

/// A cluster in which no data partition has a leader, and no controller hands out producer ids. The cases need neither.
struct NoPeers;

impl MarkerSender for NoPeers {
    fn leader(&self, _: &TopicPartition) -> PartitionLeader {
        PartitionLeader::Unknown
    }

    fn send(&self, _: i32, _: &[EndedTransaction], response: MarkerResponse) {
        // That reports the broker as unreachable.
        drop(response);
    }
}

impl ProducerIds for NoPeers {
    fn next(&self) -> Option<ProducerId> {
        None
    }
}

/// Returns a coordinator that follows the logs as a standby, and has caught up with them.
fn follower(
    logs: &[Arc<Log>],
    config: &StandbyConfig,
    observer: Arc<dyn CoordinatorObserver>,
) -> Outcome<SteppedCoordinator> {
    let services = Services { observer, ..Services::new(Arc::new(NoPeers), Arc::new(NoPeers)) };
    let coordinator =
        SteppedCoordinator::new(TransactionCoordinatorConfig::default(), services, Log::log_end_offset);
    logs.iter().try_for_each(|log| coordinator.follow(Arc::clone(log), config))?;
    coordinator.catch_up();
    Ok(coordinator)
}

fn id(number: u64) -> String {
    format!("billing-eu-west-1-worker-{number:011}")
}

/// Appends and replicates a record for each id, and returns the time that took.
fn append(log: &Log, ids: Range<u64>) -> Outcome<Duration> {
    let value = completed_value();
    let epoch = log.leader_epochs().latest_epoch().unwrap_or(0);
    let mut keys = vec![Vec::new(); ids.clone().count()];
    ids.zip(&mut keys).try_for_each(|(number, key)| encode_key(id(number).as_bytes(), key))?;

    let started = Instant::now();
    for keys in keys.chunks(1000) {
        let records =
            keys.iter().map(|key| CoordinatorRecord { timestamp_ms: NOW_MS, key, value: Some(&value) });
        log.append_as_coordinator(records, epoch, NOW_MS)?;
    }
    log.update_high_watermark(log.log_end_offset())?;
    Ok(started.elapsed())
}

/// Compares a standby's takeover with a full replay. A *pending completion* is a prepared transaction whose markers the
/// new coordinator must write.
fn takeover(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    let dir = b.temp_dir()?;
    data.copy_to(dir.path())?;
    let root = logs::open_root(dir.path(), LogConfig::default());
    let logs = root.all();
    let last_partition = logs.len() as i32 - 1;
    let unapplied_per_log = UNAPPLIED / logs.len() as u64;
    for round in b.rounds().map(u64::from) {
        let full = b.replay(&data, b.threads(), Cache::Warm)?;
        b.record("full replay", Unit::Seconds, full.seconds);

        // Let a standby catch up, and then append records that it has not applied.
        let served = Arc::new(ServedAt { partition: last_partition, time: OnceLock::new() });
        let coordinator = follower(&logs, &StandbyConfig::default(), Arc::clone(&served) as _)?;
        let first_new_id = round * unapplied_per_log;
        for log in &logs {
            append(log, first_new_id..first_new_id + unapplied_per_log)?;
        }
        b.same_answer(
            "lag",
            coordinator.standby_status().values().map(|status| status.lag).sum(),
            UNAPPLIED,
        )?;

        // The takeover ends when the last partition is served. The loop ends later, once all markers are queued.
        let started = Instant::now();
        for partition in 0..=last_partition {
            coordinator.promote(partition, Leadership::new(i32::MAX))?;
        }
        while coordinator.load_next().is_some() {}
        let queued = started.elapsed();

        let window = *served.time.get().ok_or("the last partition was refused")? - started;
        b.record("takeover", Unit::Seconds, window.as_secs_f64());
        b.record("takeover, with all markers queued", Unit::Seconds, queued.as_secs_f64());

        // A partition is current if it has applied the records that were appended after the standby caught up.
        let mut pending = 0;
        let mut current = 0;
        for shard in coordinator.states().served().values() {
            pending += shard.take_decided(usize::MAX).len() as u64;
            if shard.describe(id(first_new_id).as_bytes())?.is_some() {
                current += 1;
            }
        }
        b.same_answer(
            "pending completions and current partitions",
            (pending, current),
            (full.pending, logs.len()),
        )?;
        b.note(format!(
            "Takeover: {} ids, {} pending completions.",
            count(data.ids as f64),
            count(pending as f64)
        ));
    }
    // A smaller log replays too quickly for this target.
    let has_target = b.size(false, false, true);
    let takeover = b.speedup("takeover", "full replay");
    if has_target {
        takeover.required(100.0).goal(1000.0);
    }
    b.speedup("takeover, with all markers queued", "full replay");
    Ok(())
}

/// Compares the latency of appends during the writing of a checkpoint with that of as many appends afterwards.
fn append_latency(b: &mut Bench) -> Outcome {
    let dir = b.temp_dir()?;
    let ids = b.size(1000, 200_000, 400_000);
    let opened = logs::open_log(dir.path(), STATE_LOG);
    let logs = [Arc::clone(&*opened)];
    let [log] = &logs;
    append(log, 0..ids)?;

    for (name, is_synced) in [("append", false), ("synced append", true)] {
        let sample = || -> Outcome<Duration> {
            let since = Instant::now();
            while since.elapsed() < APPEND_GAP {}
            let appended = append(log, 0..1)?;
            let started = Instant::now();
            if is_synced {
                log.sync()?;
            }
            Ok(appended + started.elapsed())
        };

        for _ in b.rounds() {
            let checkpoint_dir = b.temp_dir()?;
            let mut config = StandbyConfig::default();
            config.checkpoints = Checkpoints::In(checkpoint_dir.path().into());
            config.checkpoint_bytes_min = 0;
            let no_observer = Arc::new(());
            let coordinator = follower(&logs, &config, no_observer)?;

            log.sync()?;
            let during = thread::scope(|scope| -> Outcome<_> {
                let writer = scope.spawn(|| coordinator.maintain_standby());
                let mut times = vec![sample()?];
                while !writer.is_finished() {
                    times.push(sample()?);
                }
                Ok(times)
            })?;

            coordinator.standby_status()[&0].checkpoint_offset.ok_or("no checkpoint was written")?;
            // The baseline: as many appends again, without a checkpoint.
            b.latencies(name, during.iter().map(|_| sample()).collect::<Outcome<Vec<_>>>()?);
            b.latencies(format!("{name} during a checkpoint"), during);
        }
        b.cost(format!("{name} during a checkpoint, p99"), format!("{name}, p99")).required(1.3).goal(1.05);
    }

    b.note(format!(
        "Appends: single records to the checkpointed partition, which has {} ids.",
        count(ids as f64)
    ));
    Ok(())
}

/// Compares the bytes of all checkpoints, including the one at shutdown, with those appended to the log. The throttle
/// is off, because it does not affect their size.
fn bytes_written(b: &mut Bench) -> Outcome {
    let steps = b.size(10, 200, 200);
    let records_per_step = b.size(100, 4000, 10_000);
    let records = steps * records_per_step;
    let mut config = StandbyConfig::default();
    config.io_max_bytes_per_second = f64::INFINITY;
    config.checkpoint_bytes_min = config.checkpoint_bytes_min.min(400 * records_per_step);

    for (name, ids) in [("new ids", records), ("updates", records / 10)] {
        let dir = b.temp_dir()?;
        let opened = logs::open_log(dir.path(), STATE_LOG);
        let logs = [Arc::clone(&*opened)];
        let [log] = &logs;
        let no_observer = Arc::new(());
        let coordinator = follower(&logs, &config, no_observer)?;
        log.set_config(LogConfig { segment_bytes: 16 << 20, ..log.config() })?;
        let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
        let mut cleaned_to = None;
        let mut appended = 0;

        // Each step appends records, lets the standby write a checkpoint if it needs one, and compacts the log if
        // enough of it is dirty.
        for first in (0..steps).map(|number| number * records_per_step % ids) {
            let before = log.size();
            append(log, first..first + records_per_step)?;
            appended += log.size() - before;
            coordinator.maintain_standby();

            let found = LogToClean::new(&log.view(), &log.config(), cleaned_to, NOW_MS)?;
            if found.is_eligible {
                let report =
                    cleaner.clean_indexed(log, found.range, NOW_MS, &|_| ControlFlow::Continue(()))?;
                cleaned_to = Some(report.end_offset);
            }
        }

        coordinator.write_checkpoints()?;
        let checkpoint_case = format!("{name}, checkpoint bytes");
        let log_case = format!("{name}, log bytes");
        b.record(
            &checkpoint_case,
            Unit::Bytes,
            coordinator.standby_status()[&0].checkpoint_bytes_written as f64,
        );
        b.record(&log_case, Unit::Bytes, appended as f64);
        b.cost(&checkpoint_case, &log_case).required(0.25).goal(0.1);
    }
    b.note("Bytes: 16 MiB segments, with compaction and a clean shutdown.");
    Ok(())
}
