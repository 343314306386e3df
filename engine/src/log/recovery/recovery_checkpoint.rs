//! `redrive-recovery-checkpoint`: a flushed point inside a segment, from which crash recovery can resume. Brokers ignore
//! the file. It is a cache: recovery scans whole segments if it is missing, damaged or stale.
//!
//! | position | type | field |
//! |---|---|---|
//! | 0 | u32 | CRC-32C of the rest of the file |
//! | 4 | u32 | version, 1 or 2 |
//! | 8 | 2 × i64 | the segment's base offset; the offset after the last flushed batch |
//! | 24 | 2 × i64 | the largest timestamp so far, and its offset |
//! | 40 | 3 × u32 | the byte position; that of the last offset index entry; CRC-32C of the bytes between them |
//! | 52 | 3 × u32 | entries in the offset, time and transaction indexes |
//! | 64 | u32 | n, the number of ended transactions with unreplicated markers |
//! | 68 | n × 2 × i64 | the marker offset and first offset of each |
//! | 68 + 16 n | | the producers |
//!
//! Version 1, for few producers, has them as a snapshot in Kafka's format. Version 2 has a u64 size, a snapshot of that
//! size with the producers that have an open transaction, and the others in the pages of `producer_state/page.rs`.
//! Its byte position may be 0. No batches identify that point, so their CRC is replaced by that of the snapshot there.

use std::io::{self, ErrorKind};
use std::path::Path;

use bytes::{Buf, BufMut};

use crate::error::Error;
use crate::io::Storage;
use crate::io::storage::{read_small, remove_if_there};
use crate::log::state_files::replace_large_file;
use crate::machine::crc::crc32c;
use crate::producer_state::{IdleProducers, ProducerSnapshot, ProducerStateManager};
use crate::segment::ResumePoint;
use crate::segment::segment::TimestampOffset;
use crate::types::Offset;

pub(crate) const FILE: &str = "redrive-recovery-checkpoint";
const VERSION_SNAPSHOT: u32 = 1;
const VERSION_PAGES: u32 = 2;
const HEADER_BYTES: usize = 68;
/// As for a snapshot. A larger file is ignored.
const BYTES_MAX: usize = i32::MAX as usize;

#[derive(Debug)]
pub(crate) struct RecoveryCheckpoint {
    pub(crate) point: ResumePoint,
    pub(crate) producers: ProducerStateManager,
}

/// A log's knowledge of its checkpoint file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CheckpointFile {
    Absent,
    /// A file may exist, with unknown or outdated content.
    Unchecked,
    At(ResumePoint),
}

/// The point in a partition directory's recovery checkpoint, if it has an intact one.
pub(crate) fn resume_point(storage: &dyn Storage, directory: &Path) -> Option<ResumePoint> {
    let bytes = read_small(storage, &directory.join(FILE), BYTES_MAX).ok()?;
    Header::parse(&bytes).map(|header| header.point)
}

impl RecoveryCheckpoint {
    /// Returns the checkpoint without expired producers, and the state of its file. Returns `None` for a file that is
    /// unreadable, damaged or of another version.
    pub(crate) fn read(
        storage: &dyn Storage,
        directory: &Path,
        expiration_ms: i64,
        now_ms: i64,
    ) -> Option<(Self, CheckpointFile)> {
        let bytes = read_small(storage, &directory.join(FILE), BYTES_MAX).ok()?;
        let Header { has_pages, point, unreplicated } = Header::parse(&bytes)?;
        let (pairs, mut rest) = bytes[HEADER_BYTES..].split_at_checked(unreplicated * 16)?;
        let snapshot_bytes = if has_pages { rest.try_get_u64().ok()? as usize } else { rest.len() };
        let (snapshot, pages) = rest.split_at_checked(snapshot_bytes)?;
        let mut producers = ProducerStateManager::new(expiration_ms);
        producers.load_snapshot(&ProducerSnapshot::parse(snapshot).ok()?, point.next_offset, now_ms);
        let pairs = pairs.chunks(16).map(|mut pair| (Offset(pair.get_i64()), Offset(pair.get_i64())));
        producers.set_unreplicated(pairs.collect());
        if has_pages && !producers.join_idle(IdleProducers::parse(pages)?) {
            return None;
        }
        producers.remove_expired(now_ms);
        // An earlier release wrote it. It is slow to load, so it must be replaced even if the log does not grow.
        let is_outdated = !has_pages && producers.is_large();
        let file = if is_outdated { CheckpointFile::Unchecked } else { CheckpointFile::At(point) };
        Some((Self { point, producers }, file))
    }

