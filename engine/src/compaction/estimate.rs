//! The cleaner's estimate of a log's live bytes, and the file that keeps it across restarts.
//!
//! The estimate is the sum of two parts. The *sample* follows the latest records of some of the keys, and extrapolates
//! the live bytes of the whole log from them. The *correction* is the sample's error on the part of the log that is
//! already compacted, whose real size is known.
//!
//! ```text
//! "RDRVCLNR" │ version u32 │ CRC-32C of the rest u32
//! size when neglected u64, or 0 │ time of the last pass i64
//! with an estimate: first dirty offset i64 │ sampled bytes of the log u64 │ has a correction u8 │ correction i64 │ sample
//! ```
//!
//! The file is a cache that only decides when a pass runs, never what the pass keeps. So it is not synced. A file that
//! is damaged or does not match the log is ignored.

use std::io;

use bytes::{Buf, BufMut};

use super::Pace;
use super::live_sample::LiveSample;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{Log, LogView};
use crate::runtime::checkpoint::Checkpoint;
use crate::sys::io::storage::read_small;
use crate::sys::machine::crc::crc32c;

const MAGIC: &[u8] = Checkpoint::CleanerEstimate.format().magic;
const VERSION: u32 = Checkpoint::CleanerEstimate.format().version;
/// Far more than a full sample takes.
const FILE_BYTES_MAX: usize = 1 << 20;

/// The contents of the file.
#[derive(Debug)]
pub(super) struct CleanerState {
    /// The log's size when it became [neglected](super::store_cleaner), or `None` if it is not.
    pub(super) neglected_bytes: Option<u64>,
    /// The Unix time in ms of the last pass, or `i64::MIN` if none is known. If a tombstone had expired before then and
    /// still exists, that pass had to keep it. Its expiry is then no reason for another pass.
    pub(super) compacted_ms: i64,
    pub(super) estimate: Option<Estimate>,
}

/// An estimate of a log's live bytes. It is valid until the next pass.
#[derive(Debug)]
pub(super) struct Estimate {
    /// The offset at which the last pass ended.
    pub(super) first_dirty: Offset,
    /// Its `bytes()` are the estimated live bytes of the batches that it has read.
    pub(super) sample: LiveSample,
    /// The total size, live or dead, of the batches that the sample has read. It reveals a log that has changed.
    pub(super) sampled_bytes: u64,
    /// The real size of the compacted part of the log, minus the sample's estimate of that part's live bytes. With this
    /// correction, data that the last pass had to keep, such as unexpired markers, never counts as dead and cannot
    /// cause another pass. `None` until the compacted part has been read.
    correction: Option<i64>,
}

impl Default for CleanerState {
    fn default() -> Self {
        Self { neglected_bytes: None, compacted_ms: i64::MIN, estimate: None }
    }
}

impl Estimate {
    pub(super) fn new(first_dirty: Offset, sample: LiveSample) -> Self {
        Self { first_dirty, sample, sampled_bytes: 0, correction: None }
    }

    /// Adds the new batches below the last stable offset. After an error, a later call continues where this call has
    /// stopped.
    pub(super) fn extend(&mut self, view: &LogView, now_ms: i64, pace: &mut Pace<'_>) -> Result<(), Error> {
        let extended = self.extend_sample(view, now_ms, pace);
        self.sampled_bytes = written_below(view, self.sample.next_offset())?;
        extended
    }

    fn extend_sample(&mut self, view: &LogView, now_ms: i64, pace: &mut Pace<'_>) -> Result<(), Error> {
        let stable = view.offsets().last_stable_offset;
        // Sample the compacted part first and alone, because the correction compares that sample with the real size.
        if self.correction.is_none() {
            self.sample.extend(view, self.first_dirty.min(stable), now_ms, pace)?;
            let clean_bytes = bytes_below(view, self.first_dirty)?;
            self.correction = Some(clean_bytes.cast_signed() - self.sample.bytes().cast_signed());
        }
        self.sample.extend(view, stable, now_ms, pace)
    }

