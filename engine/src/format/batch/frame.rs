//! Finds where a batch ends, validates its header and checks its CRC, without copying it.
//!
//! These are the first three stages of decoding: [`FramePrefix`], [`BatchFrame`] and [`Batch`].

use super::{Compression, layout};
use crate::format::types::{Offset, ProducerId};
use crate::sys::machine::cpu::{BLOCK, Cpu, is_like};

/// Bytes of the base offset and the length field, which every message format starts with. The length counts the bytes
/// after them.
pub const LOG_OVERHEAD: usize = 12;
/// Bytes needed to read the size and the magic of a batch.
pub const PREFIX_LEN: usize = 17;
/// Bytes of a magic 2 header; records begin here.
pub const HEADER_LEN: usize = 61;
/// Where the bytes covered by the CRC begin.
pub(crate) const CRC_START: usize = 21;
/// Smallest legal length field of any message format, which is that of magic 0.
const LENGTH_MIN: i32 = 14;
/// Smallest legal length field of magic 1, which adds a timestamp.
const MAGIC_1_LENGTH_MIN: i32 = LENGTH_MIN + 8;

/// The header pattern that [`BatchFrame::usual`] accepts, as `(expected, mask)`. A header matches if each bit that is
/// set in the mask has its expected value. So a masked sign bit means that the field must not be negative.
const USUAL_HEADER: ([u8; BLOCK], [u8; BLOCK]) = {
    let mut expected = [0; BLOCK];
    let mut mask = [0; BLOCK];

    // The top two bits are clear, so the base offset is in 0..2^62 and the last offset does not overflow.
    mask[layout::BASE_OFFSET.start] = 0xc0;
    mask[layout::LENGTH.start] = layout::SIGN_BIT;
    mask[layout::LEADER_EPOCH.start] = layout::SIGN_BIT;
    mask[layout::LAST_OFFSET_DELTA.start] = layout::SIGN_BIT;
    mask[layout::BASE_TIMESTAMP.start] = layout::SIGN_BIT;
    mask[layout::MAX_TIMESTAMP.start] = layout::SIGN_BIT;
    mask[layout::RECORDS_COUNT.start] = layout::SIGN_BIT;

    mask[layout::MAGIC_AT] = 0xff;
    expected[layout::MAGIC_AT] = 2;
    (expected, mask)
};

/// The header pattern that [`BatchFrame::plain`] accepts.
const PLAIN_HEADER: ([u8; BLOCK], [u8; BLOCK]) = {
    let (expected, mut mask) = USUAL_HEADER;
    // The codec bits are 0: the batch is not compressed.
    mask[layout::FLAGS_AT] = layout::CODEC as u8;
    (expected, mask)
};

/// A batch framing error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The length field is below what any batch of that format needs.
    #[error("{}", length_fault(*length, *magic, *least))]
    Length {
        /// The length field as stored.
        length: i32,
        /// The magic byte beside it.
        magic: i8,
        /// Smallest legal value.
        least: i32,
    },
    /// The magic byte names no message format.
    #[error("magic byte is {magic}, expected 0, 1 or 2")]
    Magic {
        /// The byte as stored.
        magic: i8,
    },
    /// The file ends before the batch does, or before its header does.
    #[error("the file ends {missing} bytes before the batch does ({left} bytes left)")]
    Incomplete {
        /// Bytes from the start of the batch to the end of the file.
        left: u64,
        /// Bytes missing from the batch, or from its 17-byte prefix if that is incomplete.
        missing: u64,
    },
    /// A header field holds a value that no writer produces.
    #[error("header field {field} is {value}")]
    Field {
        /// Kafka's name of the field.
        field: &'static str,
        /// Its value.
        value: i64,
    },
}

fn length_fault(length: i32, magic: i8, least: i32) -> String {
    if length == 0 {
        // Typical of a preallocated file.
        "length field is 0: no batch was written here".to_owned()
    } else {
        format!("length field is {length}, a batch of magic {magic} needs at least {least}")
    }
}

/// The checksum of a batch does not match its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("CRC does not match: stored 0x{stored:08x}, computed 0x{computed:08x}")]
pub struct CrcMismatch {
    /// The checksum in the header.
    pub stored: u32,
    /// The checksum of the bytes.
    pub computed: u32,
}

