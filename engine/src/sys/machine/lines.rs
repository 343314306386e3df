//! Zeroed memory for hash tables, as an array of cache lines. Large arrays use huge pages where available, to avoid TLB
//! misses.
#![expect(unsafe_code, reason = "a mapping is bytes; seeing it as words takes a cast")]

use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::sync::atomic::AtomicU64;

use memmap2::{MmapMut, MmapRaw, RemapOptions};

/// The number of 64-bit words in a line.
pub(crate) const WORDS: usize = 8;

/// One cache line of 64 bytes.
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct Line(pub(crate) [AtomicU64; WORDS]);

impl Line {
    /// Non-atomic access to the words.
    #[inline(always)]
    pub(crate) fn words(&mut self) -> &mut [u64; WORDS] {
        // SAFETY: `AtomicU64` has the size and here also the alignment of `u64`, every bit pattern is valid for both,
        // and `&mut self` makes this the only reference for as long as it lives.
        unsafe { &mut *(&raw mut self.0).cast() }
    }
}

/// A fixed number of lines, initially zero.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    /// `None` if the lines are in `heap`. It is a raw mapping, because the atomics are written through shared
    /// references, which a pointer derived from `&[u8]` would not allow.
    mapping: Option<MmapRaw>,
    heap: Box<[Line]>,
    count: usize,
}

/// The smallest allocation that can hold a huge page.
#[cfg(not(miri))]
const HUGE_FROM: usize = 2 << 20;

impl Lines {
    /// Allocates `count` lines. Pages become resident on first use.
    ///
    /// # Errors
    /// The allocation failed.
    pub(crate) fn zeroed(count: usize) -> io::Result<Self> {
        let bytes = count.checked_mul(size_of::<Line>()).ok_or(io::ErrorKind::OutOfMemory)?;
        if bytes == 0 {
            return Ok(Self::default());
        }
        let mapping = MmapRaw::from(MmapMut::map_anon(bytes)?);
        #[cfg(not(miri))]
        if bytes >= HUGE_FROM {
            // Only a hint: without huge pages there are more page faults and TLB misses.
            let _ = mapping.advise(memmap2::Advice::HugePage);
        }
        Ok(Self { mapping: Some(mapping), heap: Box::default(), count })
    }

    /// Allocates a few lines without a system call. They cannot [grow](Self::grow).
    pub(crate) fn on_heap(count: usize) -> Self {
        Self { mapping: None, heap: (0..count).map(|_| Line(Default::default())).collect(), count }
    }

    /// Like [`zeroed`](Self::zeroed), but faults all pages in with one system call. A page that is first read and then
    /// written would otherwise fault twice.
    pub(crate) fn populated(count: usize) -> io::Result<Self> {
        let lines = Self::zeroed(count)?;
        lines.populate(0..count);
        Ok(lines)
    }

    /// Faults in the pages of some lines.
    pub(crate) fn populate(&self, lines: Range<usize>) {
        if !cfg!(miri)
            && lines.end <= self.count
            && let Some(mapping) = &self.mapping
        {
            // Kernels before 5.14 refuse this, and fault the pages in on use.
            let start = lines.start * size_of::<Line>();
            let len = lines.len() * size_of::<Line>();
            let _ = mapping.advise_range(memmap2::Advice::PopulateWrite, start, len);
        }
    }

    /// Adds zeroed lines at the end, up to `count`, without copying.
    ///
    /// # Errors
    /// The allocation failed. The lines are unchanged.
    pub(crate) fn grow(&mut self, count: usize) -> io::Result<()> {
        assert!(self.heap.is_empty(), "only a mapping can grow");
        let bytes = count.max(self.count).checked_mul(size_of::<Line>()).ok_or(io::ErrorKind::OutOfMemory)?;
        let Some(mapping) = &mut self.mapping else {
            *self = Self::zeroed(count)?;
            return Ok(());
        };
        // SAFETY: the mapping is anonymous, so all of its new size is backed by memory. `&mut self` proves that nothing
        // refers to its old address.
        unsafe { mapping.remap(bytes, RemapOptions::new().may_move(true))? };
        #[cfg(not(miri))]
        let _ = mapping.advise(memmap2::Advice::HugePage);
        self.count = count.max(self.count);
        Ok(())
    }

    /// The words of all lines.
    #[inline(always)]
    pub(crate) fn flat(&self) -> &[AtomicU64] {
        // SAFETY: a `Line` is exactly `WORDS` atomic words without padding, and the result borrows from `self`.
        unsafe { std::slice::from_raw_parts(self.as_ptr().cast(), self.len() * WORDS) }
    }

    /// Makes every line zero again.
    pub(crate) fn clear(&mut self) {
        for line in self.iter_mut() {
            *line.words() = [0; WORDS];
        }
    }

    /// Bytes that are reserved.
    pub(crate) fn bytes(&self) -> usize {
        self.count * size_of::<Line>()
    }
}

impl Deref for Lines {
    type Target = [Line];

    #[inline(always)]
    fn deref(&self) -> &[Line] {
        match &self.mapping {
            // SAFETY: the mapping is private, anonymous memory of exactly `count * 64` bytes that lives as long as
            // `self` and is reached through `self` only. It begins at a page and is therefore aligned for `Line`,
            // which consists of `AtomicU64` alone, for which every bit pattern is valid; the kernel zeroed it.
            Some(mapping) => unsafe {
                std::slice::from_raw_parts(mapping.as_mut_ptr().cast::<Line>(), self.count)
            },
            None => &self.heap,
        }
    }
}

impl DerefMut for Lines {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [Line] {
        match &mut self.mapping {
            // SAFETY: as in `deref`; `&mut self` makes this the only reference.
            Some(mapping) => unsafe {
                std::slice::from_raw_parts_mut(mapping.as_mut_ptr().cast::<Line>(), self.count)
            },
            None => &mut self.heap,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::Ordering;

    #[test]
    fn lines_start_zeroed_and_keep_writes() {
        for count in [0, 1, 3, 100] {
            let mut lines = Lines::zeroed(count).unwrap();
            assert_eq!((lines.len(), lines.bytes()), (count, count * 64));
            assert!(lines.iter().flat_map(|line| &line.0).all(|word| word.load(Ordering::Relaxed) == 0));
            for (number, line) in lines.iter_mut().enumerate() {
                *line.0[7].get_mut() = number as u64 + 1;
            }
            let last: Vec<u64> = lines.iter().map(|line| line.0[7].load(Ordering::Relaxed)).collect();
            assert!(last.into_iter().eq(1..=count as u64));
        }
    }

    #[test]
    fn allocating_more_than_the_machine_has_is_an_error() {
        assert!(Lines::zeroed(usize::MAX / 64).is_err());
        assert!(Lines::zeroed(usize::MAX).is_err());
    }
}
