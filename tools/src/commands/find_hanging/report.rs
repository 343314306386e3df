//! The result of `find-hanging`, and the wording that it shares with `verify` and `abort`.

use redrive::inspect::{Diagnosis, Doubt, IdState, OpenTransactions, Verdict};
use redrive::log_dir::LogDir;
use redrive::transaction_log::TransactionState::{CompleteAbort, CompleteCommit, Empty};
use redrive::transaction_log::decode_utf8;

use crate::output::row::ranges;
use crate::output::text::{cut, utc};

#[derive(Debug)]
pub(super) struct Report<'a> {
    pub(super) dirs: &'a [LogDir],
    pub(super) open: OpenTransactions,
    pub(super) now_ms: i64,
    pub(super) max_timeout_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Hanging,
    Late,
    Undecided,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Hanging => "hanging",
            Self::Late => "late",
            Self::Undecided => "undecided",
        }
    }
}

impl Report<'_> {
    pub(super) fn findings(&self) -> impl Iterator<Item = (Kind, &Diagnosis)> {
        self.open.transactions.iter().filter_map(|open| match open.verdict {
            Verdict::Hanging => Some((Kind::Hanging, open)),
            _ if open.is_late(self.now_ms, self.max_timeout_ms) => Some((Kind::Late, open)),
            Verdict::Undecided(_) => Some((Kind::Undecided, open)),
            Verdict::Coordinated => None,
        })
    }

    pub(super) fn count(&self, kind: Kind) -> usize {
        self.findings().filter(|finding| finding.0 == kind).count()
    }

    /// Number of partitions that could not be read in full.
    pub(super) fn incomplete(&self) -> usize {
        self.open.refused.len() + self.open.damage.len()
    }

    /// Time since the transaction's last record, if that has a timestamp.
    pub(super) fn idle_ms(&self, open: &Diagnosis) -> Option<u64> {
        let last = open.transaction.last_timestamp;
        (last >= 0).then(|| self.now_ms.saturating_sub(last).try_into().unwrap_or(0))
    }
}

/// Explains a verdict.
pub(crate) fn reason(open: &Diagnosis) -> String {
    match (&open.verdict, open.owner.as_deref()) {
        (Verdict::Undecided(doubt), _) => match doubt {
            Doubt::IncompleteLog => "its marker may be in a corrupt or missing part of the log".to_owned(),
            Doubt::NoTransactionLog => {
                "the inputs have no readable partition of __transaction_state".to_owned()
            }
            Doubt::MissingPartitions(numbers) => format!(
                "its transactional id may be in a partition of __transaction_state that is missing or was refused: {}",
                ranges(&numbers.iter().copied().collect())
            ),
            Doubt::NewerThanLog(until) => {
                format!("it is newer than the transaction log, which ends at {} UTC", utc(*until))
            }
        },
        (_, None) => "no transactional id has its producer id".to_owned(),
        (Verdict::Coordinated, Some(owner)) => format!("{}, and no marker has been written", state_of(owner)),
        (_, Some(owner)) if owner.metadata.producer_id != open.transaction.producer_id => {
            format!("{}, with a new producer id", state_of(owner))
        }
        (_, Some(owner)) if matches!(owner.metadata.state, Empty | CompleteCommit | CompleteAbort) => {
            state_of(owner)
        }
        (_, Some(owner)) => format!("{}, but not in {}", state_of(owner), open.partition.topic_partition),
    }
}

pub(crate) fn state_of(IdState { id, metadata, .. }: &IdState) -> String {
    format!(
        "transactional id {} is {} since {} UTC",
        shown_id(id),
        metadata.state,
        utc(metadata.last_update_timestamp_ms)
    )
}

pub(crate) fn shown_id(id: &[u8]) -> String {
    cut(&decode_utf8(id), 100)
}
