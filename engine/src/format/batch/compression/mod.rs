//! The codecs of the records block, in the framings that Kafka writes and reads (Compression, CompressionType).
//!
//! | id | codec | framing | feature |
//! |---|---|---|---|
//! | 0 | none | | |
//! | 1 | gzip | RFC 1952, several members | `gzip` |
//! | 2 | snappy | xerial stream, or one raw block | `snappy` |
//! | 3 | lz4 | frame, independent blocks | `lz4` |
//! | 4 | zstd | frames | `zstd` |
//!
//! A codec that was left out of the build gives [`CompressionError::Unsupported`].
//! Two encoders may produce different bytes, so a batch that is moved unchanged is never recompressed.
//!
//! A leader accepts fewer streams than a reader does; see `Strictness`.

#[cfg(feature = "gzip")]
mod gzip;
#[cfg(feature = "lz4")]
mod lz4;
#[cfg(feature = "lz4")]
mod lz4_block_end;
#[cfg(feature = "snappy")]
mod snappy;
#[cfg(feature = "zstd")]
mod zstd;

use std::fmt;

/// Limits on the memory used to decode a batch.
///
/// A stored batch over the limit is reported as [`Error::Unsupported`](crate::Error::Unsupported), never as corruption.
/// See [`Log::set_limits`](crate::log::Log::set_limits) and [`Replay::limits`](crate::replay::Replay::limits).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// `max.decompressed.message.bytes`: the maximum decompressed size of a batch. Default 256 MiB. Kafka applies its
    /// setting to each record; redrive decompresses whole batches.
    pub decompressed_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { decompressed_bytes_max: 256 << 20 }
    }
}

impl Limits {
    /// Sets `max.decompressed.message.bytes`.
    pub fn with_decompressed_bytes_max(mut self, bytes: usize) -> Self {
        self.decompressed_bytes_max = bytes;
        self
    }
}

/// Codec of a batch's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Compression {
    /// No compression.
    None = 0,
    /// gzip.
    Gzip = 1,
    /// Snappy.
    Snappy = 2,
    /// LZ4.
    Lz4 = 3,
    /// Zstandard.
    Zstd = 4,
}

impl Compression {
    /// Every codec, by id.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Returns the codec with this id.
    ///
    /// # Errors
    /// Returns the id if it is undefined.
    #[inline]
    pub fn from_id(id: u8) -> Result<Self, u8> {
        Self::ALL.get(usize::from(id)).copied().ok_or(id)
    }

    /// The codec's id in the attributes of a batch.
    pub fn id(self) -> u8 {
        self as u8
    }

    /// Kafka's name.
    pub fn name(self) -> &'static str {
        ["none", "gzip", "snappy", "lz4", "zstd"][usize::from(self.id())]
    }

    /// Whether this build can read the codec.
    pub fn is_supported(self) -> bool {
        match self {
            Self::None => true,
            Self::Gzip => cfg!(feature = "gzip"),
            Self::Snappy => cfg!(feature = "snappy"),
            Self::Lz4 => cfg!(feature = "lz4"),
            Self::Zstd => cfg!(feature = "zstd"),
        }
    }

    /// Compresses a records block with the codec's default level, appending to `out`.
    ///
    /// # Errors
    /// [`CompressionError::Unsupported`] for a codec that was left out of the build.
    pub fn compress(self, records: &[u8], out: &mut Vec<u8>) -> Result<(), CompressionError> {
        self.compress_at(None, records, out)
    }

    /// Compresses a records block and appends it to `out`. The level is clamped to 0 to 9 for gzip and −131072 to 22
    /// for zstd, and ignored for lz4 and snappy. `None` is the codec's default.
    ///
    /// # Errors
    /// [`CompressionError::Unsupported`] if the build lacks the codec; [`CompressionError::OutOfMemory`].
    #[cfg_attr(
        not(any(feature = "gzip", feature = "zstd")),
        expect(unused_variables, reason = "the codecs of this build know no levels")
    )]
    pub fn compress_at(
        self,
        level: Option<i32>,
        records: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), CompressionError> {
        match self {
            Self::None => {
                out.extend_from_slice(records);
                Ok(())
            }
            #[cfg(feature = "gzip")]
            Self::Gzip => gzip::compress(level, records, out),
            #[cfg(feature = "snappy")]
            Self::Snappy => snappy::compress(records, out),
            #[cfg(feature = "lz4")]
            Self::Lz4 => lz4::compress(records, out),
            #[cfg(feature = "zstd")]
            Self::Zstd => zstd::compress(level, records, out),
            #[cfg(not(all(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd")))]
            _ => Err(CompressionError::Unsupported(self)),
        }
    }
}

