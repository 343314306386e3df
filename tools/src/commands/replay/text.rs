//! Prints the summary of `redrive replay` for people: what was loaded, any damage, and the transactions that are still
//! open or waiting for markers.
//!
//! A partition is *refused* if it fails to load. With `--lenient`, the load skips corrupt data instead.

use std::cmp::Reverse;
use std::fmt::Display;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use rayon::prelude::*;
use redrive::Error;
use redrive::internals::ColdSort;
use redrive::replay::{PartitionMap, ReplayedPartition, TransactionEntry};
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, TransactionState, decode_utf8};

use crate::diagnosis::totals::Totals;
use crate::input::clock::Clock;
use crate::input::load::{Load, RUNNING_BROKER, is_bad_replica, shown_path};
use crate::output::console::{Paint, Style};
use crate::output::markers::{MarkerCounts, PartitionMarkers};
use crate::output::shell::CommandLine;
use crate::output::text::{
    age, count, counted, cut, duration, nonzero_counts, numbered, percent, sanitize, signed, size,
};

/// Width of the column of names.
const NAME_WIDTH: usize = 20;
/// Width of the column of labels, such as "refused", in the reports of damage.
const LABEL_WIDTH: usize = 13;
/// The maximum number of items shown per list. The JSON output has all of them.
const ITEMS_MAX: usize = 10;
/// Longest id in characters.
const ID_CHARS_MAX: usize = 60;

/// Writes the summary.
pub(crate) fn write(
    out: &mut dyn Write,
    load: &Load,
    markers: Option<&[PartitionMarkers<'_>]>,
    directories: &[PathBuf],
    clock: Clock,
    paint: Paint,
) -> io::Result<()> {
    SummaryText { load, markers, totals: Totals::of(&load.loaded), directories, paint, clock }.write(out)
}

struct SummaryText<'a> {
    load: &'a Load,
    /// Marker counts by data partition, with `--markers`.
    markers: Option<&'a [PartitionMarkers<'a>]>,
    totals: Totals,
    /// The paths from the command line, for the commands that the summary suggests.
    directories: &'a [PathBuf],
    paint: Paint,
    clock: Clock,
}

