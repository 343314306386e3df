//! Repeats a load that failed because of its thread count or I/O mode.
//!
//! Threads and io_uring only make a load faster, so they must never cost an answer. But each partition in progress needs
//! several times the memory of its finished map, and the kernel may refuse a ring although an earlier probe got one.
//!
//! The whole load starts again, not only the refused partition. All maps are dropped first, so that the retry needs no
//! more memory than a load that began on one thread.

use std::collections::BTreeMap;
use std::num::NonZero;

use super::observer::Progress;
use super::scan::{IoChoice, IoUsed};
use super::settings::LoadSettings;
use crate::format::error::Error;

/// How the next attempt differs. Each applies at most once, because it removes its own condition.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fallback {
    OneThread,
    PositionedReads,
}

impl Fallback {
    /// The fallback that may avoid a refusal by an attempt with these settings, threads and I/O mode.
    pub(super) fn after(
        refusal: &Error,
        settings: &LoadSettings,
        threads: usize,
        io: IoUsed,
    ) -> Option<Self> {
        match refusal {
            Error::Memory { .. } if threads > 1 => Some(Self::OneThread),
            Error::IoUnavailable { .. } if settings.io == IoChoice::Auto && io == IoUsed::Uring => {
                Some(Self::PositionedReads)
            }
            _ => None,
        }
    }

    pub(super) fn change(self, settings: &mut LoadSettings) {
        match self {
            Self::OneThread => settings.threads = NonZero::<usize>::MIN,
            Self::PositionedReads => settings.io = IoChoice::Pread,
        }
    }
}

/// What the observer knows from all attempts so far, so that to it they look like one load.
#[derive(Default)]
pub(super) struct Announced {
    /// Whether each announced partition was loaded.
    partitions: BTreeMap<i32, bool>,
    progress: Progress,
    /// Whether an earlier attempt was abandoned.
    pub(super) is_repeated: bool,
}

impl Announced {
    /// Records an outcome, and returns whether the observer needs it.
    pub(super) fn is_news(&mut self, partition: i32, is_loaded: bool) -> bool {
        self.partitions.insert(partition, is_loaded) != Some(is_loaded)
    }

    /// The progress to report. It stands still until a repeated load has caught up.
    pub(super) fn advance(&mut self, mut progress: Progress) -> Progress {
        let is_finished = progress.partitions == progress.partitions_total;
        if self.is_repeated && !is_finished {
            progress.bytes = progress.bytes.max(self.progress.bytes);
            progress.records = progress.records.max(self.progress.records);
            progress.partitions = progress.partitions.max(self.progress.partitions);
        }
        self.progress = progress;
        progress
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_announced_again_only_with_another_outcome() {
        let mut announced = Announced::default();
        let outcomes = [(3, true), (4, true), (3, true), (4, false)];
        assert_eq!(
            outcomes.map(|(partition, is_loaded)| announced.is_news(partition, is_loaded)),
            [true, true, false, true]
        );
    }

    #[test]
    fn the_progress_of_a_repeated_load_does_not_go_back() {
        let at = |bytes| Progress { bytes, partitions_total: 1, ..Progress::default() };
        let mut announced = Announced::default();
        announced.advance(at(60));

        announced.is_repeated = true;
        assert_eq!([10, 50, 70].map(|bytes| announced.advance(at(bytes)).bytes), [60, 60, 70]);
    }
}
