//! Durable appends, compared with sync latency: one extending `pwrite` of the same bytes and its `fdatasync`.
//!
//! Group commit lets many appends share a sync, and different files sync in parallel. Each row is compared with the
//! sync latency of the same round, because device speed drifts.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use redrive::batch::CoordinatorBatches;
use redrive::log::{CoordinatorRecord, Log};
use redrive::sync::{Durability, GroupCommit, Syncer, Ticket};
use redrive::types::Offset;

use crate::error::BenchError;
use crate::facts::Facts;
use crate::store::{self, NOW_MS, RECORD_BYTES, Row, StoreResult};

/// Appends in flight in the throughput rows.
const OUTSTANDING: usize = 1000;
const THREADS: usize = 4;
/// Interval between the arrivals that [`record_waits`] simulates.
const MOMENTS: Duration = Duration::from_micros(10);
/// Logs appended to concurrently: the default partition count of `__transaction_state`.
const LOGS: usize = 50;
/// The most sync threads that 50 logs benefit from. All logs share one syncer.
const SYNC_THREADS: NonZero<usize> = NonZero::new(8).unwrap();

/// Row names and baselines, in the order that [`round`] returns them.
const ROWS: [(&str, &str); 13] = [
    ("sync latency (pwrite + fdatasync), median", ""),
    ("sync latency, p99", "sync latency"),
    ("append, 4 threads with 250 tickets each", "sync latency"),
    ("append, 1,000 threads that wait for each", "sync latency"),
    ("append in EachAppend, 4 threads", "sync latency"),
    ("append to each of 50 logs, all durable", "sync latency"),
    ("the same by pwrite + fdatasync in turn", "sync latency"),
    ("time between appends at half of the rate of row 3", "sync latency"),
    ("append latency at that rate, median", "sync latency"),
    ("the same, p99", "sync latency"),
    ("the same, p99", "p99 sync latency"),
    ("ideal latency with back-to-back syncs", "sync latency"),
    ("the same, p99", "sync latency"),
];

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct DurableSize {
    /// Rounds.
    pub repeats: NonZero<u32>,
    /// Minimum duration of each row in a round.
    pub row_time: Duration,
}

/// Runs the benchmark in a temporary directory under `dir`.
///
/// # Errors
/// [`BenchError`] if the directory is not writable.
///
/// # Panics
/// If an append or a sync fails.
pub fn run(dir: &Path, size: &DurableSize) -> Result<StoreResult, BenchError> {
    let folder = tempfile::tempdir_in(dir).map_err(BenchError::io("create a directory in", dir))?;
    let facts = Facts::here(dir);
    let mut rows = ROWS.map(|(name, limit)| Row::new(name, limit)).to_vec();
    for round_number in 0..size.repeats.get() {
        let place = folder.path().join(round_number.to_string());
        fs::create_dir(&place).map_err(BenchError::io("create", &place))?;
        let nanos = round(&place, size.row_time)?;
        for (row, own) in rows.iter_mut().zip(nanos) {
            row.nanos.push(own);
            row.limit_nanos.push(if row.limit == "p99 sync latency" { nanos[1] } else { nanos[0] });
        }
        fs::remove_dir_all(&place).map_err(BenchError::io("remove", &place))?;
        // Else the next round's first sync has to free what this one wrote.
        let parent = File::open(folder.path()).and_then(|parent| parent.sync_all());
        parent.map_err(BenchError::io("sync", folder.path()))?;
    }
    Ok(StoreResult { facts, rows })
}

/// Formats each row's time and its ratio to sync latency.
pub fn text(result: &StoreResult) -> String {
    let mut text = format!("{:56} {:>10} {:>22}   {}\n", "", "µs each", "(min … max)", "ratio (min … max)");
    for row in &result.rows {
        let [least, median, most] = store::spread(row.nanos.iter().map(|nanos| nanos / 1e3));
        let range = format!("{least:.1} … {most:.1}");
        let _ = write!(text, "{:56} {median:>10.1} {range:>22}", row.name);
        let (limit, [least, median, most]) = (&row.limit, row.ratios());
        let _ = match median {
            _ if limit.is_empty() => writeln!(text),
            median if median > 1.0 => {
                let digits = usize::from(median < 10.0);
                writeln!(text, "   {limit} / {median:.digits$} ({least:.digits$} … {most:.digits$})")
            }
            _ => {
                writeln!(text, "   {:.1} × {limit} ({:.1} … {:.1})", 1.0 / median, 1.0 / most, 1.0 / least)
            }
        };
    }
    text
}

