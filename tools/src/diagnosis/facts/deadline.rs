//! The time at which a coordinator ends a transaction, from that transaction's own timeout.

use std::time::Duration;

use redrive::producer_state::LATE_TRANSACTION_BUFFER_MS;
use redrive::transaction_log::{TransactionMetadata, TransactionState};

use crate::output::text::{age, duration, utc};

/// The timeout of a two-phase commit, which may stay open indefinitely (KIP-939).
const TWO_PHASE_TIMEOUT_MS: i32 = i32::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    /// The Unix time in ms at which the transaction began.
    pub(crate) start_ms: i64,
    /// The producer's `transaction.timeout.ms`.
    pub(crate) timeout_ms: i32,
    /// Whether the outcome is decided, so that only the markers are missing.
    pub(crate) is_decided: bool,
}

impl Deadline {
    pub(crate) fn of(metadata: &TransactionMetadata) -> Self {
        let has_start = metadata.start_timestamp_ms >= 0;
        Self {
            start_ms: if has_start { metadata.start_timestamp_ms } else { metadata.last_update_timestamp_ms },
            timeout_ms: metadata.transaction_timeout_ms,
            is_decided: metadata.state != TransactionState::Ongoing,
        }
    }

    /// The Unix time in ms after which the coordinator aborts the transaction. A two-phase commit has none.
    pub(crate) fn at_ms(self) -> Option<i64> {
        (self.timeout_ms != TWO_PHASE_TIMEOUT_MS)
            .then(|| self.start_ms.saturating_add(self.timeout_ms.into()))
    }

    /// Whether a working coordinator would have ended the transaction by `now_ms`.
    ///
    /// Once the outcome is decided, the coordinator should write the markers without waiting for the timeout. So the
    /// timeout of a decided transaction counts as at most `decided_ms_max`.
    pub(crate) fn is_missed(self, now_ms: i64, decided_ms_max: i64) -> bool {
        let Some(mut at_ms) = self.at_ms() else { return false };
        if self.is_decided {
            at_ms = at_ms.min(self.start_ms.saturating_add(decided_ms_max));
        }
        now_ms > at_ms.saturating_add(LATE_TRANSACTION_BUFFER_MS)
    }

    /// A clause about an Ongoing transaction, such as "its timeout of 1 d ends at 2026-12-02 08:30:00.000 UTC, in
    /// 21 h".
    pub(crate) fn describe(self, now_ms: i64) -> String {
        let Some(at_ms) = self.at_ms() else {
            return "it is a two-phase commit, which never times out".to_owned();
        };
        let timeout = duration(Duration::from_millis(self.timeout_ms.try_into().unwrap_or(0)));
        // This is the time from now until the deadline, or `None` if the deadline has passed.
        match age(now_ms, at_ms) {
            Some(left) => {
                format!("its timeout of {timeout} ends at {} UTC, in {}", utc(at_ms), duration(left))
            }
            None => format!("its timeout of {timeout} ended at {} UTC", utc(at_ms)),
        }
    }
}
