//! The input and the counters of one partition's scan. The builder of the partition's map sees them too.
//!
//! The counters let the builder estimate the final number of keys, so that it can grow its table once instead of many
//! times.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::budget::Charge;
use super::context::LoadContext;
use super::mappings::Mappings;
use super::start::ScanStart;
use crate::format::types::Offset;
use crate::log::{Addresses, LogListing};
use crate::sys::machine::sync::Mutex;

/// Maximum ratio of the estimated to the current number of keys.
const GROWTH_MAX: usize = 8;
/// If a log has more bytes than this for each key, its keys are taken to have several records each.
const BYTES_PER_UPDATED_KEY: u64 = 512;

/// The part of a log that is to be scanned: from `start` to the listed end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRange<'a> {
    pub(crate) listing: &'a Arc<LogListing>,
    /// The address at which each segment starts.
    pub(crate) addresses: &'a Addresses,
    pub(crate) start: &'a ScanStart,
}

/// The log, settings and counters of a partition while it is loaded.
#[derive(Debug)]
pub(crate) struct PartitionContext<'a> {
    pub(crate) listing: &'a Arc<LogListing>,
    pub(crate) context: &'a LoadContext<'a>,
    pub(crate) addresses: &'a Addresses,
    pub(crate) start: &'a ScanStart,
    pub(crate) mappings: Mappings<'a>,
    /// The partition's share of the load's memory budget.
    pub(crate) charge: Charge<'a>,
    /// Keys in the map so far.
    pub(crate) keys: AtomicUsize,
    /// The bytes that have been scanned and reported as progress.
    pub(crate) scanned_bytes: AtomicU64,
    /// The size of the range that is to be scanned.
    total_bytes: u64,
    /// How the number of keys has grown during the scan.
    pub(super) key_counts: Mutex<Vec<KeyCountSample>>,
}

/// The number of keys in the map after some bytes were scanned.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyCountSample {
    pub(super) scanned_bytes: u64,
    pub(super) keys: usize,
}

impl<'a> PartitionContext<'a> {
    pub(super) fn new(range: LogRange<'a>, context: &'a LoadContext<'a>, keeps_mappings: bool) -> Self {
        let LogRange { listing, addresses, start } = range;
        Self {
            listing,
            context,
            addresses,
            start,
            mappings: Mappings::new(context.storage, listing, addresses, keeps_mappings),
            charge: Charge::new(context.budget, &listing.topic_partition, context.pool()),
            keys: AtomicUsize::new(0),
            scanned_bytes: AtomicU64::new(0),
            total_bytes: start.remaining(listing),
            key_counts: Mutex::default(),
        }
    }

    pub(crate) fn unscanned_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.scanned_bytes.load(Ordering::Relaxed))
    }

    /// Estimates the final number of keys from their growth so far, given the current number. Returns 0 if it cannot.
    pub(crate) fn expected_keys(&self, keys: usize) -> usize {
        let scanned_bytes = self.scanned_bytes.load(Ordering::Relaxed);
        // If there are several records per key, doubling the table costs little next to the scan, and an estimate is
        // usually too high.
        if scanned_bytes / BYTES_PER_UPDATED_KEY > keys as u64 {
            return 0;
        }

        // The last sample from the first half of the bytes scanned so far.
        let halfway =
            self.key_counts.lock().iter().rfind(|sample| sample.scanned_bytes <= scanned_bytes / 2).copied();
        let Some(halfway) = halfway.filter(|sample| sample.scanned_bytes > 0) else { return 0 };

        // Compare the two halves of the bytes so far. If keys repeat, the second half added fewer new ones.
        let first_half_keys = halfway.keys as f64;
        let second_half_keys = keys.saturating_sub(halfway.keys) as f64;
        let ratio = (second_half_keys / first_half_keys.max(1.0)).min(1.0);

        // Divide the rest of the log into periods as long as the second half. Assume that each period adds `ratio`
        // times the keys of the one before it, and sum the geometric series. For example, halves of 100 and 50 keys are
        // followed by periods of 25, 12.5, and so on.
        let unscanned_bytes = self.total_bytes.saturating_sub(scanned_bytes);
        let period_bytes = (scanned_bytes - halfway.scanned_bytes).max(1);
        let periods = unscanned_bytes as f64 / period_bytes as f64;
        let further_keys = if ratio < 0.99 {
            second_half_keys * ratio * (1.0 - ratio.powf(periods)) / (1.0 - ratio)
        } else {
            second_half_keys * periods
        };

        // The start of a log may be atypical, so the estimate is capped.
        keys.saturating_add(further_keys as usize).min(keys.saturating_mul(GROWTH_MAX))
    }

    /// The address at which the scan starts, as a byte position in the concatenated segments.
    pub(crate) fn first_address(&self) -> u64 {
        let log = self.listing;
        let log_start = self.listing.log_start_offset();
        let first = (self.start.segment..log.segments.len())
            .find(|number| !is_below_log_start(log, *number, log_start));
        first.map_or(0, |number| self.addresses.start(number) + self.start.entry(log, number).position)
    }
}

/// Whether a segment ends below the log start offset and only awaits deletion.
pub(super) fn is_below_log_start(listing: &LogListing, number: usize, log_start: Offset) -> bool {
    listing.segments.get(number + 1).is_some_and(|next| next.base_offset <= log_start)
}