/// Nanoseconds of every row.
fn round(place: &Path, time: Duration) -> Result<[f64; ROWS.len()], BenchError> {
    let syncer = Syncer::start(SYNC_THREADS).expect("threads");
    let open = |name: &str, durability| {
        let log = store::open(place, name, true);
        log.set_durability(durability, Some(Arc::clone(&syncer))).expect("a mode");
        // The first append also writes down its leader epoch.
        append(&log).wait().expect("on the device");
        log
    };
    let group = Durability::Group(GroupCommit::default());

    // Measured between the other variants, so that it sees the same disk noise.
    let (mut plain, mut waits) = (histogram(), histogram());
    let mut measure_plain = || {
        let syncs = syncs_in_turn(place, 1, time / 4)?;
        syncs.iter().for_each(|sync| record(&mut plain, *sync));
        record_waits(&mut waits, &syncs);
        Ok::<_, BenchError>(())
    };

    measure_plain()?;
    let log = open("group-0", group);
    let outstanding = closed_loop(&log, THREADS, OUTSTANDING / THREADS, time);
    measure_plain()?;
    let interval = Duration::from_nanos((outstanding * 2.0) as u64);
    let latency = open_loop(&log, interval, time);
    measure_plain()?;
    let blocked = closed_loop(&log, OUTSTANDING, 1, time);
    let each = closed_loop(&open("each-0", Durability::EachAppend), THREADS, 1, time);

    let logs: Vec<Log> = (0..LOGS).map(|number| open(&format!("log{number}-0"), group)).collect();
    let mut at_once = histogram();
    repeat_for(time, || {
        let started = Instant::now();
        let tickets: Vec<Ticket> = logs.iter().map(append).collect();
        tickets.iter().for_each(|ticket| ticket.wait().expect("on the device"));
        record(&mut at_once, started.elapsed());
        Ok(())
    })?;
    measure_plain()?;
    let mut in_turn = histogram();
    syncs_in_turn(place, LOGS, time)?.iter().for_each(|all| record(&mut in_turn, *all));

    let at = |histogram: &Histogram<u64>, quantile| histogram.value_at_quantile(quantile) as f64;
    Ok([
        at(&plain, 0.5),
        at(&plain, 0.99),
        outstanding,
        blocked,
        each,
        at(&at_once, 0.5),
        at(&in_turn, 0.5),
        interval.as_nanos() as f64,
        at(&latency, 0.5),
        at(&latency, 0.99),
        at(&latency, 0.99),
        at(&waits, 0.5),
        at(&waits, 0.99),
    ])
}

fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three digits are accepted")
}

fn record(histogram: &mut Histogram<u64>, time: Duration) {
    histogram.record(time.as_nanos() as u64).expect("a histogram that grows takes any number");
}

fn repeat_for(time: Duration, mut work: impl FnMut() -> Result<(), BenchError>) -> Result<(), BenchError> {
    let started = Instant::now();
    loop {
        work()?;
        if started.elapsed() >= time {
            return Ok(());
        }
    }
}

fn append(log: &Log) -> Ticket {
    let (key, value) = ([b'k'; RECORD_BYTES.0], [7; RECORD_BYTES.1]);
    let record = CoordinatorRecord { timestamp_ms: NOW_MS, key: &key, value: Some(&value) };
    let appended = log.append_coordinator_records([record], 0, NOW_MS);
    appended.expect("an append").expect("a record").ticket
}

/// Records the best latency that back-to-back syncs allow: a record is durable after the sync that follows the one in
/// flight. A slow sync counts once per arrival during it, as in [`open_loop`].
fn record_waits(waits: &mut Histogram<u64>, syncs: &[Duration]) {
    for pair in syncs.windows(2) {
        let mut left = pair[0];
        while !left.is_zero() {
            record(waits, left + pair[1]);
            left = left.saturating_sub(MOMENTS);
        }
    }
}

