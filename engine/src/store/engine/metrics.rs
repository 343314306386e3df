//! Collects a snapshot of a store's metrics, formats it for Prometheus, and publishes it through the `metrics` crate.

use std::fmt;
use std::time::Duration;

use crate::compaction::{CleanerMetrics, StoreCleaner};
use crate::coordinator::{CoordinatorError, Durations, Shard, StandbyStatus};
use crate::format::transaction_log::TransactionState::{Ongoing, PrepareAbort, PrepareCommit};
use crate::store::coordinator::requests::Requests;
use crate::store::recovery::unfinished;

/// Upper bounds of the histogram buckets, in seconds.
const BUCKETS: [f64; 13] = [0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0];

/// A snapshot of a store's metrics. It displays in Prometheus's text format. No label holds a transactional id.
///
/// With the `metrics` feature, a store also publishes these through the `metrics` crate when it opens and every ten
/// seconds, with a `log_dir` label.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// `txnlog_open_phase_seconds`, by `phase`: the consecutive phases of opening the store. Each is also a tracing
    /// event.
    ///
    /// | phase | work |
    /// |---|---|
    /// | `check` | locks the directory, reads the journal, and checks that the logs are complete |
    /// | `journal` | completes the logs from the journal |
    /// | `logs` | opens and recovers the logs, and loads their producer state |
    /// | `sync` | syncs the recovered logs |
    /// | `start` | starts the topics, a new journal and the threads |
    /// | `transactions` | waits for the coordinator's load and ends unfinished transactions, unless those are kept open |
    pub open_phases: Vec<(&'static str, Duration)>,
    /// `txnlog_partition_load_seconds`: from an election until the partition is served.
    pub partition_load: Durations,
    /// `txnlog_load_queue_wait_seconds`: from an election until its load starts.
    pub load_queue_wait: Durations,
    /// `txnlog_partition_state{state="loading"}`: led partitions of `__transaction_state` that are loading.
    pub partitions_loading: u64,
    /// `txnlog_partition_state{state="ready"}`: those that are served.
    pub partitions_ready: u64,
    /// `txnlog_partition_state{state="refused"}`: those whose load or log failed.
    pub partitions_refused: u64,
    /// `txnlog_load_records_total`: records replayed by loads and standbys, excluding those that checkpoints cover.
    pub load_records: u64,
    /// `txnlog_load_bytes_total`: the size of those records' batches.
    pub load_bytes: u64,
    /// `txnlog_standby_lag`: the largest number of offsets that a follower partition would have to read if it were
    /// elected now.
    pub standby_lag: u64,
    /// `txnlog_checkpoint_bytes_total`: the size of the index checkpoints written.
    pub checkpoint_bytes: u64,
    /// `txnlog_unverified_partitions`: partitions of `__transaction_state` whose CRCs are not all checked yet.
    pub partitions_unverified: u64,
    /// `txnlog_ids`: the transactional ids of leaders and followers.
    pub ids: u64,
    /// `txnlog_map_bytes`: the memory of their indexes.
    pub map_bytes: u64,
    /// `txnlog_open_transactions{state="Ongoing"}`
    pub ongoing: u64,
    /// `txnlog_open_transactions{state="PrepareCommit"}`
    pub prepare_commit: u64,
    /// `txnlog_open_transactions{state="PrepareAbort"}`
    pub prepare_abort: u64,
    /// `txnlog_late_transactions`: partitions with a transaction that has been idle for five minutes longer than
    /// `transaction.max.timeout.ms` (Kafka's PartitionsWithLateTransactionsCount).
    pub late_transactions: u64,
    /// `txnlog_oldest_open_transaction_seconds`: the age of the oldest unfinished transaction.
    pub oldest_open_transaction: Duration,
    /// `txnlog_last_stable_offset_lag`: the largest distance from a last stable offset to its high watermark.
    pub last_stable_offset_lag: u64,
    /// The `txnlog_cleaner_` metrics.
    pub cleaner: CleanerMetrics,
    /// `txnlog_cleaner_backlog_bytes`: the bytes that wait for a compaction pass that is due, or that the cleaner has
    /// yet to examine for dead data. It keeps growing if the cleaner falls behind.
    pub cleaner_backlog_bytes: u64,
    /// `txnlog_pinned_bytes`: the disk space of deleted or replaced segments that are still in use. A value, a record
    /// or a snapshot keeps its whole segment, so copy what you keep for long. It is 0 for a storage without real files.
    pub pinned_bytes: u64,
    /// `txnlog_marker_append_seconds`: from writing a group of markers until it is acknowledged, across all its retries.
    pub marker_append: Durations,
    /// `txnlog_state_append_seconds`: from a request until its state record is acknowledged.
    pub state_append: Durations,
}

/// One metric, with all its lines.
struct Family {
    /// The name without the `txnlog_` prefix.
    name: &'static str,
    /// The Prometheus type: `gauge`, `counter` or `histogram`.
    kind: &'static str,
    samples: Vec<Sample>,
}

