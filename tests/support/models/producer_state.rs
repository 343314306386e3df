//! Reference model of producer state. It keeps the full history in one unbounded list and scans it for every answer.

/// How many of a producer's last batches Kafka compares with a new one to find a duplicate.
const DUPLICATE_WINDOW: usize = 5;
/// How long after the timeout Kafka counts an open transaction as late.
const LATE_AFTER_MS: i64 = 300_000;
/// The epoch of a producer that the partition does not know.
const NO_EPOCH: i16 = -1;

/// The content of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Records of a producer.
    Data,
    /// A COMMIT or ABORT of this coordinator epoch.
    Marker {
        /// COMMIT.
        committed: bool,
        /// Coordinator epoch.
        coordinator_epoch: i32,
    },
    /// A control batch without its marker.
    EmptyControl,
}

/// The producer-related fields of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch {
    /// Producer id.
    pub producer_id: i64,
    /// Producer epoch.
    pub epoch: i16,
    /// First sequence.
    pub sequence: i32,
    /// First offset.
    pub base: i64,
    /// Last offset.
    pub last: i64,
    /// Largest timestamp.
    pub time: i64,
    /// The transactional bit.
    pub transactional: bool,
    /// The content.
    pub kind: Kind,
}

impl Batch {
    /// Last sequence: counted up one by one; −1 without sequences.
    pub fn last_sequence(&self) -> i32 {
        if self.sequence == -1 {
            return -1;
        }
        (self.base..self.last).fold(self.sequence, |sequence, _| next_sequence(sequence))
    }
}

fn next_sequence(sequence: i32) -> i32 {
    if sequence == i32::MAX { 0 } else { sequence + 1 }
}

/// The origin of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A producer.
    Client,
    /// A coordinator.
    Coordinator,
    /// The leader.
    Replication,
}

/// A producer's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Producer id.
    pub producer_id: i64,
    /// Epoch.
    pub epoch: i16,
    /// Coordinator epoch.
    pub coordinator_epoch: i32,
    /// Last timestamp.
    pub time: i64,
    /// First offset of the open transaction.
    pub open: Option<i64>,
    /// Every batch of this epoch.
    pub batches: Vec<Remembered>,
}

/// A data batch, remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remembered {
    /// First sequence.
    pub first_sequence: i32,
    /// Last sequence.
    pub last_sequence: i32,
    /// First offset.
    pub first: i64,
    /// Last offset.
    pub last: i64,
    /// Largest timestamp.
    pub time: i64,
}

/// A transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// Producer id.
    pub producer_id: i64,
    /// First offset.
    pub first: i64,
    /// Offset of its marker and whether that is an ABORT.
    pub marker: Option<(i64, bool)>,
}

/// The outcome of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is appended.
    Accepted,
    /// A duplicate of the batch with this first offset, last offset and timestamp.
    Duplicate(i64, i64, i64),
    /// Kafka's name of the error.
    Refused(&'static str),
}

/// A verification in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verification {
    /// Of which producer.
    pub producer_id: i64,
    /// When it began.
    pub began: i64,
    /// The token that the append must present. In the model, it is the index of the event that began the verification.
    pub guard: usize,
    /// The lowest sequence that has asked for verification in this epoch.
    pub lowest: i32,
    /// The highest producer epoch that has asked.
    pub epoch: i16,
    /// Whether each marker bumps the producer's epoch, as in transaction version 2.
    pub bump: bool,
}

#[derive(Clone, Debug)]
enum Event {
    /// A batch was appended.
    Batch(Batch),
    /// A snapshot replaced all producers.
    Loaded(Vec<Entry>),
    /// The expiry task ran at this time.
    Expired(i64),
    /// A producer asked for a [`Verification`].
    Verified { producer_id: i64, sequence: i32, epoch: i16, bump: bool, now: i64 },
    /// The high watermark or the log start moved to this offset.
    Replicated(i64),
}

/// A partition's history.
#[derive(Clone, Debug)]
pub struct ProducerModel {
    events: Vec<Event>,
    /// `producer.id.expiration.ms`
    expiration: i64,
    /// Whether the first batch of a transaction needs a [guard](Verification::guard).
    pub verifies: bool,
}

const FENCED: Verdict = Verdict::Refused("INVALID_PRODUCER_EPOCH");
const OUT_OF_ORDER: Verdict = Verdict::Refused("OUT_OF_ORDER_SEQUENCE_NUMBER");
const INVALID_TXN_STATE: Verdict = Verdict::Refused("INVALID_TXN_STATE");

