//! Sequential direct I/O through io_uring, for uncached files.
//!
//! A disk reaches its bandwidth only with requests queued, and caching a page that is read once costs more than copying
//! it. So [`DirectReader`] keeps several `O_DIRECT` reads of about 1 MiB in flight, reuses its buffers, and returns the
//! blocks in order. It has no thread: it submits reads and reaps completions when the caller asks for a block.
//!
//! # Block boundaries
//!
//! The caller needs each item, such as a record batch, to be contiguous even if it spans blocks. It tells
//! [`DirectReader::next`] how many bytes to *keep* from the end of the current block. Each buffer has free space before
//! its block, the *headroom*. The kept bytes are copied into the headroom of the next buffer:
//!
//! ```text
//! buffer k        [ headroom ][ block ..................| kept ]
//! buffer k + 1             [ .. | kept ][ block ................ ]
//!                                └─ bytes of the next result ───┘
//! ```
//!
//! An item is a few hundred bytes, so the copy is cheap and buffer k can be reused at once. A ring buffer would delay
//! that reuse and still have a boundary where it wraps. If the kept bytes exceed the headroom, they are joined with the
//! block in a spill buffer that grows as needed.
#![expect(unsafe_code, reason = "the kernel writes into our buffers while we do other things")]

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::{fmt, io};

use io_uring::{IoUring, Probe, opcode, types};
use nix::libc;

use buffers::{HEADROOM, RingBuffers};

mod buffers;

/// Checks that this many rings can be used at once. Containers often forbid io_uring (`EPERM`), kernels may lack
/// (`ENOSYS`) or disable it, and each ring needs a descriptor.
///
/// # Errors
/// The kernel's error; `Unsupported` if io_uring lacks the read operation (before Linux 5.6).
pub fn probe(readers: usize) -> io::Result<()> {
    let mut ring = IoUring::new(2)?;
    let _others: Vec<IoUring> = (1..readers).map(|_| IoUring::new(2)).collect::<io::Result<_>>()?;
    let mut operations = Probe::new();
    ring.submitter().register_probe(&mut operations)?;
    if !operations.is_supported(opcode::Read::CODE) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    // SAFETY: the operation has no arguments.
    unsafe { ring.submission().push(&opcode::Nop::new().build()) }.map_err(io::Error::other)?;
    submit_and_wait(&ring, 1)?;
    match ring.completion().next() {
        Some(completion) if completion.result() >= 0 => Ok(()),
        Some(completion) => Err(io::Error::from_raw_os_error(-completion.result())),
        None => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Why a file cannot be opened for direct reads.
#[derive(Debug)]
pub(crate) enum OpenError {
    /// The file system lacks direct I/O or needs a larger alignment. Use another I/O mode.
    Refused,
    /// Opening or querying the file failed.
    Io(io::Error),
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused => f.write_str("the file system does not support direct reads"),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for OpenError {}

/// A file opened for direct reads.
#[derive(Debug)]
pub(crate) struct DirectFile {
    file: File,
    /// Positions and lengths of reads are multiples of this many bytes, a power of two.
    alignment: u64,
}

/// Buffer alignment: the smallest page size.
const BUFFER_ALIGNMENT: usize = 4096;
/// The alignment of reads, in bytes, if the kernel reports none.
const ASSUMED_ALIGNMENT: u32 = 4096;

impl DirectFile {
    /// Opens a file for reading with `O_DIRECT`, and asks `statx` which alignment the reads need. Before Linux 6.1, and
    /// on file systems that do not say, it assumes 4096 bytes, which is enough for all common file systems.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub(crate) fn open(path: &Path) -> Result<Self, OpenError> {
        let file =
            OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).map_err(|error| {
                if error.raw_os_error() == Some(libc::EINVAL) {
                    OpenError::Refused
                } else {
                    OpenError::Io(error)
                }
            })?;

        // SAFETY: the structure is integers, for which zeroes are values; the empty path is a C string; the
        // descriptor is open; and the structure is of the size that the kernel writes.
        let (status, facts) = unsafe {
            let mut facts: libc::statx = std::mem::zeroed();
            let empty = c"".as_ptr();
            let mask = libc::STATX_DIOALIGN;
            (libc::statx(file.as_raw_fd(), empty, libc::AT_EMPTY_PATH, mask, &raw mut facts), facts)
        };

        let is_reported = status == 0 && facts.stx_mask & libc::STATX_DIOALIGN != 0;
        let memory_alignment = if is_reported { facts.stx_dio_mem_align } else { ASSUMED_ALIGNMENT };
        let offset_alignment = if is_reported { facts.stx_dio_offset_align } else { ASSUMED_ALIGNMENT };
        // An alignment of zero means that this file does not support direct I/O (it is encrypted, or its data is
        // inline).
        let supports_direct_io = memory_alignment.is_power_of_two() && offset_alignment.is_power_of_two();
        if !supports_direct_io || memory_alignment as usize > BUFFER_ALIGNMENT {
            return Err(OpenError::Refused);
        }
        Ok(Self { file, alignment: u64::from(memory_alignment.max(offset_alignment)) })
    }
}

/// A failed read. The reader does not advance, and returns the same error again.
#[derive(Debug)]
pub(crate) struct ReadError {
    /// The file's number, as [`DirectReader::push`] gave it.
    pub(crate) file: usize,
    /// The first byte of the file that could not be read.
    pub(crate) position: u64,
    /// The cause; `UnexpectedEof` if the file ends before its range.
    pub(crate) source: io::Error,
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a direct read failed at byte {} of file {}: {}", self.position, self.file, self.source)
    }
}

