//! The checkpoint of a table: its layers merged into one, which a load maps and searches in place.
//!
//! ```text
//! │ header │ zeros up to a multiple of 64 bytes │ the lines of the hash table │
//!
//! header   "RDRVTABL" │ version u32 │ body length u32 │ CRC-32C of the body u32 │ body
//! body     hash seed 2 × u64 │ read_committed u8 │ log2 of the lines u8 │ log2 of the initial lines u8
//!          log start offset i64 │ end offset i64 │ offset after the last batch i64
//!          entries u64 │ tombstones among them u64 │ counts 5 × u64
//!          CRC-32 of the aborted transactions u32 │ CRC-32C of the lines u32
//!          only in version 2: partition i32 │ partition count i32 │ whether all keys are in their default partition u8
//!          n × segment
//! ```
//!
//! Integers are big-endian, and the segments are those of an [index checkpoint](crate::replay::transactions::checkpoint). A load checks the
//! whole file before it uses any of it.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::counts::TableCounts;
use super::layer::{Layer, Slots};
use super::merge::merge;
use super::placement::Placement;
use super::segments::Segments;
use super::settings::TableCheckpoint;
use super::state::{End, Scanned, State, visible_end};
use crate::error::Error;
use crate::hash::Seed;
use crate::io::Storage;
use crate::io::storage::replace_checkpoint;
use crate::log::LogView;
use crate::machine::crc::crc32c;
use crate::machine::lines::Line;
use crate::producer_state::Isolation;
use crate::replay::checkpoint::{
    CheckpointStatus, CoveredSegment, Format, HeaderBytes, Mismatch, TRUNCATED, UNPACED, checked, count,
};
use crate::replay::index::StoredTable;
use crate::replay::scan::Budget;
use crate::types::Offset;

const FORMAT: Format =
    Format { magic: *b"RDRVTABL", version: 1, other_magic: "it does not start with RDRVTABL" };
/// A checkpoint with a [`Placement`]. One without it keeps version 1, which earlier releases read.
const FORMAT_WITH_PLACEMENT: Format = Format { version: 2, ..FORMAT };

struct Header {
    seed: Seed,
    is_read_committed: bool,
    shape: [u8; 2],
    log_start_offset: Offset,
    end_offset: Offset,
    next_offset: Offset,
    entries: u64,
    tombstones: u64,
    counts: TableCounts,
    aborted_crc: u32,
    lines_crc: u32,
    /// With the number of the partition that it is about.
    placement: Option<(i32, Placement)>,
    segments: Vec<CoveredSegment>,
}

impl Header {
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
        body.put_u32(self.lines_crc);
        if let Some((partition, placement)) = self.placement {
            body.put_i32(partition);
            body.put_i32(placement.partition_count);
            body.put_u8(placement.is_default.into());
        }
        self.segments.iter().for_each(|segment| segment.encode(&mut body));
        let format = if self.placement.is_some() { FORMAT_WITH_PLACEMENT } else { FORMAT };
        format.with_prefix(&body)
    }

    fn parse(mut body: &[u8], has_placement: bool) -> Result<Self, Mismatch> {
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
            lines_crc: body.try_get_u32()?,
            placement: None,
            segments: Vec::new(),
        };
        if has_placement {
            let partition = body.try_get_i32()?;
            let placement =
                Placement { partition_count: body.try_get_i32()?, is_default: body.try_get_u8()? != 0 };
            header.placement = Some((partition, placement));
        }
        while !body.is_empty() {
            header.segments.push(CoveredSegment::parse(body)?);
        }
        Ok(header)
    }
}

/// The checksum of the aborted transactions that overlap some offsets. They are not in the covered bytes: their markers
/// may come later, and a transaction index can be lost or rebuilt.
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
pub(super) fn write(state: &State, to: &TableCheckpoint, placement: Option<Placement>) -> Result<u64, Error> {
    let state = &state.stable();
    let lineage = &state.lineage;
    let segments = cover(state)?;
    let layer = match &state.scanned.layers[..] {
        [layer] => Arc::clone(layer),
        layers => Arc::new(merge(state, layers, &Budget::new(None))?),
    };
    let mut header = Header {
        seed: lineage.hasher.seed(),
        is_read_committed: lineage.settings.isolation == Isolation::ReadCommitted,
        shape: [0; 2],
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
        lines_crc: 0,
        placement: placement.map(|placement| (lineage.partition.partition, placement)),
        segments,
    };

    // The header's length does not depend on the fields that are still missing.
    let lines_at = header.encode().len().next_multiple_of(size_of::<Line>());
    let mut file = vec![0; lines_at];
    let shape = match &layer.slots {
        Slots::Built(table) => {
            StoredTable::encode(table, &mut file);
            table.shape()
        }
        Slots::Stored(table) => {
            file.extend_from_slice(table.bytes());
            table.shape()
        }
    };
    header.shape = shape.to_bytes();
    header.lines_crc = crc32c(&file[lines_at..]);
    let encoded = header.encode();
    file[..encoded.len()].copy_from_slice(&encoded);
    replace_checkpoint(&*to.storage, &to.path, &[&file]).map_err(Error::io("write", &to.path))?;
    Ok(file.len() as u64)
}

