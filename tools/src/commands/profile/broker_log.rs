//! Reads the load windows that happened from a broker's `server.log`. Kafka 3.x and 4.x log two lines per load:
//!
//! ```text
//! [2026-11-30 19:32:13,653] INFO [Transaction State Manager 1]: Finished loading 26 transaction metadata from
//!     __transaction_state-1 in 41 milliseconds, of which 38 milliseconds was spent in the scheduler.
//! [2026-11-30 19:32:13,654] INFO [Transaction State Manager 1]: Completed loading transaction metadata from
//!     __transaction_state-1 for coordinator epoch 2
//! ```
//!
//! Clients wait until the second line, while Kafka installs the map.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use jiff::civil::{DateTime, date};
use serde::Serialize;

use crate::failure::Failure;
use crate::output::text::utc;

/// Kafka logs this and then reports the load as finished, with the ids that it has read so far.
pub(super) const FAILURE: &str = "Error loading transactions from transaction log";
/// Longer lines are read in pieces.
const LINE_BYTES_MAX: u64 = 1 << 20;
const LOADS_MAX: usize = 1_000_000;
/// A longer gap between a load's two lines means that the clock was changed or that lines are missing.
const INSTALL_MS_MAX: i64 = 600_000;

/// A period in which a broker was loading at least one partition.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Window {
    pub(super) broker: Option<i32>,
    /// The start in the log's own time zone, if its lines have times.
    pub(super) start: Option<String>,
    #[serde(skip)]
    pub(super) start_ms: Option<i64>,
    pub(super) seconds: f64,
    pub(super) ids: u64,
    /// In the order of loading.
    pub(super) partitions: Vec<ObservedLoad>,
}

/// One partition's part of a [`Window`].
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ObservedLoad {
    pub(super) partition: i32,
    pub(super) ids: u64,
    /// The time of the election, from the start of the window.
    pub(super) start_seconds: f64,
    pub(super) wait_seconds: f64,
    /// The time to read the log and install the map.
    pub(super) seconds: f64,
    pub(super) failed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Line {
    broker: Option<i32>,
    /// The time of the election.
    start_ms: Option<i64>,
    partition: i32,
    ids: u32,
    total_ms: i64,
    wait_ms: i64,
    failed: bool,
}

/// Reads plain or gzip files in any order, and returns their windows by start time.
pub(super) fn read(paths: &[PathBuf]) -> Result<Vec<Window>, Failure> {
    let mut lines = Vec::new();
    for path in paths {
        let before = lines.len();
        open(path).and_then(|mut input| read_lines(&mut input, &mut lines)).map_err(|error| {
            Failure::Input(format!(
                "cannot read {}: {error}; --broker-log takes a broker's server.log, as text or gzip",
                path.display()
            ))
        })?;
        tracing::debug!(?path, loads = lines.len() - before, "read a broker log");
    }
    Ok(windows(lines))
}

fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    if path.metadata()?.file_type().is_char_device() {
        return Err(io::Error::other("it is a device"));
    }
    let mut file = BufReader::new(File::open(path)?);
    let is_gzip = file.fill_buf()?.starts_with(&[0x1f, 0x8b]);
    Ok(if is_gzip { Box::new(BufReader::new(MultiGzDecoder::new(file))) } else { Box::new(file) })
}

fn read_lines(input: &mut dyn BufRead, lines: &mut Vec<Line>) -> io::Result<()> {
    let (mut bytes, mut failing) = (Vec::new(), None);
    while input.take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes)? > 0 {
        let text = String::from_utf8_lossy(&bytes);
        if text.contains(FAILURE) {
            failing = Some(broker(&text));
        } else if text.contains(" transaction metadata from ") {
            match finished(&text) {
                Some(line) => lines.push(Line {
                    failed: failing.take_if(|broker| *broker == line.broker).is_some(),
                    ..line
                }),
                None => _ = add_install_time(&text, lines),
            }
        }
        if lines.len() > LOADS_MAX {
            return Err(io::Error::other(format!("more than {LOADS_MAX} loads, so pass a shorter period")));
        }
        bytes.clear();
    }
    Ok(())
}