/// One line of a metric.
struct Sample {
    /// Follows the metric's name, as `_sum` does in a histogram.
    suffix: &'static str,
    /// A label's name and value.
    label: Option<(&'static str, String)>,
    value: f64,
}

impl Sample {
    fn plain(value: f64) -> Self {
        Self { suffix: "", label: None, value }
    }

    fn labelled(label_name: &'static str, label_value: &str, value: f64) -> Self {
        Self { suffix: "", label: Some((label_name, label_value.to_owned())), value }
    }
}

impl Metrics {
    pub(crate) fn collect(requests: &Requests, cleaner: &StoreCleaner) -> Self {
        let context = &requests.catalog.context;
        let states = requests.coordinator.states();
        let load_times = states.windows();
        let now_ms = context.now_ms();
        let mut metrics = Self {
            open_phases: context.open_phases.get().cloned().unwrap_or_default(),
            partition_load: load_times.elected,
            load_queue_wait: load_times.queued,
            cleaner: cleaner.metrics(),
            cleaner_backlog_bytes: cleaner.backlog_bytes(),
            pinned_bytes: context.core.files.unlinked_bytes(),
            marker_append: context.marker_appends.lock().clone(),
            state_append: context.state_appends.lock().clone(),
            ..Self::default()
        };

        // The coordinator has an index for each partition of `__transaction_state` that it leads or follows. For a
        // partition that it leads, it also has a shard, or the reason why there is none.
        let led = states.partitions();
        for state_log in states.all_followed() {
            metrics.ids += state_log.ids() as u64;
            metrics.add_index(&state_log.status(), led.contains_key(&state_log.partition()));
        }
        for shard in led.into_values() {
            let added = match shard {
                Ok(shard) => metrics.add_shard(&shard, now_ms),
                Err(error) => Err(error),
            };
            match added {
                Ok(()) => metrics.partitions_ready += 1,
                Err(CoordinatorError::CoordinatorLoadInProgress) => metrics.partitions_loading += 1,
                Err(CoordinatorError::NotCoordinator) => {}
                Err(_) => metrics.partitions_refused += 1,
            }
        }

        let timeout_ms = context.settings.leadership.config.transaction_timeout_ms_max.into();
        for partition in requests.catalog.partitions() {
            let offsets = partition.offsets();
            let ongoing = partition.log().ongoing_transactions();
            let lag = offsets.high_watermark.0.abs_diff(offsets.last_stable_offset.0);
            metrics.last_stable_offset_lag = metrics.last_stable_offset_lag.max(lag);
            if ongoing.iter().any(|transaction| transaction.is_late(now_ms, timeout_ms)) {
                metrics.late_transactions += 1;
            }
        }
        metrics
    }

    fn add_index(&mut self, status: &StandbyStatus, is_leader: bool) {
        self.load_records += status.records_replayed;
        self.load_bytes += status.bytes_replayed;
        self.map_bytes += status.index_bytes as u64;
        self.checkpoint_bytes += status.checkpoint_bytes_written;
        if !status.is_verified {
            self.partitions_unverified += 1;
        }
        if !is_leader {
            self.standby_lag = self.standby_lag.max(status.lag);
        }
    }

    /// Counts a shard's unfinished transactions, and notes the age of the oldest.
    fn add_shard(&mut self, shard: &Shard, now_ms: i64) -> Result<(), CoordinatorError> {
        for row in shard.list_matching(&unfinished(), now_ms)? {
            let Some(transaction) = shard.describe(&row.transactional_id)? else { continue };
            match transaction.state() {
                Ongoing => self.ongoing += 1,
                PrepareCommit => self.prepare_commit += 1,
                PrepareAbort => self.prepare_abort += 1,
                _ => continue,
            }
            let age_ms = now_ms.saturating_sub(transaction.start_timestamp_ms()).max(0).unsigned_abs();
            self.oldest_open_transaction = self.oldest_open_transaction.max(Duration::from_millis(age_ms));
        }
        Ok(())
    }

