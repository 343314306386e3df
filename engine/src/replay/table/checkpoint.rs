//! The checkpoint of a table: the layers of its index merged into one hash table, which a load maps and searches in
//! place.
//!
//! ```text
//! │ header │ checksums of the contents │ padding │ contents: the lines of the hash table, the blocks of the log │
//!
//! header   "RDRVTABL" │ version u32 │ body length u32 │ CRC-32C of the body u32 │ body
//! body     hash seed 2 × u64 │ read_committed u8 │ log2 of the lines u8 │ log2 of the initial lines u8
//!          log start offset i64 │ end offset i64 │ offset after the last batch i64
//!          entries u64 │ tombstones among them u64 │ counts 5 × u64 │ CRC-32 of the aborted transactions u32
//!          layout of the contents │ log2 of the size of the log's blocks u8
//!          partition i32 │ partition count i32, or 0 if unknown │ whether all keys are in their default partition u8
//!          n × segment
//! ```
//!
//! Integers are big-endian, and the segments are stored as in an
//! [index checkpoint](crate::replay::transactions::checkpoint). A load does not read the contents: each part is
//! [checked when it is used](CheckedBlocks). Besides the hash table, the contents have a
//! [checksum for each block of the log](super::log_blocks). A load skips the log that the checkpoint covers, so those
//! checksums let a later lookup check the record that it reads.
//!
//! A table's load reads the header of its checkpoint. If the rest has at most 32 KiB, the load reads that too.
//! Otherwise each 4 KiB block of the checkpoint, and of the log that it covers, is checked when a read first uses it.
//! The first snapshot or iteration checks the whole index.
//!
//! | a read finds | result |
//! |---|---|
//! | a damaged block of the log | the read fails with `Error::Corrupt`, which names the batch, or with `Error::Changed` if no batch's CRC shows the change. `get` still reads the batch's other blocks |
//! | a damaged block of the checkpoint | the read scans the covered log, logs a warning and gives the right answer. The store replaces the checkpoint after the partition's next write, or when the table is closed |
//!
//! The store also replaces a table's checkpoint after the directory was copied.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::checks::Coverage;
use super::counts::TableCounts;
use super::log_blocks::{LogBlocks, SegmentBlocks};
use super::merge::merge;
use super::placement::Placement;
use super::segments::Segments;
use super::settings::TableCheckpoint;
use super::state::{ScanEnd, SnapshotState, visible_end};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{LogView, SegmentInfo};
use crate::read_committed::Isolation;
use crate::replay::key_index::StoredTable;
use crate::replay::scan::MapBudget;
use crate::replay::scan::checkpoint::{CheckpointStatus, CoveredSegment};
use crate::runtime::checkpoint::{
    BlockChecksums, BlockLayout, CheckedBlocks, Checkpoint, HeaderBytes, Mismatch, TRUNCATED, block_bits,
    count,
};
use crate::runtime::throttle::UNPACED;
use crate::sys::hash::Seed;
use crate::sys::io::{Region, Storage, StorageFile};
use crate::sys::threshold::Threshold;

/// A load checks contents of up to this size at once, because one request reads all of them.
const CHECKED_AT_ONCE_BYTES: Threshold<usize> = Threshold::new(32 << 10, &[0, 1]);

struct TableHeader {
    seed: Seed,
    is_read_committed: bool,
    /// Log2 of the hash table's number of lines, and log2 of its initial number of lines.
    shape: [u8; 2],
    log_start_offset: Offset,
    end_offset: Offset,
    next_offset: Offset,
    entries: u64,
    tombstones: u64,
    counts: TableCounts,
    aborted_crc: u32,
    layout: BlockLayout,
    log_block_bits: u8,
    /// The partition's number, and whether all its keys are where the default partitioner puts them. `None` if that is
    /// unknown.
    placement: Option<(i32, Placement)>,
    segments: Vec<CoveredSegment>,
}

impl TableHeader {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        self.seed.0.into_iter().for_each(|word| body.put_u64(word));
        body.put_u8(self.is_read_committed.into());
        body.put_slice(&self.shape);
        for offset in [self.log_start_offset, self.end_offset, self.next_offset] {
            body.put_i64(offset.0);
        }

