//! A summary of the times of all lines in a file, whose size does not grow with their number.
//!
//! Lines that are not about a load still matter in three ways: they show the file's order, its end, and the last sign
//! of life of a process that crashed during a load.

use std::collections::BTreeMap;
use std::mem;

use super::time::{Period, Time};

/// With more intervals than this, their length is doubled, which merges neighbouring pairs.
const INTERVALS_MAX: usize = 1 << 14;
/// Threads log slightly out of order, so time can step back. A file still counts as oldest first if it has this many
/// steps forward for each step back.
const STEPS_FORWARD_PER_STEP_BACK_MIN: u64 = 4;

/// The place of a line on its file's [`Timeline`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stamp {
    /// The line's time, or else that of the last line that has one.
    pub(super) time: Option<Time>,
    /// The time of the line before it.
    pub(super) previous: Option<Time>,
    /// The latest time up to the line. Sorting by it keeps the file's order even if the clock steps back.
    pub(super) order: Option<Time>,
}

#[derive(Default)]
pub(super) struct Timeline {
    /// The stamp of the last line.
    pub(super) last: Stamp,
    pub(super) period: Option<Period>,
    /// The number of lines whose time is later than that of the line before, and the number whose time is earlier.
    steps_forward: u64,
    steps_back: u64,
    /// The latest time in each interval that has a line. An interval's number is a time in ms, shifted by
    /// `interval_bits`.
    intervals: BTreeMap<i64, Time>,
    interval_bits: u32,
}

impl Timeline {
    /// Adds the next line. A line without a time continues the previous one.
    pub(super) fn add(&mut self, time: Option<Time>) -> Stamp {
        Period::include(&mut self.period, time);
        let previous = self.last.time;
        self.last = Stamp { time: time.or(previous), previous, order: time.max(self.last.order) };

        if let Some(time) = time.filter(|time| Some(*time) != previous) {
            match previous {
                Some(previous) if previous.ms < time.ms => self.steps_forward += 1,
                Some(previous) if previous.ms > time.ms => self.steps_back += 1,
                _ => {}
            }
            self.remember(time);
            while self.intervals.len() > INTERVALS_MAX {
                self.interval_bits += 1;
                mem::take(&mut self.intervals).into_values().for_each(|time| self.remember(time));
            }
        }
        self.last
    }

    fn remember(&mut self, time: Time) {
        let latest = self.intervals.entry(time.ms >> self.interval_bits).or_insert(time);
        *latest = time.max(*latest);
    }

    pub(super) fn is_sorted(&self) -> bool {
        self.steps_back == 0
    }

    /// Whether nearly every line follows the one that was written before it.
    pub(super) fn is_oldest_first(&self) -> bool {
        match self.steps_back {
            0 => true,
            1 => self.steps_forward > 0,
            steps_back => self.steps_forward >= steps_back * STEPS_FORWARD_PER_STEP_BACK_MIN,
        }
    }

    pub(super) fn is_mostly_newest_first(&self) -> bool {
        self.steps_back > self.steps_forward
    }

    /// The stamp that a line would have if the file were sorted by time.
    ///
    /// Only the latest time of each interval is known, so in a long file `previous` can be too early by one interval.
    /// It is exact if the line follows a pause of more than an interval, such as a restart.
    pub(super) fn sorted_stamp(&self, time: Option<Time>) -> Stamp {
        let previous = time.and_then(|time| {
            let earlier = self.intervals.range(..=time.ms >> self.interval_bits);
            earlier.rev().map(|(_, latest)| *latest).find(|latest| latest.ms < time.ms)
        });
        Stamp { time, previous, order: time }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_file_takes_bounded_memory_and_keeps_the_last_line_before_a_pause() {
        let at = |ms| Some(Time { ms, is_coarse: false });
        let mut timeline = Timeline::default();
        for ms in (0..=50_000).chain(60_000..=70_000).rev() {
            timeline.add(at(ms));
        }
        assert!(timeline.intervals.len() <= INTERVALS_MAX);
        assert!(timeline.is_mostly_newest_first() && !timeline.is_oldest_first());
        assert_eq!(timeline.sorted_stamp(at(60_000)).previous, at(50_000));
    }
}
