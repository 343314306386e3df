//! Listens to the engine's tracing events, which show work and failures that no call returns.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::{Mutex, Once};
use std::time::Duration;
use std::{mem, thread};

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::interpose::with_kernel;
use crate::scheduler::lock;
use crate::{jobs, trace};

pub(crate) const OFFSETS_MERGES: &str = "offsets merges";
/// A part of an event's text, and the name under which it is counted. The search of histories requires a minimum of each.
pub(crate) const COUNTED: &[(&str, &str)] = &[
    ("abandoned redrive-offsets-checkpoint", "offsets checkpoints found damaged late"),
    ("aborting timed-out transactions", "timeouts"),
    ("batched several commits", "batches of several commits"),
    ("completed a log from the journal", "logs completed from the journal"),
    ("CRC does not match", "torn batches"),
    ("freeing a deleted segment", "segments freed early"),
    ("rolled to compact dead data", "rolls for dead data"),
    ("completed transactions in a table", "transactions completed in tables"),
    ("kept tombstones for a table", "tombstones kept for tables"),
    ("loading from the id offsets", "loads from id offsets"),
    ("merged runs of the id offsets", "merges of id offsets"),
    ("merged layers of a table", "table merges"),
    ("abandoned redrive-recovery-checkpoint", "rebuilds of idle producers"),
    ("rebuilt the index of a table", "table rebuilds"),
    ("abandoned redrive-table-checkpoint", "table checkpoints rejected late"),
    ("applying updates of a table in log order", "sweeps of table updates"),
    ("holding leftover files", "held leftovers"),
    ("merging committed offsets", OFFSETS_MERGES),
    ("resumed the cleaner's estimate", "resumed estimates"),
    ("that short runs have neglected", "neglected logs"),
    ("truncated while its offsets were merged", "truncations during offsets merges"),
    ("updated the offsets checkpoint", "updates of offsets checkpoints"),
];
/// The same for the rounds of [`serializable`](crate::serializable).
pub(crate) const OF_CONFLICTS: &[(&str, &str)] = &[
    ("waited for the other markers of a commit", "reads between two markers"),
    ("an offer of priority has expired", "expired offers of priority"),
    ("widened a claim", "widened claims"),
    ("gave priority to a transaction", "attempts with priority"),
    ("flushed appends for a reader", "appends flushed for readers"),
    ("stopped the writers for a snapshot", "writers stopped for snapshots"),
];
/// The same for a [`cluster`](crate::cluster).
const OF_CLUSTERS: &[(&str, &str)] = &[
    ("lagged for longer than delete.retention.ms", "copies after a long absence"),
    ("committed under another topic id", "warnings of another topic id"),
];
/// Warnings that only a fault can explain.
const FAILURES: [&str; 4] = ["failed", "poisoned", "cannot checkpoint", "cannot serve"];
/// A merge makes no storage call, and would otherwise take no time.
const MERGE_TIME: Duration = Duration::from_millis(150);

/// The events since they were last taken.
struct Heard {
    counts: BTreeMap<&'static str, u64>,
    failure: Option<String>,
}

static HEARD: Mutex<Heard> = Mutex::new(Heard { counts: BTreeMap::new(), failure: None });

struct Listener;

/// Installs the subscriber. It ignores threads outside a simulation.
pub(crate) fn listen() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| tracing::subscriber::set_global_default(Listener).expect("the only subscriber"));
}

pub(crate) fn count(name: &str) -> u64 {
    lock(&HEARD).counts.get(name).copied().unwrap_or(0)
}

pub(crate) fn take_counts() -> BTreeMap<&'static str, u64> {
    mem::take(&mut lock(&HEARD).counts)
}

/// Returns the first failure of a background task since the last call.
pub(crate) fn take_failure() -> Option<String> {
    lock(&HEARD).failure.take()
}

/// Counts an event, and keeps it if it is the first failure. Returns the name under which it was counted.
fn note(event: &Event<'_>) -> Option<&'static str> {
    let is_warning = *event.metadata().level() <= Level::WARN;
    let mut text = String::new();
    let mut job = None;
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        if is_warning || field.name() == "message" {
            write!(text, " {value:?}").expect("a string");
        } else if field.name() == "job" {
            job = Some(format!("{value:?}"));
        }
    });

    if let Some(job) = job {
        trace(|| format!("    job {job}"));
        let kind = jobs::note_run(&job)?;
        *lock(&HEARD).counts.entry(kind).or_default() += 1;
        return Some(kind);
    }

    trace(|| format!("    {}{text}", event.metadata().level()));
    let mut heard = lock(&HEARD);
    if is_warning && FAILURES.iter().any(|part| text.contains(part)) {
        heard.failure.get_or_insert_with(|| text.clone());
    }

    let (_, name) =
        COUNTED.iter().chain(OF_CONFLICTS).chain(OF_CLUSTERS).find(|(part, _)| text.contains(part))?;
    *heard.counts.entry(name).or_default() += 1;
    Some(name)
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn event(&self, event: &Event<'_>) {
        let is_merge = with_kernel(|_| note(event)).flatten() == Some(OFFSETS_MERGES);
        if is_merge && thread::current().name() == Some("redrive-merge") {
            thread::sleep(MERGE_TIME);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        unreachable!("spans are disabled")
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