        let TableCounts { records, tombstones, keyless_records, record_bytes, aborted_records } = self.counts;
        for count in [
            self.entries,
            self.tombstones,
            records,
            tombstones,
            keyless_records,
            record_bytes,
            aborted_records,
        ] {
            body.put_u64(count);
        }

        body.put_u32(self.aborted_crc);
        self.layout.encode(&mut body);
        body.put_u8(self.log_block_bits);
        let unknown = Placement { partition_count: 0, is_default: false };
        let (partition, placement) = self.placement.unwrap_or((0, unknown));
        body.put_i32(partition);
        body.put_i32(placement.partition_count);
        body.put_u8(placement.is_default.into());
        self.segments.iter().for_each(|segment| segment.encode(&mut body));
        Checkpoint::Table.format().with_prefix(&body)
    }

    fn parse(mut body: &[u8]) -> Result<Self, Mismatch> {
        let body = &mut body;
        let mut header = Self {
            seed: Seed([body.try_get_u64()?, body.try_get_u64()?]),
            is_read_committed: body.try_get_u8()? != 0,
            shape: [body.try_get_u8()?, body.try_get_u8()?],
            log_start_offset: Offset(body.try_get_i64()?),
            end_offset: Offset(body.try_get_i64()?),
            next_offset: Offset(body.try_get_i64()?),
            entries: count(body)?,
            tombstones: count(body)?,
            counts: TableCounts {
                records: count(body)?,
                tombstones: count(body)?,
                keyless_records: count(body)?,
                record_bytes: count(body)?,
                aborted_records: count(body)?,
            },
            aborted_crc: body.try_get_u32()?,
            layout: BlockLayout::parse(body)?,
            log_block_bits: block_bits(body)?,
            placement: None,
            segments: Vec::new(),
        };

        let partition = body.try_get_i32()?;
        let placement =
            Placement { partition_count: body.try_get_i32()?, is_default: body.try_get_u8()? != 0 };
        header.placement = (placement.partition_count > 0).then_some((partition, placement));
        while !body.is_empty() {
            header.segments.push(CoveredSegment::parse(body)?);
        }
        Ok(header)
    }
}

/// The checksum of the aborted transactions that overlap some offsets.
///
/// The checksums of the segments do not show which transactions were aborted: a marker may come after the covered
/// bytes, and a transaction index can be lost or rebuilt.
fn aborted_crc(view: &LogView, isolation: Isolation, offsets: Range<Offset>) -> Result<u32, Error> {
    let mut crc = crc32fast::Hasher::new();
    if isolation == Isolation::ReadCommitted {
        for aborted in view.aborted_between(offsets.start, offsets.end)? {
            for field in [aborted.producer_id.0, aborted.first_offset.0, aborted.last_offset.0] {
                crc.update(&field.to_be_bytes());
            }
        }
    }
    Ok(crc.finalize())
}

/// Writes the checkpoint of a state, and returns its size.
pub(super) fn write(
    state: &SnapshotState,
    to: &TableCheckpoint,
    placement: Option<Placement>,
) -> Result<u64, Error> {
    // A checkpoint ends at the state's offset, so leave out any records at or above it.
    let state = &state.stable();
    let lineage = &state.lineage;
    let layer = match &state.scanned.layers[..] {
        [layer] => Arc::clone(layer),
        layers => {
            let unlimited = MapBudget::new(None);
            Arc::new(merge(state, layers, &unlimited)?)
        }
    };

    let (segments, log_blocks) = checksum_segments(state)?;
    let (shape, mut contents) = layer.encode(log_blocks.len())?;
    contents.extend_from_slice(&log_blocks);
    let checksums = BlockChecksums::of(&contents);

    let header = TableHeader {
        seed: lineage.hasher.seed(),
        is_read_committed: lineage.settings.isolation == Isolation::ReadCommitted,
        shape: shape.to_bytes(),
        log_start_offset: lineage.log_start_offset,
        end_offset: state.offset(),
        next_offset: state.scanned.end.next_offset,
        entries: layer.entries as u64,
        tombstones: layer.tombstones as u64,
        counts: state.scanned.counts,
        aborted_crc: aborted_crc(
            &state.view,
            lineage.settings.isolation,
            lineage.log_start_offset..state.offset(),
        )?,
        layout: checksums.layout,
        log_block_bits: state.segments.checks.block_bits,
        placement: placement.map(|placement| (lineage.partition.partition, placement)),
        segments,
    };

    let mut head = header.encode();
    checksums.append_to(&mut head);
    Checkpoint::Table.replace(&*to.storage, &to.path, &[&head, &contents])?;
    Ok((head.len() + contents.len()) as u64)
}

