//! One partition to load: its replica and its listed segments.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::context::Context;
use super::map::PartitionMap;
use super::partition::Run;
use super::report::PartitionOutcome;
use super::stats::{PartitionStats, Skipped, SkippedPlace};
use crate::error::{Error, Reason};
use crate::io::Storage;
use crate::log::{Addresses, LogSnapshot, SegmentInfo};
use crate::log_dir::{Cluster, LogDir, Notice, PartitionDir};
use crate::types::TopicPartition;

/// One partition to be loaded.
pub(super) struct Job<'a> {
    pub(super) log_dir: &'a LogDir,
    /// Whether this process has the log open.
    pub(super) is_own: bool,
    /// Opens only the files that were listed.
    pub(super) storage: Arc<dyn Storage>,
    pub(super) topic_partition: TopicPartition,
    pub(super) directory: PathBuf,
    pub(super) notices: Vec<Notice>,
    /// The segments, unless the partition was refused before the scan.
    pub(super) snapshot: Option<Arc<LogSnapshot>>,
    pub(super) addresses: Addresses,
    /// Taken when it is reported.
    pub(super) refusal: Mutex<Option<Error>>,
    /// Time spent listing the directory and sampling the page cache.
    pub(super) open: Duration,
}

impl<'a> Job<'a> {
    pub(super) fn new(cluster: &Cluster<'a>, topic_partition: &TopicPartition, is_own: bool) -> Self {
        let begun = Instant::now();
        let (place, notices) = match cluster.authoritative(topic_partition) {
            Ok(replica) => ((replica.dir, replica.partition), Ok(replica.notices)),
            Err(error) => (cluster.replicas(topic_partition)[0], Err(error)),
        };
        Self::list(place, notices, is_own, begun)
    }

    /// Lists the segments of the chosen replica, unless choosing one failed.
    pub(super) fn list(
        (log_dir, partition): (&'a LogDir, &PartitionDir),
        notices: Result<Vec<Notice>, Error>,
        is_own: bool,
        begun: Instant,
    ) -> Self {
        let mut storage = Arc::clone(log_dir.storage());
        let listed = notices.and_then(|notices| {
            let pinned = log_dir.pin_with(partition, log_dir.is_held() && !is_own)?;
            storage = pinned.storage;
            Ok((pinned.snapshot, [notices, pinned.notices].concat()))
        });
        let addressed = listed.and_then(|(snapshot, notices)| {
            let addresses = Addresses::of(&snapshot)?;
            Ok((Arc::new(snapshot), addresses, notices))
        });
        let (snapshot, addresses, notices, refusal) = match addressed {
            Ok((snapshot, addresses, notices)) => (Some(snapshot), addresses, notices, None),
            Err(error) => (None, Addresses::default(), Vec::new(), Some(error)),
        };
        Self {
            log_dir,
            is_own,
            storage,
            topic_partition: partition.topic_partition.clone(),
            directory: partition.path.clone(),
            notices,
            snapshot,
            addresses,
            refusal: Mutex::new(refusal),
            open: begun.elapsed(),
        }
    }

    pub(super) fn context<'c>(&'c self, shared: &Context<'c>) -> Context<'c> {
        Context { storage: &*self.storage, rules: shared.rules.clone(), ..*shared }
    }

    pub(super) fn start<'c>(&'c self, context: &'c Context<'c>) -> Result<Run<'c>, Error> {
        match &self.snapshot {
            Some(_) if context.is_stopped() => Err(Error::Cancelled),
            Some(snapshot) => Run::new(snapshot, context, &self.addresses),
            None => Err(self.refusal.lock().take().unwrap_or(Error::Cancelled)),
        }
    }

    /// Whether a load failed because the log was compacted, or truncated by a running broker, after it was listed.
    pub(super) fn is_outdated(&self, error: &Error) -> bool {
        match error {
            Error::Corrupt(found) => self.log_dir.is_held() && matches!(found.reason, Reason::Shrunk { .. }),
            _ => matches!(error, Error::Changed { .. }),
        }
    }

    /// Refuses a log that has lost segments. A lenient load records the loss instead.
    pub(super) fn check_complete(
        &self,
        log: &LogSnapshot,
        stats: &mut PartitionStats,
        lenient: bool,
    ) -> Result<(), Error> {
        if self.is_own {
            return Ok(());
        }
        let Some(missing) = self.log_dir.missing_after_scan(log, stats.log_end_offset, stats.gaps > 0)?
        else {
            return Ok(());
        };
        if !lenient {
            return Err(Error::MissingRecords(Box::new(missing)));
        }
        let (offset, reason) = (missing.offsets.start, missing.to_string());
        stats.skipped.places.truncate(Skipped::PLACES_MAX - 1);
        stats.skipped.places.push(SkippedPlace { path: missing.directory, offset, position: 0, reason });
        Ok(())
    }

    /// The non-empty segments.
    pub(super) fn segments(&self) -> impl Iterator<Item = &SegmentInfo> {
        let snapshot = self.snapshot.as_ref();
        snapshot.into_iter().flat_map(|snapshot| &snapshot.segments).filter(|segment| segment.len > 0)
    }

    pub(super) fn outcome(
        &self,
        result: Result<(PartitionMap, PartitionStats), Error>,
    ) -> Arc<PartitionOutcome> {
        Arc::new(PartitionOutcome {
            topic_partition: self.topic_partition.clone(),
            directory: self.directory.clone(),
            notices: self.notices.clone(),
            result,
            decoded: OnceLock::new(),
        })
    }
}
