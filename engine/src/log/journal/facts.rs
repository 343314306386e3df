//! The [`Facts`] that the journal keeps for each log.
//!
//! Kafka's small files have no checksum, and a broker can rely on its replicas. A store has only one copy, and these
//! values decide which records are shown or deleted. `log/facts.rs` records them, and
//! `log_dir/journal_recovery/repairs.rs` uses them.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};

use crate::format::types::Offset;
use crate::log::producer_state::AbortedTransaction;
use crate::sys::machine::crc::crc32c;

const LOG_START: u8 = 1;
const CLEANER_OFFSET: u8 = 2;
const EPOCHS: u8 = 3;
const ADDITION: u8 = 4;
const ABORTS: u8 = 5;
const POLICY: u8 = 6;
const EXPIRATIONS: u8 = 7;

/// The encoding of an absent offset or checksum.
const NONE: i64 = -1;

/// The values of `transactional.id.expiration.ms` and `producer.id.expiration.ms`, each `None` unless it is set.
pub(crate) type Expirations = [Option<i64>; 2];

/// The facts of one log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Facts {
    /// The entry in `log-start-offset-checkpoint`.
    pub(crate) log_start: Option<Offset>,
    /// The entry in `cleaner-offset-checkpoint`.
    pub(crate) cleaner_offset: Option<Offset>,
    /// The leader epochs, each with its start offset.
    pub(crate) epochs: Vec<(i32, Offset)>,
    /// In the first of the partitions that were added to a topic together: that topic's partitions, with their end
    /// offsets at that time. They are stored in `redrive-partitions-added`.
    pub(crate) addition: Vec<(i32, Offset)>,
    /// The digests of the transaction indexes that have entries, by base offset.
    pub(crate) aborts: BTreeMap<Offset, AbortDigest>,
    /// In partition 0, the checksum of the topic's id and cleanup policy in the settings file.
    pub(crate) policy: Option<u32>,
    /// In the first partition of `__transaction_state`, the store's expiration times in the settings file.
    pub(crate) expirations: Option<Expirations>,
}

/// A new value for one field of [`Facts`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fact {
    LogStart(Option<Offset>),
    CleanerOffset(Option<Offset>),
    Epochs(Vec<(i32, Offset)>),
    Addition(Vec<(i32, Offset)>),
    Aborts(Offset, AbortDigest),
    Policy(Option<u32>),
    Expirations(Expirations),
}

/// The number and checksum of the first entries of a transaction index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AbortDigest {
    pub(crate) count: u32,
    checksum: u32,
}

impl AbortDigest {
    /// Adds the next entry. The checksum is chained, so a growing index is read only once.
    pub(crate) fn with(self, entry: AbortedTransaction) -> Self {
        let fields = [
            i64::from(self.checksum),
            entry.producer_id.0,
            entry.first_offset.0,
            entry.last_offset.0,
            entry.last_stable_offset.0,
        ];
        Self { count: self.count + 1, checksum: crc32c(fields.map(i64::to_be_bytes).as_flattened()) }
    }
}

impl Facts {
    /// Sets a value, and returns whether it has changed.
    pub(super) fn set(&mut self, fact: Fact) -> bool {
        match fact {
            Fact::LogStart(offset) => replace(&mut self.log_start, offset),
            Fact::CleanerOffset(offset) => replace(&mut self.cleaner_offset, offset),
            Fact::Epochs(epochs) => replace(&mut self.epochs, epochs),
            Fact::Addition(ends) => replace(&mut self.addition, ends),
            Fact::Aborts(segment, AbortDigest { count: 0, .. }) => self.aborts.remove(&segment).is_some(),
            Fact::Aborts(segment, digest) => {
                let previous = self.aborts.insert(segment, digest);
                previous != Some(digest)
            }
            Fact::Policy(checksum) => replace(&mut self.policy, checksum),
            Fact::Expirations(times) => replace(&mut self.expirations, Some(times)),
        }
    }