impl SummaryText<'_> {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        self.write_head(out)?;
        for note in self.load.checkpoint_notes() {
            writeln!(out, "  {}", sanitize(&note))?;
        }
        self.write_refused(out)?;
        self.write_skipped(out)?;
        self.write_tails(out)?;
        writeln!(out)?;
        self.write_states(out)?;
        self.write_pending(out)?;
        self.write_markers(out)?;
        self.write_ongoing(out)?;
        self.write_anomalies(out)?;
        self.write_notices(out)
    }

    fn write_named(&self, out: &mut dyn Write, name: &str, text: impl Display) -> io::Result<()> {
        // Pad the name before colouring it, because the padding would count the colour codes.
        writeln!(out, "  {}{text}", self.paint.style(Style::Bold, format_args!("{name:<NAME_WIDTH$}")))
    }

    /// Writes how the log was loaded, and how long that took.
    fn write_head(&self, out: &mut dyn Write) -> io::Result<()> {
        let loaded = &self.load.loaded;
        let totals = &self.totals;
        let partitions = loaded.partitions.len();
        writeln!(
            out,
            "  {}  {} · {} · cpu: {} · page cache: {} · {}, {}",
            self.paint.style(Style::Bold, sanitize(&loaded.topic)),
            counted(partitions as u64, "partition"),
            size(totals.bytes),
            loaded.cpu,
            loaded.cache.name(),
            loaded.io.name(),
            counted(loaded.threads as u64, "thread"),
        )?;
        if loaded.is_moving {
            writeln!(out, "  {}", self.paint.style(Style::Warning, RUNNING_BROKER))?;
        }

        // For example: "loaded 50 of 50 partitions in 1.2 s    ids 100    records 400 (75% superseded)".
        let style = if totals.refused == 0 { Style::Good } else { Style::Bad };
        let loaded_share = format!("loaded {} of {}", count(totals.loaded as u64), count(partitions as u64));
        let dead = totals.records.saturating_sub(totals.ids + totals.unknown_records);
        let dead_label = if totals.tombstones > 0 { "superseded or tombstones" } else { "superseded" };
        writeln!(
            out,
            "\n  {} {} in {}    ids {}    records {} ({} {dead_label})",
            self.paint.style(style, loaded_share),
            if partitions == 1 { "partition" } else { "partitions" },
            duration(loaded.elapsed),
            count(totals.ids),
            count(totals.records),
            percent(dead, totals.records),
        )
    }

    fn write_refused(&self, out: &mut dyn Write) -> io::Result<()> {
        for outcome in self.load.loaded.refused() {
            let Some(error) = outcome.error() else { continue };
            self.write_refusal(out, outcome, error)?;
            if matches!(error.kind(), "corrupt" | "missing-records" | "not-read") {
                self.suggest_check(out, outcome)?;
            }
        }
        if self.totals.refused > 0 {
            write_detail(out, "these figures exclude refused partitions")?;
        }
        Ok(())
    }

    fn write_refusal(
        &self,
        out: &mut dyn Write,
        outcome: &ReplayedPartition,
        error: &Error,
    ) -> io::Result<()> {
        let head = format!("refused      {}", sanitize(&outcome.topic_partition.to_string()));
        let head = self.paint.style(Style::Bad, head);
        match error {
            Error::Corrupt(corruption) => {
                writeln!(out, "  {head}  {}", sanitize(&corruption.reason.to_string()))?;
                self.write_location(out, &corruption.path, corruption.offset.0, corruption.position)?;
                if let Some(id) = &corruption.transactional_id {
                    write_detail(
                        out,
                        format_args!("transactional id {}", cut(&decode_utf8(id), ID_CHARS_MAX)),
                    )?;
                }
                write_detail(out, sanitize(&corruption.broker.to_string()))
            }
            Error::Unsupported { path, offset, position, reason, .. } => {
                writeln!(out, "  {head}  {}", sanitize(reason))?;
                self.write_location(out, path, offset.0, *position)
            }
            other => writeln!(out, "  {head}  {}", sanitize(&other.to_string())),
        }
    }

    /// Writes a command that examines a partition in detail.
    fn suggest_check(&self, out: &mut dyn Write, outcome: &ReplayedPartition) -> io::Result<()> {
        let names_files = self.directories.iter().any(|path| path.is_file());
        let command = if names_files {
            CommandLine::new("dump").paths(self.directories)
        } else {
            CommandLine::new("verify").path(&outcome.directory)
        };
        write_detail(out, command)
    }

    fn write_location(&self, out: &mut dyn Write, path: &Path, offset: i64, position: u64) -> io::Result<()> {
        write_detail(out, shown_path(path))?;
        write_detail(out, format_args!("offset {}  byte {}", signed(offset), count(position)))
    }

    /// Lists the corrupt data that a lenient load has skipped.
    fn write_skipped(&self, out: &mut dyn Write) -> io::Result<()> {
        for outcome in &self.load.loaded.partitions {
            let Some(skipped) = outcome.stats().map(|stats| &stats.skipped).filter(|skipped| skipped.any())
            else {
                continue;
            };
            let head = format!("skipped      {}", sanitize(&outcome.topic_partition.to_string()));
            writeln!(
                out,
                "  {}  {}, {}, {} in total; ids may be missing or out of date",
                self.paint.style(Style::Bad, head),
                numbered(skipped.batches, "batch", "batches"),
                numbered(skipped.records, "single record", "single records"),
                size(skipped.bytes),
            )?;
            for location in skipped.places.iter().take(ITEMS_MAX) {
                self.write_location(out, &location.path, location.offset.0, location.position)?;
                write_detail(out, sanitize(&location.reason))?;
            }
            self.write_omitted_count(out, skipped.places.len())?;
            self.suggest_check(out, outcome)?;
        }
        Ok(())
    }

    fn write_tails(&self, out: &mut dyn Write) -> io::Result<()> {
        for outcome in &self.load.loaded.partitions {
            let Some(tail) = outcome.stats().and_then(|stats| stats.tail.as_ref()) else { continue };
            let head = format!("torn tail    {}", sanitize(&outcome.topic_partition.to_string()));
            writeln!(
                out,
                "  {}  {} ignored: an incomplete append, which a broker's recovery would truncate",
                self.paint.style(Style::Warning, head),
                size(tail.bytes),
            )?;
            self.write_location(out, &tail.path, tail.offset.0, tail.position)?;
            write_detail(out, sanitize(&tail.reason.to_string()))?;
            self.suggest_check(out, outcome)?;
        }
        Ok(())
    }

    fn write_states(&self, out: &mut dyn Write) -> io::Result<()> {
        let states = nonzero_counts(self.totals.by_state.iter().copied());
        self.write_named(out, "states", states.as_deref().unwrap_or("no ids"))
    }

    /// Counts the transactions that are decided but not complete.
    fn write_pending(&self, out: &mut dyn Write) -> io::Result<()> {
        let states = ["PrepareCommit", "PrepareAbort"].map(|name| (name, self.totals.count(name)));
        let Some(counts) = nonzero_counts(states) else {
            return self.write_named(out, "pending completion", "none");
        };

        let text = format!("{counts} · a coordinator must write their markers first");
        self.write_named(out, "pending completion", self.paint.style(Style::Warning, text))?;
        let mut list = self.command("list").arg("--markers");
        for (name, _) in states.iter().filter(|(_, ids)| *ids > 0) {
            list = list.option("--state", name);
        }
        self.write_named(out, "", list)
    }

    /// Starts a command line that reads the same log.
    fn command(&self, subcommand: &str) -> CommandLine {
        let command = CommandLine::new(subcommand).paths(self.directories);
        match self.load.loaded.topic.as_str() {
            TRANSACTION_STATE_TOPIC => command,
            topic => command.option("--topic", topic),
        }
    }

    /// Lists the data partitions with the most missing markers.
    fn write_markers(&self, out: &mut dyn Write) -> io::Result<()> {
        let Some(markers) = self.markers.filter(|markers| !markers.is_empty()) else { return Ok(()) };
        self.write_named(out, "markers", MarkerCounts::sum(markers))?;
        let mut waiting: Vec<_> = markers.iter().filter(|partition| partition.counts.missing > 0).collect();
        waiting.cold_sort_by_key(|partition| Reverse(partition.counts.missing));
        for PartitionMarkers { topic, partition, counts } in waiting.iter().take(ITEMS_MAX) {
            let name = cut(&format!("{topic}-{partition}"), ID_CHARS_MAX);
            self.write_named(out, "", format_args!("{name}  {counts}"))?;
        }
        self.write_omitted_count(out, waiting.len())
    }

    /// Counts the ongoing transactions, and names the oldest.
    fn write_ongoing(&self, out: &mut dyn Write) -> io::Result<()> {
        let open = self.totals.count(TransactionState::Ongoing.name());
        let oldest = oldest_open(self.load).map_err(io::Error::other)?;
        let mut text = if open == 0 { "none".to_owned() } else { format!("Ongoing {}", count(open)) };
        if let Some((start_ms, entry)) = oldest {
            let id = cut(&entry.id(), ID_CHARS_MAX);
            match age(start_ms, self.clock.now_ms) {
                Some(age) => text.push_str(&format!(" · oldest {}: {id}", duration(age))),
                None => text.push_str(&format!(" · the oldest starts after the reference time: {id}")),
            }
        }
        self.write_named(out, "open", text)?;
        if open > 0 {
            self.write_named(out, "", self.paint.style(Style::Dim, format_args!("as of {}", self.clock)))?;
            self.write_named(out, "", self.command("list").option("--state", "Ongoing"))?;
        }
        Ok(())
    }

    fn write_anomalies(&self, out: &mut dyn Write) -> io::Result<()> {
        let totals = &self.totals;
        if totals.gaps > 0 {
            let text = format!(
                "{}, {} missing: compaction leaves such gaps, and so does a lost segment",
                count(totals.gaps),
                numbered(totals.gap_offsets, "offset", "offsets")
            );
            self.write_named(out, "gaps", self.paint.style(Style::Dim, text))?;
        }

        let mut warn_if_any = |number: u64, name: &str, explanation: &str| -> io::Result<()> {
            if number == 0 {
                return Ok(());
            }
            self.write_named(
                out,
                name,
                self.paint.style(Style::Warning, format!("{}, {explanation}", count(number))),
            )
        };
        warn_if_any(
            totals.unknown_records,
            "unknown records",
            "with newer key or value versions; skipped, as a broker does",
        )?;
        warn_if_any(totals.control_batches, "control batches", "unexpected in this log; skipped")?;
        warn_if_any(
            totals.odd_values,
            "unusual values",
            "readable, but not as Kafka writes them (redrive describe shows a warning)",
        )
    }

    fn write_notices(&self, out: &mut dyn Write) -> io::Result<()> {
        let loaded = &self.load.loaded;
        let mut notices: Vec<_> =
            loaded.notices.iter().chain(loaded.partitions.iter().flat_map(|p| &p.notices)).collect();
        // The notices about bad replicas come first.
        notices.cold_sort_by_key(|notice| Reverse(is_bad_replica(notice)));
        for (i, notice) in notices.iter().take(ITEMS_MAX).enumerate() {
            let name = if i == 0 { "notices" } else { "" };
            let text = format!("{}: {}", shown_path(&notice.path), sanitize(&notice.kind.to_string()));
            let style = if is_bad_replica(notice) { Style::Warning } else { Style::Dim };
            self.write_named(out, name, self.paint.style(style, text))?;
        }
        self.write_omitted_count(out, notices.len())
    }

    /// Says how many of a list's `items` were not shown.
    fn write_omitted_count(&self, out: &mut dyn Write, items: usize) -> io::Result<()> {
        match items.saturating_sub(ITEMS_MAX) {
            0 => Ok(()),
            more => self.write_named(
                out,
                "",
                format_args!("and {} more: --format json lists them", count(more as u64)),
            ),
        }
    }
}

