//! Generates the keys, values and requests of the YCSB workloads, and runs the requests on several threads.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::hint::black_box;
use std::thread;
use std::time::{Duration, Instant};

use super::subject::{Subject, counter};
use crate::scenarios::engines::{Key, key};
use crate::suite::Outcome;

const VALUE_BYTES: usize = 1000;
const LOAD_BATCH: usize = 1000;
/// The exponent of YCSB's Zipfian distribution.
const SKEW: f64 = 0.99;
/// The length of the sequence of requests, divided by the number of keys. Each thread repeats its part of that
/// sequence.
const REQUESTS_PER_KEY: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum YcsbWorkload {
    /// Replaces a value in half of the requests, and reads one in the others.
    A,
    /// Replaces a value in 5% of the requests, and reads one in the others.
    B,
    /// Only reads.
    C,
    /// Like A, but each write depends on the old value.
    F,
    /// Every request increments the same value.
    HotCounter,
}

impl YcsbWorkload {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::A => "A",
            Self::B => "B",
            Self::C => "C",
            Self::F => "F",
            Self::HotCounter => "hot counter",
        }
    }

    fn write_percent(self) -> u8 {
        match self {
            Self::A | Self::F => 50,
            Self::B => 5,
            Self::C => 0,
            Self::HotCounter => 100,
        }
    }

    pub(super) fn increments(self) -> bool {
        matches!(self, Self::F | Self::HotCounter)
    }
}

#[derive(Clone, Copy)]
struct Request {
    key: Key,
    /// The request is a write if this is below the workload's percentage of writes.
    percentile: u8,
}

/// The keys, and the sequence of requests that every workload repeats.
pub(super) struct Data {
    keys: Vec<Key>,
    requests: Vec<Request>,
    /// Values are slices of this, and do not compress.
    noise: Vec<u8>,
}

/// What the threads of one run have done.
#[derive(Default)]
pub(super) struct Done {
    pub(super) requests: u64,
    pub(super) write_latencies: Vec<Duration>,
}

/// A number that looks random, and is the same in every run of one build.
fn scramble(stream: &str, number: usize) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((stream, number))
}

impl Data {
    pub(super) fn new(key_count: usize) -> Self {
        let keys = Vec::from_iter((0..key_count as u64).map(key));
        // The popular keys are spread over the table.
        let mut by_popularity = Vec::from_iter(0..key_count);
        by_popularity.sort_by_cached_key(|number| scramble("popularity", *number));

        // Each key gets a number of requests in proportion to its Zipfian weight, and all requests are then shuffled.
        let weight = |rank: usize| ((rank + 1) as f64).powf(-SKEW);
        let request_count = key_count * REQUESTS_PER_KEY;
        let requests_per_weight = request_count as f64 / (0..key_count).map(weight).sum::<f64>();
        let mut requests = Vec::with_capacity(request_count);
        // The number of requests for all keys up to the current one. It keeps the fractions, so that they add up.
        let mut requests_wanted = 0.0;
        for (rank, number) in by_popularity.into_iter().enumerate() {
            requests_wanted += weight(rank) * requests_per_weight;
            while (requests.len() as f64) < requests_wanted {
                let percentile = (scramble("kind", requests.len()) % 100) as u8;
                requests.push((scramble("order", requests.len()), Request { key: keys[number], percentile }));
            }
        }
        requests.sort_unstable_by_key(|(order, _)| *order);

        let noise = (0..1 << 17).flat_map(|number| scramble("noise", number).to_be_bytes()).collect();
        Self { keys, requests: requests.into_iter().map(|(_, request)| request).collect(), noise }
    }

    pub(super) fn load(&self, subject: &dyn Subject) -> Outcome {
        for (batch, keys) in self.keys.chunks(LOAD_BATCH).enumerate() {
            let records =
                keys.iter().enumerate().map(|(index, key)| (*key, self.value(batch * LOAD_BATCH + index)));
            subject.write(0, &Vec::from_iter(records))?;
        }
        Ok(())
    }

    /// Reads every value, which also fills the engine's caches.
    pub(super) fn sum_counters(&self, subject: &dyn Subject) -> Outcome<u64> {
        self.keys.iter().try_fold(0_u64, |sum, key| Ok(sum.wrapping_add(counter(&subject.read(key)?))))
    }

    /// Each thread makes requests until `time` has passed.
    pub(super) fn run(
        &self,
        subject: &dyn Subject,
        workload: YcsbWorkload,
        threads: usize,
        time: Duration,
    ) -> Outcome<Done> {
        let end = Instant::now() + time;
        thread::scope(|scope| {
            let shares = self.requests.chunks_exact(self.requests.len() / threads).take(threads).enumerate();
            let spawn =
                |(thread, share)| scope.spawn(move || self.run_thread(subject, workload, thread, share, end));
            let mut total = Done::default();
            for thread in Vec::from_iter(shares.map(spawn)) {
                let done = thread.join().map_err(|_| "a thread has panicked")??;
                total.requests += done.requests;
                total.write_latencies.extend(done.write_latencies);
            }
            Ok(total)
        })
    }

    fn run_thread(
        &self,
        subject: &dyn Subject,
        workload: YcsbWorkload,
        thread: usize,
        share: &[Request],
        end: Instant,
    ) -> Outcome<Done> {
        let mut done = Done::default();
        let mut now = Instant::now();
        for Request { key, percentile } in share.iter().cycle() {
            let is_write = *percentile < workload.write_percent();
            if is_write {
                match workload {
                    YcsbWorkload::F => subject.increment(thread, key)?,
                    YcsbWorkload::HotCounter => subject.increment(thread, &self.keys[0])?,
                    _ => subject.write(thread, &[(*key, self.value(done.requests as usize))])?,
                }
            } else {
                drop(black_box(subject.read(key)?));
            }

            // A request starts when the previous one has ended, so the clock is read only once per request.
            let started = now;
            now = Instant::now();
            done.requests += 1;
            if is_write {
                done.write_latencies.push(now - started);
            }
            if now >= end {
                break;
            }
        }
        Ok(done)
    }

    fn value(&self, number: usize) -> Vec<u8> {
        let start = number * VALUE_BYTES % (self.noise.len() - VALUE_BYTES);
        self.noise[start..][..VALUE_BYTES].to_vec()
    }
}