impl std::error::Error for ReadError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// Bytes of a file, in order.
#[derive(Debug)]
pub(crate) struct Block<'a> {
    /// The file's number, as [`DirectReader::push`] gave it.
    pub(crate) file: usize,
    /// Where in the file `bytes` begin. Kept bytes are part of them.
    pub(crate) position: u64,
    /// The bytes kept from the previous block, then the new ones.
    pub(crate) bytes: &'a [u8],
    /// Whether these are the last bytes of the file's range. Every file has exactly one last block, which is empty if
    /// the range is empty. No bytes can be kept from a last block.
    pub(crate) last: bool,
}

/// Reads ranges of files in order, with readahead.
pub(crate) struct DirectReader {
    ring: IoUring,
    buffers: RingBuffers,
    /// The read of each buffer. Block n uses slot n modulo the number of slots.
    slots: Vec<ReadSlot>,
    /// The unfinished files, in order.
    sources: VecDeque<QueuedFile>,
    /// The file number of the first element of `sources`.
    first_source: usize,
    /// The number of blocks that were returned to the caller.
    returned: usize,
    /// The number of blocks that were requested from the kernel.
    requested: usize,
    /// Buffers whose read must be submitted or resubmitted.
    to_read: VecDeque<usize>,
    /// Submitted reads that have not completed.
    in_flight: usize,
    /// The last returned block, until it is released.
    lent: Option<Lent>,
    /// Kept bytes that exceed the headroom, followed by the next block.
    spill: Vec<u8>,
}

