//! Views of a topic's partitions at one moment, between two transactions.
//!
//! A transaction's markers become visible one partition after the other, so a reader could see only some of them. To
//! prevent that, their writer registers a [`Marking`] in each partition until all markers are visible. A reader that
//! finds a marking tries again. After a few attempts, it blocks the writers while it takes its views.

use std::sync::atomic::Ordering;

use super::partition::Partition;
use crate::format::types::Offset;
use crate::log::LogView;
use crate::store::error::Result;
use crate::store::task::block_on;
use crate::sys::threshold::Threshold;

/// How often a reader tries to take its views without a lock, before it blocks the writers.
const ATTEMPTS: Threshold<usize> = Threshold::new(4, &[1]);

/// A note in one partition that a transaction's markers are being written. It lasts from before the partition's marker
/// is appended until the markers are visible in all partitions.
///
/// Dropping it does not [end](Self::end) it: a writer that fails or panics may leave only some of the markers visible.
pub(crate) struct Marking {
    partition: Partition,
    /// The marker is at or after this offset.
    from: Offset,
}

impl Marking {
    /// Returns a marking for each of a transaction's partitions, or none if the transaction has only one partition.
    pub(crate) fn begin<'a>(partitions: impl Iterator<Item = &'a Partition>) -> Vec<Self> {
        let mut partitions = Vec::from_iter(partitions);
        if partitions.len() < 2 {
            return Vec::new();
        }
        partitions.sort_unstable_by_key(|partition| partition.0.topic_serial);
        let mut markings = Vec::with_capacity(partitions.len());
        for of_one_topic in partitions.chunk_by(|one, other| one.0.topic_serial == other.0.topic_serial) {
            let spans_topic = of_one_topic.len() > 1;
            markings.extend(of_one_topic.iter().map(|partition| Self::new(partition, spans_topic)));
        }
        markings
    }

    /// `spans_topic` is whether the transaction has other partitions in the same topic.
    fn new(partition: &Partition, spans_topic: bool) -> Self {
        let from = partition.log().log_end_offset();
        if spans_topic {
            partition.0.spanning_end.fetch_max(from.0, Ordering::AcqRel);
        }
        partition.0.markings.lock().push(from);
        Self { partition: partition.clone(), from }
    }

    /// Removes the marking, once the transaction's markers are visible in all its partitions.
    pub(crate) fn end(self) {
        let mut markings = self.partition.0.markings.lock();
        let index = markings.iter().position(|from| *from == self.from).expect("it has listed itself");
        markings.swap_remove(index);
        // Readers wait until no marking is below some offset. If another marking has the same offset as this one, no
        // reader can continue yet, so none is woken.
        let is_last_at_offset = !markings.contains(&self.from);
        drop(markings);
        if is_last_at_offset {
            self.partition.wake_waiters();
        }
    }
}

/// Waits until each commit that is visible in a partition now is visible in its other partitions too. Their markers are
/// appended together, so that takes at most one sync.
pub(crate) fn wait_for_whole_commits(partition: &Partition) -> Result<()> {
    let visible_end = partition.log().high_watermark();
    // A marking below the high watermark may belong to a marker that is visible here, but not yet elsewhere.
    let are_whole = || partition.0.markings.lock().iter().all(|from| *from >= visible_end);
    if are_whole() {
        return Ok(());
    }
    tracing::trace!("waited for the other markers of a commit");
    let waited = block_on(partition.wait_until(partition.role(), |_| are_whole()));
    // Ignore the error if the topic was deleted. The reader's commit reports that as a conflict.
    if partition.is_deleted() { Ok(()) } else { waited }
}

/// The logs of a topic at one moment. Each transaction has its markers below all their high watermarks, or below none.
pub(crate) struct Moment {
    pub(crate) views: Vec<LogView>,
    /// Whether an open transaction in one partition may hide a commit that another partition shows.
    pub(crate) may_hide_commit: bool,
}

impl Moment {
    /// Takes the views. The store must have no replicas and no marker transport.
    pub(crate) fn of(partitions: &[&Partition]) -> Result<Self> {
        let views = match (0..ATTEMPTS.get()).find_map(|_| try_views_without_lock(partitions)) {
            Some(views) => views,
            None => views_without_writers(partitions)?,
        };
        // A transaction that has written to several partitions of this topic, and has ended, has all its records below
        // `spanning_end`. If a partition's last stable offset is lower than that, an open transaction may hide those
        // records there, while another partition shows the rest.
        let may_hide_commit = partitions.iter().zip(&views).any(|(partition, view)| {
            let offsets = view.offsets();
            let spanning_end = Offset(partition.0.spanning_end.load(Ordering::Acquire));
            offsets.last_stable_offset < spanning_end.min(offsets.high_watermark)
        });
        Ok(Self { views, may_hide_commit })
    }
}

fn views(partitions: &[&Partition]) -> Vec<LogView> {
    partitions.iter().map(|partition| partition.log().view()).collect()
}

/// Whether a view may have a marker whose [`Marking`] has not ended.
fn may_show_some_markers(partitions: &[&Partition], views: &[LogView]) -> bool {
    partitions.iter().zip(views).any(|(partition, view)| {
        partition.0.markings.lock().iter().any(|from| *from < view.offsets().high_watermark)
    })
}

/// Takes the views without waiting for a writer or a sync. Returns `None` if records or markers were becoming visible.
fn try_views_without_lock(partitions: &[&Partition]) -> Option<Vec<LogView>> {
    let views = views(partitions);
    are_of_one_moment(partitions, &views).then_some(views)
}

/// Whether nothing has become visible since the first of these views was taken.
fn are_of_one_moment(partitions: &[&Partition], views: &[LogView]) -> bool {
    let is_marking = may_show_some_markers(partitions, views);
    // Check the offsets last. A marking may have ended between the views and the check above, but its marker has then
    // raised a high watermark, which this check sees.
    let has_moved = partitions.iter().zip(views).any(|(partition, view)| {
        let offsets = view.offsets();
        let now = partition.offsets();
        now.high_watermark != offsets.high_watermark || now.log_start_offset != offsets.log_start_offset
    });
    !is_marking && !has_moved
}

/// Takes the views while all writers are blocked. A writer holds the `roles` lock while it appends all of a
/// transaction's markers, so with that lock the logs have all of them or none.
fn views_without_writers(partitions: &[&Partition]) -> Result<Vec<LogView>> {
    let context = &partitions[0].0.context;
    let _roles = context.roles.write();
    partitions.iter().try_for_each(|partition| partition.flush_appends())?;
    tracing::trace!("stopped the writers for a snapshot");
    let views = views(partitions);
    if may_show_some_markers(partitions, &views) {
        // A writer that has stopped the store may not have appended all its markers.
        context.check()?;
    }
    Ok(views)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::{Store, TopicConfig};
    use crate::sys::io::crash::CrashStorage;

    #[test]
    fn views_from_before_and_after_a_whole_commit_are_not_of_one_moment() -> Result<()> {
        let store = Store::options().storage(Arc::new(CrashStorage::new(0))).open("/store")?;
        let stock = store.topic("stock", TopicConfig::partitions(2))?;
        let partitions = [&stock.partition(0)?, &stock.partition(1)?];
        let before = partitions[0].log().view();
        let mut txn = store.producer("warehouse")?.begin()?;
        txn.send(&stock, 0, "apples", "1")?;
        txn.send(&stock, 1, "pears", "2")?;
        txn.commit()?;
        assert!(!are_of_one_moment(&partitions, &[before, partitions[1].log().view()]));
        assert!(are_of_one_moment(&partitions, &views(&partitions)));
        Ok(())
    }
}