fn finished(text: &str) -> Option<Line> {
    let (_, rest) = text.split_once("Finished loading ")?;
    let (ids, rest) = rest.split_once(" transaction metadata from __transaction_state-")?;
    let (partition, rest) = rest.split_once(" in ")?;
    let (total, rest) = rest.split_once(" milliseconds, of which ")?;
    let (wait, _) = rest.split_once(" milliseconds")?;
    let [total_ms, wait_ms] = [total.parse::<u32>().ok()?, wait.parse().ok()?].map(i64::from);
    Some(Line {
        broker: broker(text),
        start_ms: time_ms(text).map(|end| end - total_ms),
        partition: partition.parse().ok()?,
        ids: ids.parse().ok()?,
        total_ms,
        wait_ms: wait_ms.min(total_ms),
        failed: false,
    })
}

/// Extends a load up to its "Completed loading" line.
fn add_install_time(text: &str, lines: &mut [Line]) -> Option<()> {
    let (_, rest) = text.split_once("Completed loading transaction metadata from __transaction_state-")?;
    let key = (broker(text), rest.split(' ').next()?.parse().ok()?);
    // The output of several brokers may be interleaved.
    let line = lines.iter_mut().rev().take(100).find(|line| (line.broker, line.partition) == key)?;
    let install_ms = time_ms(text)? - line.start_ms? - line.total_ms;
    (0..INSTALL_MS_MAX).contains(&install_ms).then(|| line.total_ms += install_ms)
}

fn broker(text: &str) -> Option<i32> {
    text.split_once("[Transaction State Manager ")?.1.split_once(']')?.0.parse().ok()
}

/// Finds the first ISO 8601 time with milliseconds, and reads it as UTC.
fn time_ms(text: &str) -> Option<i64> {
    let candidates = text.match_indices("20").filter_map(|(at, _)| text.get(at..at + 23));
    let mut precise = candidates.filter(|time| matches!(time.as_bytes()[19], b',' | b'.'));
    let time: DateTime = precise.find_map(|time| time.parse().ok())?;
    time.duration_since(date(1970, 1, 1).into()).as_millis().try_into().ok()
}

fn windows(mut lines: Vec<Line>) -> Vec<Window> {
    // Kafka writes the same lines to server.log and to standard output.
    let mut seen = HashSet::new();
    lines.retain(|line| line.start_ms.is_none() || seen.insert(*line));
    lines.sort_by_key(|line| (line.broker, line.start_ms.map(|start| start + line.total_ms)));
    let overlap = |a: &Line, b: &Line| match (a.start_ms, b.start_ms) {
        // The loader can outrun the elections, which leaves short gaps.
        (Some(a_start), Some(b_start)) => b_start <= a_start + a.total_ms + 100,
        (None, None) => a.partition != b.partition && b.wait_ms >= a.total_ms / 2,
        _ => false,
    };
    let mut windows: Vec<_> =
        lines.chunk_by(|a, b| a.broker == b.broker && overlap(a, b)).map(window).collect();
    windows.sort_by_key(|window| window.start_ms);
    windows
}

fn window(lines: &[Line]) -> Window {
    let start_ms = lines.iter().filter_map(|line| line.start_ms).min();
    let delay = |line: &Line| line.start_ms.zip(start_ms).map_or(0, |(own, first)| own - first);
    let seconds = |ms: i64| ms as f64 / 1e3;
    let load = |line: &Line| ObservedLoad {
        partition: line.partition,
        ids: line.ids.into(),
        start_seconds: seconds(delay(line)),
        wait_seconds: seconds(line.wait_ms),
        seconds: seconds(line.total_ms - line.wait_ms),
        failed: line.failed,
    };
    Window {
        broker: lines[0].broker,
        start: start_ms.map(utc),
        start_ms,
        seconds: seconds(lines.iter().map(|line| delay(line) + line.total_ms).max().unwrap_or(0)),
        ids: lines.iter().map(|line| u64::from(line.ids)).sum(),
        partitions: lines.iter().map(load).collect(),
    }
}

/// Returns up to `count` windows, longest first.
pub(super) fn longest(windows: &[Window], count: usize) -> Vec<&Window> {
    let mut longest: Vec<_> = windows.iter().collect();
    longest.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    longest.truncate(count);
    longest
}
