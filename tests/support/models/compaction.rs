//! Reference model of the log cleaner. It keeps all batches in one list and scans it for every decision, with no state
//! carried between batches.
//!
//! Follows Kafka's Cleaner, CleanedTransactionMetadata and MemoryRecords.filterTo.

use std::collections::BTreeMap;

use crate::logs::{BatchSpec, CONTROL, Codec, DELETE_HORIZON, LOG_APPEND_TIME, RecordSpec, TRANSACTIONAL};
use crate::naive::{Header, next_batch};

/// Limit on the decompressed size of a batch.
const RECORDS_BYTES_MAX: usize = 1 << 28;

/// An entry of a transaction index: producer, first offset, marker, last stable offset.
pub type AbortEntry = [i64; 4];

/// The input of a compaction pass.
#[derive(Clone, Debug, Default)]
pub struct PassInput {
    /// Base offset and content of every segment, in offset order.
    pub segments: Vec<(i64, Vec<u8>)>,
    /// Entries of the transaction indexes.
    pub aborted: Vec<AbortEntry>,
    /// The cleaner's checkpoint.
    pub first_dirty_offset: i64,
    /// Base offset of the first segment that must not be compacted.
    pub first_uncleanable_offset: i64,
    /// Unix time in ms.
    pub now_ms: i64,
    /// `delete.retention.ms`
    pub delete_retention_ms: i64,
    /// High watermark.
    pub high_watermark: i64,
    /// For each active producer, the last offset of its newest data batch (if known) and its epoch.
    pub last_records: BTreeMap<i64, (Option<i64>, i16)>,
    /// Capacity of the offset map.
    pub keys_max: usize,
}

/// The result of a compaction pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PassOutput {
    /// The batches of the whole log.
    pub batches: Vec<RetainedBatch>,
    /// The next first dirty offset.
    pub end_offset: i64,
    /// Entries of the transaction indexes.
    pub aborted: Vec<AbortEntry>,
}

/// A retained batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedBatch {
    /// The encoded batch.
    pub bytes: Vec<u8>,
    /// Whether it was recompressed, in which case another codec implementation may write different bytes.
    pub is_recompressed: bool,
}

/// A batch with its decompressed records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedBatch {
    /// Its header.
    pub header: Header,
    /// The encoded batch.
    pub bytes: Vec<u8>,
    /// Its records.
    pub records: Vec<ParsedRecord>,
}

/// A record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedRecord {
    /// Log offset.
    pub offset: i64,
    /// Unix time in ms.
    pub timestamp: i64,
    /// Key.
    pub key: Option<Vec<u8>>,
    /// Value.
    pub value: Option<Vec<u8>>,
    /// Headers.
    pub headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// Parses consecutive batches. Panics on any other bytes.
pub fn parse(mut bytes: &[u8]) -> Vec<ParsedBatch> {
    let mut batches = Vec::new();
    while let Some(batch) = next_batch(bytes, bytes.len() as u64).expect("a batch") {
        let payload = batch.decompress(RECORDS_BYTES_MAX).expect("records");
        let records = batch.records(&payload).expect("records").into_iter().map(|record| ParsedRecord {
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.map(<[u8]>::to_vec),
            value: record.value.map(<[u8]>::to_vec),
            headers: record
                .headers
                .iter()
                .map(|(key, value)| (key.to_vec(), value.map(<[u8]>::to_vec)))
                .collect(),
        });
        let records = records.collect();
        batches.push(ParsedBatch { header: batch.header.clone(), bytes: batch.bytes.to_vec(), records });
        bytes = &bytes[batch.bytes.len()..];
    }
    assert!(bytes.is_empty(), "bytes after the last batch");
    batches
}

impl ParsedBatch {
    /// Last offset.
    pub fn last_offset(&self) -> i64 {
        self.header.last_offset().expect("an offset")
    }

    /// Whether it has this attribute.
    pub fn has(&self, attribute: i16) -> bool {
        self.header.attributes & attribute != 0
    }

    /// Returns the delete horizon.
    pub fn horizon(&self) -> Option<i64> {
        self.has(DELETE_HORIZON).then_some(self.header.base_timestamp)
    }

    /// Returns whether a marker commits, or `None` for any other batch, including an emptied marker.
    pub fn commits(&self) -> Option<bool> {
        // The key is a 16-bit version and a 16-bit type: 0 aborts, 1 commits, and the others are not markers.
        let [_, _, _, kind] = self.records.first()?.key.as_deref()? else { return None };
        (self.has(CONTROL) && *kind < 2).then_some(*kind == 1)
    }
}

