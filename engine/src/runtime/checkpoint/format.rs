//! The common header of checkpoint files: a prefix that names their format, and a body with a checksum.
//!
//! ```text
//! magic, 8 bytes │ version u32 │ body length u32 │ CRC-32C of the body u32 │ body
//! ```

use std::io::ErrorKind;
use std::path::Path;

use bytes::{Buf, BufMut};

use super::mismatch::Mismatch;
use crate::sys::io::storage::read_full_at;
use crate::sys::io::{Storage, StorageFile};
use crate::sys::machine::crc::crc32c;

const PREFIX_LEN: u64 = 20;
/// The largest header body, which is enough to describe 250,000 segments.
const BODY_LEN_MAX: u32 = 16 << 20;
/// The limit for a count or length in a header. No real count comes near it, because a log has at most 2^40 bytes. It
/// is low enough that a few counts can be summed without overflow.
const COUNT_MAX: u64 = 1 << 56;

pub(crate) const TRUNCATED: Mismatch = Mismatch::Corrupt("it has the wrong length");

/// The fields that identify a kind of checkpoint file.
pub(crate) struct Format {
    pub(crate) magic: &'static [u8],
    pub(crate) version: u32,
}

/// An open checkpoint file and its header.
pub(crate) struct HeaderBytes {
    pub(crate) file: Box<dyn StorageFile>,
    /// The header's body, whose checksum has been verified.
    pub(crate) body: Vec<u8>,
    /// The position after the header.
    pub(crate) end: u64,
}

impl Format {
    /// Encodes a whole header with this body.
    pub(crate) fn with_prefix(&self, body: &[u8]) -> Vec<u8> {
        let mut header = self.magic.to_vec();
        header.put_u32(self.version);
        header.put_u32(body.len() as u32);
        header.put_u32(crc32c(body));
        header.put_slice(body);
        header
    }

    /// Opens a file and reads its header. Checks the magic number, the version and the body's checksum.
    pub(crate) fn open(&self, storage: &dyn Storage, path: &Path) -> Result<HeaderBytes, Mismatch> {
        let file = match storage.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(Mismatch::Absent),
            file => file?,
        };

        let prefix = read(&*file, 0, PREFIX_LEN)?;
        let mut prefix = &prefix[..];
        if prefix.try_get_u64()?.to_be_bytes() != self.magic {
            return Err(Mismatch::Corrupt("it has the wrong magic number"));
        }
        let version = prefix.try_get_u32()?;
        if version != self.version {
            return Err(Mismatch::Version(version));
        }

        let len = prefix.try_get_u32()?;
        if len > BODY_LEN_MAX {
            return Err(Mismatch::Corrupt("the header exceeds 16 MiB"));
        }
        let body = read(&*file, PREFIX_LEN, len.into())?;
        checked(&body, prefix.try_get_u32()?)?;
        Ok(HeaderBytes { file, body, end: PREFIX_LEN + u64::from(len) })
    }
}

/// Takes a count or a length off the front of a body.
pub(crate) fn count(body: &mut &[u8]) -> Result<u64, Mismatch> {
    let count = body.try_get_u64()?;
    if count < COUNT_MAX { Ok(count) } else { Err(Mismatch::Corrupt("a count is too large")) }
}

/// Reads exactly `len` bytes at a position.
pub(crate) fn read(file: &dyn StorageFile, position: u64, len: u64) -> Result<Vec<u8>, Mismatch> {
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(len as usize).map_err(std::io::Error::from)?;
    bytes.resize(len as usize, 0);
    if read_full_at(file, position, &mut bytes)? == bytes.len() { Ok(bytes) } else { Err(TRUNCATED) }
}

/// Returns `bytes` if their CRC-32C equals `crc`.
pub(crate) fn checked(bytes: &[u8], crc: u32) -> Result<&[u8], Mismatch> {
    if crc32c(bytes) == crc { Ok(bytes) } else { Err(Mismatch::Corrupt("a checksum is wrong")) }
}