impl ProducerModel {
    /// Creates an empty history.
    pub fn new(expiration: i64) -> Self {
        Self { events: Vec::new(), expiration, verifies: false }
    }

    /// All producers, by producer id.
    pub fn entries(&self) -> Vec<Entry> {
        let mut entries: Vec<Entry> = Vec::new();
        for event in &self.events {
            match event {
                Event::Batch(batch) => apply(&mut entries, batch),
                Event::Loaded(loaded) => entries.clone_from(loaded),
                Event::Expired(now) => {
                    entries.retain(|entry| entry.open.is_some() || now - entry.time < self.expiration);
                }
                Event::Verified { .. } | Event::Replicated(_) => {}
            }
        }
        entries.sort_by_key(|entry| entry.producer_id);
        entries
    }

    fn entry(&self, producer_id: i64) -> Entry {
        let found = self.entries().into_iter().find(|entry| entry.producer_id == producer_id);
        found.unwrap_or_else(|| unknown_producer(producer_id))
    }

    /// All transactions since the newest load, by first offset.
    pub fn transactions(&self) -> Vec<Transaction> {
        let mut transactions: Vec<Transaction> = Vec::new();
        for event in &self.events {
            match event {
                Event::Loaded(entries) => {
                    let open = |entry: &Entry| {
                        let producer_id = entry.producer_id;
                        entry.open.map(|first| Transaction { producer_id, first, marker: None })
                    };
                    transactions = entries.iter().filter_map(open).collect();
                }
                Event::Batch(batch) => {
                    let open = transactions
                        .iter_mut()
                        .find(|one| one.producer_id == batch.producer_id && one.marker.is_none());
                    match (batch.kind, open) {
                        (Kind::Marker { committed, .. }, Some(open)) => {
                            open.marker = Some((batch.base, !committed));
                        }
                        (Kind::Data, None) if batch.transactional => {
                            transactions.push(Transaction {
                                producer_id: batch.producer_id,
                                first: batch.base,
                                marker: None,
                            });
                        }
                        _ => {}
                    }
                }
                _ => {}
            }
        }
        transactions.sort_by_key(|transaction| transaction.first);
        transactions
    }

    /// The first offsets of the oldest undecided transaction, which has no marker, and of the oldest unstable one, which
    /// has no replicated marker.
    pub fn first_offsets(&self) -> (Option<i64>, Option<i64>) {
        let loaded = self.events.iter().rposition(|event| matches!(event, Event::Loaded(_)));
        // A high watermark update removes the transactions that ended below it.
        let transactions = self.transactions();
        let ended_at = |marker: i64| {
            let is_marker = |event: &Event| matches!(event, Event::Batch(batch) if batch.base == marker);
            self.events.iter().rposition(is_marker).expect("a recorded marker")
        };
        let is_replicated = |marker: i64| {
            let from = ended_at(marker).max(loaded.unwrap_or(0));
            self.events[from..].iter().any(|event| matches!(event, Event::Replicated(end) if marker < *end))
        };

        let undecided = transactions.iter().find(|one| one.marker.is_none());
        let unstable =
            transactions.iter().find(|one| one.marker.is_none_or(|(marker, _)| !is_replicated(marker)));
        (undecided.map(|one| one.first), unstable.map(|one| one.first))
    }

    /// Returns the last stable offset once the marker at this offset is appended.
    pub fn stable_at_marker(&self, marker: i64) -> i64 {
        let is_open_there =
            |one: &Transaction| one.first < marker && one.marker.is_none_or(|(other, _)| other > marker);
        self.transactions().iter().find(|one| is_open_there(one)).map_or(marker + 1, |one| one.first)
    }

    /// Whether the oldest open transaction is late.
    pub fn is_late(&self, now: i64, timeout: i64) -> bool {
        let oldest = self.transactions().into_iter().find(|one| one.marker.is_none());
        let time = oldest.map_or(-1, |one| self.entry(one.producer_id).time);
        time > 0 && now - time > timeout + LATE_AFTER_MS
    }

