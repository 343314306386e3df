//! The reference model: what the clients have written, and what they were told.
//!
//! It does not predict the store's state, which depends on the schedule and the faults. It holds every outcome that is
//! still possible, and `rules.rs` narrows those down with each observation. Time is counted in steps: two events of one
//! step may have happened in either order.

use std::collections::BTreeMap;

/// The last name is also that of the store's journal files.
pub(crate) const TOPICS: [&str; 4] = ["alpha", "beta", "gamma", "redrive-journal"];
/// The consumer groups. The offset that one commits as its position is the serial number of that [`Write`].
pub(crate) const READERS: [&str; 2] = ["billing", "search"];
/// The transactional ids that use the `Producer` API.
pub(crate) const PRODUCER_IDS: [&str; 3] = ["producer-0", "producer-1", "producer-2"];
/// The transactional ids that use the `Broker` API, as remote clients do.
pub(crate) const CLIENT_IDS: [&str; 2] = ["client-0", "client-1"];
/// A record's value starts with its serial number, padded to so many digits.
pub(crate) const SERIAL_DIGITS: usize = 7;
/// The [`Write::len`] of a position that is set.
pub(crate) const POSITION_IS_SET: Option<usize> = Some(0);
const DEFAULT_DELETE_RETENTION_MS: i64 = 86_400_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) step: usize,
    /// The states in which each name may be. `None` is no topic.
    pub(crate) names: BTreeMap<&'static str, Vec<Option<TopicVersion>>>,
    /// The states that were proposed, each with its step.
    proposals: Vec<(usize, &'static str, Option<TopicVersion>)>,
    /// By topic number. A name that is created again gets a new number.
    pub(crate) topics: Vec<Policy>,
    pub(crate) transactions: Vec<Transaction>,
    /// By serial number, which each record and position carries.
    pub(crate) writes: Vec<Write>,
    /// The latest identity that each transactional id was seen with.
    pub(crate) ids: BTreeMap<&'static str, Identity>,
    /// The transactional id that each producer id was issued to, or `None` for an idempotent producer.
    pub(crate) owners: BTreeMap<i64, Option<&'static str>>,
    /// In the model of a backup, the producer ids in `owners` that were first seen after `ids`.
    pub(crate) later_producer_ids: Vec<i64>,
    pub(crate) id_expiration_ms: i64,
    pub(crate) expired_ids: u64,
    /// The ids that have got a new producer id because their epochs were exhausted.
    pub(crate) rotated_ids: u64,
    /// The attempts to open the store.
    pub(crate) opens: usize,
    /// Whether an unfinished transaction may hide later records.
    pub(crate) may_have_open: bool,
}

/// The state of a topic between two changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicVersion {
    /// An index of [`Model::topics`].
    pub(crate) number: usize,
    pub(crate) partitions: i32,
    pub(crate) properties: BTreeMap<String, String>,
}

/// Everything that has ever been allowed to remove a topic's records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policy {
    pub(crate) name: &'static str,
    pub(crate) compacts: bool,
    /// Like the next three, the lowest limit that has applied.
    pub(crate) retention_ms: Option<i64>,
    pub(crate) retention_bytes: Option<i64>,
    pub(crate) delete_retention_ms: Option<i64>,
    pub(crate) compaction_lag_ms: Option<i64>,
    /// Whether the log may have replaced timestamps.
    pub(crate) has_append_time: bool,
    /// By partition, the highest offset that `delete_records` was called with, or that `retention.bytes` has allowed.
    pub(crate) may_start_at: BTreeMap<i32, i64>,
    /// The highest offset of the calls that succeeded.
    pub(crate) must_start_at: BTreeMap<i32, i64>,
}

impl Policy {
    /// Whether a log start offset may have risen.
    pub(crate) fn may_delete(&self) -> bool {
        self.retention_ms.is_some() || self.retention_bytes.is_some() || !self.may_start_at.is_empty()
    }

    /// Adds the removals that these topic properties allow.
    fn allow(&mut self, properties: &BTreeMap<String, String>) {
        let has = |property: &str, part| properties.get(property).is_some_and(|value| value.contains(part));
        let lower = |lowest: &mut Option<i64>, property: &str, default| {
            let limit = properties.get(property).and_then(|value| value.parse().ok()).or(default);
            *lowest = lowest.iter().copied().chain(limit).min();
        };

        if has("cleanup.policy", "delete") {
            lower(&mut self.retention_ms, "retention.ms", None);
            lower(&mut self.retention_bytes, "retention.bytes", None);
        }
        if has("cleanup.policy", "compact") {
            self.compacts = true;
            lower(&mut self.delete_retention_ms, "delete.retention.ms", Some(DEFAULT_DELETE_RETENTION_MS));
            lower(&mut self.compaction_lag_ms, "min.compaction.lag.ms", Some(0));
        }
        self.has_append_time |= has("message.timestamp.type", "LogAppendTime");
    }
}

