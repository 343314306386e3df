//! `redrive-recovery-checkpoint`: a flushed point inside a segment, from which crash recovery can resume. Brokers
//! ignore the file. It is a cache: recovery scans whole segments if it is missing, damaged or stale.
//!
//! | position | type | field |
//! |---|---|---|
//! | 0 | u32 | CRC-32C of the rest of the file, or in version 3 of the rest of the header |
//! | 4 | u32 | version, 1 or 3 |
//! | 8 | 2 × i64 | the segment's base offset; the offset after the last flushed batch |
//! | 24 | 2 × i64 | the largest timestamp so far, and its offset |
//! | 40 | 3 × u32 | the byte position; the position in the last offset index entry; CRC-32C of the bytes between the two |
//! | 52 | 3 × u32 | entries in the offset, time and transaction indexes |
//! | 64 | u32 | n, the number of ended transactions with unreplicated markers |
//! | 68 | n × 2 × i64 | the marker offset and first offset of each |
//! | 68 + 16 n | | the producers |
//!
//! Version 1 is for few producers, and stores them as a snapshot in Kafka's format.
//!
//! Version 3 is for many producers:
//!
//! - A u32 at position 68 has the size of the header, so the later fields start 4 bytes further on.
//! - The producers with an open transaction are in the header, as a u64 size and a snapshot of that size.
//! - The other producers are stored as a tree of blocks (see `producer_state/blocks.rs`). The tree's root ends the
//!   header. The link to the newest [update](crate::runtime::checkpoint::Updatable) follows, and then the blocks.
//! - The file grows by [updates](crate::runtime::checkpoint::Updatable). Each appends the changed blocks and a whole new header,
//!   and points the link at that header. If the link is damaged, the first header is used. That is safe, because all
//!   headers of a file are for the same segment.
//!
//! If the byte position is 0, no batches identify the point. The CRC of the producer snapshot at that offset is stored
//! instead.

use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut};

use super::checkpoint_source::{CheckpointSource, RecoveryCheckpointHealth};
use super::producer_state::{IdleProducers, ProducerSnapshot, ProducerStateManager, StoredLeaves};
use super::segment::ResumePoint;
use super::segment::segment::TimestampOffset;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::runtime::checkpoint::{
    BlockSource, Checkpoint, LINK_BYTES, SMALL_TREE_BYTES, Updatable, link_to, linked_header,
};
use crate::sys::io::Storage;
use crate::sys::io::storage::{read_full_at, size_within};
use crate::sys::machine::crc::crc32c;

pub(crate) const FILE: &str = Checkpoint::Recovery.name();
const VERSION_SNAPSHOT: u32 = 1;
const VERSION_BLOCKS: u32 = Checkpoint::Recovery.format().version;
/// The size of the CRC at the start of a header.
const CRC_BYTES: usize = 4;
/// The size of the two offsets of a transaction with an unreplicated marker.
const UNREPLICATED_BYTES: usize = 16;
/// The size of the fields that all versions have at the same positions.
const FIXED_BYTES: usize = 68;
/// The size limit, which is the same as for a snapshot. A larger file is ignored.
const BYTES_MAX: usize = i32::MAX as usize;

/// A position in a segment, and the producer state there.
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
    /// The file is valid, and has this point.
    At(ResumePoint),
}

/// The checkpoint file of version 3 that a log has written since it was opened. The next checkpoint can append to it.
#[derive(Debug)]
pub(crate) struct WrittenFile {
    file: Updatable,
    /// The segment of its checkpoints.
    base_offset: Offset,
    /// The leaves of the idle producers' tree that are in the file. An update reuses those that have not changed.
    leaves: StoredLeaves,
    /// An estimate of the bytes that each further checkpoint writes, including its share of the next rewrite of the
    /// whole file.
    pub(crate) update_bytes: u64,
}

/// The point in a partition directory's recovery checkpoint, if it has one with an intact header.
pub(crate) fn resume_point(storage: &dyn Storage, directory: &Path) -> Option<ResumePoint> {
    let (bytes, _) = read_header(storage, &directory.join(FILE))?;
    RecoveryHeader::parse(&bytes).map(|header| header.point)
}

