//! The random choices that the writers of all codecs make.

use std::collections::BTreeSet;
use std::ops::Range;

use redrive_tests::logs::Rng;

/// Literals, and then a copy of `len` bytes from `distance` bytes before. The last sequence has no copy, so its `len` is 0.
pub(super) struct Sequence<'a> {
    pub(super) literals: &'a [u8],
    pub(super) distance: usize,
    pub(super) len: usize,
}

/// The limits that a format sets for its matches.
pub(super) struct MatchRules {
    pub(super) distance_max: usize,
    pub(super) len_max: usize,
    /// A match starts at least this many bytes before the end.
    pub(super) start_margin: usize,
    /// A match ends at least this many bytes before the end.
    pub(super) end_margin: usize,
}

/// The source of one batch's choices.
pub(super) struct Choices {
    rng: Rng,
    may_deviate: bool,
    /// The ways in which the stream may be malformed. If there are none, Produce must accept it.
    pub(super) deviations: BTreeSet<&'static str>,
}

impl Choices {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::new(seed), may_deviate: !seed.is_multiple_of(4), deviations: BTreeSet::new() }
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    pub(super) fn once_in(&mut self, times: u64) -> bool {
        self.rng.once_in(times)
    }

    pub(super) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        *self.rng.pick(items)
    }

    /// Returns a size from 0 to `max`. Each order of magnitude is about as likely.
    pub(super) fn size(&mut self, max: usize) -> usize {
        let shift = self.below((max + 1).ilog2() as usize + 1);
        self.below((max >> shift) + 1)
    }

    pub(super) fn noise(&mut self, len: usize) -> Vec<u8> {
        let mut noise = Vec::new();
        while noise.len() < len {
            noise.extend_from_slice(&self.rng.draw().to_le_bytes());
        }
        noise.truncate(len);
        noise
    }

    /// Decides whether to break a rule here. Further deviations are rarer, because one refusal hides the others.
    pub(super) fn deviates(&mut self, how: &'static str, once_in: u64) -> bool {
        let deviates = self.may_deviate && self.once_in(once_in << (2 * self.deviations.len()));
        if deviates {
            self.deviations.insert(how);
        }
        deviates
    }

    /// Splits `0..len` into a few ranges of at most `len_max`. None is empty, unless `len` is 0.
    pub(super) fn split(&mut self, len: usize, len_max: usize) -> Vec<Range<usize>> {
        let mut ranges = Vec::new();
        let mut start = 0;
        while ranges.is_empty() || start < len {
            let longest = len_max.min(len - start);
            let cut = longest - if self.once_in(2) { 0 } else { self.size(longest.saturating_sub(1)) };
            ranges.push(start..start + cut);
            start += cut;
        }
        ranges
    }

    /// Encodes `data[start..]` as sequences, whose matches may also refer to the bytes before `start`.
    pub(super) fn sequences<'a>(
        &mut self,
        data: &'a [u8],
        start: usize,
        rules: &MatchRules,
    ) -> Vec<Sequence<'a>> {
        const MATCH_BYTES_MIN: usize = 4;
        let end = data.len().saturating_sub(rules.end_margin);
        let mut sequences = Vec::new();
        let mut last_seen = [0; 1024];
        let mut literals_start = start;
        let mut at = start;
        while at + MATCH_BYTES_MIN <= end && at + rules.start_margin <= data.len() {
            let slot =
                (usize::from(data[at]) * 31 + usize::from(data[at + 1]) * 7 + usize::from(data[at + 3]))
                    % 1024;
            let source = std::mem::replace(&mut last_seen[slot], at);
            // Near the end, short matches probe the rules for a block's end.
            let len_max = match end - at {
                ..24 => MATCH_BYTES_MIN + self.size(20),
                left => rules.len_max.min(left - self.pick(&[0, 4, 5, 6, 7, 20])),
            };
            let mut len = 0;
            while len < len_max && at + len < end && data[source + len] == data[at + len] {
                len += 1;
            }

            let distance = at - source;
            if len < MATCH_BYTES_MIN || !(1..=rules.distance_max).contains(&distance) {
                at += 1;
                continue;
            }
            sequences.push(Sequence { literals: &data[literals_start..at], distance, len });
            at += len;
            literals_start = at;
        }
        sequences.push(Sequence { literals: &data[literals_start..], distance: 0, len: 0 });
        sequences
    }
}