/// A file and the part of its range that has not been requested yet.
struct QueuedFile {
    direct: DirectFile,
    end: u64,
    /// Bytes before the range that alignment makes us read.
    skip: usize,
    /// The position of the next block to request, or `None` if all blocks have been requested.
    next: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadState {
    /// The read is queued or in flight.
    Reading,
    /// The read is complete.
    Ready,
    /// The read failed with this errno, or `None` for an early end of file.
    Failed(Option<i32>),
}

/// The read that fills one buffer.
#[derive(Clone, Copy, Debug)]
struct ReadSlot {
    file: usize,
    /// Where in the file the buffer's block begins.
    position: u64,
    /// Leading bytes that were read only for alignment.
    skip: usize,
    /// The bytes needed, including the skipped ones.
    needed: usize,
    /// The bytes read so far.
    present: usize,
    /// Whether this is the last block of the file's range.
    last: bool,
    retries: u32,
    state: ReadState,
}

/// The block that the caller currently borrows.
struct Lent {
    place: BlockPlace,
    /// The block's range in that place, including the kept bytes.
    bytes: Range<usize>,
    position: u64,
    last: bool,
}

/// The memory that holds a borrowed block.
#[derive(Clone, Copy)]
enum BlockPlace {
    /// The buffer with this index.
    Buffer(usize),
    /// The spill buffer, because the kept bytes exceed the headroom.
    Spill,
}

/// Maximum retries of a read after `EINTR` or `EAGAIN`.
const RETRIES_MAX: u32 = 1000;

/// Maximum block size and queue depth, far above what any disk benefits from.
const BLOCK_BYTES_MAX: usize = 64 << 20;
const DEPTH_MAX: usize = 256;

impl DirectReader {
    /// A reader with up to `depth` reads (1 to 256) of `block_bytes` (a multiple of 4 KiB, up to 64 MiB) in flight.
    /// Allocates `depth + 1` buffers, each with 64 KiB of headroom.
    ///
    /// # Errors
    /// `InvalidInput` for other values; the kernel's error if it refuses io_uring or memory.
    pub(crate) fn new(depth: usize, block_bytes: usize) -> io::Result<Self> {
        if !(1..=DEPTH_MAX).contains(&depth)
            || !(BUFFER_ALIGNMENT..=BLOCK_BYTES_MAX).contains(&block_bytes)
            || !block_bytes.is_multiple_of(BUFFER_ALIGNMENT)
        {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let count = depth + 1;
        let idle = ReadSlot {
            file: 0,
            position: 0,
            skip: 0,
            needed: 0,
            present: 0,
            last: false,
            retries: 0,
            state: ReadState::Ready,
        };
        Ok(Self {
            ring: IoUring::new(u32::try_from(count).map_err(io::Error::other)?)?,
            buffers: RingBuffers::new(count, block_bytes)?,
            slots: vec![idle; count],
            sources: VecDeque::new(),
            first_source: 0,
            returned: 0,
            requested: 0,
            to_read: VecDeque::with_capacity(count),
            in_flight: 0,
            lent: None,
            spill: Vec::new(),
        })
    }

    /// Queues a range of a file and returns the file's number, counted from 0. Reading starts in [`Self::next`]. The
    /// file stays open until its last block is released.
    ///
    /// # Errors
    /// `InvalidInput` if the range is reversed or the block size is not a multiple of the file's alignment.
    pub(crate) fn push(&mut self, direct: DirectFile, range: Range<u64>) -> io::Result<usize> {
        let skip = range.start % direct.alignment;
        if range.start > range.end || !(self.buffers.block_bytes() as u64).is_multiple_of(direct.alignment) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let next = Some(range.start - skip);
        // The cast is safe: `skip` is below the alignment, which divides the block size.
        let skip = skip as usize;
        self.sources.push_back(QueuedFile { direct, end: range.end, skip, next });
        Ok(self.first_source + self.sources.len() - 1)
    }

    /// The next block, preceded by the last `keep` bytes of the previous one; `None` after the last range. Blocks until
    /// the read completes. One system call.
    ///
    /// # Errors
    /// A read failed, or a file is shorter than its range. `InvalidInput`, with no effect, if `keep` exceeds the
    /// previous block or is not zero after the last block of a file.
    pub(crate) fn next(&mut self, keep: usize) -> Result<Option<Block<'_>>, ReadError> {
        let keep_max = match &self.lent {
            Some(lent) if !lent.last => lent.bytes.len(),
            _ => 0,
        };
        if keep > keep_max {
            let position = self.lent.as_ref().map_or(0, |lent| lent.position);
            let source = io::ErrorKind::InvalidInput.into();
            return Err(ReadError { file: self.first_source, position, source });
        }

        let index = self.returned % self.slots.len();
        self.release_current(keep, index);
        self.request_blocks();
        if self.returned == self.requested {
            return Ok(None);
        }
        self.wait(index)?;

        let ReadSlot { position, skip, needed, last, .. } = self.slots[index];
        let block = HEADROOM + skip..HEADROOM + needed;
        let (place, bytes) = if keep <= HEADROOM {
            (BlockPlace::Buffer(index), block.start - keep..block.end)
        } else {
            self.spill.extend_from_slice(self.buffers.bytes(index, block));
            (BlockPlace::Spill, 0..self.spill.len())
        };
        // This cannot underflow: bytes are kept only within a file, and `skip` is 0 after a file's first block.
        let position = position + skip as u64 - keep as u64;
        self.returned += 1;
        self.lent = Some(Lent { place, bytes, position, last });
        Ok(self.current())
    }

