//! The aborted transactions whose markers are in a segment: the content of its `.txnindex` file, which `read_committed`
//! readers search.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::append_only::{AppendOnlyVec, AtomicSlot};
use super::index::{AbortedTransaction, IndexError, TransactionIndex};
use crate::error::Error;
use crate::io::storage::read_full_at;
use crate::io::{Region, Storage};
use crate::machine::sync::AtomicI64;
use crate::threshold::Threshold;
use crate::types::{Offset, ProducerId};

/// Files up to this length are read instead of mapped. Most have only a few entries, and a process's mappings are
/// limited. The value in brackets is an alternative for tests.
const COPIED_BYTES: Threshold<u64> = Threshold::new(16 << 10, &[0]);

/// The active segment keeps its entries in memory, 32 bytes each. Sealed segments read them from the file.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is one for each segment, on the heap")]
pub(super) enum AbortedTransactions {
    /// The entries are in memory, where the writer can append to them.
    Written(AppendOnlyVec<TransactionSlot>),
    /// The entries are decoded from the bytes of the file when they are needed.
    Stored {
        base_offset: Offset,
        /// Every entry was checked, and is of a known version.
        file: Region,
    },
}

impl AbortedTransactions {
    pub(super) fn written(entries: impl IntoIterator<Item = AbortedTransaction>) -> Self {
        let list = AppendOnlyVec::default();
        entries.into_iter().for_each(|entry| list.push(entry));
        Self::Written(list)
    }

    /// Loads the entries of a `.txnindex` file. A missing file has no entries.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Index`] for an entry of an unknown version.
    pub(super) fn stored(storage: &dyn Storage, path: &Path, base_offset: Offset) -> Result<Self, Error> {
        let file = match storage.open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Self::written([])),
            Err(e) => return Err(Error::io("open", path)(e)),
        };

        let len = file.size().map_err(Error::io("get the size of", path))?;
        let file = if len > COPIED_BYTES.get() {
            file.map().map_err(Error::io("map", path))?
        } else {
            let mut bytes = vec![0; len as usize];
            let read = read_full_at(&*file, 0, &mut bytes).map_err(Error::io("read", path))?;
            bytes.truncate(read);
            Region::from(bytes)
        };

        let fault = TransactionIndex::new(base_offset, &file).entries().find_map(Result::err);
        match fault {
            Some(fault) => Err(Error::Index { path: path.to_path_buf(), reason: fault.to_string() }),
            None => Ok(Self::Stored { base_offset, file }),
        }
    }

    /// Detects a marker below the base offset, or a partial last entry.
    pub(super) fn fault(&self) -> Option<IndexError> {
        let Self::Stored { base_offset, file } = self else { return None };
        let index = TransactionIndex::new(*base_offset, file);
        if let Err(fault) = index.check() {
            return Some(fault);
        }
        let partial_entry = IndexError::Size { bytes: file.len(), entry_bytes: AbortedTransaction::BYTES };
        (index.trailing_bytes() > 0).then_some(partial_entry)
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Written(entries) => entries.len(),
            Self::Stored { file, .. } => file.len() / AbortedTransaction::BYTES,
        }
    }

    pub(super) fn get(&self, number: usize) -> Option<AbortedTransaction> {
        match self {
            Self::Written(entries) => entries.get(number),
            Self::Stored { base_offset, file } => TransactionIndex::new(*base_offset, file).get(number),
        }
    }

    /// The number of the first entry whose marker is at or above `offset`.
    pub(super) fn first_from(&self, offset: Offset) -> usize {
        let mut from = 0;
        let mut to = self.len();
        while from < to {
            let middle = from + (to - from) / 2;
            match self.get(middle) {
                Some(entry) if entry.last_offset < offset => from = middle + 1,
                _ => to = middle,
            }
        }
        from
    }

    /// A copy without the entries whose marker is at or after `offset`.
    pub(super) fn truncated(&self, offset: Offset) -> Self {
        let len = self.first_from(offset);
        match self {
            Self::Written(entries) => Self::Written(entries.prefix(len)),
            Self::Stored { .. } => Self::written((0..len).map_while(|number| self.get(number))),
        }
    }

    /// Iterates over the current entries from number `first` on, in the order of their markers.
    pub(super) fn iter_from(self: Arc<Self>, first: usize) -> impl Iterator<Item = AbortedTransaction> {
        (first..self.len()).map_while(move |number| self.get(number))
    }
}

/// The four fields of an [`AbortedTransaction`], as atomics.
#[derive(Debug, Default)]
pub(super) struct TransactionSlot([AtomicI64; 4]);

impl AtomicSlot for TransactionSlot {
    type Value = AbortedTransaction;

    fn store(&self, entry: AbortedTransaction) {
        let fields =
            [entry.producer_id.0, entry.first_offset.0, entry.last_offset.0, entry.last_stable_offset.0];
        for (slot, field) in self.0.iter().zip(fields) {
            slot.store(field, Ordering::Relaxed);
        }
    }

    fn load(&self) -> AbortedTransaction {
        let [producer_id, first_offset, last_offset, last_stable_offset] =
            [0, 1, 2, 3].map(|field: usize| self.0[field].load(Ordering::Relaxed));
        AbortedTransaction {
            producer_id: ProducerId(producer_id),
            first_offset: Offset(first_offset),
            last_offset: Offset(last_offset),
            last_stable_offset: Offset(last_stable_offset),
        }
    }
}