/// The size and format of a batch, from its first 17 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FramePrefix {
    /// Bytes of the whole batch, 12 + length.
    pub size: u64,
    /// Message format: 0, 1 or 2.
    pub magic: i8,
}

impl FramePrefix {
    /// Reads the prefix of a batch. `bytes` begins at the batch and holds at least `min(17, left)` bytes;
    /// `left` is how many bytes of the file remain from there.
    ///
    /// # Errors
    /// [`FrameError`] where Kafka's `FileLogInputStream` would throw or stop (`Incomplete`), and for a magic
    /// byte that is not 0, 1 or 2.
    #[inline]
    pub fn parse(bytes: &[u8], left: u64) -> Result<Self, FrameError> {
        let Some(prefix) = bytes.first_chunk::<PREFIX_LEN>() else {
            return Err(FrameError::Incomplete { left, missing: (PREFIX_LEN as u64).saturating_sub(left) });
        };
        let at = layout::LENGTH.start;
        let length = i32::from_be_bytes([prefix[at], prefix[at + 1], prefix[at + 2], prefix[at + 3]]);
        let magic = prefix[layout::MAGIC_AT] as i8;

        // Kafka checks the length before the magic. Do the same, so that a zero-filled tail is reported as length 0.
        if length < LENGTH_MIN {
            return Err(FrameError::Length { length, magic, least: LENGTH_MIN });
        }
        let least = match magic {
            0 => LENGTH_MIN,
            1 => MAGIC_1_LENGTH_MIN,
            2 => (HEADER_LEN - LOG_OVERHEAD) as i32,
            _ => return Err(FrameError::Magic { magic }),
        };
        let size = LOG_OVERHEAD as u64 + length as u64;
        if size > left {
            return Err(FrameError::Incomplete { left, missing: size - left });
        }
        if length < least {
            return Err(FrameError::Length { length, magic, least });
        }
        Ok(Self { size, magic })
    }
}

/// A complete magic 2 batch with a valid header. Its CRC has not been checked.
#[derive(Clone, Copy, Debug)]
pub struct BatchFrame<'a> {
    /// Exactly the batch: `12 + length` bytes, at least 61.
    bytes: &'a [u8],
}

