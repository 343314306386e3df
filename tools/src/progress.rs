//! The progress bar shared by all commands.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use redrive::replay::{Observer, Progress};

use crate::output::text::{duration, sanitize, short, size};

/// The delay before the first drawing, and the interval between drawings.
const INTERVAL: Duration = Duration::from_millis(100);
/// The message has a fixed width, so that the bar's width stays constant. The line fits 80 columns.
const TEMPLATE: &str = "  {prefix}\n  {wide_bar} {percent:>3} %  {msg:58}";

/// A progress bar on standard error. Any thread may update it; dropping it clears it.
#[derive(Debug)]
pub(crate) struct Bar {
    label: String,
    started: Instant,
    /// `None` if the bar is disabled.
    state: Option<Mutex<BarState>>,
}

#[derive(Debug, Default)]
struct BarState {
    /// The figures to show. Its `elapsed` is the time of the last drawing.
    progress: Progress,
    /// How much of the log was in the page cache, if a load has reported that.
    cache: Option<&'static str>,
    /// The bar on the terminal. It is created by the first drawing.
    drawn: Option<ProgressBar>,
}

impl Bar {
    pub(crate) fn new(label: &str, enabled: bool) -> Self {
        Self { label: sanitize(label), started: Instant::now(), state: enabled.then(Mutex::default) }
    }

    pub(crate) fn bytes(&self, done: u64, total: u64) {
        self.update(|state| {
            state.progress.bytes = done;
            state.progress.bytes_total = total;
        });
    }

    pub(crate) fn add_bytes(&self, bytes: u64) {
        self.update(|state| state.progress.bytes += bytes);
    }

    pub(crate) fn partitions(&self, done: usize, total: usize) {
        self.update(|state| {
            state.progress.partitions = done;
            state.progress.partitions_total = total;
        });
    }

    /// Applies a change, and redraws the bar unless the last drawing was less than `INTERVAL` ago.
    fn update(&self, change: impl FnOnce(&mut BarState)) {
        let Some(mut state) = self.state.as_ref().map(Mutex::lock) else { return };
        let last_drawn = state.progress.elapsed;
        let elapsed = self.started.elapsed();
        change(&mut state);

        let BarState { progress, cache, drawn } = &mut *state;
        if elapsed < last_drawn + INTERVAL {
            // `change` may have overwritten the time of the last drawing.
            progress.elapsed = last_drawn;
            return;
        }
        progress.elapsed = elapsed;

        // Measure in bytes if their total is known, and in partitions if it is not.
        let (done, total) = match progress.bytes_total {
            0 => (progress.partitions as u64, progress.partitions_total as u64),
            total => (progress.bytes, total),
        };
        let bar = drawn.get_or_insert_with(|| {
            let style =
                ProgressStyle::with_template(TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr())
                .with_style(style.progress_chars("█▉▊▋▌▍▎▏ "))
        });

        let heading = [
            (progress.partitions_total > 0)
                .then(|| format!("{} of {} partitions", progress.partitions, progress.partitions_total)),
            (progress.bytes_total > 0).then(|| size(progress.bytes_total)),
            cache.map(|cache| format!("page cache: {cache}")),
        ];
        let heading: Vec<_> = heading.into_iter().flatten().collect();
        bar.set_prefix(format!("{}  {}", self.label, heading.join(" · ")));
        bar.set_message(message(progress, done, total));
        bar.set_length(total);
        bar.set_position(done);
    }
}

impl Drop for BarState {
    fn drop(&mut self) {
        if let Some(bar) = &self.drawn {
            bar.finish_and_clear();
        }
    }
}

impl Observer for Bar {
    fn progress(&mut self, progress: &Progress) {
        self.update(|state| {
            state.progress.clone_from(progress);
            state.cache = Some(progress.cache.name());
        });
    }
}

/// The work done, the throughput, and the time remaining at that throughput.
fn message(progress: &Progress, done: u64, total: u64) -> String {
    let seconds = progress.elapsed.as_secs_f64();
    let left = total.saturating_sub(done) as f64 * seconds / done as f64;
    let parts = [
        (progress.bytes > 0).then(|| size(progress.bytes)),
        (progress.records > 0)
            .then(|| format!("{} records · {} ids", short(progress.records), short(progress.ids))),
        (progress.bytes > 0).then(|| format!("{}/s", size((progress.bytes as f64 / seconds) as u64))),
        // Fractions of a second would flicker.
        (done > 0).then(|| format!("{} left", duration(Duration::from_secs((left.ceil() as u64).max(1))))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(" · ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_shows_the_known_figures() {
        let mut progress = Progress::default();
        assert_eq!(message(&progress, 0, 0), "");
        progress.elapsed = Duration::from_secs(5);
        assert_eq!(message(&progress, 1, 3), "10 s left");
        progress.bytes = 8_900_000_000;
        assert_eq!(message(&progress, 89, 118), "8.9 GB · 1.8 GB/s · 2 s left");
        progress.records = 43_100_000;
        progress.ids = 6_200_000;
        assert_eq!(message(&progress, 89, 118), "8.9 GB · 43.1 M records · 6.2 M ids · 1.8 GB/s · 2 s left");
    }
}