    /// The bytes that a pass would keep, if no tombstone had expired.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.sample.bytes().saturating_add_signed(self.correction.unwrap_or(0))
    }

    /// Whether the estimate still describes the log, which a crash or another program may have changed since the file
    /// was written. The log must reach the sample's end, and have as many bytes below that offset as were sampled.
    fn matches(&self, view: &LogView) -> bool {
        let end = self.sample.next_offset();
        end <= view.offsets().log_end_offset
            && written_below(view, end).is_ok_and(|bytes| bytes == self.sampled_bytes)
    }
}

impl CleanerState {
    /// Reads a log's file. Returns `None` if there is none, and the default state if it cannot be used.
    pub(super) fn read(log: &Log) -> Option<Self> {
        let path = Checkpoint::CleanerEstimate.path_in(&log.directory());
        let state = match read_small(&*log.storage(), &path, FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(_) => None,
            Ok(bytes) => Self::parse(&bytes),
        };
        let mut state = state.unwrap_or_else(|| {
            tracing::info!(?path, "cannot use the cleaner's estimate; reading the log");
            Self::default()
        });
        state.estimate.take_if(|estimate| !estimate.matches(&log.view()));
        if state.estimate.is_some() {
            tracing::debug!(?path, "resumed the cleaner's estimate");
        }
        Some(state)
    }

    /// Replaces a log's file. The caller must ensure that the directory is not renamed or deleted during the call.
    pub(super) fn write(&self, log: &Log) -> Result<(), Error> {
        let path = Checkpoint::CleanerEstimate.path_in(&log.directory());
        Checkpoint::CleanerEstimate.replace(&*log.storage(), &path, &[&self.encode()])
    }

    /// Removes a log's file. The caller must ensure that the directory is not renamed or deleted during the call.
    pub(super) fn remove(log: &Log) -> Result<(), Error> {
        Checkpoint::CleanerEstimate.discard(&*log.storage(), &log.directory())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_u64(self.neglected_bytes.unwrap_or(0));
        body.put_i64(self.compacted_ms);
        if let Some(estimate) = &self.estimate {
            body.put_i64(estimate.first_dirty.0);
            body.put_u64(estimate.sampled_bytes);
            body.put_u8(estimate.correction.is_some().into());
            body.put_i64(estimate.correction.unwrap_or(0));
            estimate.sample.encode(&mut body);
        }
        [MAGIC, &VERSION.to_be_bytes(), &crc32c(&body).to_be_bytes(), &body].concat()
    }

    pub(super) fn parse(file: &[u8]) -> Option<Self> {
        let body = &mut file.strip_prefix(MAGIC)?;
        let version = body.try_get_u32().ok()?;
        let crc = body.try_get_u32().ok()?;
        if version != VERSION || crc != crc32c(body) {
            return None;
        }

        let neglected_bytes = Some(body.try_get_u64().ok()?).filter(|bytes| *bytes > 0);
        let compacted_ms = body.try_get_i64().ok()?;
        if body.is_empty() {
            return Some(Self { neglected_bytes, compacted_ms, estimate: None });
        }

        let first_dirty = Offset(body.try_get_i64().ok()?);
        let sampled_bytes = body.try_get_u64().ok()?;
        let has_correction = body.try_get_u8().ok()? != 0;
        let correction = has_correction.then_some(body.try_get_i64().ok()?);
        let sample = LiveSample::parse(body)?;
        let estimate = Estimate { first_dirty, sample, sampled_bytes, correction };
        Some(Self { neglected_bytes, compacted_ms, estimate: Some(estimate) })
    }
}

/// The size of the batches that are below both `offset` and the last stable offset.
pub(super) fn bytes_below(view: &LogView, offset: Offset) -> Result<u64, Error> {
    written_below(view, offset.min(view.offsets().last_stable_offset))
}

/// The size of the batches below `offset`. Unlike `bytes_below`, it does not stop at the last stable offset.
fn written_below(view: &LogView, offset: Offset) -> Result<u64, Error> {
    let segments = view.segments();
    let count = segments.partition_point(|segment| segment.base_offset() <= offset);
    let Some((last, before)) = segments[..count].split_last() else { return Ok(0) };
    Ok(last.position_of_limit(offset)? + before.iter().map(|segment| segment.size()).sum::<u64>())
}
