//! The framing of the replication files. They are plain files because a Kafka broker rejects unknown directories.
//!
//! ```text
//! file  = "RDRAFT" version:u16 frame*
//! frame = length:u32 body_crc:u32 header_crc:u32 body
//! ```
//! Version 1 has another [state](super::types::StateV1) and fewer commands. It is read, but not written.
//!
//! Integers are big-endian and bodies are postcard. `header_crc` is the CRC-32C of the two fields before it, seeded
//! with the frame's position, so that a frame inside a user's record is not mistaken for a real one.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crc32c::{crc32c, crc32c_append};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statvfs::statvfs;
use serde::{Serialize, de::DeserializeOwned};

use super::error::{Error, Result};

pub(super) const LOG: &str = "redrive-raft-log";
pub(super) const STATE: &str = "redrive-raft-state";
/// The last entries known to be committed. It is overwritten without a sync, so it may be stale or torn.
pub(super) const COMMIT: &str = "redrive-raft-commit";
/// A complete snapshot that is being installed.
pub(super) const SNAPSHOT: &str = "redrive-raft-snapshot";
/// Exists while a partition is [truncated into a gap](super::rewind) between its records.
pub(super) const GAP: &str = "redrive-raft-gap";
/// An empty file that exists until the node has [joined](super::join) its cluster.
pub(super) const JOINING: &str = "redrive-raft-joining";
/// The prefix of the files that keep the batches which `--accept-data-loss` has removed.
pub(super) const REMOVED: &str = "redrive-removed-";
/// The prefix of snapshots that are still being received.
pub(super) const DOWNLOAD: &str = "redrive-raft-download-";

pub(super) const MAGIC: &[u8; 8] = b"RDRAFT\0\x02";
const MAGIC_V1: &[u8; 8] = b"RDRAFT\0\x01";
const HEADER_BYTES: usize = 12;
/// An optional write leaves this much disk space, because the store stops if one of its own writes finds none.
const HEADROOM_BYTES: u64 = 128 << 10;

/// The bytes and inodes of a file system.
pub(super) struct Volume {
    pub size: u64,
    /// The free bytes that a user without privileges can use.
    pub available: u64,
    pub available_inodes: u64,
}

impl Volume {
    /// A file system that does not report its size, or its number of inodes, counts as unlimited.
    pub(super) fn of(path: &Path) -> Self {
        match statvfs(path) {
            Ok(stats) if stats.blocks() > 0 => Self {
                size: stats.blocks().saturating_mul(stats.fragment_size()),
                available: stats.blocks_available().saturating_mul(stats.fragment_size()),
                available_inodes: if stats.files() > 0 { stats.files_available() } else { u64::MAX },
            },
            _ => Self { size: u64::MAX, available: u64::MAX, available_inodes: u64::MAX },
        }
    }

    /// Whether an optional write of this size would leave the headroom free.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        self.available >= bytes + HEADROOM_BYTES
    }
}

pub(super) struct FrameWriter {
    pub file: File,
    pub position: u64,
}

impl FrameWriter {
    pub(super) fn new(mut file: File) -> io::Result<Self> {
        file.write_all(MAGIC)?;
        Ok(Self { file, position: MAGIC.len() as u64 })
    }

    pub(super) fn write(&mut self, value: &impl Serialize) -> io::Result<()> {
        let mut frame =
            postcard::serialize_with_flavor(value, vec![0; HEADER_BYTES]).map_err(io::Error::other)?;
        let (header, body) = frame.split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&u32::try_from(body.len()).map_err(io::Error::other)?.to_be_bytes());
        header[4..8].copy_from_slice(&crc32c(body).to_be_bytes());
        let crc = crc32c_append(self.position as u32, &header[..8]);
        header[8..].copy_from_slice(&crc.to_be_bytes());
        self.position += frame.len() as u64;
        self.file.write_all(&frame)
    }

    /// Overwrites the first frame in place.
    pub(super) fn overwrite(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.position = self.file.seek(SeekFrom::Start(MAGIC.len() as u64))?;
        self.write(value)
    }
}

pub(super) struct FrameReader<R> {
    input: R,
    pub is_v1: bool,
    /// The end of the last valid frame.
    pub position: u64,
}

impl<R: Read> FrameReader<R> {
    pub(super) fn new(mut input: R) -> io::Result<Self> {
        let magic = read_up_to(&mut input, MAGIC.len())?;
        if magic != MAGIC && magic != MAGIC_V1 {
            return Err(io::Error::other(
                "not a version 1 or 2 replication file; use the release that wrote it",
            ));
        }
        Ok(Self { input, is_v1: magic == MAGIC_V1, position: MAGIC.len() as u64 })
    }

    /// Returns `None` at the end of the file, or at an invalid frame.
    pub(super) fn next<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        let header = read_up_to(&mut self.input, HEADER_BYTES)?;
        let Some((length, crc)) = parse_header(&header, self.position) else { return Ok(None) };
        let body = read_up_to(&mut self.input, length)?;
        if body.len() < length || crc32c(&body) != crc {
            return Ok(None);
        }
        let value = postcard::from_bytes(&body).map_err(|_| corrupt(self.position))?;
        self.position += (HEADER_BYTES + length) as u64;
        Ok(Some(value))
    }

    pub(super) fn require<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.next()?.ok_or_else(|| corrupt(self.position))
    }
}

