//! The rule that decides when a checkpoint is worth writing.
//!
//! A checkpoint costs writes now, and saves the next load some reads of the log. It is written once the saving is at
//! least the cost.
//!
//! The same rule decides when the cleaner's estimate is saved. There are two exceptions:
//!
//! - A close ignores the cost, because the next start is certain to benefit. The checkpoint need only save a minimum of
//!   reading.
//! - The id offsets have a schedule of their own.

use super::job::{Due, Occasion};

/// What a new checkpoint would save and cost, both in bytes of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Payoff {
    /// The bytes that the next load would no longer read.
    pub(crate) saved_bytes: u64,
    /// The bytes that the checkpoint must save to pay for its writes.
    pub(crate) cost_bytes: u64,
    pub(crate) discount: Option<Discount>,
}

/// A lower cost that applies after some time, so that a log with little traffic also gets a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Discount {
    pub(crate) cost_bytes: u64,
    /// [`Due::Now`] if the discount applies already.
    pub(crate) from: Due,
}

impl Payoff {
    /// When to write the checkpoint, or `None` if the log must grow first.
    ///
    /// A checkpoint that saves less than `bytes_min` is written only if the user asks. A close ignores the cost,
    /// because that cost is paid only once and the next startup is certain to benefit.
    pub(crate) fn due(self, occasion: Occasion, bytes_min: u64) -> Option<Due> {
        if self.saved_bytes == 0 {
            return None;
        }
        if occasion == Occasion::Requested {
            return Some(Due::Now);
        }
        if self.saved_bytes < bytes_min {
            return None;
        }
        if occasion == Occasion::Closing || self.saved_bytes >= self.cost_bytes {
            return Some(Due::Now);
        }
        let discount = self.discount?;
        (self.saved_bytes >= discount.cost_bytes).then_some(discount.from)
    }

    pub(crate) fn is_due(self, occasion: Occasion, bytes_min: u64) -> bool {
        self.due(occasion, bytes_min) == Some(Due::Now)
    }
}