/// Returns what a new checkpoint stores about a state's segments: the identity of each, and the encoded checksums of
/// their blocks. It reads only the bytes that the last checkpoint did not cover, and keeps the result for the next one.
fn checksum_segments(state: &SnapshotState) -> Result<(Vec<CoveredSegment>, Region), Error> {
    let (files, infos) = state.segments.files(Arc::clone(&state.lineage.storage));
    let checks = &state.segments.checks;
    let last_coverage = checks.coverage.load_full();
    let mut segments = Vec::new();
    let mut all_blocks = Vec::new();
    for (number, info) in infos.iter().enumerate() {
        // Continue from the part of this segment that the last checkpoint covered. That checkpoint may be of a later
        // snapshot, and cover more than this state has. The segment is then read from its start.
        let covered = last_coverage.segments.get(number).filter(|covered| covered.len <= info.len);
        let mut blocks = match covered {
            None => SegmentBlocks::new(checks.block_bits),
            Some(covered) => match last_coverage.blocks.as_ref().map(|stored| stored.of_segment(number)) {
                Some(Ok(blocks)) => blocks,
                Some(Err(_)) | None => read_blocks_again(covered, &files, info, checks.block_bits)?,
            },
        };
        let segment =
            CoveredSegment::read_visiting(covered, &files, info, UNPACED, &mut |batch| blocks.push(batch))?;
        segments.push(segment);
        all_blocks.push(blocks);
    }

    let encoded = SegmentBlocks::encode(&all_blocks);
    let contents = Arc::new(CheckedBlocks::already_checked(encoded.clone()));
    let crcs_at = 0;
    let blocks =
        LogBlocks::new(contents, crcs_at, checks.block_bits, &segments).expect("an entry for each block");
    checks.coverage.store(Arc::new(Coverage { segments: segments.clone(), blocks: Some(blocks) }));
    Ok((segments, encoded))
}

/// Computes the block checksums of a covered segment again, after the checkpoint's copy turned out to be damaged.
fn read_blocks_again(
    covered: &CoveredSegment,
    files: &dyn Storage,
    info: &SegmentInfo,
    block_bits: u8,
) -> Result<SegmentBlocks, Error> {
    let info = SegmentInfo { len: covered.len, ..info.clone() };
    let mut blocks = SegmentBlocks::new(block_bits);
    let already_read = None;
    let found =
        CoveredSegment::read_visiting(already_read, files, &info, UNPACED, &mut |batch| blocks.push(batch))?;
    // The load skipped these batches, so nothing has checked their base offsets, which a batch's CRC leaves out. The
    // segment's checksum includes them.
    if found.crc != covered.crc {
        let reason = "the segment differs from the one that the table's checkpoint covers".to_owned();
        return Err(Error::Changed { path: info.path, position: 0, reason });
    }
    Ok(blocks)
}

/// The hash table of a checkpoint.
pub(super) struct CheckpointIndex {
    pub(super) table: StoredTable,
    pub(super) entries: usize,
    pub(super) tombstones: usize,
}

/// A checkpoint that matches its log.
pub(super) struct LoadedCheckpoint {
    pub(super) seed: Seed,
    pub(super) log_start_offset: Offset,
    /// The hash table, or `None` if it has no entries.
    pub(super) index: Option<CheckpointIndex>,
    pub(super) counts: TableCounts,
    pub(super) end: ScanEnd,
    pub(super) coverage: Coverage,
    pub(super) status: CheckpointStatus,
    /// Whether the checkpoint should be written again although it has the right records, so that later loads read less.
    pub(super) needs_rewrite: bool,
    /// The partition's number, and whether all its keys are where the default partitioner puts them. `None` if that is
    /// unknown.
    pub(super) placement: Option<(i32, Placement)>,
}