    fn families(&self) -> Vec<Family> {
        let gauge = |name, value| Family { name, kind: "gauge", samples: vec![Sample::plain(value)] };
        let counter =
            |name, count: u64| Family { name, kind: "counter", samples: vec![Sample::plain(count as f64)] };
        let by_state = |name, counts: [(&str, u64); 3]| {
            let samples = counts.map(|(state, count)| Sample::labelled("state", state, count as f64));
            Family { name, kind: "gauge", samples: samples.into() }
        };
        let phases = self
            .open_phases
            .iter()
            .map(|&(phase, time)| Sample::labelled("phase", phase, time.as_secs_f64()));
        vec![
            Family { name: "open_phase_seconds", kind: "gauge", samples: phases.collect() },
            histogram("partition_load_seconds", &self.partition_load),
            histogram("load_queue_wait_seconds", &self.load_queue_wait),
            by_state(
                "partition_state",
                [
                    ("loading", self.partitions_loading),
                    ("ready", self.partitions_ready),
                    ("refused", self.partitions_refused),
                ],
            ),
            counter("load_records_total", self.load_records),
            counter("load_bytes_total", self.load_bytes),
            gauge("standby_lag", self.standby_lag as f64),
            counter("checkpoint_bytes_total", self.checkpoint_bytes),
            gauge("unverified_partitions", self.partitions_unverified as f64),
            gauge("ids", self.ids as f64),
            gauge("map_bytes", self.map_bytes as f64),
            by_state(
                "open_transactions",
                [
                    ("Ongoing", self.ongoing),
                    ("PrepareCommit", self.prepare_commit),
                    ("PrepareAbort", self.prepare_abort),
                ],
            ),
            gauge("late_transactions", self.late_transactions as f64),
            gauge("oldest_open_transaction_seconds", self.oldest_open_transaction.as_secs_f64()),
            gauge("last_stable_offset_lag", self.last_stable_offset_lag as f64),
            gauge("cleaner_max_dirty_ratio", self.cleaner.max_dirty_ratio),
            gauge("cleaner_uncleanable_partitions", self.cleaner.uncleanable.len() as f64),
            gauge("cleaner_max_compaction_delay_seconds", self.cleaner.max_compaction_delay_seconds),
            gauge("cleaner_recopy_ratio", self.cleaner.recopy_ratio),
            gauge("cleaner_backlog_bytes", self.cleaner_backlog_bytes as f64),
            gauge("pinned_bytes", self.pinned_bytes as f64),
            histogram("marker_append_seconds", &self.marker_append),
            histogram("state_append_seconds", &self.state_append),
        ]
    }
}

fn histogram(name: &'static str, durations: &Durations) -> Family {
    let bucket = |bound, count| Sample { suffix: "_bucket", label: Some(("le", bound)), value: count };
    let bucket_up_to =
        |bound: f64| bucket(bound.to_string(), durations.count_up_to(Duration::from_secs_f64(bound)) as f64);
    let count = durations.count() as f64;
    let sum = durations.mean().unwrap_or_default().as_secs_f64() * count;
    let totals = [
        bucket("+Inf".to_owned(), count),
        Sample { suffix: "_sum", label: None, value: sum },
        Sample { suffix: "_count", label: None, value: count },
    ];
    Family { name, kind: "histogram", samples: BUCKETS.into_iter().map(bucket_up_to).chain(totals).collect() }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Family { name, kind, samples } in self.families() {
            writeln!(f, "# TYPE txnlog_{name} {kind}")?;
            for Sample { suffix, label, value } in samples {
                // A line looks like `txnlog_partition_state{state="ready"} 50`.
                let label = label.map(|(key, value)| format!("{{{key}=\"{value}\"}}")).unwrap_or_default();
                writeln!(f, "txnlog_{name}{suffix}{label} {value}")?;
            }
        }
        Ok(())
    }
}

/// Publishes to the global recorder. Histograms are already aggregated, so their buckets are published as counters.
#[cfg(feature = "metrics")]
pub(crate) fn publish(requests: &Requests, cleaner: &StoreCleaner, directory: &std::path::Path) {
    for Family { name, kind, samples } in Metrics::collect(requests, cleaner).families() {
        for Sample { suffix, label, value } in samples {
            let name = format!("txnlog_{name}{suffix}");
            let labels: Vec<_> =
                label.into_iter().chain([("log_dir", directory.display().to_string())]).collect();
            // A histogram's sum has a fraction, which a counter cannot hold.
            if kind == "gauge" || suffix == "_sum" {
                ::metrics::gauge!(name, &labels).set(value);
            } else {
                ::metrics::counter!(name, &labels).absolute(value as u64);
            }
        }
    }
}

#[cfg(all(test, feature = "metrics"))]
mod tests {
    use std::collections::HashMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use ::metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
    use parking_lot::Mutex;

    #[derive(Default)]
    struct Values(Mutex<HashMap<String, Arc<AtomicU64>>>);

    impl Values {
        fn get(&self, name: &str) -> Arc<AtomicU64> {
            Arc::clone(self.0.lock().entry(name.to_owned()).or_default())
        }
    }

    impl Recorder for Values {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            Counter::from_arc(self.get(key.name()))
        }
        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::from_arc(self.get(key.name()))
        }
        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    #[test]
    fn an_open_store_publishes_to_the_global_recorder() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let values = Arc::new(Values::default());
        crate::Store::open(&dir)?.producer("p")?;
        ::metrics::set_global_recorder(Arc::clone(&values))?;
        let _store = crate::Store::open(&dir)?;
        assert!((0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            let read = |name| values.get(name).load(Ordering::Relaxed);
            (read("txnlog_ids"), read("txnlog_load_records_total")) == (1.0_f64.to_bits(), 1)
        }));
        Ok(())
    }
}