/// Checks that the invalid frame at `position` is only a torn tail. Frames are synced one by one, so only the last can
/// be torn. If a valid frame follows, the file is corrupt.
pub(super) fn check_tail(file: &[u8], position: u64) -> io::Result<()> {
    let is_frame = |at: usize| {
        parse_header(&file[at..], at as u64)
            .is_some_and(|(length, crc)| file[at + HEADER_BYTES..].get(..length).map(crc32c) == Some(crc))
    };
    // The journal ends with preallocated zeros, in which no frame can start.
    let end = file.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    if (position as usize..end).any(is_frame) { Err(corrupt(position)) } else { Ok(()) }
}

/// Atomically and durably replaces a file with one frame.
pub(super) fn replace(path: &Path, value: &impl Serialize) -> io::Result<FrameWriter> {
    replace_with(path, |file| write_one_frame(file, value))
}

pub(super) fn write_one_frame(file: &File, value: &impl Serialize) -> io::Result<FrameWriter> {
    let mut writer = FrameWriter::new(file.try_clone()?)?;
    writer.write(value)?;
    Ok(writer)
}

pub(super) fn replace_with<T>(path: &Path, write: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
    let written = write_temporary(path, write)?;
    rename_temporary(path)?;
    Ok(written)
}

/// Like [`replace_with`], but changes nothing and returns `None` if the disk has no space for that many bytes.
pub(super) fn replace_if_it_fits<T>(
    path: &Path,
    bytes: u64,
    write: impl FnOnce(&File) -> io::Result<T>,
) -> io::Result<Option<T>> {
    // A crash may have left a temporary file, which holds the space that is needed now.
    let _ = fs::remove_file(temporary(path));
    if !Volume::of(path).can_spare(bytes) {
        return Ok(None);
    }
    let written = match write_temporary(path, write) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            return Ok(None);
        }
        written => written?,
    };
    rename_temporary(path)?;
    Ok(Some(written))
}

fn temporary(path: &Path) -> PathBuf {
    path.with_extension("tmp")
}

fn write_temporary<T>(path: &Path, write: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
    // The Raft log has the records of all partitions, any of which may be private. Any other file gets no more
    // permissions than the one that it replaces.
    let mode = if path.ends_with(LOG) { 0o600 } else { fs::metadata(path).map_or(0o666, |old| old.mode()) };
    // A file that a crash has left would keep its own mode.
    let _ = fs::remove_file(temporary(path));
    let file = File::options().write(true).create_new(true).mode(mode).open(temporary(path))?;
    let written = write(&file).and_then(|written| file.sync_data().map(|()| written));
    if written.is_err() {
        // The disk may be full.
        let _ = fs::remove_file(temporary(path));
    }
    written
}

fn rename_temporary(path: &Path) -> io::Result<()> {
    fs::rename(temporary(path), path)?;
    sync_parent(path)
}

/// Drops a file from the page cache, so that the next read returns what the disk holds.
pub(super) fn evict(file: &File) -> io::Result<()> {
    // Only clean pages are dropped.
    file.sync_all()?;
    Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Reads from a file, if it exists.
pub(super) fn read<T>(
    path: &Path,
    read: impl FnOnce(&mut FrameReader<File>) -> io::Result<T>,
) -> Result<Option<T>> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => file.and_then(|file| read(&mut FrameReader::new(file)?)).map(Some).map_err(Error::file(path)),
    }
}

/// Durably creates a directory with mode 0700, unless it exists. Its missing parents get the usual mode.
pub(super) fn create_private_directory(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let is_missing = |ancestor: &&Path| !ancestor.exists() && !ancestor.is_symlink();
    let missing: Vec<_> = path.ancestors().take_while(is_missing).collect();
    for directory in missing.into_iter().rev() {
        let mode = if directory == path { 0o700 } else { 0o777 };
        // With `recursive`, it is no error if another node has just created the same parent.
        DirBuilder::new().recursive(true).mode(mode).create(directory)?;
        sync_parent(directory)?;
    }
    Ok(())
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

/// Returns the length and the CRC of the body, if `bytes` start with a valid header for a frame at `position`.
fn parse_header(bytes: &[u8], position: u64) -> Option<(usize, u32)> {
    let (fields, _) = bytes.as_chunks::<4>();
    let [length, body_crc, header_crc] = fields.first_chunk::<3>()?.map(u32::from_be_bytes);
    let is_valid = length > 0 && crc32c_append(position as u32, &bytes[..8]) == header_crc;
    is_valid.then_some((length as usize, body_crc))
}

fn read_up_to(input: impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(length as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn corrupt(position: u64) -> io::Error {
    io::Error::other(format!(
        "corrupt at byte {position}; see \"Replacing a node\" in docs/embedding/server.md"
    ))
}
