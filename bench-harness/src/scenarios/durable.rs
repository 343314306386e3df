//! Durable appends, compared with sync latency: one extending `pwrite` of the same bytes and its `fdatasync`.
//!
//! Group commit lets many appends share a sync, and different files sync in parallel. Each row is compared with the
//! sync latency of the same round, because disk speed drifts.
//!
//! An append returns a *ticket*, which completes when the append is durable. Throughput is measured in a *closed loop*,
//! which keeps a fixed number of appends in flight. Latency is measured in an *open loop*, whose appends arrive on a
//! fixed schedule.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use redrive::Logs;
use redrive::durability::{Durability, GroupCommit, Ticket};
use redrive::log::{Log, LogConfig};

use crate::logs::{self, NOW_MS, RECORD};
use crate::statistics::median;
use crate::suite::{Bench, Benchmark, Outcome, Unit};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "durable",
    "Group commit",
    "Time per durable append of a 200-byte record. Latency is measured from each scheduled arrival, at half the \
     peak rate without coalescing. The ideal is the wait for the sync in flight and the next one, if each had one \
     record. On the plain file, one thread calls `pwrite` for each arrival, and another calls `fdatasync` in a loop.",
    |b| measure(b, Duration::from_millis(b.size(5, 250, 600))),
);

/// Appends in flight in the throughput rows.
const OUTSTANDING: usize = 1000;
const THREADS: usize = 4;
/// Interval between the arrivals that [`ideal_waits`] simulates.
const IDEAL_ARRIVAL_INTERVAL: Duration = Duration::from_micros(10);
/// Logs appended to concurrently: the default partition count of `__transaction_state`.
const LOGS: usize = 50;

const SYNC_P50: &str = "pwrite and fdatasync, p50";
const COALESCED: &str = "4 threads, 1,000 outstanding, coalesced";
/// The cost of the disk alone, if every sync covers all outstanding appends.
const DISK_ONLY: &str = "1,000 records in one pwrite and fdatasync";
const PLAIN: &str = "the same arrivals on a plain file";
const PIPELINED: &str = "4 threads, 1,000 outstanding";
const BLOCKING: &str = "1,000 blocking threads";
const EACH_APPEND: &str = "4 threads, EachAppend";
const LOGS_AT_ONCE: &str = "one append to each of 50 logs";
const FILES_IN_TURN: &str = "50 files synced in turn";
const INTERVAL: &str = "arrival interval";
const APPEND_P99: &str = "durable append, p99";
const IDEAL_P99: &str = "ideal, p99";

/// Runs each case for at least `time` per round.
fn measure(b: &mut Bench, time: Duration) -> Outcome {
    for _ in b.rounds_within(0) {
        let dir = b.temp_dir()?;
        // Sync the deletion of the last round's files now, so that the first measured sync does not pay for it.
        File::open(&b.options.scratch)?.sync_all()?;
        round(b, dir.path(), time)?;
    }

    b.speedup(COALESCED, SYNC_P50);
    b.speedup(DISK_ONLY, SYNC_P50);
    b.speedup(PIPELINED, SYNC_P50);
    b.speedup(BLOCKING, SYNC_P50);
    b.speedup(EACH_APPEND, SYNC_P50);
    b.speedup(LOGS_AT_ONCE, FILES_IN_TURN);
    b.cost(APPEND_P99, IDEAL_P99);
    b.cost(APPEND_P99, format!("{PLAIN}, p99"));
    Ok(())
}

