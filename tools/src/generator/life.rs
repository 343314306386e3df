//! The sequence of records that a coordinator writes for one transaction (Kafka's `TransactionMetadata`; KIP-98 and
//! KIP-890).
//!
//! | step | older clients | clients of KIP-890 |
//! |---|---|---|
//! | InitProducerId | Empty, epoch + 1 | Empty, epoch + 1 |
//! | partitions added, two or three times | Ongoing, more partitions each time | as for older clients |
//! | EndTxn | PrepareCommit or PrepareAbort | as for older clients, with epoch + 1 |
//! | all markers written | CompleteCommit or CompleteAbort, no partitions | as for older clients |
//!
//! An id that reaches epoch 32766 continues with a new producer id and epoch 0. For an older client, that happens at
//! its next InitProducerId. For a newer client, the Prepare record announces the new producer id, and the Complete
//! record starts to use it.

use redrive::transaction_log::{TransactionState, ValueVersion};

use super::batch::StateImage;
use super::topics::TopicSets;

/// From this epoch on a producer id is used up.
const EPOCH_EXHAUSTED: i16 = i16::MAX - 1;
const NO_PRODUCER_ID: i64 = -1;
/// The epoch of an id before its first InitProducerId.
const NO_EPOCH: i16 = -1;
/// The start time of an id that has no transaction.
const NO_START_MS: i64 = -1;

/// The state that an id keeps over its whole life, from one transaction to the next.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdLife {
    /// The number from which the id's text is computed.
    pub(super) number: u32,
    /// The number of completed transactions.
    pub(super) completed: u32,
    producer_id: i64,
    last_update_ms: i64,
    epoch: i16,
    client_version: i16,
}

impl IdLife {
    pub(super) fn new(number: u32, producer_id: i64) -> Self {
        Self { number, completed: 0, producer_id, last_update_ms: 0, epoch: NO_EPOCH, client_version: 0 }
    }

    /// Whether the id has a producer epoch yet.
    pub(super) fn is_initialized(&self) -> bool {
        self.epoch != NO_EPOCH
    }
}

/// The state in which an id is left at the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Complete,
    Tombstone,
    Ongoing,
    PrepareCommit,
    PrepareAbort,
    Empty,
}

impl End {
    /// Whether the id's last transaction stays open. That happens only at the end of a log.
    pub(super) fn is_open(self) -> bool {
        matches!(self, Self::Ongoing | Self::PrepareCommit | Self::PrepareAbort)
    }
}

/// The next record of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransactionStep {
    /// InitProducerId before a transaction.
    Init,
    /// The nth addition of partitions, counted from 1.
    Add(usize),
    Prepare,
    Complete,
    /// InitProducerId after the id's last transaction.
    InitAgain,
}

/// What follows the record that a transaction has just written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepResult {
    /// The transaction has more records.
    Continues,
    /// The transaction is complete, and the id has further transactions.
    Done,
    /// The record was the id's last, and leaves the id in this state.
    Ended(TransactionState),
    /// Only the id's tombstone follows.
    Expires,
}

/// One transaction in flight.
#[derive(Clone, Debug)]
pub(super) struct Transaction {
    /// The record key of the id.
    pub(super) key: Vec<u8>,
    /// The index of the id's [`IdLife`] in the caller's list.
    pub(super) life_index: usize,
    step: TransactionStep,
    /// How many times the transaction adds partitions, at least 1.
    adds: usize,
    /// The index of the transaction's partitions in `TopicSets`.
    topic_set: usize,
    commits: bool,
    /// Whether the client uses the protocol of KIP-890.
    is_newer_client: bool,
    /// How the id ends, if this is its last transaction.
    end: Option<End>,
    start_ms: i64,
    /// The producer id that the Prepare record has announced, because the epoch is exhausted.
    next_producer_id: i64,
}

/// The random choices for a transaction. All but `restarts` become the fields of `Transaction` with the same names.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choices {
    /// Whether the client restarts before the transaction.
    pub(super) restarts: bool,
    pub(super) adds: usize,
    pub(super) topic_set: usize,
    pub(super) commits: bool,
    pub(super) is_newer_client: bool,
    pub(super) end: Option<End>,
}

/// The circumstances in which a record is written.
#[derive(Debug)]
pub(super) struct Moment<'a> {
    pub(super) version: ValueVersion,
    pub(super) timeout_ms: i32,
    /// The time of the state change, as Unix time in ms.
    pub(super) now_ms: i64,
    pub(super) topics: &'a TopicSets,
}

