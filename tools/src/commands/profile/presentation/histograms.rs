//! `load.hlog`: partition wait and load times as an HdrHistogram interval log.
//!
//! Each load has two intervals, tagged `wait` and `load`, with one value per partition in microseconds and three
//! significant digits. For `__consumer_offsets` the tags start with `offsets-`. The format is version 1.3 of Java's
//! HistogramLogWriter.

use std::io::{self, Write};

use crate::commands::profile::timing::runs::TimedLoad;
use crate::input::coordinator::Coordinator;
use crate::output::hlog::{self, Interval};

/// Writes the interval log.
pub(crate) fn write(out: &mut dyn Write, runs: &[(Coordinator, &[TimedLoad])]) -> io::Result<()> {
    let runs = runs.iter().flat_map(|(of, runs)| runs.iter().map(move |run| (of, run)));
    let intervals = runs.map(|(of, run)| {
        let threads = if run.threads == 1 { "thread" } else { "threads" };
        let (waits, loads) = run.partitions.iter().copied().unzip();
        Interval {
            comment: format!("{}, {} {threads}, {}", run.kind.name(), run.threads, run.io),
            start_ms: run.begun_ms,
            length: run.elapsed,
            histograms: vec![
                (of.choose("wait", "offsets-wait"), waits),
                (of.choose("load", "offsets-load"), loads),
            ],
        }
    });
    let title = "redrive profile: microseconds a partition, an interval for each load";
    hlog::write(out, title, &intervals.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hdrhistogram::Histogram;
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
    use redrive::io::Cache;

    use super::*;
    use crate::commands::profile::timing::runs::RunKind;

    fn run(begun_ms: i64, partitions: &[(u64, u64)]) -> TimedLoad {
        let micros = Duration::from_micros;
        TimedLoad {
            kind: RunKind::Warm,
            threads: 2,
            io: "mmap",
            cache: Cache::Warm,
            valid: true,
            partitions_loaded: partitions.len(),
            begun_ms,
            elapsed: Duration::from_millis(1500),
            partitions: partitions.iter().map(|(wait, load)| (micros(*wait), micros(*load))).collect(),
        }
    }

    #[test]
    fn every_load_is_two_intervals() {
        let runs = [run(1_700_000_000_000, &[(0, 7), (1000, 90_000_000)]), run(1_700_000_002_250, &[])];
        let mut log = Vec::new();
        write(&mut log, &[(Coordinator::Transaction, &runs)]).unwrap();
        let text = String::from_utf8(log.clone()).unwrap();
        assert!(text.starts_with("#[Histogram log format version 1.3]\n"), "{text}");
        let mut found = Vec::new();
        let mut times = Vec::new();
        for entry in IntervalLogIterator::new(&log) {
            match entry.expect("a line") {
                LogEntry::StartTime(time) | LogEntry::BaseTime(time) => times.push(time.as_millis()),
                LogEntry::Interval(interval) => {
                    use base64::Engine as _;
                    let bytes = base64::engine::general_purpose::STANDARD
                        .decode(interval.encoded_histogram())
                        .expect("base64");
                    let histogram: Histogram<u64> =
                        Deserializer::new().deserialize(&mut &bytes[..]).expect("a histogram");
                    let values: Vec<_> =
                        histogram.iter_recorded().map(|value| value.value_iterated_to()).collect();
                    found.push((
                        interval.tag().map(|tag| tag.as_str().to_owned()),
                        interval.start_timestamp().as_millis(),
                        interval.duration().as_millis(),
                        values,
                    ));
                }
            }
        }
        assert_eq!(times, [1_700_000_000_000; 2]);
        let tag = |tag: &str| Some(tag.to_owned());
        // At this magnitude, three significant digits give buckets of 65,536.
        let expected = [
            (tag("wait"), 0, 1500, vec![0, 1000]),
            (tag("load"), 0, 1500, vec![7, 90_046_463]),
            (tag("wait"), 2250, 1500, vec![]),
            (tag("load"), 2250, 1500, vec![]),
        ];
        assert_eq!(found, expected);
    }
}
