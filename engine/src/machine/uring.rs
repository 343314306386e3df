//! Sequential direct I/O through io_uring, for uncached files.
//!
//! A disk reaches its bandwidth only with requests queued, and caching a page that is read once costs more than copying
//! it. So [`DirectReader`] keeps several `O_DIRECT` reads of about 1 MiB in flight, reuses its buffers, and returns the
//! blocks in order. It has no thread: it submits reads and reaps completions when the caller asks for a block.
//!
//! # Block boundaries
//!
//! The caller needs each item contiguous, even if it spans blocks. It tells [`DirectReader::next`] how many bytes to
//! keep from the end of the current block. They are copied into the headroom before the next block:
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
pub(crate) fn probe(readers: usize) -> io::Result<()> {
    let mut ring = IoUring::new(2)?;
    let _others: Vec<IoUring> = (1..readers).map(|_| IoUring::new(2)).collect::<io::Result<_>>()?;
    let mut operations = Probe::new();
    ring.submitter().register_probe(&mut operations)?;
    if !operations.is_supported(opcode::Read::CODE) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    // SAFETY: the operation has no arguments.
    unsafe { ring.submission().push(&opcode::Nop::new().build()) }.map_err(io::Error::other)?;
    enter(&ring, 1)?;
    match ring.completion().next() {
        Some(answer) if answer.result() >= 0 => Ok(()),
        Some(answer) => Err(io::Error::from_raw_os_error(-answer.result())),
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

        let known = status == 0 && facts.stx_mask & libc::STATX_DIOALIGN != 0;
        let (memory, offset) =
            if known { (facts.stx_dio_mem_align, facts.stx_dio_offset_align) } else { (4096, 4096) };
        // Zero means that this file does not support direct I/O (it is encrypted, or its data is inline).
        if !memory.is_power_of_two() || !offset.is_power_of_two() || memory as usize > BUFFER_ALIGNMENT {
            return Err(OpenError::Refused);
        }
        Ok(Self { file, alignment: u64::from(memory.max(offset)) })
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
    given: usize,
    /// The number of blocks that were requested from the kernel.
    asked: usize,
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
    last: bool,
    retries: u32,
    state: ReadState,
}

/// The block that the caller currently borrows.
struct Lent {
    /// The buffer that holds it; `None` for `spill`.
    buffer: Option<usize>,
    /// Its range in that buffer.
    bytes: Range<usize>,
    position: u64,
    last: bool,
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
            given: 0,
            asked: 0,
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
        let may_keep = self.lent.as_ref().filter(|lent| !lent.last).map_or(0, |lent| lent.bytes.len());
        if keep > may_keep {
            let position = self.lent.as_ref().map_or(0, |lent| lent.position);
            let source = io::ErrorKind::InvalidInput.into();
            return Err(ReadError { file: self.first_source, position, source });
        }

        let index = self.given % self.slots.len();
        self.keep(keep, index);
        self.fill();
        if self.given == self.asked {
            return Ok(None);
        }
        self.wait(index)?;

        let ReadSlot { position, skip, needed, last, .. } = self.slots[index];
        let block = HEADROOM + skip..HEADROOM + needed;
        let (buffer, bytes) = if keep <= HEADROOM {
            (Some(index), block.start - keep..block.end)
        } else {
            self.spill.extend_from_slice(self.buffers.bytes(index, block));
            (None, 0..self.spill.len())
        };
        // This cannot underflow: bytes are kept only within a file, and `skip` is 0 after a file's first block.
        let position = position + skip as u64 - keep as u64;
        self.given += 1;
        self.lent = Some(Lent { buffer, bytes, position, last });
        Ok(self.current())
    }

    /// The block from the last call of [`Self::next`], if it returned one.
    pub(crate) fn current(&self) -> Option<Block<'_>> {
        let Lent { buffer, ref bytes, position, last } = *self.lent.as_ref()?;
        let bytes = match buffer {
            Some(index) => self.buffers.bytes(index, bytes.clone()),
            None => &self.spill[bytes.clone()],
        };
        // A source is dropped when its last block is released.
        Some(Block { file: self.first_source, position, bytes, last })
    }

    /// Whether every block was requested, so buffers will go idle unless another range is pushed.
    pub(crate) fn is_all_requested(&self) -> bool {
        self.sources.back().is_none_or(|source| source.next.is_none())
    }

    /// Releases the current block, after copying its last `keep` bytes in front of the block of buffer `index`, whose
    /// read may still be in flight.
    fn keep(&mut self, keep: usize, index: usize) {
        let Some(lent) = self.lent.take() else { return };
        if lent.last {
            self.sources.pop_front();
            self.first_source += 1;
        }
        let kept = lent.bytes.end - keep..lent.bytes.end;
        // The kept bytes come from a buffer (`Some`) or from the spill buffer (`None`). They go into the next buffer's
        // headroom if they fit (`true`), and otherwise to the start of the spill buffer.
        match (lent.buffer, keep <= HEADROOM) {
            (Some(buffer), true) => self.buffers.carry(buffer, kept, index),
            (None, true) => self.buffers.put_before(index, &self.spill[kept]),
            (Some(buffer), false) => {
                self.spill.clear();
                self.spill.extend_from_slice(self.buffers.bytes(buffer, kept));
            }
            (None, false) => drop(self.spill.drain(..kept.start)),
        }
    }

    /// Requests a block for each free buffer.
    fn fill(&mut self) {
        let mut sources = self.sources.iter_mut().zip(self.first_source..);
        let mut source = sources.next();
        while self.asked - self.given < self.slots.len() {
            let Some((QueuedFile { end, skip, next, .. }, file)) = source.as_mut() else { return };
            let Some(position) = *next else {
                source = sources.next();
                continue;
            };

            let index = self.asked % self.slots.len();
            // The cast is safe, because the result is at most the block size.
            let needed = (*end - position).min(self.buffers.block_bytes() as u64) as usize;
            let last = position + needed as u64 == *end;
            let state = if needed == *skip { ReadState::Ready } else { ReadState::Reading };
            let skip = std::mem::take(skip);

            self.slots[index] =
                ReadSlot { file: *file, position, skip, needed, present: 0, last, retries: 0, state };
            *next = if last { None } else { Some(position + needed as u64) };
            self.asked += 1;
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
            // The rounded length fits the buffer, because both the block size and `present` are multiples of the alignment.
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
            self.take_answers();
            self.push_pending();
            let slot = self.slots[index];
            let reading = slot.state == ReadState::Reading;
            if let ReadState::Failed(error) = slot.state {
                let source =
                    error.map_or_else(|| io::ErrorKind::UnexpectedEof.into(), io::Error::from_raw_os_error);
                let position = slot.position + slot.present as u64;
                return Err(ReadError { file: slot.file, position, source });
            }
            let due = reading || !self.ring.submission().is_empty();
            if due && let Err(error) = enter(&self.ring, usize::from(reading)) {
                self.slots[index].state = ReadState::Failed(error.raw_os_error());
            }
            if !reading && self.slots[index].state == ReadState::Ready {
                return Ok(());
            }
        }
    }

    /// Reaps completions.
    fn take_answers(&mut self) {
        while let Some(answer) = self.ring.completion().next() {
            // `push_pending` has stored the buffer's index here.
            let index = answer.user_data() as usize;
            self.in_flight -= 1;
            // SAFETY: this completes the only read of that buffer.
            unsafe { self.buffers.take_back(index) };
            let slot = &mut self.slots[index];
            if slot.state != ReadState::Reading {
                continue;
            }
            slot.answered(answer.result(), self.sources[slot.file - self.first_source].direct.alignment);
            if slot.state == ReadState::Reading {
                self.to_read.push_back(index);
            }
        }
    }
}

