//! Decides whether compaction on the leader has made a mirror's copy wrong.
//!
//! A *gap* is a range of offsets that the cleaner removed before they were fetched. It is harmless unless it held the
//! tombstone or marker of a record that was copied earlier, because the copy would then keep that record for ever.
//! There are two ways to prove that it did not:
//!
//! - The copy was up to date so recently that no tombstone can have expired since.
//! - Two successive copies from one broker lack the same number of offsets. The cleaner only ever removes records, so
//!   equal numbers mean that it removed nothing that the first copy has. It removes a tombstone only after the records
//!   that the tombstone deletes. So the first copy has no record whose tombstone it missed.
//!
//! Tombstones and markers expire after `delete.retention.ms`. The mirror uses the smallest value that it has seen on
//! any leader since the copy was last up to date, or one day if it may not read the setting.
//!
//! | an offset gap is found | the mirror |
//! |---|---|
//! | more than half of `delete.retention.ms` after the copy was up to date, or after a leader change during the first copy | copies the partition again, and gives up after five restarts in a row |
//! | during the first copy, more than half of that time after it began | finishes, and repeats the copy until two in a row have the same gaps; after the fourth it records the gaps as `missed`, keeps the files and exits with 3 |
//! | sooner, in offsets written between two runs | records it as `missed`, because the setting may have been lowered and restored; `--delete-retention-ms` with the lowest value that the topic had removes this doubt, also in a later run |

use std::ops::Range;

use redrive::batch::BatchFrame;
use redrive::internals::legacy::LegacyMessage;

use super::retention::Retention;
use crate::cluster::Configs;

pub(super) const DEFAULT_DELETE_RETENTION_MS: i64 = 86_400_000;

/// What is known of a topic's compaction and retention.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compaction {
    /// Whether `cleanup.policy` is known to include `compact`.
    pub(super) is_enabled: bool,
    pub(super) delete_retention_ms: Option<i64>,
    /// Whether the retention comes from `--delete-retention-ms`. With that option, the user also states that the
    /// retention was never lower between two runs, when the mirror could not observe it.
    pub(super) is_declared: bool,
    pub(super) retention: Option<Retention>,
}

impl Compaction {
    pub(super) fn new(configs: &Configs, declared_ms: Option<i64>) -> Self {
        Self {
            is_enabled: configs.get("cleanup.policy").is_some_and(|policy| policy.contains("compact")),
            delete_retention_ms: declared_ms.or_else(|| configs.get("delete.retention.ms")?.parse().ok()),
            is_declared: declared_ms.is_some(),
            retention: Retention::of(configs),
        }
    }

    /// Merges in another broker's settings for the same topic, keeping whichever removes records sooner.
    pub(super) fn include(&mut self, other: Self) {
        self.is_enabled |= other.is_enabled;
        self.delete_retention_ms =
            self.delete_retention_ms.into_iter().chain(other.delete_retention_ms).min();
        self.retention = self.retention.into_iter().chain(other.retention).min();
    }
}

/// Whether a tombstone can have expired within `elapsed_ms`. Only half the retention counts, as a margin for long
/// cleaner passes.
pub(super) fn may_expire(elapsed_ms: i64, delete_retention_ms: Option<i64>) -> bool {
    let safe_ms = delete_retention_ms.unwrap_or(DEFAULT_DELETE_RETENTION_MS) / 2;
    // A negative time means that the clock was set back, so the true time is unknown.
    !(0..safe_ms).contains(&elapsed_ms)
}

/// The gaps of one Fetch response.
pub(super) struct Gaps {
    /// A range of offsets that includes all the gaps.
    pub(super) span: Range<i64>,
    /// The number of offsets without a record, if it is known.
    pub(super) offsets: Option<i64>,
}

impl Gaps {
    /// One gap that covers all of `span`, unless that is empty.
    pub(super) fn whole(span: Range<i64>) -> Option<Self> {
        (!span.is_empty()).then(|| Self { offsets: Some(span.end - span.start), span })
    }

    /// Finds the offsets without a record, from `next` up to the last whole batch.
    pub(super) fn find(mut records: &[u8], mut next: i64, high_watermark: i64) -> Option<Self> {
        let mut span: Option<Range<i64>> = None;
        let mut offsets: i64 = 0;
        while let Ok((batch, rest)) = BatchFrame::parse(records) {
            let base = batch.base_offset().0;
            let end = batch.last_offset().0.saturating_add(1);
            // `before` counts the missing offsets before the batch, and `within` those inside it.
            // After `delete_records`, the first batch may begin below the fetch offset.
            let before = base.saturating_sub(next).max(0);
            let within = end.saturating_sub(base).saturating_sub(batch.records_count().into()).max(0);
            if before > 0 || within > 0 {
                let gap_end = if within > 0 { end } else { base };
                let gap_start = span.map_or(next, |span| span.start);
                span = Some(gap_start..gap_end);
                offsets = offsets.saturating_add(before).saturating_add(within);
            }
            next = end;
            records = rest;
        }

        // Messages of format 0 or 1 are not counted, so they may hide a gap.
        if LegacyMessage::parse(records).is_ok() {
            return Some(Self { span: span.map_or(next, |span| span.start)..high_watermark, offsets: None });
        }
        span.map(|span| Self { span, offsets: Some(offsets) })
    }
}

/// The total size of the gaps in a copy that was made from its start in this run, from one leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tally {
    start_offset: i64,
    offsets: Option<i64>,
}

impl Tally {
    pub(super) fn new(start_offset: i64) -> Self {
        Self { start_offset, offsets: Some(0) }
    }

    pub(super) fn add(&mut self, gaps: &Gaps) {
        self.offsets = self.offsets.zip(gaps.offsets).and_then(|(sum, more)| sum.checked_add(more));
    }

    /// Whether the cleaner has removed nothing between the `earlier` copy and this copy.
    pub(super) fn confirms(self, earlier: Self) -> bool {
        self.start_offset == earlier.start_offset && self.offsets.is_some() && self.offsets == earlier.offsets
    }
}
