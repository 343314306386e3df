//! How many rounds a comparison takes, and the order of its cases within a round.
//!
//! The number of rounds depends only on the clock, never on the ratio so far. Stopping at the first interval that
//! excludes 1 would report a difference far more often than in 5% of runs.

use std::time::{Duration, Instant};

use crate::statistics::INTERVAL_SAMPLES_MIN;

/// The most rounds that a time budget gives. More would mostly enlarge the result file.
const BUDGETED_ROUNDS_MAX: u32 = 400;

/// The numbers of a comparison's rounds, from 0.
#[derive(Debug)]
pub(crate) struct Rounds {
    next: u32,
    min: u32,
    max: u32,
    deadline: Instant,
}

impl Rounds {
    pub(super) fn exactly(rounds: u32) -> Self {
        Self { next: 0, min: rounds, max: rounds, deadline: Instant::now() }
    }

    /// Returns enough rounds for a confidence interval, and then more until `budget` has passed.
    pub(super) fn within(budget: Duration) -> Self {
        Self {
            next: 0,
            min: INTERVAL_SAMPLES_MIN as u32,
            max: BUDGETED_ROUNDS_MAX,
            deadline: Instant::now() + budget,
        }
    }

    fn next_at(&mut self, now: Instant) -> Option<u32> {
        let round = self.next;

        // An odd round runs the cases in reverse. It runs even after the deadline, so that both orders count equally.
        let is_odd = round % 2 == 1;
        let is_wanted = round < self.min || is_odd || now < self.deadline;
        if !is_wanted || round >= self.max {
            return None;
        }
        self.next += 1;
        Some(round)
    }
}

impl Iterator for Rounds {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        self.next_at(Instant::now())
    }
}

/// Returns the cases in their order for an even round, and in reverse for an odd round. A case may profit from the case
/// before it, for example by reusing memory that was just freed. Reversing gives both sides of a comparison that
/// advantage equally often.
pub(crate) fn alternating<T>(round: u32, cases: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut cases = Vec::from_iter(cases);
    if round % 2 == 1 {
        cases.reverse();
    }
    cases
}

/// Runs two measurements in [`alternating`] order, and returns their results in the order of the arguments.
pub(crate) fn alternate<A, B>(round: u32, first: impl FnOnce() -> A, second: impl FnOnce() -> B) -> (A, B) {
    if round % 2 == 1 {
        let second = second();
        return (first(), second);
    }
    (first(), second())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Counts the rounds if each takes `round_ms` of a simulated clock.
    fn count(mut rounds: Rounds, budget: Duration, round_ms: u64) -> usize {
        let started = rounds.deadline - budget;
        let moments = (0..).map(|round| started + Duration::from_millis(round * round_ms));
        moments.map_while(|now| rounds.next_at(now)).count()
    }

    #[test]
    fn a_budget_gives_an_even_number_of_rounds_that_is_enough_for_an_interval() {
        let budget = Duration::from_secs(1);
        for (round_ms, expected) in [(5000, 6), (100, 10), (99, 12), (20, 50), (0, 400)] {
            assert_eq!(count(Rounds::within(budget), budget, round_ms), expected, "{round_ms} ms");
        }
    }

    #[test]
    fn a_chosen_number_of_rounds_ignores_the_clock() {
        for rounds in [1, 3, 1000] {
            assert_eq!(Vec::from_iter(Rounds::exactly(rounds)), Vec::from_iter(0..rounds));
        }
    }

    #[test]
    fn odd_rounds_reverse_the_order_of_the_cases_but_not_of_their_results() {
        assert_eq!([0, 1, 2].map(|round| alternating(round, 1..=3)), [[1, 2, 3], [3, 2, 1], [1, 2, 3]]);

        let clock = Cell::new(0);
        let tick = || clock.replace(clock.get() + 1);
        assert_eq!([0, 1].map(|round| alternate(round, tick, tick)), [(0, 1), (3, 2)]);
    }
}
