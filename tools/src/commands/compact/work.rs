//! What the steps of the command share: threads, the progress bar, Ctrl-C.

use std::num::NonZero;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use redrive::replay::Cancel;

/// How the command works.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) threads: NonZero<usize>,
    pub(super) cancel: Cancel,
    pub(super) shows_progress: bool,
}

impl Work {
    /// Begins a step that goes through so many bytes.
    pub(super) fn step(&self, name: &'static str, bytes: u64) -> Step<'_> {
        let target = match self.shows_progress {
            true => ProgressDrawTarget::stderr_with_hz(10),
            false => ProgressDrawTarget::hidden(),
        };
        let bar = ProgressBar::with_draw_target(Some(bytes), target).with_prefix(name);
        if let Ok(style) = ProgressStyle::with_template("  {prefix:<8} {wide_bar} {percent:>3} %  {eta} left")
        {
            bar.set_style(style.progress_chars("█▉▊▋▌▍▎▏ "));
        }
        Step { bar, cancel: &self.cancel }
    }

    /// Does the same to each of the items, to as many at once as there are threads; results are in their order.
    pub(super) fn each<T: Sync, R: Send>(&self, items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
        let next = AtomicUsize::new(0);
        let done = Mutex::new(Vec::with_capacity(items.len()));
        let run = || {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let Some(item) = items.get(number) else { break };
                let result = work(item);
                done.lock().unwrap_or_else(PoisonError::into_inner).push((number, result));
            }
        };
        thread::scope(|scope| {
            for _ in 1..self.threads.get().min(items.len()) {
                // With fewer threads it takes longer, and no more.
                let _ = thread::Builder::new().spawn_scoped(scope, run);
            }
            run();
        });
        let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
        done.sort_by_key(|(number, _)| *number);
        done.into_iter().map(|(_, result)| result).collect()
    }
}

/// A part of the work with a progress bar of its own.
#[derive(Debug)]
pub(super) struct Step<'a> {
    bar: ProgressBar,
    cancel: &'a Cancel,
}

impl Step<'_> {
    /// Tells of bytes that are done; says whether to go on.
    pub(super) fn spend(&self, bytes: u64) -> ControlFlow<()> {
        self.bar.inc(bytes);
        if self.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