/// Records one sample of every case.
fn round(b: &mut Bench, dir: &Path, time: Duration) -> Outcome {
    let open_root = |name: &str, durability| {
        Logs::open(dir.join(name), logs::options(LogConfig::default()).durability(durability))
    };
    let group = open_root("group", Durability::Group(GroupCommit::default()))?;
    let each = open_root("each", Durability::EachAppend)?;
    let open = |topic: &str, root: &Logs| {
        let log = root.log(topic, 0).expect("a log");
        // The first append also checkpoints its leader epoch, so it is made before the measurement.
        append(&log).wait().expect("durable");
        log
    };

    // The baseline runs between the other cases, so that it sees the same disk noise.
    let mut syncs = Vec::new();
    let one_file = 1;
    let mut sample_baseline = || -> Outcome {
        syncs.extend(syncs_in_turn(dir, one_file, time / 4)?);
        Ok(())
    };
    sample_baseline()?;

    let log = open("coalesced", &group);
    log.set_write_coalescing(true);
    b.record(COALESCED, Unit::Seconds, closed_loop(&log, THREADS, OUTSTANDING / THREADS, time));
    let batched = syncs_of(OUTSTANDING, dir, one_file, time)?;
    let records = (batched.len() * OUTSTANDING) as f64;
    b.record(DISK_ONLY, Unit::Seconds, batched.iter().sum::<Duration>().as_secs_f64() / records);

    let log = open("group", &group);
    let pipelined = closed_loop(&log, THREADS, OUTSTANDING / THREADS, time);
    sample_baseline()?;

    // The arrivals of the latency cases come at half the rate that the pipelined case has reached.
    let interval = pipelined * 2.0;
    let latencies = open_loop(&log, Duration::from_secs_f64(interval), time);
    let plain = plain_open_loop(dir, Duration::from_secs_f64(interval), time)?;
    sample_baseline()?;

    // In these two cases, each thread waits for one append before it makes the next.
    let tickets_each = 1;
    let blocking = closed_loop(&log, OUTSTANDING, tickets_each, time);
    let each_append = closed_loop(&open("each", &each), THREADS, tickets_each, time);

    let logs: Vec<Arc<Log>> = (0..LOGS).map(|number| open(&format!("log{number}"), &group)).collect();
    let at_once = repeat_for(time, || {
        let tickets: Vec<Ticket> = logs.iter().map(|log| append(log)).collect();
        Ok(tickets.iter().try_for_each(Ticket::wait)?)
    })?;
    sample_baseline()?;
    let [at_once, in_turn] = [at_once, syncs_in_turn(dir, LOGS, time)?]
        .map(|times| median(times.iter().map(Duration::as_secs_f64)));

    b.record(PIPELINED, Unit::Seconds, pipelined);
    b.record(BLOCKING, Unit::Seconds, blocking);
    b.record(EACH_APPEND, Unit::Seconds, each_append);
    b.record(LOGS_AT_ONCE, Unit::Seconds, at_once);
    b.record(FILES_IN_TURN, Unit::Seconds, in_turn);
    b.record(INTERVAL, Unit::Seconds, interval);
    b.latencies("durable append", latencies);
    b.latencies(PLAIN, plain);
    b.latencies("ideal", ideal_waits(&syncs));
    b.latencies("pwrite and fdatasync", syncs);
    Ok(())
}

/// Repeats `work` for `time`, at least once, and returns each duration.
fn repeat_for(time: Duration, mut work: impl FnMut() -> Outcome) -> Outcome<Vec<Duration>> {
    let mut times = Vec::new();
    let end = Instant::now() + time;
    while times.is_empty() || Instant::now() < end {
        let started = Instant::now();
        work()?;
        times.push(started.elapsed());
    }
    Ok(times)
}

fn append(log: &Log) -> Ticket {
    log.append_as_coordinator([RECORD], 0, NOW_MS).expect("an append").expect("a record").ticket
}

/// Returns the best latencies that back-to-back syncs allow: a record is durable after the sync that follows the one
/// in flight. A slow sync counts once per arrival during it, as in [`open_loop`].
fn ideal_waits(syncs: &[Duration]) -> impl Iterator<Item = Duration> {
    syncs.windows(2).flat_map(|pair| {
        let in_flight = pair[0];
        let next = pair[1];
        let arrivals = (0_u32..)
            .map(|number| IDEAL_ARRIVAL_INTERVAL * number)
            .take_while(move |arrival| *arrival < in_flight);
        arrivals.map(move |arrival| in_flight - arrival + next)
    })
}

/// Times rounds that append a record to each of several new files and sync them in turn.
pub(super) fn syncs_in_turn(parent: &Path, files: usize, time: Duration) -> Outcome<Vec<Duration>> {
    syncs_of(1, parent, files, time)
}