/// Identifies the segments of a state. It reads only what the last checkpoint did not cover.
fn cover(state: &State) -> Result<Vec<CoveredSegment>, Error> {
    let (files, infos) = state.segments.files(0, Arc::clone(&state.lineage.storage));
    let mut earlier = state.lineage.covered.lock();
    let mut segments = Vec::new();
    for (number, info) in infos.iter().enumerate() {
        // The last checkpoint may be that of a later snapshot.
        let start = earlier.get(number).filter(|covered| covered.len <= info.len);
        segments.push(CoveredSegment::read_after(start, &files, info, UNPACED)?);
    }
    earlier.clone_from(&segments);
    Ok(segments)
}

/// A checkpoint that matches its log.
pub(super) struct Resumed {
    pub(super) seed: Seed,
    pub(super) log_start_offset: Offset,
    pub(super) scanned: Scanned,
    pub(super) covered: Vec<CoveredSegment>,
    pub(super) status: CheckpointStatus,
    /// With the number of the partition that it is about.
    pub(super) placement: Option<(i32, Placement)>,
}

/// Reads a checkpoint, and checks it against the segments of a view. `storage` is that of the log. With
/// `may_start_earlier`, it accepts one that has some records below the log start offset.
pub(super) fn read(
    from: &TableCheckpoint,
    isolation: Isolation,
    view: &LogView,
    segments: &Segments,
    storage: Arc<dyn Storage>,
    may_start_earlier: bool,
) -> Result<Resumed, Mismatch> {
    let (HeaderBytes { file, body, end }, has_placement) = match FORMAT.open(&*from.storage, &from.path) {
        Err(Mismatch::Version(2)) => (FORMAT_WITH_PLACEMENT.open(&*from.storage, &from.path)?, true),
        opened => (opened?, false),
    };
    let header = Header::parse(&body, has_placement)?;
    let offsets = view.offsets();
    if header.is_read_committed != (isolation == Isolation::ReadCommitted) {
        return Err(Mismatch::Unsuitable("it was written for the other isolation level"));
    }
    let holds_start = (header.log_start_offset..header.next_offset).contains(&offsets.log_start_offset);
    if header.log_start_offset != offsets.log_start_offset && !(may_start_earlier && holds_start) {
        return Err(Mismatch::LogStart(header.log_start_offset, offsets.log_start_offset));
    }
    let (files, infos) = segments.files(0, storage);
    CoveredSegment::check_all(&header.segments, &files, &infos, UNPACED)?;
    if header.end_offset > visible_end(&offsets, isolation) {
        return Err(Mismatch::Unsuitable("it ends after the part of the log that can be read"));
    }
    if header.aborted_crc != aborted_crc(view, isolation, header.log_start_offset..header.end_offset)? {
        return Err(Mismatch::Unsuitable("the aborted transactions have changed"));
    }

    let bytes = file.map()?;
    let lines_at = (end as usize).next_multiple_of(size_of::<Line>());
    let lines = bytes.get(lines_at..).ok_or(TRUNCATED)?;
    let table = StoredTable::new(header.shape, bytes.slice(lines_at..)).ok_or(TRUNCATED)?;
    checked(lines, header.lines_crc)?;
    let is_consistent = header.tombstones <= header.entries && header.entries <= lines.len() as u64 / 8;
    let Some(last) = header.segments.last().filter(|_| is_consistent) else {
        return Err(Mismatch::Corrupt("the header is inconsistent"));
    };

    let layer = Layer::new(
        Slots::Stored(table),
        header.entries as usize,
        header.tombstones as usize,
        header.end_offset,
    );
    let scanned = Scanned {
        layers: if layer.entries > 0 { vec![Arc::new(layer)] } else { Vec::new() },
        counts: header.counts,
        end: End { part: header.segments.len() - 1, position: last.len, next_offset: header.next_offset },
    };
    let status = CheckpointStatus {
        is_used: true,
        rejected: None,
        bytes: bytes.len() as u64,
        covered_bytes: header.segments.iter().map(|segment| segment.len).sum(),
        covered_records: header.counts.records,
        end_offset: header.end_offset,
        is_verified: false,
    };
    Ok(Resumed {
        seed: header.seed,
        log_start_offset: header.log_start_offset,
        scanned,
        covered: header.segments,
        status,
        placement: header.placement,
    })
}
