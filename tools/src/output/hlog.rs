//! Writes latency histograms as an HdrHistogram interval log (`.hlog`), which HdrHistogram's tools can plot. The format
//! is version 1.3 of Java's `HistogramLogWriter`.

use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, IntervalLogWriterError, Tag};

const SIGNIFICANT_DIGITS: u8 = 3;
/// The format states the largest value of each interval in milliseconds.
const MICROS_PER_MILLI: f64 = 1000.0;

pub(crate) struct Interval {
    pub(crate) comment: String,
    /// Unix time in ms.
    pub(crate) start_ms: i64,
    pub(crate) length: Duration,
    /// Tags and their values, which are recorded in microseconds.
    pub(crate) histograms: Vec<(&'static str, Vec<Duration>)>,
}

pub(crate) fn write(mut out: &mut dyn Write, title: &str, intervals: &[Interval]) -> io::Result<()> {
    let millis = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let start_ms = intervals.first().map_or(0, |first| first.start_ms);
    let mut serializer = V2DeflateSerializer::new();
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("[Histogram log format version 1.3]")
        .add_comment(&format!("[{title}]"))
        .with_start_time(UNIX_EPOCH + millis(start_ms))
        .with_base_time(UNIX_EPOCH + millis(start_ms))
        .with_max_value_divisor(MICROS_PER_MILLI)
        .begin_log_with(&mut out, &mut serializer)?;

    for interval in intervals {
        log.write_comment(&format!("[{}]", interval.comment))?;
        let since = millis(interval.start_ms.saturating_sub(start_ms));
        for (tag, times) in &interval.histograms {
            log.write_histogram(&histogram(times)?, since, interval.length, Tag::new(tag)).map_err(
                |error| match error {
                    IntervalLogWriterError::IoError(error) => error,
                    IntervalLogWriterError::SerializeError(error) => io::Error::other(error),
                },
            )?;
        }
    }
    Ok(())
}

fn histogram(times: &[Duration]) -> io::Result<Histogram<u64>> {
    let mut histogram = Histogram::new(SIGNIFICANT_DIGITS).map_err(io::Error::other)?;
    for time in times {
        histogram.record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX)).map_err(io::Error::other)?;
    }
    Ok(histogram)
}
