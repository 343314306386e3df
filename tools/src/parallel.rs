//! Looking at many partitions, one on each thread.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, Once, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use redrive::Error;

/// How long it takes before progress is shown.
const SHOWN_AFTER: Duration = Duration::from_millis(100);

/// Looks at each partition, and gives what was seen in their order. Progress is shown once it has taken a while.
///
/// # Errors
/// [`Error::Threads`]
pub(crate) fn look_at_each<J: Sync, T: Send>(
    partitions: &[J],
    threads: NonZero<usize>,
    shows_progress: bool,
    look: impl Fn(&J) -> T + Sync,
) -> Result<Vec<T>, Error> {
    let (bar, began, shown) = (progress_bar(partitions.len()), Instant::now(), Once::new());
    let next = AtomicUsize::new(0);
    let seen = Mutex::new(Vec::with_capacity(partitions.len()));
    let work = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(partition) = partitions.get(number) else { break };
            let one = look(partition);
            seen.lock().unwrap_or_else(PoisonError::into_inner).push((number, one));
            bar.inc(1);
            // What takes no time needs no bar.
            if shows_progress && began.elapsed() > SHOWN_AFTER {
                shown.call_once(|| bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(10)));
            }
        }
    };
    let threads = threads.get().min(partitions.len());
    thread::scope(|scope| {
        for _ in 1..threads {
            let builder = thread::Builder::new().name("redrive-survey".to_owned());
            builder.spawn_scoped(scope, work).map_err(|source| Error::Threads { threads, source })?;
        }
        work();
        Ok::<_, Error>(())
    })?;
    bar.finish_and_clear();
    let mut seen = seen.into_inner().unwrap_or_else(PoisonError::into_inner);
    seen.sort_unstable_by_key(|(number, _)| *number);
    Ok(seen.into_iter().map(|(_, one)| one).collect())
}

/// A bar that is not drawn yet.
fn progress_bar(partitions: usize) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(partitions as u64), ProgressDrawTarget::hidden());
    if let Ok(style) = ProgressStyle::with_template("  {wide_bar} {pos} of {len} partitions · {eta} left") {
        bar.set_style(style.progress_chars("█▉▊▋▌▍▎▏ "));
    }
    bar
}