/// A batch's role in its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Data,
    AbortedData,
    /// A control batch that must stay, such as the marker of a transaction that still has data.
    Marker,
    /// A marker whose transaction has no data left. Its record stays until the delete horizon.
    DiscardableMarker,
}

/// The log before the pass. A batch's `number` is its index in `batches`.
struct Log<'a> {
    input: &'a PassInput,
    batches: Vec<ParsedBatch>,
}

impl Log<'_> {
    /// Whether a batch is data that some entry of the transaction indexes covers.
    fn is_aborted_data(&self, batch: &ParsedBatch) -> bool {
        let id = batch.header.producer_id;
        let last = batch.last_offset();
        let covers =
            |[producer, first, marker, _]: &AbortEntry| *producer == id && *first <= last && last < *marker;
        batch.has(TRANSACTIONAL) && !batch.has(CONTROL) && self.input.aborted.iter().any(covers)
    }

    /// Returns the data batches of a marker's producer since its previous marker.
    fn transaction(&self, number: usize) -> impl Iterator<Item = &ParsedBatch> {
        let id = self.batches[number].header.producer_id;
        let before = self.batches[..number].iter().rev().filter(move |batch| batch.header.producer_id == id);
        before
            .take_while(|batch| batch.commits().is_none())
            .filter(|batch| !batch.has(CONTROL) && batch.has(TRANSACTIONAL))
    }

    fn kind(&self, number: usize) -> Kind {
        let batch = &self.batches[number];
        if !batch.has(CONTROL) {
            return if self.is_aborted_data(batch) { Kind::AbortedData } else { Kind::Data };
        }
        let is_needed = match batch.commits() {
            Some(true) => self.transaction(number).any(|data| !self.is_aborted_data(data)),
            Some(false) => self.transaction(number).any(|data| self.is_aborted_data(data)),
            // An emptied marker, or another kind of control batch.
            None => !batch.records.is_empty(),
        };
        if is_needed { Kind::Marker } else { Kind::DiscardableMarker }
    }

    /// Builds the offset map, which has the newest offset of each key in the dirty range. Returns it with the offset at
    /// which it ends: the end of the range, or earlier if the map fills up.
    fn offset_map(&self) -> (BTreeMap<Vec<u8>, i64>, i64) {
        let PassInput { first_dirty_offset, first_uncleanable_offset, .. } = *self.input;
        let mut keys = BTreeMap::new();
        let mut last_covered = first_dirty_offset - 1;

        let bases: Vec<i64> = self.input.segments.iter().map(|(base, _)| *base).collect();
        for (number, base) in bases.iter().enumerate() {
            let segment_end =
                bases.get(number + 1).copied().unwrap_or(i64::MAX).min(first_uncleanable_offset);
            if segment_end <= first_dirty_offset || *base >= first_uncleanable_offset {
                continue;
            }

            for (at, batch) in self.batches.iter().enumerate() {
                if !(*base..segment_end).contains(&batch.header.base_offset)
                    || batch.last_offset() < first_dirty_offset
                {
                    continue;
                }
                if self.kind(at) == Kind::Data {
                    for record in &batch.records {
                        let Some(key) = &record.key else { continue };
                        if record.offset < first_dirty_offset {
                            continue;
                        }
                        if keys.len() >= self.input.keys_max {
                            return (keys, last_covered + 1);
                        }
                        keys.insert(key.clone(), record.offset);
                        last_covered = record.offset;
                    }
                }
                last_covered = batch.last_offset();
            }
            // The map also covers a gap at the end of the segment.
            last_covered = segment_end - 1;
        }
        (keys, last_covered + 1)
    }

    /// Returns whether a batch is retained even when empty. The header of an active producer's last batch preserves its
    /// epoch and sequence, and that of the batch before the high watermark preserves the last offset.
    fn is_retained_when_empty(&self, batch: &ParsedBatch) -> bool {
        let is_last = match self.input.last_records.get(&batch.header.producer_id) {
            Some((Some(offset), _)) => *offset == batch.last_offset(),
            Some((None, epoch)) => batch.has(CONTROL) && batch.header.producer_epoch == *epoch,
            None => false,
        };
        batch.header.producer_id >= 0 && is_last || batch.last_offset() + 1 == self.input.high_watermark
    }

    /// Filters a batch. Returns `None` if it is deleted.
    fn clean(&self, number: usize, keys: &BTreeMap<Vec<u8>, i64>, end_offset: i64) -> Option<RetainedBatch> {
        let batch = &self.batches[number];
        let kind = self.kind(number);
        let is_past_horizon = batch.horizon().is_some_and(|horizon| self.input.now_ms >= horizon);
        let is_retained = |record: &&ParsedRecord| match kind {
            Kind::AbortedData => false,
            Kind::Marker => true,
            Kind::DiscardableMarker => !is_past_horizon,
            Kind::Data if record.offset >= end_offset => true,
            Kind::Data => {
                let Some(key) = &record.key else { return false };
                let is_newest = keys.get(key).is_none_or(|newest| record.offset >= *newest);
                is_newest && (record.value.is_some() || !is_past_horizon)
            }
        };
        let retained: Vec<&ParsedRecord> = batch.records.iter().filter(is_retained).collect();
        if retained.is_empty() {
            return self.is_retained_when_empty(batch).then(|| emptied(batch));
        }

        let has_tombstone = retained.iter().any(|record| record.value.is_none());
        let gets_horizon = batch.horizon().is_none() && (has_tombstone || kind == Kind::DiscardableMarker);
        if retained.len() == batch.records.len() && !gets_horizon {
            return Some(RetainedBatch { bytes: batch.bytes.clone(), is_recompressed: false });
        }

        let new_horizon = self.input.now_ms + self.input.delete_retention_ms;
        Some(rewritten(batch, &retained, if gets_horizon { Some(new_horizon) } else { batch.horizon() }))
    }
}