/// How a checkpoint's log start offset must relate to that of the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckpointStart {
    MustMatch,
    /// The checkpoint may also have records that were deleted since, provided that it reaches past them.
    MayBeEarlier,
}

/// Reads a checkpoint, and checks it against the segments of a view. `storage` is the log's storage.
pub(super) fn read(
    from: &TableCheckpoint,
    isolation: Isolation,
    view: &LogView,
    segments: &Segments,
    storage: Arc<dyn Storage>,
    start: CheckpointStart,
) -> Result<LoadedCheckpoint, Mismatch> {
    let HeaderBytes { file, body, end } = Checkpoint::Table.open(&*from.storage, &from.path)?;
    let header = TableHeader::parse(&body)?;

    let offsets = view.offsets();
    if header.is_read_committed != (isolation == Isolation::ReadCommitted) {
        return Err(Mismatch::Unsuitable("it was written for the other isolation level"));
    }
    let covers_log_start = (header.log_start_offset..header.next_offset).contains(&offsets.log_start_offset);
    let is_earlier_start_allowed = start == CheckpointStart::MayBeEarlier && covers_log_start;
    if header.log_start_offset != offsets.log_start_offset && !is_earlier_start_allowed {
        return Err(Mismatch::LogStart(header.log_start_offset, offsets.log_start_offset));
    }

    let (files, infos) = segments.files(storage);
    let was_compared_in_full = CoveredSegment::check_all(&header.segments, &files, &infos, UNPACED)?;
    if header.end_offset > visible_end(&offsets, isolation) {
        return Err(Mismatch::Unsuitable("it ends after the part of the log that can be read"));
    }
    if header.aborted_crc != aborted_crc(view, isolation, header.log_start_offset..header.end_offset)? {
        return Err(Mismatch::Unsuitable("the aborted transactions have changed"));
    }

    let (table, blocks) = map_contents(&*file, end, &header)?;
    let slots = table.bytes() as u64 / size_of::<u64>() as u64;
    let are_counts_possible = header.tombstones <= header.entries && header.entries <= slots;
    let last = match header.segments.last() {
        Some(last) if are_counts_possible => last,
        _ => return Err(Mismatch::Corrupt("the header is inconsistent")),
    };

    // A load recognizes a segment by the identity of its file. A copied segment has a new identity, so its bytes had to
    // be compared in full. A new checkpoint would store the new identities, and spare later loads that comparison,
    // unless the storage cannot identify files at all.
    let has_identities = segments.last().segment.file().id().is_some_and(|id| id.content_id().is_some());
    let needs_rewrite = was_compared_in_full && has_identities;
    let index =
        CheckpointIndex { table, entries: header.entries as usize, tombstones: header.tombstones as usize };
    let status = CheckpointStatus {
        is_used: true,
        rejected: None,
        bytes: file.size()?,
        covered_bytes: header.segments.iter().map(|segment| segment.len).sum(),
        covered_records: header.counts.records,
        end_offset: header.end_offset,
        is_verified: false,
    };
    Ok(LoadedCheckpoint {
        seed: header.seed,
        log_start_offset: header.log_start_offset,
        index: (index.entries > 0).then_some(index),
        counts: header.counts,
        end: ScanEnd { part: header.segments.len() - 1, position: last.len, next_offset: header.next_offset },
        coverage: Coverage { segments: header.segments, blocks: Some(blocks) },
        status,
        needs_rewrite,
        placement: header.placement,
    })
}

/// Maps the bytes after a header that ends at `header_end`.
fn map_contents(
    file: &dyn StorageFile,
    header_end: u64,
    header: &TableHeader,
) -> Result<(StoredTable, LogBlocks), Mismatch> {
    let contents = Arc::new(CheckedBlocks::open(file, header_end, header.layout)?);
    if contents.len() <= CHECKED_AT_ONCE_BYTES.get() {
        contents.check_all()?;
    }
    let table = StoredTable::new(header.shape, Arc::clone(&contents)).ok_or(TRUNCATED)?;
    let blocks = LogBlocks::new(contents, table.bytes(), header.log_block_bits, &header.segments)?;
    Ok((table, blocks))
}