    /// The block from the last call of [`Self::next`], if it returned one.
    pub(crate) fn current(&self) -> Option<Block<'_>> {
        let Lent { place, ref bytes, position, last } = *self.lent.as_ref()?;
        let bytes = match place {
            BlockPlace::Buffer(index) => self.buffers.bytes(index, bytes.clone()),
            BlockPlace::Spill => &self.spill[bytes.clone()],
        };
        // A file leaves `sources` only when its last block is released, so the current block is from the first source.
        Some(Block { file: self.first_source, position, bytes, last })
    }

    /// Whether every block was requested, so buffers will go idle unless another range is pushed.
    pub(crate) fn is_all_requested(&self) -> bool {
        self.sources.back().is_none_or(|source| source.next.is_none())
    }

    /// Releases the current block, after copying its last `keep` bytes in front of the block of buffer `index`, whose
    /// read may still be in flight.
    fn release_current(&mut self, keep: usize, index: usize) {
        let Some(lent) = self.lent.take() else { return };
        if lent.last {
            self.sources.pop_front();
            self.first_source += 1;
        }
        let kept = lent.bytes.end - keep..lent.bytes.end;
        if keep <= HEADROOM {
            // The kept bytes go into the next buffer's headroom.
            match lent.place {
                BlockPlace::Buffer(buffer) => self.buffers.carry(buffer, kept, index),
                BlockPlace::Spill => self.buffers.put_before(index, &self.spill[kept]),
            }
        } else {
            // The kept bytes go to the start of the spill buffer.
            match lent.place {
                BlockPlace::Buffer(buffer) => {
                    self.spill.clear();
                    self.spill.extend_from_slice(self.buffers.bytes(buffer, kept));
                }
                BlockPlace::Spill => drop(self.spill.drain(..kept.start)),
            }
        }
    }

    /// Requests a block for each free buffer.
    fn request_blocks(&mut self) {
        let mut sources = self.sources.iter_mut().zip(self.first_source..);
        let mut source = sources.next();
        while self.requested - self.returned < self.slots.len() {
            let Some((QueuedFile { end, skip, next, .. }, file)) = source.as_mut() else { return };
            let Some(position) = *next else {
                source = sources.next();
                continue;
            };

            let index = self.requested % self.slots.len();
            // The cast is safe, because the result is at most the block size.
            let needed = (*end - position).min(self.buffers.block_bytes() as u64) as usize;
            let last = position + needed as u64 == *end;
            // The block of an empty range has no bytes but the skipped ones, and so needs no read.
            let state = if needed == *skip { ReadState::Ready } else { ReadState::Reading };
            // Only a file's first block skips bytes.
            let skip = std::mem::take(skip);

            self.slots[index] =
                ReadSlot { file: *file, position, skip, needed, present: 0, last, retries: 0, state };
            *next = if last { None } else { Some(position + needed as u64) };
            self.requested += 1;
            if state == ReadState::Reading {
                self.to_read.push_back(index);
            }
        }
    }

    /// Pushes the pending reads onto the submission queue.
    fn push_pending(&mut self) {
        while let Some(index) = self.to_read.pop_front() {
            let slot = self.slots[index];
            let direct = &self.sources[slot.file - self.first_source].direct;
            // The rounded length fits the buffer, because both the block size and `present` are multiples of the
            // alignment.
            let length = (slot.needed - slot.present).next_multiple_of(direct.alignment as usize);
            let descriptor = types::Fd(direct.file.as_raw_fd());
            let (to, length) = self.buffers.lend(index, slot.present, length);
            let read = opcode::Read::new(descriptor, to, length)
                .offset(slot.position + slot.present as u64)
                .build()
                .user_data(index as u64);
            // SAFETY: `lend` has marked the memory as the kernel's, so `buffers` neither reuses nor frees it until the
            // read completes. The descriptor stays open: its source is dropped only after its last block was returned,
            // or with the reader.
            let pushed = unsafe { self.ring.submission().push(&read) };
            // There are as many entries as buffers, and each buffer has one read at most.
            pushed.expect("an entry for every buffer");
            self.in_flight += 1;
        }
    }

