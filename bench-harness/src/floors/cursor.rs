//! Reads Kafka's primitive types from the front of a slice. Each method returns `None` if the bytes do not hold its
//! type.

/// The bit of a varint's byte that says that another byte follows.
const CONTINUES: u8 = 0x80;

/// The bytes that have not been read yet.
pub(super) struct Cursor<'a>(pub(super) &'a [u8]);

impl<'a> Cursor<'a> {
    #[inline(always)]
    pub(super) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    #[inline(always)]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    #[inline(always)]
    pub(super) fn i8(&mut self) -> Option<i8> {
        self.array().map(i8::from_be_bytes)
    }

    #[inline(always)]
    pub(super) fn i16(&mut self) -> Option<i16> {
        self.array().map(i16::from_be_bytes)
    }

    #[inline(always)]
    pub(super) fn i32(&mut self) -> Option<i32> {
        self.array().map(i32::from_be_bytes)
    }

    #[inline(always)]
    pub(super) fn i64(&mut self) -> Option<i64> {
        self.array().map(i64::from_be_bytes)
    }

    #[inline(always)]
    pub(super) fn unsigned_varint(&mut self) -> Option<u64> {
        let mut value = 0;
        let mut shift = 0;
        while shift < u64::BITS {
            let [byte] = self.array()?;
            value |= u64::from(byte & !CONTINUES) << shift;
            if byte & CONTINUES == 0 {
                return Some(value);
            }
            shift += 7;
        }
        None
    }

    /// Reads a signed varint, whose lowest bit is its sign (zigzag encoding).
    #[inline(always)]
    pub(super) fn varint(&mut self) -> Option<i64> {
        let zigzag = self.unsigned_varint()?;
        Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    /// Reads bytes that follow their length as a signed varint. A null, whose length is -1, reads as empty.
    #[inline(always)]
    pub(super) fn sized_bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.varint()?;
        self.bytes(len.max(0) as usize)
    }

    /// Reads the length of a compact string or array, which is stored plus one. A null reads as empty.
    #[inline(always)]
    pub(super) fn compact_len(&mut self) -> Option<usize> {
        Some(self.unsigned_varint()?.saturating_sub(1) as usize)
    }
}