impl fmt::Debug for DirectReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { given, asked, in_flight, .. } = self;
        write!(f, "DirectReader({given} blocks given of {asked}, {in_flight} in flight)")
    }
}

impl Drop for DirectReader {
    /// Waits a few milliseconds for the reads in flight, because the kernel writes into the buffers until they are done.
    fn drop(&mut self) {
        while self.in_flight > 0 {
            if enter(&self.ring, 1).is_err() {
                // The reads may never be seen to complete, so the buffers are leaked.
                return;
            }
            while let Some(_answer) = self.ring.completion().next() {
                self.in_flight -= 1;
            }
        }
        // SAFETY: every read has completed, and the reader is not used after this.
        unsafe { self.buffers.free() };
    }
}

impl ReadSlot {
    /// Applies a completion: a byte count or a negative errno. If the state is still [`ReadState::Reading`], the rest must
    /// be resubmitted.
    fn answered(&mut self, result: i32, alignment: u64) {
        let Ok(bytes) = usize::try_from(result) else {
            self.retries += 1;
            let put_off = matches!(-result, libc::EINTR | libc::EAGAIN) && self.retries <= RETRIES_MAX;
            if !put_off {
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
}

/// Submits the queued reads and waits for `answers` completions.
fn enter(ring: &IoUring, answers: usize) -> io::Result<()> {
    let mut retries = 0;
    loop {
        match ring.submit_and_wait(answers) {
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