/// Writes that take effect together. An append outside a transaction is one too.
#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    pub(crate) fate: Fate,
    /// The step in which the fate was last set by a client.
    pub(crate) step: usize,
}

/// The outcome of a transaction, as far as the clients know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// No commit was requested, or it is known to have failed.
    Uncommitted,
    /// Its producer was fenced before it began.
    Fenced,
    /// A commit was requested without an answer.
    Unknown,
    /// A reader has seen a part of it.
    Seen,
    Acknowledged,
}

impl Fate {
    pub(crate) fn is_committed(self) -> bool {
        matches!(self, Self::Seen | Self::Acknowledged)
    }

    pub(crate) fn may_be_committed(self) -> bool {
        self.is_committed() || self == Self::Unknown
    }
}

/// A partition of one topic number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) topic: usize,
    pub(crate) partition: i32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Record { key: String },
    Position { reader: &'static str },
}

/// A record or a position that a client has sent. Its index in [`Model::writes`] is its serial number.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) transaction: usize,
    pub(crate) place: Place,
    pub(crate) target: Target,
    /// The length of a record's value, or `None` for a tombstone or a deleted position.
    pub(crate) len: Option<usize>,
    /// The step in which it was sent to the log.
    pub(crate) step: usize,
    /// A lower bound for its timestamp.
    pub(crate) time_ms: i64,
    /// Its timestamp, if the client has chosen it or a reader has seen it.
    pub(crate) timestamp: Option<i64>,
    /// Whether it was sent with [`headers`].
    pub(crate) has_headers: bool,
    /// A lower bound for its offset.
    pub(crate) offset_min: i64,
    pub(crate) offset: Option<i64>,
}

/// The producer id and epoch of a transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    /// A lower bound for the time of its last change.
    pub(crate) updated_ms: i64,
}

impl Model {
    pub(crate) fn new(id_expiration_ms: i64) -> Self {
        let names = TOPICS.into_iter().map(|name| (name, vec![None])).collect();
        Self { names, id_expiration_ms, ..Self::default() }
    }

    /// Adds a transaction, and returns its number.
    pub(crate) fn begin(&mut self, fate: Fate) -> usize {
        self.transactions.push(Transaction { fate, step: self.step });
        self.transactions.len() - 1
    }

    pub(crate) fn set_fate(&mut self, transaction: usize, fate: Fate) {
        self.transactions[transaction] = Transaction { fate, step: self.step };
    }

    pub(crate) fn fate_of(&self, write: &Write) -> Fate {
        self.transactions[write.transaction].fate
    }

    /// Registers a topic's next state before the call that may bring it about.
    pub(crate) fn propose(&mut self, name: &'static str, version: Option<TopicVersion>) {
        if let Some(TopicVersion { number, properties, .. }) = &version {
            self.topics[*number].allow(properties);
        }
        self.proposals.push((self.step, name, version.clone()));
        self.names.entry(name).or_default().push(version);
    }

    /// Returns the model of a moment during the step that has led from `before` to this one.
    pub(crate) fn during_step(&self, before: &Self) -> Self {
        let mut model = self.clone();

        // The step's commits may be yet to come.
        for transaction in &mut model.transactions {
            if transaction.step == self.step && transaction.fate.is_committed() {
                transaction.fate = Fate::Unknown;
            }
        }

        // A topic may be in its old state, or in any that the step has proposed.
        model.names = before.names.clone();
        for (_, name, version) in self.proposals.iter().filter(|(step, ..)| *step == self.step) {
            model.names.entry(name).or_default().push(version.clone());
        }

        // Only the deletions and identities of earlier steps are certain.
        for (number, policy) in model.topics.iter_mut().enumerate() {
            policy.must_start_at =
                before.topics.get(number).map(|old| old.must_start_at.clone()).unwrap_or_default();
        }
        model.ids = before.ids.clone();
        model.later_producer_ids =
            self.owners.keys().copied().filter(|id| !before.owners.contains_key(id)).collect();
        model
    }
}

/// The value of the record with this serial number.
pub(crate) fn value(serial: usize, len: usize) -> Vec<u8> {
    let pattern = format!("{serial:0SERIAL_DIGITS$} ");
    let mut value = pattern.into_bytes().repeat(len.div_ceil(SERIAL_DIGITS + 1));
    value.truncate(len);
    value
}

/// The headers of the record whose serial number has these digits.
pub(crate) fn headers(digits: &[u8]) -> [(&[u8], Option<&[u8]>); 2] {
    [(b"serial", Some(digits)), (b"null", None)]
}
