//! The sentences about what a broker log covers and lacks, and about the incidents in it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::commands::profile::explanation::broker_log::{
    BrokerLog, CoveredBroker, GROUP_FAILURES, Gap, Lockout, LogCoverage, OutOfMemory,
};
use crate::commands::profile::explanation::estimate::broker_name;
use crate::diagnosis::facts::broker_names;
use crate::input::coordinator::Coordinator;
use crate::output::text::{counted, duration, utc};

/// The number of periods in a sentence. The JSON output has all.
const PERIODS_SHOWN_MAX: usize = 4;
/// A broker's coordinators start within this time of each other, and then share one period in the text.
const SAME_START_MS: u64 = 1000;
/// A shorter time between two files is not worth mentioning.
const BETWEEN_FILES_SECONDS_MIN: f64 = 10.0;

const LACKS_START: &str = "A load may have begun before the log's first line; pass it from the broker's startup, or from \
                           an earlier time.";
const LACKS_OTHER_COORDINATOR: &str = "The broker log may lack loads of the other coordinator; pass it \
                                       unfiltered from the broker's startup, or select one with --coordinator.";
const LACKS_FINISHED_WINDOW: &str = "Every window was interrupted; add a log in which the loads finish, such as that of \
                                     the broker that took over.";

/// States the brokers and periods that the logs of these coordinators cover, if they cover any.
pub(super) fn periods<'a>(logs: impl IntoIterator<Item = (Coordinator, &'a LogCoverage)>) -> Option<String> {
    let start_ms = |covered: &CoveredBroker| covered.period.map_or(0, |period| period.start_ms);
    // Each period, with a text such as "50 group" for each coordinator that shares it.
    let mut periods = Vec::<(&CoveredBroker, Vec<String>)>::new();
    let mut uncovered = BTreeSet::<i32>::new();
    let mut is_complete = true;
    for (of, coverage) in logs {
        is_complete &= coverage.is_complete();
        uncovered.extend(&coverage.uncovered);
        for covered in &coverage.brokers {
            let partitions = format!("{} {}", covered.partitions.len(), of.name());
            let is_same = |other: &CoveredBroker| {
                other.broker == covered.broker && start_ms(other).abs_diff(start_ms(covered)) < SAME_START_MS
            };
            match periods.iter_mut().find(|(other, _)| is_same(other)) {
                Some((_, counts)) => counts.push(partitions),
                None => periods.push((covered, vec![partitions])),
            }
        }
    }

    let shown = periods.iter().take(PERIODS_SHOWN_MAX);
    let mut clauses: Vec<_> = shown
        .map(|(covered, counts)| format!("{} (partitions: {})", period(covered), counts.join(", ")))
        .collect();
    if let more @ 1.. = periods.len().saturating_sub(PERIODS_SHOWN_MAX) {
        clauses.push(format!("and {}, which --format json lists", counted(more as u64, "more period")));
    }
    uncovered.retain(|id| periods.iter().all(|(covered, _)| covered.broker != Some(*id)));
    if !uncovered.is_empty() {
        clauses.push(format!("but not {}", broker_names(&uncovered)));
    }
    // A filter can remove a broker or a partition without a trace.
    let limit = if is_complete { " It says nothing about other brokers or partitions." } else { "" };
    (!periods.is_empty()).then(|| format!("The broker log covers {}.{limit}", clauses.join("; ")))
}

fn period(covered: &CoveredBroker) -> String {
    let broker = broker_name(covered.broker);
    let Some(period) = covered.period else { return format!("{broker} for an unknown period") };
    let [start, end] = [period.start_ms, period.end_ms].map(utc);
    let mut text = format!("{broker} from {} to {}", whole_seconds(&start), whole_seconds(&end));
    if covered.seconds_between_files >= BETWEEN_FILES_SECONDS_MIN {
        let longest = Duration::from_secs(covered.seconds_between_files.ceil() as u64);
        text += &format!(", except for up to {} between its files", duration(longest));
    }
    text
}

fn whole_seconds(time: &str) -> &str {
    time.split_once('.').map_or(time, |(whole, _)| whole)
}