impl RecoveryCheckpoint {
    /// Returns the checkpoint without expired producers, and the state of its file. Returns `None` if the header is
    /// unreadable, damaged or of another version. If there are many idle producers, they are left in the file until
    /// needed.
    pub(crate) fn read(
        storage: &Arc<dyn Storage>,
        status: &Arc<RecoveryCheckpointHealth>,
        directory: &Path,
        expiration_ms: i64,
        now_ms: i64,
    ) -> Option<(Self, CheckpointFile)> {
        let path = directory.join(FILE);
        let (bytes, blocks_at) = read_header(&**storage, &path)?;
        let RecoveryHeader { version, point, unreplicated, snapshot, idle } = RecoveryHeader::parse(&bytes)?;
        let snapshot = ProducerSnapshot::parse(snapshot).ok()?;

        let mut producers = ProducerStateManager::new(expiration_ms);
        producers.load_snapshot(&snapshot, point.next_offset, now_ms);
        let pairs = unreplicated
            .chunks(UNREPLICATED_BYTES)
            .map(|mut pair| (Offset(pair.get_i64()), Offset(pair.get_i64())));
        producers.set_unreplicated(pairs.collect());

        if version == VERSION_BLOCKS {
            let source = CheckpointSource {
                status: AssertUnwindSafe(Arc::clone(status)),
                storage: AssertUnwindSafe(Arc::clone(storage)),
                directory: directory.to_owned(),
                path,
                blocks_at,
                end: point.next_offset,
                with_open_transaction: snapshot.entries.iter().map(|entry| entry.producer_id).collect(),
                expiration_ms,
                opened_ms: now_ms,
                rebuilt: OnceLock::new(),
            };
            let idle = IdleProducers::of_root(idle, Arc::new(source))?;
            let is_joined = producers.join_idle(idle);
            if !is_joined {
                return None;
            }
        }

        if producers.idle_bytes() as u64 <= SMALL_TREE_BYTES.get() {
            producers.read_all_idle().ok()?;
        }
        producers.remove_expired(now_ms);

        // An earlier release wrote large states as version 1. That is slow to load, so it is replaced even if the log
        // does not grow.
        let is_outdated = version != VERSION_BLOCKS && producers.is_large();
        let file = if is_outdated { CheckpointFile::Unchecked } else { CheckpointFile::At(point) };
        Some((Self { point, producers }, file))
    }

    /// Writes the checkpoint. It appends an update to the `earlier` file if possible, and otherwise replaces the file.
    /// Returns the file for the next update, or `None` if there are so few producers that it has written version 1.
    pub(crate) fn write(
        mut self,
        storage: &dyn Storage,
        directory: &Path,
        earlier: Option<WrittenFile>,
    ) -> Result<Option<WrittenFile>, Error> {
        // Read the remaining blocks before the old file is replaced. The log's own state shares them with this copy,
        // so it then no longer needs that file either.
        self.producers.read_all_idle()?;
        let path = directory.join(FILE);
        let failed = |error| Error::io("write", &path)(error);
        if !self.producers.is_large() {
            let whole_file = self.encode_header(None).map_err(failed)?;
            Checkpoint::Recovery.replace(storage, &path, &[&whole_file])?;
            return Ok(None);
        }

        let idle = self.producers.split_off_idle();
        let base_offset = self.point.base_offset;
        let whole_bytes = idle.stored_bytes() as u64;
        let mut update_bytes = 0;

        if let Some(WrittenFile { mut file, base_offset: earlier_segment, leaves, .. }) = earlier {
            // Append only the changed blocks, unless the log has rolled or most of the file would be outdated blocks.
            let (tree, leaves) = idle.encode(&leaves, file.len);
            let changed_bytes = tree.blocks.len() as u64;
            // The file is rewritten once it has doubled, so each appended byte later costs about one more.
            update_bytes = whole_bytes.min(2 * changed_bytes);
            let is_mostly_outdated = file.len + changed_bytes > 2 * whole_bytes;
            if earlier_segment == base_offset
                && !is_mostly_outdated
                && let Some(open) = file.open(storage, &path).map_err(failed)?
            {
                let header = self.encode_header(Some(&tree.root)).map_err(failed)?;
                file.append(&*open, &tree.blocks, &header).map_err(failed)?;
                return Ok(Some(WrittenFile { file, base_offset, leaves, update_bytes }));
            }
        }

        // Replace the file. Its link is empty, because its first header is the newest.
        let (tree, leaves) = idle.encode(&StoredLeaves::default(), LINK_BYTES);
        let header = self.encode_header(Some(&tree.root)).map_err(failed)?;
        let file = Updatable { start: header.len() as u64, len: LINK_BYTES + tree.blocks.len() as u64 };
        let empty_link = link_to(0, &[]);
        Checkpoint::Recovery.replace(storage, &path, &[&header, &empty_link, &tree.blocks])?;
        Ok(Some(WrittenFile { file, base_offset, leaves, update_bytes }))
    }

