//! The result of a query: a transactional id with its newest record, owned or borrowed. The value is decoded only on
//! request.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;

use crate::format::error::{BrokerView, Corruption, Error, Reason};
use crate::format::transaction_log::{
    TransactionMetadata, TransactionState, TransactionView, ValueError, decode_utf8, parse_view,
};
use crate::format::types::Offset;

/// The [canonical](crate::replay::transactions) form of an id.
pub(crate) fn canonical(id: &[u8]) -> Cow<'_, [u8]> {
    if id.is_ascii() {
        return Cow::Borrowed(id);
    }
    match decode_utf8(id) {
        Cow::Borrowed(_) => Cow::Borrowed(id),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    }
}

/// A transactional id with its newest record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionEntry {
    offset: Offset,
    state: TransactionState,
    stored_bytes: u32,
    /// The stored id, then the value.
    bytes: Box<[u8]>,
    id_len: usize,
}

impl TransactionEntry {
    /// Borrows the entry.
    #[inline]
    pub fn as_ref(&self) -> EntryRef<'_> {
        let (id, value) = self.bytes.split_at(self.id_len);
        EntryRef { offset: self.offset, state: self.state, stored_bytes: self.stored_bytes, id, value }
    }

    /// The id as text. Malformed UTF-8 becomes U+FFFD.
    #[inline]
    pub fn id(&self) -> Cow<'_, str> {
        self.as_ref().id()
    }

    /// The id's bytes as stored in the key.
    pub fn stored_id(&self) -> &[u8] {
        self.as_ref().id
    }

    /// Offset of the record.
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// State of the transaction.
    pub fn state(&self) -> TransactionState {
        self.state
    }

    /// Size of the record in the log, including its share of the batch header.
    pub fn stored_bytes(&self) -> u32 {
        self.stored_bytes
    }

    /// The value as stored.
    pub fn value(&self) -> &[u8] {
        self.as_ref().value
    }

    /// Decodes the value in one pass, without copying.
    ///
    /// # Errors
    /// It does not fail for a loaded entry, because replay validates every value.
    #[inline]
    pub fn view(&self) -> Result<TransactionView<'_>, ValueError> {
        self.as_ref().view()
    }

    /// An owned copy of the decoded value.
    ///
    /// # Errors
    /// As [`view`](Self::view).
    #[inline]
    pub fn metadata(&self) -> Result<TransactionMetadata, ValueError> {
        Ok(self.view()?.to_metadata())
    }

    /// Like [`metadata`](Self::metadata), with a corruption error. An entry does not know its segment, so the error
    /// names `directory`.
    pub(crate) fn decode(&self, directory: &Path) -> Result<TransactionMetadata, Error> {
        let Self { offset, .. } = *self;
        self.metadata().map_err(|fault| {
            let reason = Reason::Value { offset, fault };
            let transactional_id = Some(self.stored_id().to_vec());
            let path = directory.to_owned();
            let broker = BrokerView::Unknown;
            Corruption { path, offset, position: 0, reason, transactional_id, broker }.into_error()
        })
    }
}

/// An [`EntryQueue`] gives back any larger buffer, such as one for a decompressed batch.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// Entries that were read ahead. They share one buffer, and each gets its own allocation only when it is taken. The
/// allocator then reuses the memory of the entry that the caller has just dropped, which is its fastest case.
#[derive(Debug, Default)]
pub(crate) struct EntryQueue {
    /// The id and the value of each entry.
    bytes: Vec<u8>,
    entries: VecDeque<QueuedEntry>,
}

#[derive(Debug)]
struct QueuedEntry {
    offset: Offset,
    state: TransactionState,
    stored_bytes: u32,
    /// The position of the id and the value in the queue's bytes.
    bytes: Range<usize>,
    id_len: usize,
}

impl EntryQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    pub(crate) fn push(&mut self, EntryRef { offset, state, stored_bytes, id, value }: EntryRef<'_>) {
        if self.entries.is_empty() {
            self.bytes.clear();
            self.bytes.shrink_to(KEPT_BYTES_MAX);
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(id);
        self.bytes.extend_from_slice(value);
        let bytes = start..self.bytes.len();
        self.entries.push_back(QueuedEntry { offset, state, stored_bytes, bytes, id_len: id.len() });
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<TransactionEntry> {
        let QueuedEntry { offset, state, stored_bytes, bytes, id_len } = self.entries.pop_front()?;
        Some(TransactionEntry { offset, state, stored_bytes, bytes: self.bytes[bytes].into(), id_len })
    }
}

/// A borrowed [`TransactionEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef<'a> {
    pub(crate) offset: Offset,
    pub(crate) state: TransactionState,
    pub(crate) stored_bytes: u32,
    pub(crate) id: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl<'a> EntryRef<'a> {
    /// An owned copy.
    pub fn to_entry(self) -> TransactionEntry {
        let Self { offset, state, stored_bytes, id, value } = self;
        let mut bytes = Vec::with_capacity(id.len() + value.len());
        bytes.extend_from_slice(id);
        bytes.extend_from_slice(value);
        TransactionEntry { offset, state, stored_bytes, bytes: bytes.into(), id_len: id.len() }
    }

    /// The id as text. Malformed UTF-8 becomes U+FFFD.
    #[inline]
    pub fn id(&self) -> Cow<'a, str> {
        decode_utf8(self.id)
    }

    /// The id's bytes as stored in the key.
    pub fn stored_id(&self) -> &'a [u8] {
        self.id
    }

    /// Offset of the record.
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// State of the transaction.
    pub fn state(&self) -> TransactionState {
        self.state
    }

    /// Size of the record in the log, including its share of the batch header.
    pub fn stored_bytes(&self) -> u32 {
        self.stored_bytes
    }

    /// The value as stored.
    pub fn value(&self) -> &'a [u8] {
        self.value
    }

    /// Decodes the value in one pass, without copying.
    ///
    /// # Errors
    /// As [`TransactionEntry::view`].
    #[inline]
    pub fn view(&self) -> Result<TransactionView<'a>, ValueError> {
        parse_view(self.value)
    }
}