/// Writes a further line of a report of damage, indented past the column of labels.
fn write_detail(out: &mut dyn Write, text: impl Display) -> io::Result<()> {
    writeln!(out, "  {:LABEL_WIDTH$}{text}", "")
}

/// Finds the ongoing transaction that started first, and its start time.
fn oldest_open(load: &Load) -> Result<Option<(i64, TransactionEntry)>, Error> {
    let oldest_of = |map: &PartitionMap| {
        let mut oldest = None;
        map.for_each(&[TransactionState::Ongoing], |entry| {
            let Ok(view) = entry.view() else { return ControlFlow::Continue(()) };
            let start_ms = view.fields().start_timestamp_ms;
            let is_oldest_so_far = oldest.as_ref().is_none_or(|(oldest_ms, _)| start_ms < *oldest_ms);
            if start_ms >= 0 && is_oldest_so_far {
                oldest = Some((start_ms, entry.to_entry()));
            }
            ControlFlow::Continue(())
        })?;
        Ok(oldest)
    };
    let searches = load.numbered_maps().into_par_iter().map(|map| load.read_map(map, oldest_of));
    let oldest_by_partition = load.pool()?.install(|| searches.collect::<Result<Vec<_>, Error>>())?;
    Ok(oldest_by_partition.into_iter().flatten().min_by_key(|(start_ms, entry)| (*start_ms, entry.offset())))
}