    /// Encodes a header. `root` is the root of the idle producers' tree in version 3. Without it, the header is a whole
    /// file of version 1.
    fn encode_header(&self, root: Option<&[u8]>) -> io::Result<Vec<u8>> {
        let ResumePoint { base_offset, next_offset, max, position, last_indexed, tail_crc, entries } =
            self.point;
        let mut file = vec![0; CRC_BYTES];
        file.put_u32(if root.is_some() { VERSION_BLOCKS } else { VERSION_SNAPSHOT });
        file.extend(
            [base_offset.0, next_offset.0, max.timestamp, max.offset.0].map(i64::to_be_bytes).as_flattened(),
        );
        file.extend([position, last_indexed, tail_crc].into_iter().chain(entries).flat_map(u32::to_be_bytes));
        let unreplicated = self.producers.unreplicated();
        file.put_u32(unreplicated.len() as u32);

        let mut rest = Vec::new();
        for (marker, first) in unreplicated {
            rest.put_i64(marker.0);
            rest.put_i64(first.0);
        }
        let snapshot = self.producers.snapshot().encode();
        let snapshot = snapshot.map_err(|error| io::Error::new(ErrorKind::FileTooLarge, error))?;
        match root {
            Some(root) => {
                rest.put_u64(snapshot.len() as u64);
                rest.extend(snapshot);
                rest.extend(root);
                let header_bytes = FIXED_BYTES + size_of::<u32>() + rest.len();
                file.put_u32(header_bytes as u32);
            }
            None => rest.extend(snapshot),
        }
        file.extend(rest);
        let crc = crc32c(&file[CRC_BYTES..]);
        file[..CRC_BYTES].copy_from_slice(&crc.to_be_bytes());
        Ok(file)
    }
}

/// Returns the bytes of the newest header, and the file position after the first header. In version 1, the header is
/// the whole file.
fn read_header(storage: &dyn Storage, path: &Path) -> Option<(Vec<u8>, u64)> {
    let file = storage.open(path).ok()?;
    let file_len = size_within(&*file, BYTES_MAX).ok()?;
    let mut start = [0; FIXED_BYTES + size_of::<u32>()];
    read_full_at(&*file, 0, &mut start).ok()?;
    let version = (&start[CRC_BYTES..]).get_u32();
    let first_len = match version {
        VERSION_BLOCKS => {
            let declared_len = (&start[FIXED_BYTES..]).get_u32();
            file_len.min(declared_len as usize)
        }
        _ => file_len,
    };

    let mut first_header = vec![0; first_len];
    let read_len = read_full_at(&*file, 0, &mut first_header).ok()?;
    if read_len != first_len {
        return None;
    }

    let blocks_at = first_len as u64;
    if first_len < file_len {
        let blocks = BlockSource::of_file(file, blocks_at).ok()?;
        if let Some(newest_header) = linked_header(&blocks).ok()? {
            return Some((newest_header.to_vec(), blocks_at));
        }
    }
    Some((first_header, blocks_at))
}

/// A header, with its parts of variable size still encoded.
struct RecoveryHeader<'a> {
    version: u32,
    point: ResumePoint,
    unreplicated: &'a [u8],
    snapshot: &'a [u8],
    /// The root of the idle producers in version 3.
    idle: &'a [u8],
}

impl<'a> RecoveryHeader<'a> {
    /// Parses a header and checks its CRC.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (mut fixed, mut rest) = bytes.split_at_checked(FIXED_BYTES)?;
        if fixed.get_u32() != crc32c(&bytes[CRC_BYTES..]) {
            return None;
        }
        let version = fixed.get_u32();
        let point = ResumePoint {
            base_offset: Offset(fixed.get_i64()),
            next_offset: Offset(fixed.get_i64()),
            max: TimestampOffset { timestamp: fixed.get_i64(), offset: Offset(fixed.get_i64()) },
            position: fixed.get_u32(),
            last_indexed: fixed.get_u32(),
            tail_crc: fixed.get_u32(),
            entries: std::array::from_fn(|_| fixed.get_u32()),
        };
        let unreplicated_count = fixed.get_u32() as usize;

        if version == VERSION_BLOCKS {
            // Skip the size of the header.
            rest.try_get_u32().ok()?;
        }
        let unreplicated = rest.split_off(..unreplicated_count * UNREPLICATED_BYTES)?;
        let snapshot_bytes = match version {
            VERSION_SNAPSHOT => rest.len(),
            VERSION_BLOCKS => rest.try_get_u64().ok()? as usize,
            _ => return None,
        };
        let (snapshot, idle) = rest.split_at_checked(snapshot_bytes)?;
        Some(Self { version, point, unreplicated, snapshot, idle })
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
                Checkpoint::Recovery.discard(storage, directory)?;
                storage.sync_directory(directory).map_err(Error::sync(directory))?;
                *self = Self::Absent;
            }
        }
        Ok(())
    }
}
