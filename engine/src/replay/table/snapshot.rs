//! [`TableSnapshot`], the public interface of a table: loading it, catching up, lookups, iteration and checkpoints.

use std::sync::Arc;

use super::batches::{NO_CACHE, ReadBatch, RecordCursor};
use super::checkpoint::{self, CheckpointStart};
use super::counts::TableCounts;
use super::load::start_load;
use super::merge::merge_top_layers;
use super::placement::Placement;
use super::record::TableRecord;
use super::records::TableRecords;
use super::settings::{TableCheckpoint, TableSettings};
use super::shadows::shadowed_by;
use super::state::{SnapshotState, visible_end};
use super::tail::{remaining_budget, scan_tail};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{Log, LogChange, LogView};
use crate::replay::scan::checkpoint::CheckpointStatus;
use crate::sys::cold::ColdSort;
use crate::sys::io::Region;
use crate::sys::machine::mapping::Pattern;
use crate::sys::threshold::Threshold;

/// A value that is longer than this is returned from the mapping for scans, which has read-ahead. The mapping for
/// lookups has none, so the caller would wait for each page of the value in turn.
const LOOKUP_VALUE_BYTES_MAX: Threshold<usize> = Threshold::new(32 << 10, &[4]);

/// The latest record of each key in one partition, up to an offset.
///
/// It holds what a consumer would have after reading the log from its start offset. Tombstones delete, records without
/// a key are counted and skipped, and keys are compared byte for byte. Values stay in the log: the index takes 10 to 20
/// bytes per key, including deleted keys whose tombstones are still in the log.
///
/// A snapshot never changes, and a clone costs a reference count. It pins the log's segments, and so the disk space of
/// those that are deleted later.
///
/// ```
/// # use redrive::internals::{TableSettings, TableSnapshot};
/// # fn show(log: &redrive::log::Log) -> Result<(), redrive::Error> {
/// let table = TableSnapshot::load(log, &TableSettings::default())?;
/// println!("{} keys below offset {}", table.len()?, table.offset());
/// // After more appends:
/// let table = table.catch_up(log)?;
/// println!("{:?}", table.get(b"order-1")?.as_deref());
/// # Ok(()) }
/// ```
///
/// A log can have up to 1 TiB. It can span up to 2⁴¹ offsets, toward which each segment counts at most 2³¹. Batches in
/// message formats 0 and 1 are read like compressed batches. For a broker's directory, get the log from
/// [`LogDir::open_log`](crate::log_dir::LogDir::open_log).
///
/// # Memory
///
/// | the index | bytes per key |
/// |---|---|
/// | after a load | 10 to 20 |
/// | after catch-ups | up to a quarter more, because an updated key is in several layers until they merge; `len` keeps another 8 bytes for each such key |
/// | while it grows or is rebuilt, or layers merge | the old and the new index together |
/// | while keys of compressed batches are copied, in a scan with updates or in a merge | twice the index, plus each key rounded up to 8 bytes, and briefly 16 more |
///
/// A merge, `len` and iteration also sort the entries that they read, at 8 to 24 bytes each, outside the
/// [budget](TableSettings::memory_budget). A large merge, and a scan outside the page cache, collect updates with their
/// keys, to read the older keys in log order. That takes up to four times the index or 32 MiB, and at most half of the
/// free budget.
#[derive(Clone, Debug)]
pub struct TableSnapshot(pub(super) Arc<SnapshotState>);

/// The sizes of a table's live records, and of the others in its log. Bytes are counted after decompression.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TableSummary {
    /// All records that were read.
    pub counts: TableCounts,
    /// Keys whose latest record is not a tombstone.
    pub live_keys: u64,
    /// The size of those records.
    pub live_bytes: u64,
    /// The size of all other records: superseded ones, tombstones, and records without a key.
    pub dead_bytes: u64,
    /// The size of the live keys alone.
    pub key_bytes: u64,
    /// The size of the live values alone.
    pub value_bytes: u64,
    /// The largest live records, by descending size and then by offset.
    pub largest: Vec<TableRecord>,
}

impl TableSnapshot {
    /// Loads a log as it is now. Appends and compaction may continue concurrently.
    ///
    /// The load is complete or refused. It checks each batch's length, header, offsets and CRC, and each record's
    /// framing and offset, also in aborted batches. Like a consumer, it takes the aborted transactions from the
    /// transaction indexes.
    ///
    /// After a checkpoint it reads only the tail. It checks the checkpoint's header, and its segments as for an
    /// [index checkpoint](crate::replay::Checkpoints#validation). It also rejects the file if the isolation level
    /// differs, if the file ends after the readable part of the log, or if the aborted transactions that begin in it
    /// have changed.
    ///
    /// Each 4 KiB block of the checkpoint, and of the log that it covers, is checked when it is first used. Damage in
    /// the log fails that read. After damage in the checkpoint, the read scans the covered log and gives the right
    /// answer.
    ///
    /// # Errors
    /// [`Error::Corrupt`] and [`Error::Unsupported`] with the place of the first batch that cannot be read;
    /// [`Error::Memory`]; [`Error::Io`], [`Error::Index`], [`Error::LogTooLong`]; [`Error::Config`] and
    /// [`Error::IoUnavailable`] for settings that this machine does not support.
    pub fn load(log: &Log, settings: &TableSettings) -> Result<Self, Error> {
        Self::with_tail(start_load(log, settings, CheckpointStart::MustMatch)?)
    }

