//! Detects whether each virtual CPU currently has its own core.
//!
//! Virtual CPUs may share a core with each other or another tenant, and this changes by the minute. The probe
//! saturates the multiplier, which hyper-threads share, so its throughput scales only with real cores.

use std::hint::black_box;
use std::num::NonZero;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

/// Independent chains of multiplications, more than any multiplier has stages.
const CHAINS: usize = 8;
/// Multiplications in one try, which takes a few milliseconds with or without optimisation.
const STEPS: u32 = if cfg!(debug_assertions) { 400_000 } else { 4_000_000 };
/// Attempts. The best is used, since interference only adds time.
const TRIES: usize = 3;
/// Minimum speed-up per thread for valid multi-threaded figures: 1.9 for two threads.
const RATIO_PER_THREAD_MIN: f64 = 0.95;

/// Returns the throughput of `threads` threads relative to one.
pub fn ratio(threads: NonZero<usize>) -> f64 {
    let alone = best_time(NonZero::<usize>::MIN);
    let together = best_time(threads);
    threads.get() as f64 * alone.as_secs_f64() / together.as_secs_f64()
}

/// Whether a [`ratio`] shows a core for each thread.
pub fn is_enough(ratio: f64, threads: NonZero<usize>) -> bool {
    ratio >= RATIO_PER_THREAD_MIN * threads.get() as f64
}

/// Returns the shortest time of several tries.
fn best_time(threads: NonZero<usize>) -> Duration {
    (0..TRIES).map(|_| time_on_threads(threads)).min().unwrap_or_default()
}

/// Starts the same work on each thread at once, and returns the time of the slowest thread.
fn time_on_threads(threads: NonZero<usize>) -> Duration {
    let barrier = Barrier::new(threads.get());
    thread::scope(|scope| {
        let work = || {
            barrier.wait();
            let started = Instant::now();
            black_box(multiply());
            started.elapsed()
        };
        let workers: Vec<_> = (0..threads.get()).map(|_| scope.spawn(work)).collect();
        let times = workers.into_iter().map(|worker| worker.join().expect("multiplying does not panic"));
        times.max().unwrap_or_default()
    })
}

/// Keeps the core's multiplier busy. A core has only one or two multipliers of 64 by 64 bits. The compiler cannot move
/// the work to vector units, because they do not give the upper half of such a product.
fn multiply() -> u64 {
    let mut chains: [u64; CHAINS] = std::array::from_fn(|chain| black_box(chain as u64 + 3));
    for _ in 0..STEPS / CHAINS as u32 {
        for chain in &mut chains {
            let product = u128::from(*chain) * 0x9E37_79B9_7F4A_7C15;
            // Use both halves of the product, so that the compiler must compute both.
            *chain = (product >> 64) as u64 ^ product as u64;
        }
    }
    chains.iter().fold(0, |all, chain| all ^ chain)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of free cores is unknown, so only loose bounds can be checked.
    #[test]
    fn the_scaling_probe_returns_a_plausible_ratio() {
        let four = NonZero::new(4).expect("not zero");
        // A stall of the machine can give any single probe any result.
        assert!((0..20).any(|_| (0.1..8.0).contains(&ratio(four))));
        let two = NonZero::new(2).expect("not zero");
        assert!(is_enough(1.9, two) && !is_enough(1.89, two) && is_enough(0.96, NonZero::<usize>::MIN));
    }
}