/// Compresses many batches in a row, and keeps the codec's state between them.
#[derive(Debug, Default)]
pub(crate) struct Compressor {
    #[cfg(feature = "zstd")]
    zstd: zstd::ZstdEncoder,
}

impl Compressor {
    /// Like [`Compression::compress_at`].
    #[inline]
    pub(crate) fn compress(
        &mut self,
        compression: Compression,
        level: Option<i32>,
        records: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), CompressionError> {
        match compression {
            #[cfg(feature = "zstd")]
            Compression::Zstd => self.zstd.compress(level, records, out),
            _ => compression.compress_at(level, records, out),
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A compression or decompression error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CompressionError {
    /// This build has no support for the codec.
    #[error("this build cannot read {0}; rebuild it with the `{0}` feature")]
    Unsupported(Compression),
    /// The compressed data is corrupt.
    #[error("{codec} stream: {reason}")]
    Damaged {
        /// The codec.
        codec: Compression,
        /// The decoder's message.
        reason: String,
    },
    /// The batch exceeds the decompression limit. It may be valid.
    #[error(
        "the batch exceeds the decompression limit of {limit} bytes; raise max.decompressed.message.bytes \
         (--max-decompressed-message-bytes on the command line)"
    )]
    TooLarge {
        /// [`Limits::decompressed_bytes_max`].
        limit: usize,
    },
    /// An allocation failed in the codec. The batch may be valid.
    #[error("there is not enough memory for this {0} batch; raise the memory limit of the process")]
    OutOfMemory(Compression),
}

impl CompressionError {
    /// Returns whether a missing codec, a [limit](Limits) or a lack of memory is the cause, rather than corruption.
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::Unsupported(_) | Self::TooLarge { .. } | Self::OutOfMemory(_))
    }
}

/// Which streams a [`Decompressor`] accepts. Both kinds give the same output for a stream that a leader accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Strictness {
    /// Also the malformed streams that an earlier release may have stored or replicated.
    #[default]
    Reader,
    /// Only streams that Kafka's Java consumer reads. It would stay before any other batch forever.
    Leader,
}

/// The most gzip members or snappy streams that may be empty in one batch. Java skips each with a recursive call, so
/// some thousands overflow a consumer's stack.
#[cfg(any(feature = "gzip", feature = "snappy"))]
const EMPTY_STREAMS_MAX: usize = 100;

/// A reusable decompression buffer.
///
/// It grows with the actual output, up to the limit, and does not trust sizes in headers.
#[derive(Debug, Default)]
pub struct Decompressor {
    buffer: Vec<u8>,
    /// The length of the last output, which may be less than the length of `buffer`. The LZ4 decoder needs initialised
    /// space to write to, and never shrinks the buffer, so that it need not zero that space again for each batch.
    len: usize,
    #[cfg_attr(
        not(any(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd")),
        expect(dead_code, reason = "without codecs nothing is decompressed")
    )]
    strictness: Strictness,
    #[cfg(feature = "zstd")]
    zstd: zstd::ZstdContext,
}

impl Decompressor {
    /// An empty buffer.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty buffer for a leader, which accepts only the streams that Kafka's Java consumer reads.
    pub(crate) fn for_leader() -> Self {
        Self { strictness: Strictness::Leader, ..Self::default() }
    }

