//! [`Region`], the type in which zero-copy reads return bytes. It keeps its mapping or buffer alive.

use std::marker::PhantomData;
use std::ops::{Deref, Range, RangeBounds};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::{fmt, io};

use bytes::{Buf, Bytes};

use crate::sys::machine::mapping::{Descriptor, source_of};
use crate::sys::machine::sending::send_file;

/// Immutable bytes that are shared instead of copied: a mapped file, a buffer, or a part of one.
///
/// Cloning and slicing only update a reference count. The memory is released when the last region is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Region(Bytes);

impl Region {
    /// Shares bytes that `owner` keeps alive.
    pub fn from_owner(owner: impl AsRef<[u8]> + Send + 'static) -> Self {
        Self(Bytes::from_owner(owner))
    }

    /// A part of this region, sharing its memory.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn slice(&self, range: impl RangeBounds<usize>) -> Self {
        Self(self.0.slice(range))
    }

    /// Like [`slice`](Self::slice), but reuses this region's reference instead of counting a new one.
    #[inline]
    pub(crate) fn into_slice(mut self, range: Range<usize>) -> Self {
        if range.is_empty() {
            // An empty region keeps nothing alive.
            return Self::from(Vec::new());
        }
        assert!(range.end <= self.len(), "{range:?} is out of bounds");
        self.0.truncate(range.end);
        self.0.advance(range.start);
        self
    }

    /// Sends bytes of this region to a socket, starting at index `from`, and returns how many it took. It makes one
    /// `sendfile` call if there is a [`file_range`](Self::file_range), and otherwise one `write` call.
    ///
    /// The peer receives exactly these bytes, however late it reads them. Once they are sent, you may drop the region,
    /// and compact, delete, truncate, close or reopen the log, also in a later process.
    ///
    /// ```
    /// use std::io::Read;
    /// use std::net::{TcpListener, TcpStream};
    ///
    /// use redrive::{FetchLimits, Isolation, Offset};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// # store.topic("orders", redrive::TopicConfig::partitions(1))?.append(0, "order-1", "12 apples")?;
    /// # let partition = store.broker().leader_partition("orders", 0, -1)?;
    /// let listener = TcpListener::bind("127.0.0.1:0")?;
    /// let mut client = TcpStream::connect(listener.local_addr()?)?;
    /// let (socket, _) = listener.accept()?;
    ///
    /// let fetched = partition.fetch(Offset(0), &FetchLimits::default(), Isolation::ReadCommitted)?;
    /// let mut sent = 0;
    /// while sent < fetched.bytes.len() {
    ///     sent += fetched.bytes.send_to(&socket, sent)?;
    /// }
    /// drop(socket);
    ///
    /// let mut received = Vec::new();
    /// client.read_to_end(&mut received)?;
    /// assert_eq!(received, fetched.bytes[..]);
    /// # assert!(!received.is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Cost: it waits for the disk if the bytes are not cached, even on a non-blocking socket.
    ///
    /// # Errors
    /// Those of the system call, such as `WouldBlock` for a full non-blocking socket, and `Interrupted`. A closed
    /// connection also raises SIGPIPE, which Rust programs ignore by default.
    ///
    /// # Panics
    /// If `from` is greater than the length.
    pub fn send_to(&self, socket: impl AsFd, from: usize) -> io::Result<usize> {
        let rest = &self[from..];
        match FileRange::of(rest) {
            Some(file) => send_file(socket.as_fd(), file.as_fd(), file.range()),
            None => Ok(nix::unistd::write(socket, rest)?),
        }
    }

    /// The file and the range that hold these bytes, for your own `sendfile` or `splice`. The bytes are protected as
    /// with [`send_to`](Self::send_to). Ask right before each call, because the result keeps a descriptor open, outside
    /// the limit of a [`FileCache`](super::FileCache).
    ///
    /// With `None`, write the region's bytes instead. That is the result for:
    ///
    /// - a region that is empty, or is not mapped from a file;
    /// - a file that was opened read-only, or that its log or a `FileCache` has closed since the read;
    /// - a file system other than ext4, XFS and Btrfs;
    /// - a process that was forked from one that had read from a log.
    ///
    /// Cost: a search among the process's mappings. A truncation copies the segment if it would change bytes that are
    /// still in a socket.
    pub fn file_range(&self) -> Option<FileRange<'_>> {
        FileRange::of(self)
    }
}

/// The open file and the byte range that hold a [`Region`]. Use the descriptor only to read or send that range, and only
/// while this value is alive: the file's other bytes may change.
#[derive(Debug)]
pub struct FileRange<'a> {
    descriptor: Arc<Descriptor>,
    range: Range<u64>,
    /// The region keeps the range from being truncated.
    region: PhantomData<&'a Region>,
}

impl<'a> FileRange<'a> {
    fn of(bytes: &'a [u8]) -> Option<Self> {
        let (descriptor, range) = source_of(bytes)?;
        Some(Self { descriptor, range, region: PhantomData })
    }

    /// The byte positions in the file.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }
}

impl AsFd for FileRange<'_> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.file.as_fd()
    }
}

impl From<Vec<u8>> for Region {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl Deref for Region {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Region {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Region({} bytes)", self.0.len())
    }
}