/// Returns the header fields that compaction never changes.
fn same_header(batch: &ParsedBatch) -> BatchSpec {
    let header = &batch.header;
    BatchSpec {
        base_offset: header.base_offset,
        partition_leader_epoch: header.partition_leader_epoch,
        attributes: header.attributes & (LOG_APPEND_TIME | TRANSACTIONAL | CONTROL),
        last_offset_delta: Some(header.last_offset_delta),
        max_timestamp: Some(header.max_timestamp),
        producer_id: header.producer_id,
        producer_epoch: header.producer_epoch,
        base_sequence: header.base_sequence,
        ..BatchSpec::default()
    }
}

fn emptied(batch: &ParsedBatch) -> RetainedBatch {
    let bytes = BatchSpec { base_timestamp: -1, ..same_header(batch) }.encode();
    RetainedBatch { bytes, is_recompressed: false }
}

/// Encodes the batch again with only the retained records. A delete horizon takes the place of the base timestamp.
fn rewritten(batch: &ParsedBatch, retained: &[&ParsedRecord], horizon: Option<i64>) -> RetainedBatch {
    const CODECS_BY_ID: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];
    const CODEC_MASK: usize = 0x07;

    let codec = CODECS_BY_ID[batch.header.attributes as usize & CODEC_MASK];
    let base_timestamp = horizon.unwrap_or(retained[0].timestamp);
    let records = retained.iter().map(|record| RecordSpec {
        attributes: 0,
        timestamp_delta: record.timestamp - base_timestamp,
        offset_delta: (record.offset - batch.header.base_offset) as i32,
        key: record.key.clone(),
        value: record.value.clone(),
        headers: record.headers.clone(),
    });

    let same = same_header(batch);
    let newest = retained.iter().map(|record| record.timestamp).max();
    let spec = BatchSpec {
        base_timestamp,
        // The log append time, or else the largest retained timestamp.
        max_timestamp: if batch.has(LOG_APPEND_TIME) { same.max_timestamp } else { newest },
        attributes: same.attributes | if horizon.is_some() { DELETE_HORIZON } else { 0 },
        records: records.collect(),
        codec,
        ..same
    };
    RetainedBatch { bytes: spec.encode(), is_recompressed: codec != Codec::None }
}

/// Runs one compaction pass.
pub fn clean(input: &PassInput) -> PassOutput {
    let batches = input.segments.iter().flat_map(|(_, bytes)| parse(bytes)).collect();
    let log = Log { input, batches };
    let (keys, end_offset) = log.offset_map();

    // A pass covers whole segments, including the one in which the offset map ends.
    let bases = input.segments.iter().map(|(base, _)| *base);
    let untouched_from = bases.filter(|base| *base >= end_offset).min().unwrap_or(i64::MAX);
    let mut cleaned = PassOutput { end_offset, ..PassOutput::default() };
    let mut needed_markers = Vec::new();
    for (number, batch) in log.batches.iter().enumerate() {
        if batch.header.base_offset >= untouched_from {
            cleaned.batches.push(RetainedBatch { bytes: batch.bytes.clone(), is_recompressed: false });
            continue;
        }
        if log.kind(number) == Kind::Marker {
            needed_markers.push(batch.header.base_offset);
        }
        cleaned.batches.extend(log.clean(number, &keys, end_offset));
    }

    let is_retained =
        |[_, _, marker, _]: &&AbortEntry| *marker >= untouched_from || needed_markers.contains(marker);
    cleaned.aborted = input.aborted.iter().filter(is_retained).copied().collect();
    cleaned
}
