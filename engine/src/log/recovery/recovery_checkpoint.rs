//! `redrive-recovery-checkpoint`: a flushed point inside a segment, from which crash recovery can resume. Brokers ignore
//! the file. It is a cache: recovery scans whole segments if it is missing, damaged or stale.
//!
//! | position | type | field |
//! |---|---|---|
//! | 0 | u32 | CRC-32C of the rest of the file |
//! | 4 | u32 | version, 1 |
//! | 8 | 2 × i64 | the segment's base offset; the offset after the last flushed batch |
//! | 24 | 2 × i64 | the largest timestamp so far, and its offset |
//! | 40 | 3 × u32 | the byte position; that of the last offset index entry; CRC-32C of the bytes between them |
//! | 52 | 3 × u32 | entries in the offset, time and transaction indexes |
//! | 64 | u32 | n, the number of ended transactions with unreplicated markers |
//! | 68 | n × 2 × i64 | the marker offset and first offset of each |
//! | 68 + 16 n | | a producer snapshot in Kafka's format |

use std::io::{self, ErrorKind};
use std::path::Path;

use bytes::{Buf, BufMut};

use crate::error::Error;
use crate::io::Storage;
use crate::io::storage::{read_small, remove_if_there, replace_file};
use crate::machine::crc::crc32c;
use crate::producer_state::{ProducerSnapshot, ProducerStateManager};
use crate::segment::ResumePoint;
use crate::segment::segment::TimestampOffset;
use crate::types::Offset;

pub(crate) const FILE: &str = "redrive-recovery-checkpoint";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 68;
/// Enough for five million producers. A larger file is ignored.
const BYTES_MAX: usize = 256 << 20;

#[derive(Debug)]
pub(crate) struct RecoveryCheckpoint {
    pub(crate) point: ResumePoint,
    unreplicated: Vec<(Offset, Offset)>,
    snapshot: ProducerSnapshot,
}

/// A log's knowledge of its checkpoint file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CheckpointFile {
    Absent,
    /// A file may exist, with unknown content.
    Unchecked,
    At(ResumePoint),
}

/// The point in a partition directory's recovery checkpoint, if it has an intact one.
pub(crate) fn resume_point(storage: &dyn Storage, directory: &Path) -> Option<ResumePoint> {
    RecoveryCheckpoint::read(storage, directory).map(|checkpoint| checkpoint.point)
}

impl RecoveryCheckpoint {
    pub(crate) fn new(point: ResumePoint, producers: &ProducerStateManager) -> Self {
        Self { point, unreplicated: producers.unreplicated(), snapshot: producers.snapshot() }
    }

    /// Returns `None` for a file that is unreadable, damaged or of another version.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Option<Self> {
        Self::parse(&read_small(storage, &directory.join(FILE), BYTES_MAX).ok()?)
    }

    pub(crate) fn write(&self, storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        let bytes = self.encode().map_err(Error::io("write", &path))?;
        replace_file(storage, &path, &bytes).map_err(Error::replace(path))
    }

    pub(crate) fn into_producers(self, expiration_ms: i64, now_ms: i64) -> ProducerStateManager {
        let mut producers = ProducerStateManager::new(expiration_ms);
        producers.load_snapshot(&self.snapshot, self.point.next_offset, now_ms);
        producers.set_unreplicated(self.unreplicated);
        producers
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let ResumePoint { base_offset, next_offset, max, position, last_indexed, tail_crc, entries } =
            self.point;
        let mut body = VERSION.to_be_bytes().to_vec();
        body.extend(
            [base_offset.0, next_offset.0, max.timestamp, max.offset.0].map(i64::to_be_bytes).as_flattened(),
        );
        body.extend([position, last_indexed, tail_crc].into_iter().chain(entries).flat_map(u32::to_be_bytes));
        body.put_u32(self.unreplicated.len() as u32);
        for (marker, first) in &self.unreplicated {
            body.put_i64(marker.0);
            body.put_i64(first.0);
        }
        body.extend(self.snapshot.encode().map_err(|error| io::Error::new(ErrorKind::FileTooLarge, error))?);
        Ok([&crc32c(&body).to_be_bytes()[..], &body].concat())
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (mut header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
        if header.get_u32() != crc32c(&bytes[4..]) || header.get_u32() != VERSION {
            return None;
        }
        let point = ResumePoint {
            base_offset: Offset(header.get_i64()),
            next_offset: Offset(header.get_i64()),
            max: TimestampOffset { timestamp: header.get_i64(), offset: Offset(header.get_i64()) },
            position: header.get_u32(),
            last_indexed: header.get_u32(),
            tail_crc: header.get_u32(),
            entries: std::array::from_fn(|_| header.get_u32()),
        };
        let (pairs, snapshot) = rest.split_at_checked(header.get_u32() as usize * 16)?;
        let unreplicated =
            pairs.chunks(16).map(|mut pair| (Offset(pair.get_i64()), Offset(pair.get_i64()))).collect();
        Some(Self { point, unreplicated, snapshot: ProducerSnapshot::parse(snapshot).ok()? })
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