    /// Decompresses one records block; the result lives until the next call.
    ///
    /// # Errors
    /// [`CompressionError`].
    #[cfg_attr(
        not(any(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd")),
        expect(unused_variables, reason = "without codecs nothing is decompressed")
    )]
    pub fn decompress(
        &mut self,
        compression: Compression,
        stored: &[u8],
        limits: &Limits,
    ) -> Result<&[u8], CompressionError> {
        self.len = 0;
        // The LZ4 decoder overwrites the buffer and returns the length. The other decoders append to an empty buffer.
        if compression != Compression::Lz4 {
            self.buffer.clear();
        }
        match compression {
            Compression::None => self.buffer.extend_from_slice(stored),
            #[cfg(feature = "gzip")]
            Compression::Gzip => gzip::decompress(stored, &mut self.buffer, limits, self.strictness)?,
            #[cfg(feature = "snappy")]
            Compression::Snappy => snappy::decompress(stored, &mut self.buffer, limits, self.strictness)?,
            #[cfg(feature = "lz4")]
            Compression::Lz4 => {
                let checksum = lz4::HeaderChecksum::Verify;
                self.len = lz4::decompress(stored, &mut self.buffer, limits, self.strictness, checksum)?;
            }
            #[cfg(feature = "zstd")]
            Compression::Zstd => self.zstd.decompress(stored, &mut self.buffer, limits, self.strictness)?,
            #[cfg(not(all(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd")))]
            _ => return Err(CompressionError::Unsupported(compression)),
        }
        if compression != Compression::Lz4 {
            self.len = self.buffer.len();
        }
        Ok(self.decompressed())
    }

    /// The bytes that it keeps allocated between calls.
    pub(crate) fn memory_bytes(&self) -> usize {
        #[cfg(feature = "zstd")]
        return self.buffer.capacity() + self.zstd.memory_bytes();
        #[cfg(not(feature = "zstd"))]
        self.buffer.capacity()
    }

    /// Returns the last output.
    #[inline]
    pub(crate) fn decompressed(&self) -> &[u8] {
        &self.buffer[..self.len]
    }

    /// Decompresses LZ4 without checking the frame's header checksum, which writers of magic 0 computed incorrectly.
    #[cfg_attr(not(feature = "lz4"), expect(unused_variables, reason = "refused before a look at the bytes"))]
    pub(super) fn decompress_lz4_of_magic_0(
        &mut self,
        stored: &[u8],
        limits: &Limits,
    ) -> Result<&[u8], CompressionError> {
        self.len = 0;
        #[cfg(not(feature = "lz4"))]
        return Err(CompressionError::Unsupported(Compression::Lz4));
        #[cfg(feature = "lz4")]
        {
            let checksum = lz4::HeaderChecksum::Ignore;
            self.len = lz4::decompress(stored, &mut self.buffer, limits, self.strictness, checksum)?;
            Ok(self.decompressed())
        }
    }
}

/// The size of Kafka's usual reads from a gzip or zstd stream.
#[cfg(any(feature = "gzip", feature = "zstd"))]
const READ_BYTES: usize = 16 << 10;

/// Reads `reader` to its end into `out`, refusing to hold more than the limit. `convert` maps the reader's errors.
#[cfg(any(feature = "gzip", feature = "zstd"))]
fn read_bounded(
    codec: Compression,
    reader: &mut dyn std::io::Read,
    convert: fn(std::io::Error) -> CompressionError,
    out: &mut Vec<u8>,
    limits: &Limits,
) -> Result<(), CompressionError> {
    use std::io::Read;

    // Ask for one byte more than fits, to tell output that is exactly at the limit from output that exceeds it.
    let capacity = limits.decompressed_bytes_max.saturating_sub(out.len());
    let mut reader = reader.take((capacity as u64).saturating_add(1));
    // zstd skips its checks of the window and the blocks for a frame whose stated size fits in one read. So the size of a
    // read must not depend on how far `out` has grown, as it would with `read_to_end`.
    let mut chunk = [0; READ_BYTES];
    while let len @ 1.. = reader.read(&mut chunk).map_err(convert)? {
        out.try_reserve(len).map_err(|_| CompressionError::OutOfMemory(codec))?;
        out.extend_from_slice(&chunk[..len]);
    }

    if reader.limit() == 0 {
        return Err(CompressionError::TooLarge { limit: limits.decompressed_bytes_max });
    }
    Ok(())
}