    /// Waits for the block of a buffer, and submits pending reads while it waits.
    fn wait(&mut self, index: usize) -> Result<(), ReadError> {
        loop {
            self.reap_completions();
            self.push_pending();
            let slot = self.slots[index];
            // If a call to the kernel fails below, the slot is marked as failed. The next iteration returns that error.
            match slot.state {
                ReadState::Failed(errno) => return Err(slot.read_error(errno)),
                ReadState::Reading => {
                    if let Err(error) = submit_and_wait(&self.ring, 1) {
                        self.slots[index].state = ReadState::Failed(error.raw_os_error());
                    }
                }
                ReadState::Ready => {
                    if self.ring.submission().is_empty() {
                        return Ok(());
                    }
                    // Start the queued reads of later blocks before returning, but wait for none of them.
                    match submit_and_wait(&self.ring, 0) {
                        Ok(()) => return Ok(()),
                        Err(error) => self.slots[index].state = ReadState::Failed(error.raw_os_error()),
                    }
                }
            }
        }
    }

    /// Applies the completions that have arrived, without waiting. A read that is still incomplete is queued again.
    fn reap_completions(&mut self) {
        while let Some(completion) = self.ring.completion().next() {
            // `push_pending` has stored the buffer's index here.
            let index = completion.user_data() as usize;
            self.in_flight -= 1;
            // SAFETY: this completes the only read of that buffer.
            unsafe { self.buffers.take_back(index) };
            let slot = &mut self.slots[index];
            // `wait` may have marked the slot as failed while its read was in flight.
            if slot.state != ReadState::Reading {
                continue;
            }
            let alignment = self.sources[slot.file - self.first_source].direct.alignment;
            slot.apply_completion(completion.result(), alignment);
            if slot.state == ReadState::Reading {
                self.to_read.push_back(index);
            }
        }
    }
}

impl fmt::Debug for DirectReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { returned, requested, in_flight, .. } = self;
        write!(f, "DirectReader({returned} blocks given of {requested}, {in_flight} in flight)")
    }
}

impl Drop for DirectReader {
    /// Waits a few milliseconds for the reads in flight, because the kernel writes into the buffers until they are
    /// done.
    fn drop(&mut self) {
        while self.in_flight > 0 {
            if submit_and_wait(&self.ring, 1).is_err() {
                // The reads may never be seen to complete, so the buffers are leaked.
                return;
            }
            while let Some(_completion) = self.ring.completion().next() {
                self.in_flight -= 1;
            }
        }
        // SAFETY: every read has completed, and the reader is not used after this.
        unsafe { self.buffers.free() };
    }
}

impl ReadSlot {
    /// Applies a completion: a byte count or a negative errno. If the state is still [`ReadState::Reading`], the rest
    /// must be resubmitted.
    fn apply_completion(&mut self, result: i32, alignment: u64) {
        let Ok(bytes) = usize::try_from(result) else {
            self.retries += 1;
            let will_retry = matches!(-result, libc::EINTR | libc::EAGAIN) && self.retries <= RETRIES_MAX;
            if !will_retry {
                self.state = ReadState::Failed(Some(-result));
            }
            return;
        };
        self.present += bytes;
        if self.present >= self.needed {
            self.state = ReadState::Ready;
        } else if bytes == 0 || !(self.present as u64).is_multiple_of(alignment) {
            // A short read ends unaligned only at the end of the file.
            self.state = ReadState::Failed(None);
        }
    }

    /// The error for this read, which has failed with `errno`. `None` means that the file has ended early.
    fn read_error(&self, errno: Option<i32>) -> ReadError {
        let source = match errno {
            Some(errno) => io::Error::from_raw_os_error(errno),
            None => io::ErrorKind::UnexpectedEof.into(),
        };
        ReadError { file: self.file, position: self.position + self.present as u64, source }
    }
}

/// Submits the queued reads and waits for this many completions. It retries after a temporary failure.
fn submit_and_wait(ring: &IoUring, completions: usize) -> io::Result<()> {
    let mut retries = 0;
    loop {
        match ring.submit_and_wait(completions) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // The kernel is out of memory, or the completion queue is full.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EBUSY)) => {
                retries += 1;
                if retries > RETRIES_MAX {
                    return Err(error);
                }
                std::thread::yield_now();
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests;