    /// Scans the log that a state does not cover yet, merges the layers that are due, and makes it a snapshot.
    fn with_tail(mut state: SnapshotState) -> Result<Self, Error> {
        let limit = state.lineage.settings.memory_budget;
        scan_tail(&mut state, limit)?;
        let budget = remaining_budget(&state, limit)?;
        merge_top_layers(&mut state, &budget)?;
        Ok(Self(Arc::new(state)))
    }

    /// Whether [`catch_up`](Self::catch_up) would change nothing. It costs a few atomic loads.
    pub fn is_current(&self, log: &Log) -> bool {
        let offsets = log.offsets();
        // Check the segments last. After a truncation and new appends, the same offsets can mean other records. But a
        // truncation replaces the segments first, so the last check detects it.
        visible_end(&offsets, self.0.lineage.settings.isolation) == self.offset()
            && offsets.log_start_offset == self.log_start_offset()
            && log.has_segments_of(&self.0.view)
    }

    /// Whether [`catch_up`](Self::catch_up) would load the whole log again, because it was truncated or compacted, its
    /// start offset has moved, or it is another log.
    pub fn is_outdated(&self, log: &Log) -> bool {
        !self.is_extended_by(&log.view())
    }

    fn is_extended_by(&self, view: &LogView) -> bool {
        let change = view.version().change_since(&self.0.view.version(), self.offset());
        change == LogChange::Appended && self.0.can_follow(view)
    }