/// Like `syncs_in_turn`, with `records` records in each write.
fn syncs_of(records: usize, parent: &Path, files: usize, time: Duration) -> Outcome<Vec<Duration>> {
    let batch = logs::coordinator_batches(records)?;
    let files = (0..files).map(|_| tempfile::NamedTempFile::new_in(parent)).collect::<Result<Vec<_>, _>>()?;
    let mut position = 0;
    repeat_for(time, || {
        for file in &files {
            file.as_file().write_all_at(batch.bytes(), position)?;
            file.as_file().sync_data()?;
        }
        position += batch.bytes().len() as u64;
        Ok(())
    })
}

/// Returns seconds per append when each thread keeps a fixed number of tickets in flight.
fn closed_loop(log: &Log, threads: usize, tickets_each: usize, time: Duration) -> f64 {
    let start = Barrier::new(threads + 1);
    let work = || {
        let mut tickets = VecDeque::with_capacity(tickets_each);
        let mut count = 0;
        start.wait();
        let started = Instant::now();
        while started.elapsed() < time || count == 0 {
            while tickets.len() < tickets_each {
                tickets.push_back(append(log));
                count += 1;
            }
            // The oldest ticket completes first, and its sync usually covers others.
            tickets[0].wait().expect("durable");
            while tickets.front().is_some_and(|ticket| ticket.status().is_some()) {
                tickets.pop_front();
            }
        }
        tickets.iter().for_each(|ticket| ticket.wait().expect("durable"));
        count
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        start.wait();
        let started = Instant::now();
        let count: u64 = workers.into_iter().map(|worker| worker.join().expect("its appends")).sum();
        started.elapsed().as_secs_f64() / count as f64
    })
}

/// Measures append latency at a fixed arrival rate. Each latency counts from the scheduled start, so that a stall also
/// counts against the appends that it has delayed (which avoids coordinated omission).
fn open_loop(log: &Log, interval: Duration, time: Duration) -> Vec<Duration> {
    let (sender, latencies) = mpsc::channel();
    for scheduled in arrivals(interval, time) {
        let sender = sender.clone();
        append(log).on_done(move |done| {
            done.expect("durable");
            let _ = sender.send(scheduled.elapsed());
        });
    }
    drop(sender);
    latencies.iter().collect()
}

/// [`open_loop`] without a log, which shows what the kernel and the disk contribute at that rate.
fn plain_open_loop(parent: &Path, interval: Duration, time: Duration) -> Outcome<Vec<Duration>> {
    let batch = logs::coordinator_batches(1)?;
    let file = tempfile::NamedTempFile::new_in(parent)?;
    let file = file.as_file();
    thread::scope(|scope| {
        // This thread writes each record, and then sends its scheduled time to the sync thread.
        let (sender, written) = mpsc::channel::<Instant>();
        let syncing = scope.spawn(move || -> Outcome<Vec<Duration>> {
            let mut latencies = Vec::new();
            while let Ok(first) = written.recv() {
                // The sync covers every record that was written before it starts.
                let covered = Vec::from_iter(written.try_iter().chain([first]));
                file.sync_data()?;
                let durable = Instant::now();
                latencies.extend(covered.into_iter().map(|scheduled| durable - scheduled));
            }
            Ok(latencies)
        });
        for (scheduled, position) in arrivals(interval, time).zip((0..).step_by(batch.bytes().len())) {
            file.write_all_at(batch.bytes(), position)?;
            // A send fails only if the sync thread has ended, and `join` below returns its error.
            let _ = sender.send(scheduled);
        }
        drop(sender);
        syncing.join().map_err(|_| "the sync thread panicked")?
    })
}

/// Yields each scheduled moment once it has come.
fn arrivals(interval: Duration, time: Duration) -> impl Iterator<Item = Instant> {
    let started = Instant::now();
    let moments = std::iter::successors(Some(started), move |moment| Some(*moment + interval));
    moments.take_while(move |moment| *moment <= started + time).inspect(|moment| {
        while Instant::now() < *moment {
            // Sleeping is too coarse, and spinning would starve the sync thread.
            thread::yield_now();
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sync_counts_for_every_arrival_during_it() {
        let mut waits: Vec<_> = ideal_waits(&[10, 10, 980, 10].map(Duration::from_micros)).collect();
        waits.sort();
        // One arrival in each short sync, and 98 in the long one.
        assert_eq!((waits.len(), waits[0].as_micros(), waits[49].as_micros()), (100, 20, 500));
    }
}
