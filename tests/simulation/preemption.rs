//! Chooses the locks and atomics of the engine at which a thread is held back.
//!
//! A race needs one thread to stay in a window of a few instructions while another does much work. Frequent switches almost
//! never bring that about, so there are few, and each lasts until no other thread can run, as in probabilistic concurrency
//! testing (PCT). Most visits are to a few sites in loops, so a seed also picks one of these:
//!
//! - Every visit has about the same chance.
//! - Each visit to a site has a lower chance than the one before, which favours rare sites.
//! - Only a few source files count, with a high chance. That holds several threads back within one protocol.

use std::panic::Location;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use redrive::internals::set_preemption_hook;
use redrive_tests::logs::Rng;

use crate::scheduler::hold_back;
use crate::trace;

const SITES: usize = 4093;

// These take no lock, which would be slow, and would hide data races from ThreadSanitizer.
/// The higher it is, the fewer visits are chosen. 0 chooses none.
static RATE: AtomicU64 = AtomicU64::new(0);
/// The seed, in the upper half.
static SEED: AtomicU64 = AtomicU64::new(0);
/// By a hash of the site, the seed at its last visit plus the number of visits with that seed.
static VISITS: [AtomicU64; SITES] = [const { AtomicU64::new(0) }; SITES];

pub(crate) fn reseed(seed: u64) {
    set_preemption_hook(visit);
    RATE.store(*Rng::new(seed).pick(&[0, 8, 24, 24, 64, 64]), Relaxed);
    SEED.store(seed << 32, Relaxed);
}

/// Ends a run, so that the next one does not depend on it.
pub(crate) fn stop() {
    RATE.store(0, Relaxed);
    VISITS.iter().for_each(|visits| visits.store(0, Relaxed));
}

pub(crate) fn visit(site: &'static Location<'static>) {
    let rate = RATE.load(Relaxed);
    if rate == 0 {
        return;
    }
    let seed = SEED.load(Relaxed);
    let path = site.file().as_bytes();
    // The length and a letter of the name tell most files apart.
    let file = path.len() as u64 * 256 + u64::from(path[path.len() - 5]);
    let index = (site.line() as usize * 131 + site.column() as usize + file as usize * 1009) % SITES;
    let last = VISITS[index].load(Relaxed);
    let count = if last >> 32 == seed >> 32 { last - seed + 1 } else { 1 };
    VISITS[index].store(seed + count, Relaxed);

    let odds = match (seed >> 32) % 4 {
        // Even these must not switch all the time in a long loop.
        0 => rate * (4 + count / 16),
        1 => rate * count,
        _ if Rng::new(seed ^ file).once_in(6) => 2 + count * count / 16,
        _ => return,
    };
    if Rng::new(seed ^ (count << 12) ^ index as u64).once_in(odds) {
        trace(|| format!("    [{}] is held back at {site}", thread::current().name().unwrap_or("main")));
        hold_back();
    }
}