    /// Verifications in flight, by producer id.
    pub fn verifications(&self) -> Vec<Verification> {
        let mut entries: Vec<Verification> = Vec::new();
        for (number, event) in self.events.iter().enumerate() {
            match *event {
                Event::Verified { producer_id, sequence, epoch, bump, now } => {
                    match entries.iter_mut().find(|entry| entry.producer_id == producer_id) {
                        None => entries.push(Verification {
                            producer_id,
                            began: now,
                            guard: number,
                            lowest: sequence,
                            epoch,
                            bump,
                        }),
                        Some(entry) if epoch > entry.epoch => {
                            entry.epoch = epoch;
                            entry.lowest = sequence;
                            entry.bump &= bump;
                        }
                        Some(entry) if epoch == entry.epoch => {
                            entry.lowest = entry.lowest.min(sequence);
                            entry.bump &= bump;
                        }
                        Some(_) => {}
                    }
                }
                Event::Batch(batch) if batch.transactional && batch.kind != Kind::EmptyControl => {
                    // A batch ends its producer's verification, unless it is a marker that bumps to the epoch being
                    // verified: that verification belongs to the next transaction.
                    let is_marker = batch.kind != Kind::Data;
                    entries.retain(|entry| {
                        entry.producer_id != batch.producer_id
                            || (is_marker && entry.bump && entry.epoch == batch.epoch)
                    });
                }
                Event::Expired(now) => entries.retain(|entry| now - entry.began < self.expiration),
                _ => {}
            }
        }
        entries.sort_by_key(|entry| entry.producer_id);
        entries
    }

    fn verification(&self, producer_id: i64) -> Option<Verification> {
        self.verifications().into_iter().find(|entry| entry.producer_id == producer_id)
    }

    /// Begins a verification; the guard, or `None` where none is needed.
    pub fn verify(
        &mut self,
        producer_id: i64,
        sequence: i32,
        epoch: i16,
        bump: bool,
        now: i64,
    ) -> Result<Option<usize>, &'static str> {
        let entry = self.entry(producer_id);
        if entry.epoch > epoch {
            return Err("INVALID_PRODUCER_EPOCH");
        }
        if entry.epoch == epoch && entry.open.is_some() {
            return Ok(None);
        }

        self.events.push(Event::Verified { producer_id, sequence, epoch, bump, now });
        Ok(self.verification(producer_id).map(|entry| entry.guard))
    }

    /// Appends the batches if all are valid. Otherwise returns the verdict on the first invalid one.
    pub fn append(
        &mut self,
        batches: &[Batch],
        origin: Origin,
        guard: Option<usize>,
        transaction_version: i16,
    ) -> Verdict {
        let mut updated = self.clone();
        for batch in batches {
            let known = updated.entry(batch.producer_id);
            let verdict = match batch.kind {
                Kind::Data => self.validate_data(&known, batch, origin, guard),
                Kind::Marker { coordinator_epoch, .. } if origin != Origin::Replication => {
                    validate_marker(&known, batch.epoch, coordinator_epoch, transaction_version)
                }
                Kind::Marker { .. } | Kind::EmptyControl => Verdict::Accepted,
            };
            if verdict != Verdict::Accepted {
                return verdict;
            }
            updated.events.push(Event::Batch(*batch));
        }
        *self = updated;
        Verdict::Accepted
    }

    /// The recent batch of the same epoch and sequences, if there is one.
    fn original_of(&self, batch: &Batch) -> Option<Remembered> {
        let entry = self.entry(batch.producer_id);
        if entry.epoch != batch.epoch {
            return None;
        }

        let sequences = (batch.sequence, batch.last_sequence());
        let recent = &entry.batches[entry.batches.len().saturating_sub(DUPLICATE_WINDOW)..];
        recent.iter().find(|old| (old.first_sequence, old.last_sequence) == sequences).copied()
    }

    /// `known` is the producer's state after the earlier batches of the same append, which `self` does not have yet.
    fn validate_data(&self, known: &Entry, batch: &Batch, origin: Origin, guard: Option<usize>) -> Verdict {
        let is_client = origin == Origin::Client;
        if is_client && let Some(original) = self.original_of(batch) {
            return Verdict::Duplicate(original.first, original.last, original.time);
        }

        let is_checked = origin != Origin::Replication;
        if is_checked && batch.epoch < known.epoch {
            return FENCED;
        }

        let verification = self.verification(batch.producer_id);
        let is_ongoing = known.open.is_some() && known.epoch == batch.epoch;
        let needs_guard = self.verifies && is_checked && batch.transactional && !is_ongoing;
        let has_guard = verification.is_some_and(|entry| guard == Some(entry.guard));
        if needs_guard && !has_guard {
            return INVALID_TXN_STATE;
        }

        if is_client && !is_in_sequence(known, batch, verification) {
            return OUT_OF_ORDER;
        }
        if known.open.is_some() && !batch.transactional { INVALID_TXN_STATE } else { Verdict::Accepted }
    }

    /// Returns the entries of a snapshot, which has only the last batch of each producer.
    pub fn snapshot(&self) -> Vec<Entry> {
        let mut entries = self.entries();
        for entry in &mut entries {
            let older = entry.batches.len().saturating_sub(1);
            entry.batches.drain(..older);
        }
        entries
    }

    /// Resets the state to a snapshot.
    pub fn load(&mut self, snapshot: &[Entry], now: i64) {
        let mut entries = snapshot.to_vec();
        entries.retain(|entry| entry.open.is_some() || now - entry.time < self.expiration);
        for entry in &mut entries {
            // The file has one time for the producer and its batch.
            entry.batches.iter_mut().for_each(|batch| batch.time = entry.time);
        }
        self.events.push(Event::Loaded(entries));
    }

    /// The expiry task ran.
    pub fn expire(&mut self, now: i64) {
        self.events.push(Event::Expired(now));
    }

    /// The high watermark or the log start is at this offset now.
    pub fn replicated(&mut self, offset: i64) {
        self.events.push(Event::Replicated(offset));
    }
}

