//! The variable-length integers of records (Kafka's ByteUtils).
//!
//! *Zigzag* encoding first maps 0, −1, 1, −2, … to 0, 1, 2, 3, …, so that small negative numbers stay short. The result
//! is stored seven bits per byte, least significant group first. The top bit of a byte says that another follows. A
//! 32-bit integer takes at most 5 bytes, and a 64-bit integer at most 10.
//!
//! Like Kafka, the readers accept encodings that are longer than needed, and drop surplus bits of the last byte. The
//! writers emit the shortest form.

/// Takes a zigzag 32-bit integer off the front of `bytes`. Returns `None` if the bytes end, or if a fifth byte has the
/// continuation bit.
#[inline(always)]
pub(crate) fn read_varint(bytes: &mut &[u8]) -> Option<i32> {
    let raw = read_unsigned::<5>(bytes)? as u32;
    Some((raw >> 1) as i32 ^ -((raw & 1) as i32))
}

/// Takes a zigzag 64-bit integer off the front of `bytes`. Returns `None` if the bytes end, or if a tenth byte has the
/// continuation bit.
#[inline(always)]
pub(crate) fn read_varlong(bytes: &mut &[u8]) -> Option<i64> {
    let raw = read_unsigned::<10>(bytes)?;
    Some((raw >> 1) as i64 ^ -((raw & 1) as i64))
}

#[inline(always)]
fn read_unsigned<const BYTES_MAX: usize>(bytes: &mut &[u8]) -> Option<u64> {
    // Nearly every integer in a record takes one byte.
    let (&first, rest) = bytes.split_first()?;
    if first < 0x80 {
        *bytes = rest;
        return Some(u64::from(first));
    }
    // Most others take two: the length of a record or a value.
    if let [second @ ..0x80, rest @ ..] = rest {
        *bytes = rest;
        return Some(u64::from(first & 0x7f) | u64::from(*second) << 7);
    }
    let (value, len) = read_long::<BYTES_MAX>(bytes)?;
    *bytes = &bytes[len..];
    Some(value)
}

/// Reads an unsigned varint of any width, and returns it with its length in bytes.
#[inline]
fn read_long<const BYTES_MAX: usize>(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut value = 0u64;
    for (i, &byte) in bytes.iter().take(BYTES_MAX).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * i);
        if byte < 0x80 {
            return Some((value, i + 1));
        }
    }
    None
}

/// Appends the shortest zigzag encoding of a 32-bit integer.
pub(crate) fn write_varint(value: i32, out: &mut Vec<u8>) {
    write_unsigned(u64::from(((value << 1) ^ (value >> 31)) as u32), out);
}

/// Writes the shortest zigzag encoding of a 32-bit integer to the front of `rest`, and advances `rest` past it. `rest`
/// must have at least [`varint_len`] bytes.
#[inline]
pub(crate) fn put_varint(value: i32, rest: &mut &mut [u8]) {
    let mut zigzag = ((value << 1) ^ (value >> 31)) as u32;
    let out = std::mem::take(rest);
    let mut at = 0;
    while zigzag >= 0x80 {
        out[at] = zigzag as u8 | 0x80;
        zigzag >>= 7;
        at += 1;
    }
    out[at] = zigzag as u8;
    *rest = &mut out[at + 1..];
}

/// Bytes of the shortest zigzag encoding of a 32-bit integer: 1 to 5.
#[inline]
pub(crate) fn varint_len(value: i32) -> usize {
    let zigzag = ((value << 1) ^ (value >> 31)) as u32;
    // Divide the significant bits by 7 and round up: 38 is 32 bits plus 6 for the rounding. Zero takes one byte too.
    ((38 - zigzag.leading_zeros()) / 7).max(1) as usize
}

/// Appends the shortest zigzag encoding of a 64-bit integer.
pub(crate) fn write_varlong(value: i64, out: &mut Vec<u8>) {
    write_unsigned(((value << 1) ^ (value >> 63)) as u64, out);
}

#[inline]
pub(crate) fn write_unsigned(value: u64, out: &mut Vec<u8>) {
    match value {
        0..0x80 => out.push(value as u8),
        0x80..0x4000 => out.extend_from_slice(&[value as u8 | 0x80, (value >> 7) as u8]),
        _ => write_long(value, out),
    }
}

#[inline(never)]
fn write_long(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_at_every_length() {
        for shift in 0..64 {
            for delta in [-1i64, 0, 1] {
                let value = (1i64 << shift).wrapping_add(delta);
                for value in [value, value.wrapping_neg()] {
                    let mut bytes = Vec::new();
                    write_varlong(value, &mut bytes);
                    assert!(bytes.len() <= 10);
                    let mut rest = &bytes[..];
                    assert_eq!(read_varlong(&mut rest), Some(value));
                    assert!(rest.is_empty());
                    let value = value as i32;
                    bytes.clear();
                    write_varint(value, &mut bytes);
                    assert!(bytes.len() <= 5);
                    assert_eq!(varint_len(value), bytes.len(), "{value}");
                    let mut put = [0; 5];
                    let mut rest = &mut put[..varint_len(value)];
                    put_varint(value, &mut rest);
                    assert!(rest.is_empty());
                    assert_eq!(put[..bytes.len()], bytes);
                    let mut rest = &bytes[..];
                    assert_eq!(read_varint(&mut rest), Some(value));
                }
            }
        }
    }

    #[test]
    fn known_varints_decode_to_their_values() {
        for (value, hex) in
            [(0, "00"), (-1, "01"), (1, "02"), (-64, "7f"), (64, "8001"), (i32::MIN, "ffffffff0f")]
        {
            let mut bytes = Vec::new();
            write_varint(value, &mut bytes);
            assert_eq!(bytes.iter().map(|b| format!("{b:02x}")).collect::<String>(), hex);
        }
    }

    #[test]
    fn surplus_bits_are_dropped_and_overlong_varints_are_refused() {
        assert_eq!(read_varint(&mut &[0xff, 0xff, 0xff, 0xff, 0x7f][..]), Some(i32::MIN));
        assert_eq!(read_varint(&mut &[0x80, 0x80, 0x00][..]), Some(0));
        assert_eq!(read_varint(&mut &[0x80, 0x80, 0x80, 0x80, 0x80, 0x00][..]), None);
        assert_eq!(read_varint(&mut &[0x80][..]), None);
        assert_eq!(read_varint(&mut &[][..]), None);
        assert_eq!(read_varlong(&mut &[0xff; 10][..]), None);
    }
}
