//! The input and the counters of one partition's scan, which its map builder also sees.
//!
//! The counters let the builder estimate the final number of keys, so that it can grow its table once instead of many
//! times.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::budget::Charge;
use super::context::LoadContext;
use super::mappings::Mappings;
use super::start::ScanStart;
use crate::log::{Addresses, LogListing};
use crate::machine::sync::Mutex;
use crate::types::Offset;

/// Maximum ratio of the estimated to the current number of keys.
const GROWTH_MAX: usize = 8;
/// If a log has more bytes than this for each key, its keys are taken to have several records each.
const BYTES_PER_UPDATED_KEY: u64 = 512;

/// The part of a log that is to be scanned: from `start` to the listed end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRange<'a> {
    pub(crate) listing: &'a Arc<LogListing>,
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
    pub(crate) charge: Charge<'a>,
    /// Keys in the map so far.
    pub(crate) keys: AtomicUsize,
    /// The bytes that have been scanned and reported as progress.
    pub(crate) walked: AtomicU64,
    /// Samples of the bytes scanned and the keys found.
    pub(crate) key_counts: Mutex<Vec<(u64, usize)>>,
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
            walked: AtomicU64::new(0),
            key_counts: Mutex::default(),
        }
    }

    /// Estimates the final number of keys from their growth so far, given the current number. Returns 0 if it cannot.
    pub(crate) fn expected_keys(&self, keys: usize) -> usize {
        let walked = self.walked.load(Ordering::Relaxed);
        // If there are several records per key, doubling the table costs little next to the scan, and an estimate is
        // usually too high.
        if walked / BYTES_PER_UPDATED_KEY > keys as u64 {
            return 0;
        }

        // The last sample from the first half of the bytes scanned so far.
        let half = self.key_counts.lock().iter().rfind(|(at, _)| *at <= walked / 2).copied();
        let Some((half_at, half_keys)) = half.filter(|(at, _)| *at > 0) else { return 0 };

        // Compare the two halves of the bytes so far. If keys repeat, the second half added fewer new ones. Assume that
        // each further period of that length declines by the same factor, and sum the geometric series.
        let first = half_keys as f64;
        let second = keys.saturating_sub(half_keys) as f64;
        let decline = (second / first.max(1.0)).min(1.0);
        let periods = self.start.remaining(self.listing).saturating_sub(walked) as f64
            / (walked - half_at).max(1) as f64;
        let more = if decline < 0.99 {
            second * decline * (1.0 - decline.powf(periods)) / (1.0 - decline)
        } else {
            second * periods
        };

        // The start of a log may be atypical, so the estimate is capped.
        keys.saturating_add(more as usize).min(keys.saturating_mul(GROWTH_MAX))
    }

    /// The address at which the scan starts, as a byte position in the concatenated segments.
    pub(crate) fn first_address(&self) -> u64 {
        let log = self.listing;
        let log_start = self.listing.log_start_offset();
        let first =
            (self.start.segment..log.segments.len()).find(|number| !is_below(log, *number, log_start));
        first.map_or(0, |number| self.addresses.start(number) + self.start.entry(log, number).0)
    }
}

/// Whether a segment ends below the log start offset and only awaits deletion.
pub(super) fn is_below(listing: &LogListing, number: usize, log_start: Offset) -> bool {
    listing.segments.get(number + 1).is_some_and(|next| next.base_offset <= log_start)
}
