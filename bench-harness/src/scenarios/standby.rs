//! Measures a *warm standby*: a follower that keeps the transaction state in memory, and writes checkpoints of it.
//!
//! The cases are its takeover after an election, the latency of appends during a checkpoint, and the bytes that
//! checkpoints write.

use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use redrive::compaction::{Cleaner, CleanerConfig};
use redrive::coordinator::{
    CoordinatorObserver, Leadership, LocalMarkers, Services, StandbyConfig, SystemClock,
    TransactionCoordinator, TransactionCoordinatorConfig,
};
use redrive::internals::{CoordinatorRecord, LogToClean};
use redrive::log::{Log, LogConfig};
use redrive::replay::Checkpoints;
use redrive::transaction_log::encode_key;

use super::compaction::completed_value;
use super::coordinator::{counter, no_leader};
use crate::logs::{self, NOW_MS};
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, count};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "standby",
    "Warm standby",
    "Takeover runs from the election of 50 partitions with 1,000 unapplied records until any id can be answered and \
     the pending completions are in memory. Checkpoints use the default throttle and write budget.",
    run,
)
.gib([2, 4], [2, 4]);

const STATE_LOG: &str = "__transaction_state-0";
const UNAPPLIED: u64 = 1000;
/// The pause between two measured appends.
const APPEND_GAP: Duration = Duration::from_micros(50);

fn run(b: &mut Bench) -> Outcome {
    takeover(b)?;
    append_latency(b)?;
    bytes_written(b)
}

/// Records the time at which the coordinator starts to serve the partition with this number.
struct ServedAt(i32, OnceLock<Instant>);

impl CoordinatorObserver for ServedAt {
    fn served(&self, partition: i32, _: i32) {
        if partition == self.0 {
            self.1.get_or_init(Instant::now);
        }
    }
}

/// Returns a coordinator that follows the logs as a standby, and has caught up with them.
fn follower(
    logs: &[Arc<Log>],
    config: &StandbyConfig,
    observer: Arc<dyn CoordinatorObserver>,
) -> Outcome<TransactionCoordinator> {
    let markers = Arc::new(LocalMarkers::new(0, Arc::new(SystemClock), no_leader));
    let services = Services { observer, ..Services::new(markers, counter()) };
    let coordinator = TransactionCoordinator::new(TransactionCoordinatorConfig::default(), services);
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
        log.append_coordinator_records(records, epoch, NOW_MS)?;
    }
    log.update_high_watermark(log.log_end_offset())?;
    Ok(started.elapsed())
}

fn takeover(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    let dir = b.temp_dir()?;
    data.copy_to(dir.path())?;
    let root = logs::root(dir.path());
    let logs = root.logs();
    let last = logs.len() as i32 - 1;
    let each = UNAPPLIED / logs.len() as u64;
    for round in b.rounds().map(u64::from) {
        let full = b.replay(&data, b.threads(), Cache::Warm)?;
        b.record("full replay", Unit::Seconds, full.seconds);

        // Let a standby catch up, and then append records that it has not applied.
        let served = Arc::new(ServedAt(last, OnceLock::new()));
        let coordinator = follower(&logs, &StandbyConfig::default(), Arc::clone(&served) as _)?;
        logs.iter().try_for_each(|log| append(log, round * each..(round + 1) * each).map(drop))?;
        b.same_answer(
            "lag",
            coordinator.standby_status().values().map(|status| status.lag).sum(),
            UNAPPLIED,
        )?;

        let started = Instant::now();
        (0..=last)
            .try_for_each(|partition| coordinator.promote(partition, Leadership::new(i32::MAX)).map(drop))?;
        while coordinator.load_next().is_some() {}
        let queued = started.elapsed();

        let window = *served.1.get().ok_or("the last partition was refused")? - started;
        b.record("takeover", Unit::Seconds, window.as_secs_f64());
        b.record("takeover, with all markers queued", Unit::Seconds, queued.as_secs_f64());

        let mut pending = 0;
        let mut current = 0;
        for shard in coordinator.states().served().values() {
            pending += shard.take_decided(usize::MAX).len() as u64;
            current += usize::from(shard.describe(id(round * each).as_bytes())?.is_some());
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
    b.speedup("takeover", "full replay").required(100.0).goal(1000.0);
    b.speedup("takeover, with all markers queued", "full replay");
    Ok(())
}

/// Compares the latency of appends during the writing of a checkpoint with that of as many appends afterwards.
fn append_latency(b: &mut Bench) -> Outcome {
    let dir = b.temp_dir()?;
    let ids = b.size(1000, 200_000, 400_000);
    let logs = [Arc::new(logs::open(dir.path(), STATE_LOG, true))];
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
            let coordinator = follower(&logs, &config, Arc::new(()))?;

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

/// Compares the bytes of all checkpoints, including the one at shutdown, with those appended to the log. The throttle is off,
/// because it does not affect their size.
fn bytes_written(b: &mut Bench) -> Outcome {
    let steps = b.size(10, 200, 200);
    let step = b.size(100, 4000, 10_000);
    let mut config = StandbyConfig::default();
    config.io_max_bytes_per_second = f64::INFINITY;
    config.checkpoint_bytes_min = config.checkpoint_bytes_min.min(400 * step);

    for (name, ids) in [("new ids", steps * step), ("updates", steps * step / 10)] {
        let dir = b.temp_dir()?;
        let logs = [Arc::new(logs::open(dir.path(), STATE_LOG, true))];
        let [log] = &logs;
        let coordinator = follower(&logs, &config, Arc::new(()))?;
        log.set_config(LogConfig { segment_bytes: 16 << 20, ..log.config() })?;
        let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
        let mut cleaned_to = None;
        let mut appended = 0;

        for first in (0..steps).map(|number| number * step % ids) {
            let before = log.size();
            append(log, first..first + step)?;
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
        let cases = ["checkpoint bytes", "log bytes"].map(|what| format!("{name}, {what}"));
        b.record(&cases[0], Unit::Bytes, coordinator.standby_status()[&0].checkpoint_bytes_written as f64);
        b.record(&cases[1], Unit::Bytes, appended as f64);
        b.cost(&cases[0], &cases[1]).required(0.25).goal(0.1);
    }
    b.note("Bytes: 16 MiB segments, with compaction and a clean shutdown.");
    Ok(())
}