macro_rules! header_field {
    ($(#[$doc:meta])* $name:ident: $type:ty = $bytes:expr) => {
        $(#[$doc])*
        #[inline(always)]
        pub fn $name(&self) -> $type {
            const LEN: usize = size_of::<$type>();
            let mut field = [0; LEN];
            field.copy_from_slice(&self.bytes[$bytes]);
            <$type>::from_be_bytes(field)
        }
    };
}

impl<'a> BatchFrame<'a> {
    /// Parses the first batch and returns it with the remaining bytes.
    ///
    /// # Errors
    /// [`FrameError`] if it is truncated, is not magic 2, or has a header field out of range.
    pub fn parse(bytes: &'a [u8]) -> Result<(Self, &'a [u8]), FrameError> {
        let frame = Self::new(bytes)?;
        Ok((frame, &bytes[frame.size()..]))
    }

    /// Wraps exactly one batch after its [`FramePrefix`] said magic 2.
    ///
    /// # Errors
    /// [`FrameError`] for bytes that are not one batch and for a header field outside its range.
    #[inline(always)]
    pub fn new(bytes: &'a [u8]) -> Result<Self, FrameError> {
        let frame = Self::unchecked_fields(bytes)?;
        frame.check_fields()?;
        Ok(frame)
    }

    /// Like [`new`](Self::new), but does not validate header fields. For tools that display corrupt data.
    ///
    /// # Errors
    /// [`FrameError`] unless the bytes start with a complete magic 2 batch.
    #[inline]
    pub fn unchecked_fields(bytes: &'a [u8]) -> Result<Self, FrameError> {
        let left = bytes.len() as u64;
        let prefix = FramePrefix::parse(bytes, left)?;
        if prefix.magic != 2 {
            return Err(FrameError::Magic { magic: prefix.magic });
        }
        // Drop any bytes after the batch.
        Ok(Self { bytes: &bytes[..prefix.size as usize] })
    }

    /// The fast path of [`new`](Self::new), for a *plain* batch: one that is not compressed, and has a leader epoch and
    /// timestamps. After `None`, the batch may still be valid, and `new` must decide.
    #[inline(always)]
    pub(crate) fn plain(bytes: &'a [u8], cpu: impl Cpu) -> Option<Self> {
        let (expected, mask) = &PLAIN_HEADER;
        if cpu.is_like(bytes.first_chunk()?, expected, mask) { Self::of_matched_header(bytes) } else { None }
    }

    /// Like [`plain`](Self::plain), but the batch may be compressed.
    #[inline(always)]
    pub(crate) fn usual(bytes: &'a [u8]) -> Option<Self> {
        let (expected, mask) = &USUAL_HEADER;
        if is_like(bytes.first_chunk()?, expected, mask) { Self::of_matched_header(bytes) } else { None }
    }

    /// Makes the checks that a header pattern cannot express.
    #[inline(always)]
    fn of_matched_header(bytes: &'a [u8]) -> Option<Self> {
        // A block holds the header, so the header's getters work on it.
        let head: &[u8; BLOCK] = bytes.first_chunk()?;
        let header = BatchFrame { bytes: head };
        let size = LOG_OVERHEAD + u32::from_be_bytes(*head[layout::LENGTH.start..].first_chunk()?) as usize;
        let is_valid = size >= HEADER_LEN
            && header.producer_id().0 >= -1
            && header.producer_epoch() >= -1
            && header.base_sequence() >= -1;
        if is_valid { bytes.get(..size).map(Self::already_parsed) } else { None }
    }

    /// Wraps the [`bytes`](Self::bytes) of a frame that was parsed before.
    #[inline]
    pub(crate) fn already_parsed(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// Checks all field ranges with one branch. Only if that fails does `name_bad_field` check them one by one.
    #[inline(always)]
    fn check_fields(&self) -> Result<(), FrameError> {
        // The OR of the fields is negative if any field is. Adding 1 makes −1 valid for the fields that allow it.
        // The last term is the last offset, which is negative if it overflows.
        let signs = self.base_offset().0
            | i64::from(self.last_offset_delta())
            | i64::from(self.records_count())
            | self.base_timestamp().saturating_add(1)
            | self.max_timestamp().saturating_add(1)
            | self.producer_id().0.saturating_add(1)
            | i64::from(self.partition_leader_epoch()).saturating_add(1)
            | i64::from(self.producer_epoch()).saturating_add(1)
            | i64::from(self.base_sequence()).saturating_add(1)
            | self.base_offset().0.wrapping_add(i64::from(self.last_offset_delta()));
        if signs >= 0 { Ok(()) } else { self.name_bad_field() }
    }

    #[cold]
    fn name_bad_field(&self) -> Result<(), FrameError> {
        let at_least = |field, value: i64, least: i64| {
            if value < least { Err(FrameError::Field { field, value }) } else { Ok(()) }
        };
        at_least("baseOffset", self.base_offset().0, 0)?;
        at_least("partitionLeaderEpoch", i64::from(self.partition_leader_epoch()), -1)?;
        at_least("lastOffsetDelta", i64::from(self.last_offset_delta()), 0)?;
        at_least("baseTimestamp", self.base_timestamp(), -1)?;
        at_least("maxTimestamp", self.max_timestamp(), -1)?;
        at_least("producerId", self.producer_id().0, -1)?;
        at_least("producerEpoch", i64::from(self.producer_epoch()), -1)?;
        at_least("baseSequence", i64::from(self.base_sequence()), -1)?;
        at_least("recordsCount", i64::from(self.records_count()), 0)?;
        at_least("lastOffset", self.base_offset().0.wrapping_add(i64::from(self.last_offset_delta())), 0)
    }

    /// The batch as stored, `12 + length` bytes.
    #[inline]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Bytes of the whole batch.
    #[inline]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Offset of the first record as originally written; kept when that record is compacted away.
    #[inline]
    pub fn base_offset(&self) -> Offset {
        let mut field = [0; 8];
        field.copy_from_slice(&self.bytes[layout::BASE_OFFSET]);
        Offset(i64::from_be_bytes(field))
    }

    header_field! {
        /// Leader epoch of the broker that appended the batch, −1 = none; outside the CRC.
        partition_leader_epoch: i32 = layout::LEADER_EPOCH
    }
    header_field! {
        /// CRC-32C of byte 21 to the end, as stored.
        crc: u32 = layout::CRC
    }
    header_field! {
        /// The attribute bits as stored.
        attributes: i16 = layout::ATTRIBUTES
    }
    header_field! {
        /// Last offset − base offset.
        last_offset_delta: i32 = layout::LAST_OFFSET_DELTA
    }
    header_field! {
        /// The base of record timestamps as Unix time in ms, or the delete horizon.
        base_timestamp: i64 = layout::BASE_TIMESTAMP
    }
    header_field! {
        /// Largest record timestamp in ms, or the append time.
        max_timestamp: i64 = layout::MAX_TIMESTAMP
    }
    header_field! {
        /// The producer epoch, or −1 for none.
        producer_epoch: i16 = layout::PRODUCER_EPOCH
    }
    header_field! {
        /// Sequence number of the first record, −1 = none.
        base_sequence: i32 = layout::BASE_SEQUENCE
    }
    header_field! {
        /// The number of records. After compaction it may be less than the offset range.
        records_count: i32 = layout::RECORDS_COUNT
    }

    /// Producer id, −1 = none.
    #[inline]
    pub fn producer_id(&self) -> ProducerId {
        let mut field = [0; 8];
        field.copy_from_slice(&self.bytes[layout::PRODUCER_ID]);
        ProducerId(i64::from_be_bytes(field))
    }

    /// Offset of the last record as originally written.
    #[inline]
    pub fn last_offset(&self) -> Offset {
        Offset(self.base_offset().0.wrapping_add(i64::from(self.last_offset_delta())))
    }

    /// Whether the batch has a record for each of its offsets, which means that compaction has removed none.
    pub(crate) fn is_full(&self) -> bool {
        i64::from(self.records_count()) == i64::from(self.last_offset_delta()) + 1
    }

    /// Sequence number of the last record: −1 if there is none, else wrapping from 2^31 − 1 to 0.
    pub fn last_sequence(&self) -> i32 {
        match self.base_sequence() {
            -1 => -1,
            base => super::increment_sequence(base, self.last_offset_delta()),
        }
    }

    /// Codec of the records.
    ///
    /// # Errors
    /// Returns the codec id if it is undefined (5, 6 or 7).
    #[inline]
    pub fn compression(&self) -> Result<Compression, u8> {
        Compression::from_id((self.attributes() & layout::CODEC) as u8)
    }

    /// Whether record timestamps are the time of append (all equal to `max_timestamp`).
    #[inline]
    pub fn is_log_append_time(&self) -> bool {
        self.attributes() & layout::LOG_APPEND_TIME != 0
    }

    /// Whether the batch belongs to a transaction.
    #[inline]
    pub fn is_transactional(&self) -> bool {
        self.attributes() & layout::TRANSACTIONAL != 0
    }

    /// Whether the batch holds control records instead of data.
    #[inline]
    pub fn is_control(&self) -> bool {
        self.attributes() & layout::CONTROL != 0
    }

    /// The Unix time in ms after which tombstones and markers may be deleted, if compaction has set it (KIP-534).
    pub fn delete_horizon_ms(&self) -> Option<i64> {
        (self.attributes() & layout::DELETE_HORIZON != 0).then(|| self.base_timestamp())
    }

    /// Whether the records need decompression. A header-only batch never does.
    #[inline]
    pub(crate) fn needs_decompression(&self) -> bool {
        self.attributes() & layout::CODEC != 0 && self.records_count() != 0
    }

    /// CRC-32C of byte 21 to the end of the batch.
    #[inline]
    pub fn computed_crc(&self) -> u32 {
        crate::sys::machine::crc::crc32c(&self.bytes[CRC_START..])
    }

    /// Checks the CRC. Costs one scan of the bytes.
    ///
    /// # Errors
    /// [`CrcMismatch`] with both values.
    #[inline]
    pub fn verify(self) -> Result<Batch<'a>, CrcMismatch> {
        let stored = self.crc();
        let computed = self.computed_crc();
        if stored == computed { Ok(Batch { frame: self }) } else { Err(CrcMismatch { stored, computed }) }
    }

    /// Skips the CRC check. For tools that display corrupt batches.
    #[inline]
    pub fn without_crc_check(self) -> Batch<'a> {
        Batch { frame: self }
    }
}

/// A batch whose records may be read.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    frame: BatchFrame<'a>,
}

impl<'a> Batch<'a> {
    /// The header.
    #[inline]
    pub fn frame(&self) -> &BatchFrame<'a> {
        &self.frame
    }
}
