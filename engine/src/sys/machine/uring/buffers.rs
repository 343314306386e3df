//! The buffers of the io_uring reader. While a read is in flight, the kernel owns its buffer, and Rust code must not
//! reference it. This file tracks that ownership, and panics on a violation.
#![expect(unsafe_code, reason = "the kernel writes into this memory, which references cannot express")]

use std::mem::ManuallyDrop;
use std::ops::Range;
use std::{io, slice};

use memmap2::MmapMut;

/// Headroom before each block, for bytes kept from the previous one.
pub(super) const HEADROOM: usize = 64 << 10;

/// The size of a huge page, with base pages of 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Memory into which the kernel reads: buffers of equal size, each with [`HEADROOM`] in front of its block. Dropping
/// them frees nothing, since the kernel may still be writing; [`RingBuffers::free`] does.
pub(super) struct RingBuffers {
    memory: ManuallyDrop<MmapMut>,
    /// The base pointer for all access.
    base: *mut u8,
    block_bytes: usize,
    /// For each buffer, whether the kernel owns its block.
    is_with_kernel: Vec<bool>,
}

/// Allocates memory, on huge pages if it fills one. A read of 1 MiB into small pages is a list of up to 256 pieces. The
/// kernel pins these one by one, and a virtual disk may serve them at a third of its speed.
fn allocate(bytes: usize) -> io::Result<MmapMut> {
    if bytes < HUGE_PAGE_BYTES {
        return MmapMut::map_anon(bytes);
    }
    let memory = MmapMut::map_anon(bytes.next_multiple_of(HUGE_PAGE_BYTES))?;
    // Only a hint.
    #[cfg(not(miri))]
    let _ = memory.advise(memmap2::Advice::HugePage);
    Ok(memory)
}

impl RingBuffers {
    /// # Errors
    /// The allocation failed.
    pub(super) fn new(count: usize, block_bytes: usize) -> io::Result<Self> {
        let mut memory = allocate(count * (HEADROOM + block_bytes))?;
        let base = memory.as_mut_ptr();
        Ok(Self { memory: ManuallyDrop::new(memory), base, block_bytes, is_with_kernel: vec![false; count] })
    }

    /// Bytes of a block.
    pub(super) fn block_bytes(&self) -> usize {
        self.block_bytes
    }

    /// The address of byte `byte` of buffer `index`, counted from the start of its headroom. It may be the buffer's
    /// end. The buffers follow each other in memory, so the *stride* is the size of one buffer with its headroom.
    fn at(&self, index: usize, byte: usize) -> *mut u8 {
        let stride = HEADROOM + self.block_bytes;
        assert!(index < self.is_with_kernel.len() && byte <= stride, "byte {byte} of a stride of {stride}");
        // SAFETY: the address is within the memory or at its end, because the memory has a stride for every element of
        // `is_with_kernel`.
        unsafe { self.base.add(index * stride + byte) }
    }

    /// Bytes of a buffer's headroom and block, which the kernel must not own.
    pub(super) fn bytes(&self, index: usize, range: Range<usize>) -> &[u8] {
        assert!(!self.is_with_kernel[index], "the kernel owns the block");
        assert!(range.start <= range.end);
        // Called only for its bounds check.
        self.at(index, range.end);
        // SAFETY: `at` has checked that the range is within one buffer. The bytes are initialised, since a new mapping
        // is zeroed. Nothing writes to them while the reference lives: the kernel does not own them now, and both
        // lending them to the kernel and writing to them need `&mut self`.
        unsafe { slice::from_raw_parts(self.at(index, range.start), range.len()) }
    }

    /// Copies bytes of one buffer to the end of another's headroom.
    pub(super) fn carry(&mut self, from: usize, range: Range<usize>, to: usize) {
        assert!(from != to && range.len() <= HEADROOM);
        let to = self.at(to, HEADROOM - range.len());
        let bytes = self.bytes(from, range);
        // SAFETY: the target is the last `bytes.len()` bytes of the other buffer's headroom. The kernel never writes
        // there, and any reference to them would borrow `self`. Different buffers do not overlap.
        unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    /// Copies `bytes` to the end of a buffer's headroom.
    pub(super) fn put_before(&mut self, index: usize, bytes: &[u8]) {
        assert!(bytes.len() <= HEADROOM);
        let to = self.at(index, HEADROOM - bytes.len());
        // SAFETY: as in `carry`; `bytes` are not ours, since a reference into our memory would borrow `self`.
        unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    /// Gives `length` bytes of a block, from byte `from` of it, to the kernel, until [`Self::take_back`]. Returns the
    /// address and the length for the read request.
    pub(super) fn lend(&mut self, index: usize, from: usize, length: usize) -> (*mut u8, u32) {
        assert!(!self.is_with_kernel[index], "the kernel owns the block");
        // Called only for its bounds check.
        self.at(index, HEADROOM + from + length);
        self.is_with_kernel[index] = true;
        (self.at(index, HEADROOM + from), u32::try_from(length).expect("at most the bytes of a block"))
    }

    /// Takes a block back from the kernel.
    ///
    /// # Safety
    /// The block's read has completed.
    pub(super) unsafe fn take_back(&mut self, index: usize) {
        self.is_with_kernel[index] = false;
    }

    /// Frees the memory.
    ///
    /// # Safety
    /// The kernel owns none of the memory, and the buffers are not used again.
    pub(super) unsafe fn free(&mut self) {
        // SAFETY: the caller's promise; references into the memory borrow `self`, so there are none.
        unsafe { ManuallyDrop::drop(&mut self.memory) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_follows_the_carried_bytes() {
        let mut buffers = RingBuffers::new(2, 8192).expect("memory");
        for (index, text) in [b"first", b"other"].into_iter().enumerate() {
            let (to, length) = buffers.lend(index, 3, text.len());
            assert_eq!(length, 5);
            // SAFETY: the test plays the kernel, and writes only the bytes that it was lent.
            unsafe { to.copy_from_nonoverlapping(text.as_ptr(), text.len()) };
            // SAFETY: the write has completed.
            unsafe { buffers.take_back(index) };
        }
        buffers.carry(0, HEADROOM + 5..HEADROOM + 8, 1);
        assert_eq!(buffers.bytes(1, HEADROOM - 3..HEADROOM + 8), b"rst\0\0\0other");
        buffers.put_before(1, b"last ");
        assert_eq!(buffers.bytes(1, HEADROOM - 5..HEADROOM + 8), b"last \0\0\0other");
        assert_eq!(buffers.bytes(0, HEADROOM..HEADROOM + 8192)[8192 - 2..], [0, 0]);
        // SAFETY: nothing of it is used after this.
        unsafe { buffers.free() };
    }

    #[test]
    #[should_panic(expected = "the kernel owns the block")]
    fn reading_a_buffer_that_the_kernel_owns_panics() {
        let mut buffers = RingBuffers::new(2, 8192).expect("memory");
        let _ = buffers.lend(1, 0, 4096);
        let _ = buffers.bytes(1, 0..HEADROOM);
    }

    #[test]
    #[should_panic(expected = "stride")]
    fn lending_bytes_beyond_a_block_panics() {
        let _ = RingBuffers::new(2, 8192).expect("memory").lend(0, 4096, 4097);
    }
}