    /// The values that differ from those of a new log.
    pub(super) fn list(&self) -> Vec<Fact> {
        let mut facts = vec![
            Fact::LogStart(self.log_start),
            Fact::CleanerOffset(self.cleaner_offset),
            Fact::Epochs(self.epochs.clone()),
            Fact::Addition(self.addition.clone()),
            Fact::Policy(self.policy),
        ];
        // A fact differs from the default if setting it on default facts changes them.
        facts.retain(|fact| Self::default().set(fact.clone()));
        facts.extend(self.expirations.map(Fact::Expirations));
        facts.extend(self.aborts.iter().map(|(segment, digest)| Fact::Aborts(*segment, *digest)));
        facts
    }
}

/// Sets a field, and returns whether it has changed.
fn replace<T: PartialEq>(field: &mut T, value: T) -> bool {
    let is_new = *field != value;
    *field = value;
    is_new
}

impl Fact {
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::LogStart(offset) => put_optional(bytes, LOG_START, offset.map(|offset| offset.0)),
            Self::CleanerOffset(offset) => put_optional(bytes, CLEANER_OFFSET, offset.map(|offset| offset.0)),
            Self::Epochs(epochs) => put_pairs(bytes, EPOCHS, epochs),
            Self::Addition(ends) => put_pairs(bytes, ADDITION, ends),
            Self::Aborts(segment, digest) => {
                bytes.put_u8(ABORTS);
                bytes.put_i64(segment.0);
                bytes.put_u32(digest.count);
                bytes.put_u32(digest.checksum);
            }
            Self::Policy(checksum) => put_optional(bytes, POLICY, checksum.map(i64::from)),
            Self::Expirations(times) => {
                bytes.put_u8(EXPIRATIONS);
                for time in times {
                    bytes.put_i64(time.unwrap_or(NONE));
                }
            }
        }
    }

    /// Returns `None` for a malformed fact.
    pub(super) fn parse(rest: &mut &[u8]) -> Option<Self> {
        let optional = |number: i64| (number != NONE).then_some(Offset(number));
        Some(match rest.try_get_u8().ok()? {
            LOG_START => Self::LogStart(optional(rest.try_get_i64().ok()?)),
            CLEANER_OFFSET => Self::CleanerOffset(optional(rest.try_get_i64().ok()?)),
            EPOCHS => Self::Epochs(parse_pairs(rest)?),
            ADDITION => Self::Addition(parse_pairs(rest)?),
            ABORTS => {
                let segment = Offset(rest.try_get_i64().ok()?);
                let count = rest.try_get_u32().ok()?;
                let checksum = rest.try_get_u32().ok()?;
                Self::Aborts(segment, AbortDigest { count, checksum })
            }
            POLICY => Self::Policy(u32::try_from(rest.try_get_i64().ok()?).ok()),
            EXPIRATIONS => {
                let times = [rest.try_get_i64().ok()?, rest.try_get_i64().ok()?];
                Self::Expirations(times.map(|time| (time != NONE).then_some(time)))
            }
            _ => return None,
        })
    }
}

fn put_optional(bytes: &mut Vec<u8>, kind: u8, number: Option<i64>) {
    bytes.put_u8(kind);
    bytes.put_i64(number.unwrap_or(NONE));
}

fn put_pairs(bytes: &mut Vec<u8>, kind: u8, pairs: &[(i32, Offset)]) {
    bytes.put_u8(kind);
    bytes.put_u32(pairs.len() as u32);
    for (number, offset) in pairs {
        bytes.put_i32(*number);
        bytes.put_i64(offset.0);
    }
}

fn parse_pairs(rest: &mut &[u8]) -> Option<Vec<(i32, Offset)>> {
    let mut pairs = Vec::new();
    for _ in 0..rest.try_get_u32().ok()? {
        let number = rest.try_get_i32().ok()?;
        let offset = Offset(rest.try_get_i64().ok()?);
        pairs.push((number, offset));
    }
    Some(pairs)
}