impl Transaction {
    /// Begins a transaction of the id whose state is `life`. `key` is the id's record key, and `life_index` is the
    /// position of `life` in the caller's list.
    pub(super) fn begin(key: Vec<u8>, life_index: usize, life: &IdLife, choices: Choices) -> Self {
        let commits = match choices.end {
            Some(End::PrepareCommit) => true,
            Some(End::PrepareAbort) => false,
            _ => choices.commits,
        };
        Self {
            key,
            life_index,
            step: if choices.restarts || !life.is_initialized() {
                TransactionStep::Init
            } else {
                TransactionStep::Add(1)
            },
            adds: choices.adds,
            topic_set: choices.topic_set,
            commits,
            is_newer_client: choices.is_newer_client,
            end: choices.end,
            start_ms: NO_START_MS,
            next_producer_id: NO_PRODUCER_ID,
        }
    }

    /// Returns the next record, and what follows it. `allocate` returns an unused producer id.
    pub(super) fn advance<'a>(
        &mut self,
        life: &mut IdLife,
        moment: &Moment<'a>,
        allocate: impl FnOnce() -> i64,
    ) -> (StateImage<'a>, StepResult) {
        // The record names the producer id from before this change, which differs only when the epoch is exhausted.
        let previous_producer_id = life.producer_id;
        let last_update_ms = moment.now_ms.max(life.last_update_ms);
        life.last_update_ms = last_update_ms;

        // Ongoing lists the partitions that were added so far, and Prepare lists all of them.
        let adds = if let TransactionStep::Add(nth) = self.step { nth } else { self.adds };
        let (state, result) = match self.step {
            TransactionStep::Init | TransactionStep::InitAgain => self.init(life, allocate),
            TransactionStep::Add(nth) => self.add_partitions(life, nth),
            TransactionStep::Prepare => self.prepare(life, allocate),
            TransactionStep::Complete => self.complete(life),
        };

        let has_tags = moment.version == ValueVersion::V1;
        let image = StateImage {
            version: moment.version,
            producer_id: life.producer_id,
            producer_epoch: life.epoch,
            timeout_ms: moment.timeout_ms,
            state,
            partitions: moment.topics.field(state, self.topic_set, adds, moment.version),
            last_update_ms,
            start_ms: self.start_ms,
            previous_producer_id: if has_tags { previous_producer_id } else { NO_PRODUCER_ID },
            next_producer_id: if has_tags { self.next_producer_id } else { NO_PRODUCER_ID },
            client_version: if has_tags { life.client_version } else { 0 },
        };
        (image, result)
    }

    fn init(&mut self, life: &mut IdLife, allocate: impl FnOnce() -> i64) -> (TransactionState, StepResult) {
        let is_last = self.step == TransactionStep::InitAgain;
        if life.epoch >= EPOCH_EXHAUSTED {
            life.producer_id = allocate();
            life.epoch = 0;
        } else {
            life.epoch += 1;
        }
        self.start_ms = NO_START_MS;
        self.step = TransactionStep::Add(1);

        let empty = TransactionState::Empty;
        (empty, if is_last { StepResult::Ended(empty) } else { StepResult::Continues })
    }

    fn add_partitions(&mut self, life: &mut IdLife, nth: usize) -> (TransactionState, StepResult) {
        if nth == 1 {
            self.start_ms = life.last_update_ms;
        }
        life.client_version = self.client_version();
        self.step = if nth < self.adds { TransactionStep::Add(nth + 1) } else { TransactionStep::Prepare };

        let is_last = self.end == Some(End::Ongoing) && nth == self.adds;
        let ongoing = TransactionState::Ongoing;
        (ongoing, if is_last { StepResult::Ended(ongoing) } else { StepResult::Continues })
    }

    fn prepare(
        &mut self,
        life: &mut IdLife,
        allocate: impl FnOnce() -> i64,
    ) -> (TransactionState, StepResult) {
        life.client_version = self.client_version();
        if self.is_newer_client {
            if life.epoch >= EPOCH_EXHAUSTED {
                self.next_producer_id = allocate();
            }
            // The epoch is at most 32766 here, because `complete` replaces an exhausted producer id.
            life.epoch = life.epoch.saturating_add(1);
        }
        self.step = TransactionStep::Complete;

        let prepare =
            if self.commits { TransactionState::PrepareCommit } else { TransactionState::PrepareAbort };
        let is_last = matches!(self.end, Some(End::PrepareCommit | End::PrepareAbort));
        (prepare, if is_last { StepResult::Ended(prepare) } else { StepResult::Continues })
    }

    fn complete(&mut self, life: &mut IdLife) -> (TransactionState, StepResult) {
        if self.next_producer_id != NO_PRODUCER_ID {
            life.producer_id = self.next_producer_id;
            life.epoch = 0;
            self.next_producer_id = NO_PRODUCER_ID;
        }
        life.completed += 1;

        let complete =
            if self.commits { TransactionState::CompleteCommit } else { TransactionState::CompleteAbort };
        let result = match self.end {
            None => StepResult::Done,
            Some(End::Tombstone) => StepResult::Expires,
            Some(End::Empty) => {
                self.step = TransactionStep::InitAgain;
                StepResult::Continues
            }
            Some(_) => StepResult::Ended(complete),
        };
        (complete, result)
    }

    /// The transaction version of the client.
    fn client_version(&self) -> i16 {
        if self.is_newer_client { 2 } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::super::spec::Scenario;
    use super::*;

    /// State, producer id, epoch, previous, next and client version of each record of one transaction.
    fn records(life: &mut IdLife, choices: Choices) -> Vec<(i8, i64, i16, i64, i64, i16)> {
        let topics = TopicSets::new(Scenario::UpdateHeavy, 1);
        let mut transaction = Transaction::begin(Vec::new(), 0, life, choices);
        let mut records = Vec::new();
        loop {
            let moment =
                Moment { version: ValueVersion::V1, timeout_ms: 60_000, now_ms: 1000, topics: &topics };
            let (image, progress) = transaction.advance(life, &moment, || 9000);
            assert!(image.start_ms == -1 || image.start_ms == 1000);
            records.push((
                image.state.code(),
                image.producer_id,
                image.producer_epoch,
                image.previous_producer_id,
                image.next_producer_id,
                image.client_version,
            ));
            if progress != StepResult::Continues {
                return records;
            }
        }
    }

    const NEWER: Choices =
        Choices { restarts: false, adds: 2, topic_set: 0, commits: true, is_newer_client: true, end: None };

    #[test]
    fn newer_clients_get_a_new_epoch_with_every_transaction() {
        let mut life = IdLife::new(3, 7);
        assert_eq!(
            records(&mut life, NEWER),
            [
                (0, 7, 0, 7, -1, 0),
                (1, 7, 0, 7, -1, 2),
                (1, 7, 0, 7, -1, 2),
                (2, 7, 1, 7, -1, 2),
                (4, 7, 1, 7, -1, 2)
            ]
        );
        assert_eq!(
            records(&mut life, Choices { adds: 1, commits: false, ..NEWER }),
            [(1, 7, 1, 7, -1, 2), (3, 7, 2, 7, -1, 2), (5, 7, 2, 7, -1, 2)]
        );
        assert_eq!(life.completed, 2);
    }

    #[test]
    fn older_clients_get_a_new_epoch_only_when_they_restart() {
        let mut life = IdLife::new(3, 7);
        let older = Choices { is_newer_client: false, adds: 1, ..NEWER };
        assert_eq!(
            records(&mut life, older),
            [(0, 7, 0, 7, -1, 0), (1, 7, 0, 7, -1, 0), (2, 7, 0, 7, -1, 0), (4, 7, 0, 7, -1, 0)]
        );
        assert_eq!(records(&mut life, Choices { restarts: true, ..older })[0], (0, 7, 1, 7, -1, 0));
    }

    #[test]
    fn an_exhausted_epoch_gives_a_new_producer_id() {
        let mut life = IdLife { epoch: 32_766, client_version: 2, ..IdLife::new(3, 7) };
        assert_eq!(
            records(&mut life, Choices { adds: 1, ..NEWER }),
            [(1, 7, 32_766, 7, -1, 2), (2, 7, 32_767, 7, 9000, 2), (4, 9000, 0, 7, -1, 2)]
        );
        let mut life = IdLife { epoch: 32_766, client_version: 2, ..IdLife::new(3, 7) };
        let again = records(&mut life, Choices { restarts: true, adds: 1, ..NEWER });
        assert_eq!(again[..2], [(0, 9000, 0, 7, -1, 2), (1, 9000, 0, 9000, -1, 2)]);
    }

    #[test]
    fn each_end_leaves_its_state() {
        for (end, states) in [
            (End::Complete, &[0, 1, 2, 4][..]),
            (End::Tombstone, &[0, 1, 2, 4]),
            (End::Ongoing, &[0, 1]),
            (End::PrepareCommit, &[0, 1, 2]),
            (End::PrepareAbort, &[0, 1, 3]),
            (End::Empty, &[0, 1, 2, 4, 0]),
        ] {
            let mut life = IdLife::new(3, 7);
            let written = records(&mut life, Choices { adds: 1, end: Some(end), ..NEWER });
            assert_eq!(written.iter().map(|record| record.0).collect::<Vec<_>>(), states, "{end:?}");
        }
    }
}
