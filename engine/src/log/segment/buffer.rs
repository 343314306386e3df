//! Writes to the end of a `.log` file. Small appends may be coalesced in memory until the next sync or read, and disk
//! space is allocated ahead of the writes.
//!
//! A store's segments may instead pass their appends to its [journal](crate::log::journal), which writes them to the
//! segments later.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::journal::{Journal, JournaledLog, SegmentSink};
use crate::sys::io::{Changes, WritableFile, without_errno};
use crate::sys::machine::sync::{AtomicU64, Mutex, OnceLock};
use crate::sys::threshold::Threshold;

/// The largest append that is buffered. Larger appends gain nothing from sharing a system call. The value in brackets
/// is an alternative for tests.
const APPEND_BYTES_MAX: Threshold<usize> = Threshold::new(16 << 10, &[150]);
const BUFFER_BYTES_MAX: Threshold<usize> = Threshold::new(1 << 20, &[400]);
/// Files of this size and more get their disk space ahead of the appends.
const ALLOCATE_FROM: u64 = 1 << 20;
const ALLOCATE_STEP_MAX: u64 = 8 << 20;

/// The disk space to allocate for a file of this size, or 0 for a small file. It is the size, rounded up by less than
/// an eighth, so that many small logs waste little.
fn allocated_for(size: u64) -> u64 {
    if size < ALLOCATE_FROM {
        return 0;
    }
    // The step is an eighth of the largest power of two that is at most `size`, up to the maximum step.
    let step_mask = ALLOCATE_STEP_MAX.min(1 << (size.ilog2() - 3)) - 1;
    (size + step_mask) & !step_mask
}

/// The end of a `.log` file. One thread appends, and any thread may write the buffer out.
#[derive(Debug)]
pub(super) struct WriteBuffer {
    /// Bytes of whole batches in the file.
    written: AtomicU64,
    /// `written` plus the buffered bytes.
    appended: AtomicU64,
    /// The buffered batches, which are not in the file yet.
    bytes: Mutex<Vec<u8>>,
    /// The first error from writing the buffer out. A failure leaves a gap, so nothing is written after it. A thread
    /// holds this lock while it writes the buffer out.
    failure: Mutex<Option<io::Error>>,
    /// The store's commit journal, if the segment uses one. The buffered bytes are then in the journal's queue, not in
    /// `bytes`.
    journal: OnceLock<Arc<Journal>>,
    /// Counts the writes and truncations of the file, so that a sync of an unchanged file can be skipped.
    pub(super) changes: Changes,
}

impl WriteBuffer {
    pub(super) fn new(size: u64) -> Self {
        Self {
            written: size.into(),
            appended: size.into(),
            bytes: Mutex::default(),
            failure: Mutex::default(),
            journal: OnceLock::new(),
            changes: Changes::unknown(),
        }
    }

    #[inline]
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    #[inline]
    pub(super) fn appended(&self) -> u64 {
        self.appended.load(Ordering::Acquire)
    }

    pub(super) fn is_journaled(&self) -> bool {
        self.journal.get().is_some()
    }

    /// Appends whole batches. Unless `may_buffer` is set, they are in the file on return.
    pub(super) fn append(&self, file: &dyn WritableFile, bytes: &[u8], may_buffer: bool) -> io::Result<()> {
        let is_buffered = may_buffer && self.try_buffer(bytes);
        if !is_buffered {
            self.write_out(file)?;
            debug_assert_eq!(self.written(), self.appended(), "a write overtakes buffered batches");
            self.write(file, bytes)?;
        }
        self.appended.store(self.appended() + bytes.len() as u64, Ordering::Release);
        Ok(())
    }

    /// Appends whole batches to the journal's queue. The journal's next flush passes them to `sink`, which
    /// [writes](Self::write) them.
    pub(super) fn queue(
        &self,
        log: &JournaledLog,
        sink: Arc<dyn SegmentSink>,
        bytes: &[u8],
        end_offset: Offset,
    ) {
        self.journal.get_or_init(|| Arc::clone(&log.journal));
        log.push(sink, bytes, end_offset);
        self.appended.fetch_add(bytes.len() as u64, Ordering::Release);
    }

    /// Writes everything that was appended before this call. Appends continue during the write.
    #[inline]
    pub(super) fn write_out(&self, file: &dyn WritableFile) -> io::Result<()> {
        if self.appended() <= self.written() { Ok(()) } else { self.write_buffered(file) }
    }

    fn write_buffered(&self, file: &dyn WritableFile) -> io::Result<()> {
        if let Some(journal) = self.journal.get() {
            return journal.flush().map_err(|error| match &error {
                Error::Io { source, .. } => io::Error::new(source.kind(), error),
                _ => io::Error::other(error),
            });
        }

        let mut failure = self.failure.lock();
        let bytes = std::mem::take(&mut *self.bytes.lock());
        if failure.is_none() && !bytes.is_empty() {
            *failure = self.write(file, &bytes).err();
        }
        failure.as_ref().map_or(Ok(()), |error| Err(without_errno(error)))
    }

    /// Adds the batches to the buffer if they are small and it has space for them. Returns whether it did.
    fn try_buffer(&self, bytes: &[u8]) -> bool {
        let mut buffer = self.bytes.lock();
        let fits =
            bytes.len() <= APPEND_BYTES_MAX.get() && buffer.len() + bytes.len() <= BUFFER_BYTES_MAX.get();
        if fits {
            buffer.extend_from_slice(bytes);
        }
        fits
    }

    /// Writes batches after those that are in the file.
    pub(super) fn write(&self, file: &dyn WritableFile, bytes: &[u8]) -> io::Result<()> {
        let position = self.written();
        let end = position + bytes.len() as u64;
        if allocated_for(end) > allocated_for(position) {
            file.allocate(position..allocated_for(end));
        }

        let result = file.write_at(position, bytes);
        if result.is_err() {
            // On a full disk, a failed write may have stored some complete batches. Truncate them, because recovery
            // would keep them although their append has failed.
            let _ = file.set_len(position);
        }
        self.changes.add();
        result?;
        self.written.store(end, Ordering::Release);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::allocated_for;

    #[test]
    fn space_ahead_is_at_most_an_eighth_and_8_mib() {
        const MIB: u64 = 1 << 20;
        let sizes = [MIB - 1, MIB, MIB + 1, 64 * MIB + 1, 1024 * MIB + 1];
        assert_eq!(sizes.map(allocated_for), [0, MIB, MIB + MIB / 8, 72 * MIB, 1032 * MIB]);
    }
}