/// Says what the logs lack, and which input to give instead. Unfinished loads and unparsed lines have sentences with
/// their places elsewhere.
pub(super) fn missing_parts(coverage: &LogCoverage) -> Vec<String> {
    let mut sentences = Vec::new();
    // These parts share one remedy, and therefore one sentence.
    let mut parts = Vec::new();
    for gap in &coverage.gaps {
        match gap {
            Gap::Pages => parts.push("the rest of its export"),
            Gap::Elections => parts.push("the elections of some loads"),
            Gap::Completions => parts.push("\"Completed loading\" lines"),
            Gap::Dates => parts.push("dates (%d in Log4j's pattern, or journalctl -o short-iso)"),
            Gap::Start => sentences.push(LACKS_START.to_owned()),
            Gap::OtherCoordinator => sentences.push(LACKS_OTHER_COORDINATOR.to_owned()),
            Gap::FinishedWindows => sentences.push(LACKS_FINISHED_WINDOW.to_owned()),
            Gap::Brokers => sentences.push(format!(
                "The broker log has no startup or load of this coordinator on {}; pass each broker's log from its \
                 startup, or profile each one separately.",
                broker_names(&coverage.uncovered)
            )),
            Gap::Ends | Gap::UnparsedLines => {}
        }
    }

    if !parts.is_empty() {
        let parts = parts.join(" and ");
        sentences.insert(0, format!("The broker log lacks {parts}; pass it whole, with any earlier file."));
    }
    sentences
}

/// Names the last fencing that has caused a load.
pub(super) fn fencing<'a>(logs: impl IntoIterator<Item = &'a BrokerLog>) -> Option<String> {
    let all: BTreeSet<_> = logs.into_iter().flat_map(|log| &log.fencings).collect();
    let last = all.last()?;
    let others = if all.len() > 1 { format!(" (the last of {} fencings)", all.len()) } else { String::new() };
    Some(format!(
        "A load began because the controller fenced broker {} at {}, when its session timed out{others}. Look for a \
         crash, a GC pause, swapping or a network fault on that broker.",
        last.broker,
        whole_seconds(&last.time)
    ))
}

impl OutOfMemory {
    pub(super) fn headline(&self) -> String {
        let time =
            self.time.as_deref().map(|time| format!(" at {}", whole_seconds(time))).unwrap_or_default();
        format!("OutOfMemoryError{time}, during a load on {}", broker_name(self.broker))
    }

    /// What to do. `needed_bytes` is the live heap after the load, if the coordinators' logs were read.
    pub(super) fn remedy(&self, needed_bytes: Option<u64>) -> String {
        let check = if self.is_attributed {
            ""
        } else {
            "The line names no node, so check that it is this broker's. "
        };
        let action = if self.is_heap {
            let least =
                needed_bytes.map(|bytes| format!(", and to at least {}g", (2 * bytes).div_ceil(1 << 30)));
            format!(
                "Restart it with more heap: raise -Xmx in KAFKA_HEAP_OPTS to twice its value or more{}.",
                least.unwrap_or_default()
            )
        } else {
            "The error is not about the heap: raise the limit that it names, and restart the broker."
                .to_owned()
        };
        let risk = match self.has_finished {
            true => "The load has finished, but the error may have ended another thread of the broker.",
            false => "Do not wait: the broker may never finish, or may serve with state missing.",
        };
        format!("{check}{risk} {action} Kill it if it does not stop. A broker that takes over needs as much.")
    }

    /// The sentence about an error that a restart has ended.
    pub(super) fn retrospect(&self) -> String {
        format!("Before a restart: {}. It will recur unless the broker now has more memory.", self.headline())
    }
}

impl Lockout {
    pub(super) fn describe(&self) -> String {
        let [newer, older] = GROUP_FAILURES;
        let end =
            match self.seconds.map(|seconds| duration(Duration::from_millis((seconds * 1e3).round() as u64)))
            {
                Some(length) if self.is_removed => format!("until it removed that replica {length} later"),
                Some(length) => format!("until a load succeeded {length} later"),
                None => "until a load succeeds; redrive offsets can export their offsets".to_owned(),
            };
        format!(
            "In the broker log, partition {} failed to load on {}: search it for \"{newer}\" or \"{older}\". While that \
             broker leads, this locks its groups out (4.x) or serves them without offsets (3.x), {end}.",
            self.partition,
            broker_name(self.broker),
        )
    }
}