/// Times rounds that append a record to each of several new files and sync them in turn.
pub(crate) fn syncs_in_turn(place: &Path, files: usize, time: Duration) -> Result<Vec<Duration>, BenchError> {
    let mut batch = CoordinatorBatches::new(Offset(0), 0);
    batch.push(NOW_MS, &[b'k'; RECORD_BYTES.0], Some(&[7; RECORD_BYTES.1])).expect("a record");
    let folder = tempfile::tempdir_in(place).map_err(BenchError::io("create a directory in", place))?;
    let path = |number: usize| folder.path().join(number.to_string());
    let files: Vec<File> = (0..files)
        .map(|number| File::create_new(path(number)).map_err(BenchError::io("create", &path(number))))
        .collect::<Result<_, _>>()?;
    let (mut times, mut position) = (Vec::new(), 0);
    repeat_for(time, || {
        let started = Instant::now();
        for (number, file) in files.iter().enumerate() {
            let written = file.write_all_at(batch.bytes(), position).and_then(|()| file.sync_data());
            written.map_err(BenchError::io("write to", &path(number)))?;
        }
        times.push(started.elapsed());
        position += batch.bytes().len() as u64;
        Ok(())
    })?;
    Ok(times)
}

/// Returns nanoseconds per append when each thread keeps a fixed number of tickets in flight.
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
            // The oldest is done first, and others with it.
            tickets[0].wait().expect("on the device");
            while tickets.front().is_some_and(|ticket| ticket.status().is_some()) {
                tickets.pop_front();
            }
        }
        tickets.iter().for_each(|ticket| ticket.wait().expect("on the device"));
        count
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        start.wait();
        let started = Instant::now();
        let count: u64 = workers.into_iter().map(|worker| worker.join().expect("its appends")).sum();
        started.elapsed().as_nanos() as f64 / count as f64
    })
}

/// Measures append latency at a fixed arrival rate, from each scheduled start, to avoid coordinated omission.
fn open_loop(log: &Log, interval: Duration, time: Duration) -> Histogram<u64> {
    let (tell, told) = mpsc::channel();
    let started = Instant::now();
    let mut due = started;
    while due <= started + time {
        while Instant::now() < due {
            // Sleeping is too coarse, and spinning would starve the sync thread.
            thread::yield_now();
        }
        let tell = tell.clone();
        append(log).on_done(move |done| {
            done.expect("on the device");
            let _ = tell.send(due.elapsed());
        });
        due += interval;
    }
    drop(tell);
    let mut times = histogram();
    // Ends once the last of them was told.
    told.iter().for_each(|latency| record(&mut times, latency));
    times
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_run_has_every_row() {
        let dir = tempfile::tempdir().expect("a folder");
        let size = DurableSize { repeats: NonZero::new(2).unwrap(), row_time: Duration::from_millis(5) };
        let result = run(dir.path(), &size).expect("a run");
        assert_eq!(result.rows.len(), ROWS.len());
        for row in &result.rows {
            assert!(row.nanos.len() == 2 && row.nanos.iter().all(|nanos| *nanos > 0.0), "{row:?}");
            let limit = &result.rows[usize::from(row.limit == "p99 sync latency")];
            assert_eq!(row.limit_nanos, limit.nanos);
        }
        assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), 0);
    }

    #[test]
    fn a_long_sync_counts_for_all_who_come_meanwhile() {
        let mut waits = histogram();
        let syncs = [10, 10, 980, 10].map(Duration::from_micros);
        record_waits(&mut waits, &syncs);
        // One comes in each of the short ones, 98 in the long one.
        assert_eq!(waits.len(), 100);
        assert_eq!(waits.value_at_quantile(0.0) / 1000, 20);
        assert!((500..520).contains(&(waits.value_at_quantile(0.5) / 1000)), "{waits:?}");
    }

    #[test]
    fn the_table_says_how_many_f_a_thing_takes_or_how_many_fit_into_one() {
        let row = |name: &str, limit: &str, nanos: [f64; 3]| Row {
            nanos: nanos.to_vec(),
            limit_nanos: vec![100_000.0; 3],
            ..Row::new(name, limit)
        };
        let rows = vec![
            row("sync latency", "", [100_000.0; 3]),
            row("many", "sync latency", [1000.0, 2000.0, 500.0]),
            row("long", "sync latency", [200_000.0, 300_000.0, 800_000.0]),
        ];
        let text = text(&StoreResult { facts: Facts::default(), rows });
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert!(lines[1].ends_with("100.0 … 100.0"), "{text}");
        assert!(lines[2].ends_with("sync latency / 100 (50 … 200)"), "{text}");
        assert!(lines[3].ends_with("3.0 × sync latency (2.0 … 8.0)"), "{text}");
    }
}