fn validate_marker(known: &Entry, epoch: i16, coordinator_epoch: i32, transaction_version: i16) -> Verdict {
    let must_bump_epoch = match transaction_version {
        0 | 1 => false,
        // Without an open transaction, the marker may be a retry. The highest epoch cannot be bumped.
        2 => known.open.is_some() && epoch != i16::MAX,
        _ => return Verdict::Refused("UNKNOWN_SERVER_ERROR"),
    };

    if epoch < known.epoch || (must_bump_epoch && epoch == known.epoch) {
        FENCED
    } else if coordinator_epoch < known.coordinator_epoch {
        Verdict::Refused("TRANSACTION_COORDINATOR_FENCED")
    } else {
        Verdict::Accepted
    }
}

/// Whether a client's batch has the sequence that the partition expects.
fn is_in_sequence(known: &Entry, batch: &Batch, verification: Option<Verification>) -> bool {
    let last = known.batches.last();
    if let Some(verification) = verification {
        let must_start_at_zero = verification.bump && last.is_none();
        let overtakes_earlier_batch = batch.sequence > verification.lowest;
        if (must_start_at_zero && batch.sequence != 0) || overtakes_earlier_batch {
            return false;
        }
    }

    let expected = match last {
        // A log that never had a record cannot have forgotten the producer. Any other log may have.
        _ if batch.base == 0 => 0,
        _ if known.epoch == NO_EPOCH => batch.sequence,
        Some(last) if known.epoch == batch.epoch => next_sequence(last.last_sequence),
        _ => 0,
    };
    batch.sequence == expected
}

fn unknown_producer(producer_id: i64) -> Entry {
    Entry { producer_id, epoch: NO_EPOCH, coordinator_epoch: -1, time: -1, open: None, batches: Vec::new() }
}

/// Updates the producer's entry with a batch that was accepted.
fn apply(entries: &mut Vec<Entry>, batch: &Batch) {
    if !entries.iter().any(|entry| entry.producer_id == batch.producer_id) {
        entries.push(unknown_producer(batch.producer_id));
    }
    let entry = entries
        .iter_mut()
        .find(|entry| entry.producer_id == batch.producer_id)
        .expect("it was there or was made");
    if batch.kind == Kind::EmptyControl && batch.epoch < entry.epoch {
        return;
    }

    if entry.epoch != batch.epoch {
        entry.batches.clear();
    }
    entry.epoch = batch.epoch;
    entry.time = batch.time;

    match batch.kind {
        Kind::Marker { coordinator_epoch, .. } => {
            entry.coordinator_epoch = coordinator_epoch;
            entry.open = None;
        }
        Kind::EmptyControl => {}
        Kind::Data => {
            let last_sequence = batch.last_sequence();
            entry.batches.push(Remembered {
                first_sequence: batch.sequence,
                last_sequence,
                first: batch.base,
                last: batch.last,
                time: batch.time,
            });
            if batch.transactional && entry.open.is_none() {
                entry.open = Some(batch.base);
            }
        }
    }
}