    pub(crate) fn write(self, storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        let bytes = self.encode().map_err(Error::io("write", &path))?;
        replace_large_file(storage, &path, &|file| file.write_at(0, &bytes))
    }

    fn encode(mut self) -> io::Result<Vec<u8>> {
        let ResumePoint { base_offset, next_offset, max, position, last_indexed, tail_crc, entries } =
            self.point;
        let idle = self.producers.is_large().then(|| self.producers.split_off_idle());
        let mut file = vec![0; 4];
        file.put_u32(if idle.is_some() { VERSION_PAGES } else { VERSION_SNAPSHOT });
        file.extend(
            [base_offset.0, next_offset.0, max.timestamp, max.offset.0].map(i64::to_be_bytes).as_flattened(),
        );
        file.extend([position, last_indexed, tail_crc].into_iter().chain(entries).flat_map(u32::to_be_bytes));
        let unreplicated = self.producers.unreplicated();
        file.put_u32(unreplicated.len() as u32);
        for (marker, first) in unreplicated {
            file.put_i64(marker.0);
            file.put_i64(first.0);
        }
        let snapshot = self.producers.snapshot().encode();
        let snapshot = snapshot.map_err(|error| io::Error::new(ErrorKind::FileTooLarge, error))?;
        match idle {
            Some(idle) => {
                file.put_u64(snapshot.len() as u64);
                file.extend(snapshot);
                idle.write(&mut file);
            }
            None => file.extend(snapshot),
        }
        let crc = crc32c(&file[4..]);
        file[..4].copy_from_slice(&crc.to_be_bytes());
        Ok(file)
    }
}

struct Header {
    has_pages: bool,
    point: ResumePoint,
    unreplicated: usize,
}

impl Header {
    /// Also checks the CRC of the whole file.
    fn parse(file: &[u8]) -> Option<Self> {
        let mut header = file.get(..HEADER_BYTES)?;
        if header.get_u32() != crc32c(&file[4..]) {
            return None;
        }
        let has_pages = match header.get_u32() {
            VERSION_SNAPSHOT => false,
            VERSION_PAGES => true,
            _ => return None,
        };
        let point = ResumePoint {
            base_offset: Offset(header.get_i64()),
            next_offset: Offset(header.get_i64()),
            max: TimestampOffset { timestamp: header.get_i64(), offset: Offset(header.get_i64()) },
            position: header.get_u32(),
            last_indexed: header.get_u32(),
            tail_crc: header.get_u32(),
            entries: std::array::from_fn(|_| header.get_u32()),
        };
        Some(Self { has_pages, point, unreplicated: header.get_u32() as usize })
    }
}

impl CheckpointFile {
    /// Durably removes a file that may cover records at or after `offset`.
    pub(crate) fn truncate(
        &mut self,
        storage: &dyn Storage,
        directory: &Path,
        offset: Offset,
    ) -> Result<(), Error> {
        match self {
            Self::Absent => {}
            Self::At(point) if point.next_offset <= offset => {}
            _ => {
                let path = directory.join(FILE);
                remove_if_there(storage, &path).map_err(Error::io("remove", path))?;
                storage.sync_directory(directory).map_err(Error::sync(directory))?;
                *self = Self::Absent;
            }
        }
        Ok(())
    }
}
