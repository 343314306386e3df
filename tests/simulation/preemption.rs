//! Chooses the locks and atomics of the engine at which a thread is held back.
//!
//! A *site* is the source location of such a lock or atomic, and a *visit* is one pass of a thread through a site.
//!
//! A race needs one thread to stay in a window of a few instructions while another does much work. Frequent switches almost
//! never bring that about, so there are few, and each lasts until no other thread can run, as in probabilistic concurrency
//! testing (PCT). Most visits are to a few sites in loops, so a seed also picks a [`Strategy`].
//!
//! Threads that start together seldom meet at the end of a call, so a round can instead [`overtake`] one at a single visit.

use std::panic::Location;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use redrive::internals::set_preemption_hook;
use redrive_tests::logs::Rng;

use crate::scheduler::{Rank, hold_back, hold_back_as};
use crate::trace;

/// The size of the hash table of sites.
const SITES: usize = 4093;
/// An action is fewer than so many lines below its check; see [`Window::AfterCheck`].
const CHECK_LINES: u64 = 12;

#[derive(Clone, Copy)]
enum Strategy {
    /// Every visit has about the same chance.
    Uniform,
    /// Each visit to a site has a lower chance than the one before, which favours rare sites.
    RareSites,
    /// Only a few source files count, with a high chance. That holds several threads back within one protocol.
    FewFiles,
}

const STRATEGIES: [Strategy; 4] =
    [Strategy::Uniform, Strategy::RareSites, Strategy::FewFiles, Strategy::FewFiles];

// These take no lock, which would be slow, and would hide data races from ThreadSanitizer.
/// The higher it is, the fewer visits are chosen. 0 chooses none.
static RATE: AtomicU64 = AtomicU64::new(0);
/// The seed, in the upper half.
static SEED: AtomicU64 = AtomicU64::new(0);
/// By a hash of the site, the seed at its last visit plus the number of visits with that seed.
static VISITS: [AtomicU64; SITES] = [const { AtomicU64::new(0) }; SITES];

/// The eligible visits up to the one at which a thread is overtaken, or 0.
static COUNTDOWN: AtomicU64 = AtomicU64::new(0);
/// The [`Window`] that makes a visit eligible.
static WINDOW: AtomicU64 = AtomicU64::new(0);
/// The file and line of the last visit.
static PREVIOUS: AtomicU64 = AtomicU64::new(0);

/// The visits at which a thread may be overtaken. Each value is about their number in one call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Window {
    /// Any visit of a short call, such as a read.
    Early = 48,
    /// The first visit to each site.
    NewSite = 256,
    /// The same, if it is a few lines below the visit before it, as an action is below its check.
    AfterCheck = 64,
}

/// Chooses only one more visit. Its thread stays there while a [`Rank::Latecomer`] does all that it can.
pub(crate) fn overtake(window: Window, random: &mut Rng) {
    RATE.store(0, Relaxed);
    WINDOW.store(window as u64, Relaxed);
    COUNTDOWN.store(1 + random.below(window as u64), Relaxed);
}

/// Counts an eligible visit towards the one that [`overtake`] has chosen, and holds the thread back at that one.
fn count_down(site: &Location<'_>, file: u64, is_new: bool) {
    let place = (file << 32) + u64::from(site.line());
    let is_after_check = place.wrapping_sub(PREVIOUS.swap(place, Relaxed)) < CHECK_LINES;
    let window = WINDOW.load(Relaxed);
    let is_eligible =
        window == Window::Early as u64 || is_new && (window == Window::NewSite as u64 || is_after_check);

    if is_eligible && COUNTDOWN.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)) == Ok(1) {
        trace(|| format!("    [{}] is overtaken at {site}", thread::current().name().unwrap_or("main")));
        hold_back_as(Rank::Overtaken);
    }
}

pub(crate) fn reseed(seed: u64) {
    COUNTDOWN.store(0, Relaxed);
    set_preemption_hook(visit);
    RATE.store(*Rng::new(seed).pick(&[0, 8, 24, 24, 64, 64]), Relaxed);
    SEED.store(seed << 32, Relaxed);
}

/// Ends a run, so that the next one does not depend on it.
pub(crate) fn stop() {
    COUNTDOWN.store(0, Relaxed);
    PREVIOUS.store(0, Relaxed);
    RATE.store(0, Relaxed);
    VISITS.iter().for_each(|visits| visits.store(0, Relaxed));
}

/// Counts a visit to the site with this index, and returns the site's visits since the seed last changed.
fn count_visit(index: usize, seed: u64) -> u64 {
    let last = VISITS[index].load(Relaxed);
    let has_same_seed = last >> 32 == seed >> 32;
    let count = if has_same_seed { last - seed + 1 } else { 1 };
    VISITS[index].store(seed + count, Relaxed);
    count
}

/// Decides whether to hold the calling thread back. The decision hashes the site's location, so moving a site in its
/// file changes the schedule of a seed.
pub(crate) fn visit(site: &'static Location<'static>) {
    let rate = RATE.load(Relaxed);
    if rate == 0 && COUNTDOWN.load(Relaxed) == 0 {
        return;
    }
    // A thread reads the clock before it locks a throttle. If others passed it there, it would wait for about as long as
    // it was held back, which a round without timeouts takes for a hang.
    if site.file().ends_with("/throttle.rs") {
        return;
    }

    let seed = SEED.load(Relaxed);
    let path = site.file().as_bytes();
    // The length of the path and the last letter but one of the file's stem tell most files apart.
    let file = path.len() as u64 * 256 + u64::from(path[path.len() - ".rs".len() - 2]);
    let index = (site.line() as usize * 131 + site.column() as usize + file as usize * 1009) % SITES;
    let count = count_visit(index, seed);
    if rate == 0 {
        return count_down(site, file, count == 1);
    }

    // The thread is held back once in `odds` times. They always grow with the count, or a long loop would keep switching.
    let odds = match STRATEGIES[(seed >> 32) as usize % STRATEGIES.len()] {
        Strategy::Uniform => rate * (4 + count / 16),
        Strategy::RareSites => rate * count,
        Strategy::FewFiles if Rng::new(seed ^ file).once_in(6) => 2 + count * count / 16,
        Strategy::FewFiles => return,
    };
    if Rng::new(seed ^ (count << 12) ^ index as u64).once_in(odds) {
        trace(|| format!("    [{}] is held back at {site}", thread::current().name().unwrap_or("main")));
        hold_back();
    }
}