    /// A snapshot of the log as it is now, with the same settings. This one stays valid, also after an error.
    ///
    /// Cost: a scan of the new batches. Sometimes it also merges indexes, which reads at most one key for each of their
    /// entries. Amortized, that is a logarithmic number of keys per new record. An [outdated](Self::is_outdated)
    /// snapshot costs a load.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn catch_up(&self, log: &Log) -> Result<Self, Error> {
        let view = log.view();
        if !self.is_extended_by(&view) {
            return Self::load(log, &self.0.lineage.settings);
        }
        Self::with_tail(self.0.extended(view)?)
    }

    /// The offset below which it has every record: the last stable offset or, for `read_uncommitted`, the high
    /// watermark.
    pub fn offset(&self) -> Offset {
        self.0.offset()
    }

    /// The offset below which it has no record.
    pub fn log_start_offset(&self) -> Offset {
        self.0.view.offsets().log_start_offset
    }

    /// The value of a key, unless it has none or was deleted. The value is not copied: it shares the mapped log, or a
    /// decompressed batch.
    ///
    /// Cost: a bucket in each layer of the index, newest first, and a check of the record. That reads its pages if a
    /// checkpoint covers it, and otherwise its whole batch. A compressed batch is checked and decompressed unless it is
    /// cached.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`], [`Error::Unsupported`] and [`Error::Changed`] if a record cannot be read
    /// back.
    pub fn get(&self, key: &[u8]) -> Result<Option<Region>, Error> {
        self.lookup(key).map(Option::flatten)
    }

    /// Like [`get`](Self::get), but a tombstone gives `Some(None)`.
    pub(crate) fn lookup(&self, key: &[u8]) -> Result<Option<Option<Region>>, Error> {
        let mut cursor = RecordCursor::new(Pattern::Lookup);
        let Some(location) = self.0.find(key, &mut cursor)? else { return Ok(None) };
        if location.is_tombstone() {
            return Ok(Some(None));
        }
        if !location.is_compressed() {
            self.0.segments.check_record(location)?;
        }
        let (mut bytes, span) = cursor.fields(&self.0.segments, NO_CACHE, location)?;
        if span.value_len > LOOKUP_VALUE_BYTES_MAX.get() && !location.is_compressed() {
            bytes = self.0.segments.part_at(location.number()).bytes(Pattern::Scan)?;
        }
        Ok(Some(Some(bytes.slice(span.value_at..span.value_at + span.value_len))))
    }

    /// Like [`get`](Self::get), with the whole record. It always checks the CRC of the whole batch.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn record(&self, key: &[u8]) -> Result<Option<TableRecord>, Error> {
        Ok(self.latest(key)?.filter(|record| !record.is_tombstone()))
    }

    /// Like [`record`](Self::record), but a deleted key gives its tombstone, as long as that is in the log.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn latest(&self, key: &[u8]) -> Result<Option<TableRecord>, Error> {
        let mut cursor = RecordCursor::new(Pattern::Lookup);
        let Some(location) = self.0.find(key, &mut cursor)? else { return Ok(None) };
        cursor.read(&self.0.segments, NO_CACHE, location).map(TableRecord::new).map(Some)
    }

    /// Like [`latest`](Self::latest), for a caller that uses no other record of the batch. Where a checkpoint covers
    /// the log, it reads and checks only the pages of the record and of the batch's header.
    pub(crate) fn latest_alone(&self, key: &[u8]) -> Result<Option<TableRecord>, Error> {
        let mut cursor = RecordCursor::new(Pattern::Lookup);
        let Some(location) = self.0.find(key, &mut cursor)? else { return Ok(None) };
        if location.is_compressed() {
            return cursor.read(&self.0.segments, NO_CACHE, location).map(TableRecord::new).map(Some);
        }
        let (batch, span) = ReadBatch::for_one_record(&self.0.segments, location)?;
        Ok(Some(TableRecord::new((&batch, span))))
    }

    /// The number of keys with a value. The first call after a catch-up, or after a checkpoint's tail, looks up the new
    /// keys.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn len(&self) -> Result<usize, Error> {
        let mut len = 0_usize;
        for (number, layer) in self.0.scanned.layers.iter().enumerate() {
            let shadowed = shadowed_by(&self.0, number)?;
            len = len.saturating_add_signed(layer.added_values(shadowed, self.0.start_bound)?);
        }
        Ok(len)
    }

    /// Whether no key has a value.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn is_empty(&self) -> Result<bool, Error> {
        Ok(self.len()? == 0)
    }

    /// The latest record of each key with a value, in offset order. It starts with a sort of all entries, and then
    /// reads each batch with a live record once.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn records(&self) -> Result<TableRecords, Error> {
        TableRecords::live(&self.0)
    }

    /// The latest record of each key that has changed at or above an offset, in offset order. It includes tombstones,
    /// and may include superseded records. Amortized over the catch-ups, its cost is proportional to the number of
    /// those keys.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn changes(&self, from: Offset) -> Result<TableRecords, Error> {
        TableRecords::changes(&self.0, from)
    }

    /// The counts of the records that were read, including those that a checkpoint covers.
    pub fn counts(&self) -> TableCounts {
        self.0.scanned.counts
    }

    /// Reads every live record to sum their sizes, and keeps the `largest` ones.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn summary(&self, largest: usize) -> Result<TableSummary, Error> {
        let mut summary = TableSummary {
            counts: self.counts(),
            live_keys: 0,
            live_bytes: 0,
            dead_bytes: 0,
            key_bytes: 0,
            value_bytes: 0,
            largest: Vec::new(),
        };

        // The sort is stable, so records of one size stay in offset order.
        let keep_largest = |records: &mut Vec<TableRecord>| {
            records.cold_sort_by(|one, other| other.size().cmp(&one.size()));
            records.truncate(largest);
        };

        // A record must exceed this size to be among the largest.
        let mut threshold = 0;
        for record in self.records()? {
            let record = record?;
            summary.live_keys += 1;
            summary.live_bytes += record.size() as u64;
            summary.key_bytes += record.span().key_len as u64;
            summary.value_bytes += record.span().value_len as u64;
            if record.size() > threshold {
                summary.largest.push(record);
            }
            // Sort and trim the list only when it has grown to about twice the requested length.
            if summary.largest.len() / 2 > largest {
                keep_largest(&mut summary.largest);
                threshold = summary.largest.last().map_or(usize::MAX, TableRecord::size);
            }
        }

        keep_largest(&mut summary.largest);
        summary.dead_bytes = summary.counts.record_bytes.saturating_sub(summary.live_bytes);
        Ok(summary)
    }

    /// The size of the index in bytes, including a mapped checkpoint. The cache is extra.
    pub fn memory_bytes(&self) -> u64 {
        self.0.memory_bytes()
    }

    /// The bytes of log that were read by the load or catch-up that made this snapshot.
    pub fn scanned_bytes(&self) -> u64 {
        self.0.scanned_bytes
    }

    /// The status of the checkpoint: whether the last load used one and, if not, why. Damage that is found in the
    /// checkpoint after the load also makes it count as rejected.
    pub fn checkpoint(&self) -> &CheckpointStatus {
        self.0.segments.checks.rejection().unwrap_or(&self.0.lineage.checkpoint)
    }

    /// Atomically replaces a checkpoint with one of this snapshot, and returns its size in bytes.
    ///
    /// It reads the batches that the last checkpoint did not cover. If there were catch-ups, it also merges their
    /// indexes. Until it returns, it holds two more copies of the index and one copy of the keys in compressed batches,
    /// outside the memory budget. Afterwards, this snapshot and its successors keep 8 bytes for each 4 KiB of the log.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Changed`] if a batch is no longer valid; the errors of
    /// [`get`](Self::get).
    pub fn write_checkpoint(&self, to: &TableCheckpoint) -> Result<u64, Error> {
        let placement = None;
        self.write_checkpoint_with(to, placement)
    }

    /// Like [`write_checkpoint`](Self::write_checkpoint), and also stores the keys' [placement](super::placement).
    pub(crate) fn write_checkpoint_with(
        &self,
        to: &TableCheckpoint,
        placement: Option<Placement>,
    ) -> Result<u64, Error> {
        checkpoint::write(&self.0, to, placement)
    }

    /// Whether all keys were in their default partition, according to the checkpoint that the load has used.
    pub(crate) fn checkpointed_placement(&self) -> Option<Placement> {
        self.0.lineage.checkpointed_placement
    }
}
