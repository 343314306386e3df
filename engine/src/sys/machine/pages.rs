//! Zeroed, page-aligned bytes that grow without being copied, on huge pages where available.
#![expect(unsafe_code, reason = "resizing a mapping moves it")]

use std::io;
use std::ops::{Deref, DerefMut};

use memmap2::{MmapMut, RemapOptions};

/// A private mapping. Its pages become resident on first use.
#[derive(Debug)]
pub(crate) struct Pages(MmapMut);

impl Pages {
    /// # Errors
    /// The allocation failed.
    pub(crate) fn zeroed(bytes: usize) -> io::Result<Self> {
        MmapMut::map_anon(bytes).map(Self)
    }

    /// Adds zeros at the end, up to a size of `bytes`.
    ///
    /// # Errors
    /// The allocation failed. The contents are unchanged.
    pub(crate) fn grow(&mut self, bytes: usize) -> io::Result<()> {
        // SAFETY: the mapping is anonymous, so all of its new size is backed by memory. `&mut self` proves that nothing
        // refers to its old address.
        unsafe { self.0.remap(bytes.max(self.0.len()), RemapOptions::new().may_move(true))? };
        // Only a hint: without huge pages there are more page faults and TLB misses.
        #[cfg(not(miri))]
        let _ = self.0.advise(memmap2::Advice::HugePage);
        Ok(())
    }
}

impl Deref for Pages {
    type Target = [u8];

    #[inline(always)]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Pages {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_keeps_the_bytes_and_adds_zeros() {
        let mut pages = Pages::zeroed(4096).unwrap();
        pages.fill(7);
        pages.grow(16_384).unwrap();
        pages.grow(1).unwrap();
        assert_eq!(pages[..], [vec![7; 4096], vec![0; 12_288]].concat());
    }
}
