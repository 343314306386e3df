//! Lets the fetches of a thread share a decompressor. Creating one takes longer than reading a small batch.

use std::cell::Cell;

use crate::format::batch::Decompressor;

/// The most memory that a thread keeps after its last read. Larger batches take long enough to pay for a new buffer.
const KEPT_BYTES_MAX: usize = 1 << 20;

thread_local! {
    /// The decompressor of this thread's last reader. It is freed when the thread ends.
    static SPARE: Cell<Option<Decompressor>> = const { Cell::new(None) };
}

/// A decompressor that is taken from the thread on first use, and left to the thread that drops it.
#[derive(Debug, Default)]
pub(super) struct SpareDecompressor(Option<Decompressor>);

impl SpareDecompressor {
    pub(super) fn get(&mut self) -> &mut Decompressor {
        // `try_with` fails only while the thread ends.
        self.0.get_or_insert_with(|| SPARE.try_with(Cell::take).ok().flatten().unwrap_or_default())
    }

    /// The last output.
    #[inline]
    pub(super) fn decompressed(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], Decompressor::decompressed)
    }
}

impl Drop for SpareDecompressor {
    #[inline]
    fn drop(&mut self) {
        // An unused decompressor must not replace one that another reader has left.
        let is_worth_keeping = |used: &Decompressor| (1..=KEPT_BYTES_MAX).contains(&used.memory_bytes());
        if let Some(used) = self.0.take().filter(is_worth_keeping) {
            let _ = SPARE.try_with(|spare| spare.set(Some(used)));
        }
    }
}
