//! A further fault after a schedule's failed write or sync. It strikes one of the calls with which the owner records that
//! failure, reopens its logs or closes them.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;

use super::session::Session;
use crate::faults::{Call, FaultKind};
use crate::scheduler::lock;

#[derive(Clone, Copy, Debug)]
pub(super) struct SecondFault {
    /// The number of storage calls, of any thread, between the first fault and this one.
    pub(super) after: usize,
    pub(super) error: FaultKind,
    /// Whether all calls of that kind go on failing until a step ends, so that an immediate retry fails too.
    pub(super) is_burst: bool,
}

impl SecondFault {
    /// A schedule with this fault lists the calls that another can strike.
    pub(super) const NEVER: Self = Self { after: usize::MAX, error: FaultKind::Io, is_burst: false };

    pub(super) fn error_name(&self) -> String {
        format!("{:?}{}", self.error, if self.is_burst { "-burst" } else { "" })
    }
}

impl fmt::Display for SecondFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.after, self.error_name())
    }
}

/// Counts the storage calls after the first fault, and fails the chosen one.
pub(super) struct SecondFaultInjector {
    fault: Option<SecondFault>,
    state: Mutex<Injection>,
}

#[derive(Default)]
struct Injection {
    is_counting: bool,
    calls: Vec<Call>,
    /// The calls that a burst fails, and the number of steps that had ended at its start.
    burst: Option<(Call, usize)>,
}

impl SecondFaultInjector {
    pub(super) fn new(fault: Option<SecondFault>) -> Self {
        Self { fault, state: Mutex::default() }
    }

    pub(super) fn has_fault(&self) -> bool {
        self.fault.is_some()
    }

    /// Only counted calls can fail.
    pub(super) fn set_counting(&self, is_counting: bool) {
        lock(&self.state).is_counting = is_counting;
    }

    pub(super) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut lock(&self.state).calls)
    }

    pub(super) fn before_call(&self, session: &Session, call: Call) {
        let mut state = lock(&self.state);
        let Some(fault) = self.fault.filter(|_| state.is_counting) else { return };
        let is_chosen = state.calls.len() == fault.after;
        state.calls.push(call);

        let this_burst = Some((call, session.steps_ended.load(Relaxed)));
        if is_chosen && fault.is_burst {
            state.burst = this_burst;
        }
        if is_chosen || state.burst == this_burst {
            session.fail_next(fault.error, call);
        }
    }
}
