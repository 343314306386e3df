//! Which open transactions hang, which are late, and of which that cannot be said.

use std::borrow::Cow;
use std::fmt;

use redrive::producer_state::OngoingTransaction;
use redrive::transaction_log::{TransactionMetadata, TransactionState, decode_utf8};
use redrive::types::TopicPartition;

use super::coordinators::Known;
use super::evidence::Evidence;
use super::survey::Replica;
use crate::output::row::ranges;
use crate::output::text::{cut, utc};

/// The time-out of a transaction that is committed in two phases, and may stay open for as long as it likes.
const TWO_PHASE_TIMEOUT_MS: i32 = i32::MAX;
/// Longest id in a sentence, in characters.
const ID_CHARS_MAX: usize = 100;

/// What is wrong with an open transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// No coordinator is going to end it.
    Hanging,
    /// A coordinator should have ended it by now.
    Late,
    /// It may hang; what would tell is not there.
    Undecided,
}

impl Kind {
    /// A word that stays.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Hanging => "hanging-transaction",
            Self::Late => "late-transaction",
            Self::Undecided => "undecided-transaction",
        }
    }
}

/// An open transaction with something to be said of it.
#[derive(Debug)]
pub(crate) struct Finding<'a> {
    pub(crate) kind: Kind,
    pub(crate) replica: &'a Replica,
    pub(crate) transaction: OngoingTransaction,
    /// What is known of its producer id.
    pub(crate) known: Option<&'a Known>,
    /// Why it is found, as a sentence without its end.
    pub(crate) reason: String,
    /// Time since its last record, ms.
    pub(crate) idle_ms: Option<i64>,
}

/// One sentence with everything that matters.
impl fmt::Display for Finding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OngoingTransaction { producer_id, producer_epoch, first_offset, .. } = self.transaction;
        let partition = &self.replica.partition.topic_partition;
        let what = match self.kind {
            Kind::Hanging => "hangs",
            Kind::Late => "is late",
            Kind::Undecided => "may hang",
        };
        write!(
            f,
            "{partition}: the transaction of producer {producer_id} epoch {producer_epoch} that is open since offset \
             {first_offset} {what}: {}",
            self.reason
        )
    }
}

/// Who is going to end an open transaction.
#[derive(Clone, Debug)]
pub(crate) enum Outlook<'a> {
    /// The coordinator of this id.
    Coordinated(&'a Known),
    /// Nobody, for this reason; with what is known of its producer id.
    Nobody(Option<&'a Known>, String),
    /// What would tell is not there, for this reason.
    Undecided(Option<&'a Known>, String),
}

/// What transactions are judged by.
#[derive(Debug)]
pub(crate) struct Judge<'a> {
    evidence: &'a Evidence,
    now_ms: i64,
    max_timeout_ms: i64,
    missing: Vec<i32>,
}

impl<'a> Judge<'a> {
    pub(crate) fn new(evidence: &'a Evidence, now_ms: i64, max_timeout_ms: i64) -> Self {
        Self { evidence, now_ms, max_timeout_ms, missing: evidence.coordinators.missing() }
    }

    /// What there is to say of the transactions of a partition, by rising first offset.
    pub(crate) fn all(&self, replica: &'a Replica) -> Vec<Finding<'a>> {
        replica.open.iter().filter_map(|transaction| self.judge(replica, *transaction)).collect()
    }

    /// What there is to say of a transaction; `None` if all is well with it.
    fn judge(&self, replica: &'a Replica, transaction: OngoingTransaction) -> Option<Finding<'a>> {
        let is_late = transaction.is_late(self.now_ms, self.max_timeout_ms);
        let (kind, known, reason) =
            match self.outlook(&replica.partition.topic_partition, &transaction, replica.damage.is_some()) {
                Outlook::Coordinated(known) => {
                    let TransactionMetadata { transaction_timeout_ms, .. } = known.metadata;
                    if !is_late || transaction_timeout_ms == TWO_PHASE_TIMEOUT_MS {
                        return None;
                    }
                    (Kind::Late, Some(known), format!("{}, and no marker has come", state_of(known)))
                }
                Outlook::Nobody(known, reason) => (Kind::Hanging, known, reason),
                // Whoever coordinates it, it is open for longer than any time-out allows.
                Outlook::Undecided(known, reason) if is_late => (Kind::Late, known, reason),
                Outlook::Undecided(known, reason) => (Kind::Undecided, known, reason),
            };
        let last = transaction.last_timestamp;
        let idle_ms = (last >= 0).then(|| self.now_ms.saturating_sub(last).max(0));
        Some(Finding { kind, replica, transaction, known, reason, idle_ms })
    }

    /// Who is going to end a transaction that is open in a partition. Where the log is damaged its marker may be there.
    pub(crate) fn outlook(
        &self,
        partition: &TopicPartition,
        transaction: &OngoingTransaction,
        is_damaged: bool,
    ) -> Outlook<'a> {
        let coordinators = &self.evidence.coordinators;
        if let Some(known) = coordinators.explaining(transaction.producer_id, partition) {
            return Outlook::Coordinated(known);
        }
        let known = coordinators.of_producer(transaction.producer_id);
        match self.doubt(known, transaction, is_damaged) {
            Some(doubt) => Outlook::Undecided(known, doubt),
            None => Outlook::Nobody(known, self.reason(known, transaction, partition)),
        }
    }

    /// Why a coordinator that is not known, or not any further, may still be going to end it.
    fn doubt(
        &self,
        known: Option<&Known>,
        transaction: &OngoingTransaction,
        is_damaged: bool,
    ) -> Option<String> {
        if is_damaged {
            return Some("its marker may lie behind the place from which the log cannot be read".to_owned());
        }
        if self.evidence.coordinators.is_empty() {
            return Some("no partition of __transaction_state is there to tell".to_owned());
        }
        if known.is_none() && !self.missing.is_empty() {
            let missing = ranges(&self.missing.iter().copied().collect());
            return Some(format!(
                "its transactional id may lie in a partition of __transaction_state that is not there or was refused: \
                 {missing}"
            ));
        }
        let until_ms = self.evidence.known_until_ms?;
        let is_newer = transaction.last_timestamp > until_ms
            || known.is_some_and(|known| {
                let TransactionMetadata { producer_id, producer_epoch, .. } = known.metadata;
                producer_id == transaction.producer_id && producer_epoch < transaction.producer_epoch
            });
        is_newer.then(|| format!("it is newer than the transaction log, which ends at {} UTC", utc(until_ms)))
    }

    fn reason(
        &self,
        known: Option<&Known>,
        transaction: &OngoingTransaction,
        partition: &TopicPartition,
    ) -> String {
        let Some(known) = known else { return "no transactional id has its producer id".to_owned() };
        let state = state_of(known);
        if known.metadata.producer_id != transaction.producer_id {
            return format!("{state}, with another producer id since");
        }
        match known.metadata.state {
            TransactionState::Empty | TransactionState::CompleteCommit | TransactionState::CompleteAbort => {
                state
            }
            _ => format!("{state}, but not in {partition}"),
        }
    }
}

/// The id, its state, and since when.
pub(crate) fn state_of(known: &Known) -> String {
    let id: Cow<'_, str> = decode_utf8(&known.id);
    let TransactionMetadata { state, last_update_timestamp_ms, .. } = &known.metadata;
    format!(
        "transactional id {} is {state} since {} UTC",
        cut(&id, ID_CHARS_MAX),
        utc(*last_update_timestamp_ms)
    )
}
