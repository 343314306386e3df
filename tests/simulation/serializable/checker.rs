//! Decides whether a short history is serializable, by trying every order of its calls on a plain array.

use std::collections::BTreeSet;

pub(super) const KEYS: usize = 7;

/// The value of a key that has none. Writing it deletes the key.
pub(super) const NO_VALUE: u64 = 0;

/// The value of each key.
pub(super) type State = [u64; KEYS];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Read {
        key: usize,
        value: u64,
    },
    Write {
        key: usize,
        value: u64,
    },
    /// Deletes a key if it still has this value, as the deletion of old records does.
    Expire {
        key: usize,
        value: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Committed,
    Aborted,
    /// It was aborted with a conflict on this key.
    Conflict(usize),
    /// It may or may not have been committed.
    Unknown,
}

/// One transaction, or another call that reads or writes atomically.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) steps: Vec<Step>,
    pub(super) fate: Fate,
    /// Times on a clock that all calls share.
    pub(super) started: u64,
    pub(super) returned: u64,
}

/// Concurrent calls, and the state before and after all of them.
#[derive(Debug)]
pub(super) struct History {
    pub(super) before: State,
    pub(super) calls: Vec<Call>,
    pub(super) after: State,
    /// Whether a call must also come after those that had returned when it started.
    pub(super) is_strict: bool,
}

impl Call {
    /// The state after it, unless it has read something else than `state` has.
    fn apply(&self, mut state: State) -> Option<State> {
        for step in &self.steps {
            match *step {
                Step::Read { key, value } if state[key] != value => return None,
                Step::Write { key, value } => state[key] = value,
                Step::Expire { key, value } if state[key] == value => state[key] = NO_VALUE,
                Step::Read { .. } | Step::Expire { .. } => {}
            }
        }
        Some(state)
    }

    fn changes(&self, changed: usize) -> bool {
        let is_change = |step: &Step| matches!(step, Step::Write { key, .. } | Step::Expire { key, .. } if *key == changed);
        self.steps.iter().any(is_change)
    }
}

impl History {
    pub(super) fn is_serializable(&self) -> bool {
        assert!(self.calls.len() <= 64, "a set of calls is one word");
        self.can_finish(0, self.before, &mut BTreeSet::new())
    }

    /// A call that had a conflict on a key which no other call can have changed while it ran.
    pub(super) fn false_conflict(&self) -> Option<&Call> {
        self.calls.iter().find(|call| {
            let Fate::Conflict(key) = call.fate else { return false };
            let is_cause = |other: &Call| match other.fate {
                Fate::Conflict(_) => false,
                // Without strict order, any write of the key may cause a conflict, even an aborted or earlier one.
                _ if !self.is_strict => other.changes(key),
                Fate::Aborted => false,
                Fate::Unknown => other.changes(key),
                Fate::Committed => {
                    other.changes(key) && other.started < call.returned && call.started < other.returned
                }
            };
            !self.calls.iter().any(is_cause)
        })
    }

    /// Whether the remaining calls have an order that leads from `state` to `self.after`. That order must have every
    /// committed call, and may have those whose fate is unknown.
    ///
    /// `placed` has a bit for each call that is in the order already. `tried` keeps the search from repeating itself.
    fn can_finish(&self, placed: u64, state: State, tried: &mut BTreeSet<(u64, State)>) -> bool {
        if !tried.insert((placed, state)) {
            return false;
        }

        let remaining = || self.calls.iter().enumerate().filter(move |(index, _)| placed & (1 << index) == 0);
        let remaining_commits = remaining().filter(|(_, call)| call.fate == Fate::Committed);
        let first_return = remaining_commits.map(|(_, call)| call.returned).min();
        let are_all_commits_placed = first_return.is_none();
        if are_all_commits_placed && state == self.after {
            return true;
        }

        // Try each call as the next one. In strict order, it waits for every commit that returned before it started.
        remaining().any(|(index, call)| {
            let may_have_committed = matches!(call.fate, Fate::Committed | Fate::Unknown);
            let must_wait = self.is_strict && first_return.is_some_and(|returned| returned < call.started);
            may_have_committed
                && !must_wait
                && call.apply(state).is_some_and(|next| self.can_finish(placed | (1 << index), next, tried))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Fate::{Aborted, Committed, Conflict, Unknown};
    use super::*;

    const fn r(key: usize, value: u64) -> Step {
        Step::Read { key, value }
    }

    const fn w(key: usize, value: u64) -> Step {
        Step::Write { key, value }
    }

    /// Concurrent calls on the keys 0 and 1, which start without a value, and end with `x` and `y`.
    fn history(calls: &[(&[Step], Fate)], [x, y]: [u64; 2]) -> History {
        let call = |(steps, fate): &(&[Step], Fate)| Call {
            steps: steps.to_vec(),
            fate: *fate,
            started: 0,
            returned: 1,
        };
        History {
            before: [0; KEYS],
            calls: calls.iter().map(call).collect(),
            after: [x, y, 0, 0, 0, 0, 0],
            is_strict: true,
        }
    }

    #[test]
    fn each_anomaly_has_no_serial_order() {
        let both = |one, other, after| history(&[(one, Committed), (other, Committed)], after);
        for (anomaly, history) in [
            ("dirty write", both(&[w(0, 1), w(1, 1)], &[w(0, 2), w(1, 2)], [1, 2])),
            ("aborted read", history(&[(&[w(0, 1)], Aborted), (&[r(0, 1)], Committed)], [0, 0])),
            ("intermediate read", both(&[w(0, 1), w(0, 2)], &[r(0, 1)], [2, 0])),
            ("circular information flow", both(&[w(0, 1), r(1, 2)], &[w(1, 2), r(0, 1)], [1, 2])),
            ("lost update", both(&[r(0, 0), w(0, 1)], &[r(0, 0), w(0, 2)], [2, 0])),
            ("read skew", both(&[w(0, 1), w(1, 1)], &[r(0, 0), r(1, 1)], [1, 1])),
            ("write skew", both(&[r(1, 0), w(0, 1)], &[r(0, 0), w(1, 2)], [1, 2])),
            ("lost commit", history(&[(&[w(0, 1)], Committed)], [0, 0])),
            ("half a commit", history(&[(&[w(0, 1), w(1, 1)], Unknown)], [1, 0])),
            ("read of a lost commit", history(&[(&[w(0, 1)], Unknown), (&[r(0, 1)], Committed)], [0, 0])),
        ] {
            assert!(!history.is_serializable(), "{anomaly}");
        }
    }

    #[test]
    fn calls_may_take_effect_in_any_order_that_their_times_allow() {
        let mut stale =
            history(&[(&[w(0, 1)], Committed), (&[r(0, 0)], Committed), (&[w(1, 2)], Unknown)], [1, 0]);
        assert!(stale.is_serializable());

        // Now the read starts after the write has returned, and still misses it.
        stale.calls[1].started = 2;
        stale.calls[1].returned = 3;
        assert!(!stale.is_serializable());

        stale.is_strict = false;
        assert!(stale.is_serializable());
    }

    #[test]
    fn a_conflict_is_false_unless_a_concurrent_call_has_changed_its_key() {
        let is_false = |step, fate| {
            history(&[(&[r(0, 0), w(0, 1)], Conflict(0)), (&[step], fate)], [0, 0]).false_conflict().is_some()
        };
        assert!(!is_false(w(0, 2), Committed));
        assert!(is_false(w(1, 2), Committed));
        assert!(is_false(w(0, 2), Aborted));
    }
}
