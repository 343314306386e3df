//! Prints the summary of `redrive replay` for people: what was loaded, any damage, and the transactions that are still
//! open or waiting for markers.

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

use super::totals::Totals;
use crate::commands::markers::{MarkerCounts, PartitionMarkers};
use crate::input::clock::Clock;
use crate::input::load::{Load, RUNNING_BROKER, is_bad_replica, shown_path};
use crate::output::console::{Paint, Style};
use crate::output::shell::CommandLine;
use crate::output::text::{age, count, cut, duration, numbered, percent, sanitize, signed, size};

/// Width of the column of names.
const NAME: usize = 20;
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
    directories: &'a [PathBuf],
    paint: Paint,
    clock: Clock,
}

impl SummaryText<'_> {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        self.head(out)?;
        for note in self.load.checkpoint_notes() {
            writeln!(out, "  {}", sanitize(&note))?;
        }
        self.refused(out)?;
        self.skipped(out)?;
        self.tails(out)?;
        writeln!(out)?;
        self.states(out)?;
        self.pending(out)?;
        self.markers(out)?;
        self.open(out)?;
        self.anomalies(out)?;
        self.notices(out)
    }

    fn named(&self, out: &mut dyn Write, name: &str, text: impl Display) -> io::Result<()> {
        // Pad the name before colouring it, because the padding would count the colour codes.
        writeln!(out, "  {}{text}", self.paint.style(Style::Bold, format_args!("{name:<NAME$}")))
    }

    /// Writes how the log was loaded, and how long that took.
    fn head(&self, out: &mut dyn Write) -> io::Result<()> {
        let loaded = &self.load.loaded;
        let totals = &self.totals;
        let partitions = loaded.partitions.len();
        writeln!(
            out,
            "  {}  {} · {} · cpu: {} · page cache: {} · {}, {}",
            self.paint.style(Style::Bold, sanitize(&loaded.topic)),
            numbered(partitions as u64, "partition", "partitions"),
            size(totals.bytes),
            loaded.cpu,
            loaded.cache.name(),
            loaded.io.name(),
            numbered(loaded.threads as u64, "thread", "threads"),
        )?;
        if loaded.is_moving {
            writeln!(out, "  {}", self.paint.style(Style::Warning, RUNNING_BROKER))?;
        }

        let style = if totals.refused == 0 { Style::Good } else { Style::Bad };
        let text = format!("loaded {} of {}", count(totals.loaded as u64), count(partitions as u64));
        let dead = totals.records.saturating_sub(totals.ids + totals.unknown_records);
        let what = if totals.tombstones > 0 { "superseded or tombstones" } else { "superseded" };
        writeln!(
            out,
            "\n  {} {} in {}    ids {}    records {} ({} {what})",
            self.paint.style(style, text),
            plural(partitions as u64, "partition", "partitions"),
            duration(loaded.elapsed),
            count(totals.ids),
            count(totals.records),
            percent(dead, totals.records),
        )
    }

    fn refused(&self, out: &mut dyn Write) -> io::Result<()> {
        for outcome in self.load.loaded.refused() {
            let Some(error) = outcome.error() else { continue };
            self.refusal(out, outcome, error)?;
            if matches!(error.kind(), "corrupt" | "missing-records" | "not-read") {
                self.suggest_check(out, outcome)?;
            }
        }
        if self.totals.refused > 0 {
            writeln!(out, "  {:13}these figures exclude refused partitions", "")?;
        }
        Ok(())
    }

    fn refusal(&self, out: &mut dyn Write, outcome: &ReplayedPartition, error: &Error) -> io::Result<()> {
        let head = format!("refused      {}", sanitize(&outcome.topic_partition.to_string()));
        let head = self.paint.style(Style::Bad, head);
        match error {
            Error::Corrupt(corruption) => {
                writeln!(out, "  {head}  {}", sanitize(&corruption.reason.to_string()))?;
                self.location(out, &corruption.path, corruption.offset.0, corruption.position)?;
                if let Some(id) = &corruption.transactional_id {
                    writeln!(out, "  {:13}transactional id {}", "", cut(&decode_utf8(id), ID_CHARS_MAX))?;
                }
                writeln!(out, "  {:13}{}", "", sanitize(&corruption.broker.to_string()))
            }
            Error::Unsupported { path, offset, position, reason } => {
                writeln!(out, "  {head}  {}", sanitize(reason))?;
                self.location(out, path, offset.0, *position)
            }
            other => writeln!(out, "  {head}  {}", sanitize(&other.to_string())),
        }
    }

    /// Writes a command that examines a partition in detail.
    fn suggest_check(&self, out: &mut dyn Write, outcome: &ReplayedPartition) -> io::Result<()> {
        let command = match self.directories.iter().any(|path| path.is_file()) {
            true => CommandLine::new("dump").paths(self.directories),
            false => CommandLine::new("verify").path(&outcome.directory),
        };
        writeln!(out, "  {:13}{command}", "")
    }

    fn location(&self, out: &mut dyn Write, path: &Path, offset: i64, position: u64) -> io::Result<()> {
        writeln!(out, "  {:13}{}", "", shown_path(path))?;
        writeln!(out, "  {:13}offset {}  byte {}", "", signed(offset), count(position))
    }

    /// Lists the corrupt data that a lenient load has skipped.
    fn skipped(&self, out: &mut dyn Write) -> io::Result<()> {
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
                self.location(out, &location.path, location.offset.0, location.position)?;
                writeln!(out, "  {:13}{}", "", sanitize(&location.reason))?;
            }
            self.more(out, skipped.places.len())?;
            self.suggest_check(out, outcome)?;
        }
        Ok(())
    }

    fn tails(&self, out: &mut dyn Write) -> io::Result<()> {
        for outcome in &self.load.loaded.partitions {
            let Some(tail) = outcome.stats().and_then(|stats| stats.tail.as_ref()) else { continue };
            let head = format!("torn tail    {}", sanitize(&outcome.topic_partition.to_string()));
            writeln!(
                out,
                "  {}  {} ignored: an incomplete append, which a broker's recovery would truncate",
                self.paint.style(Style::Warning, head),
                size(tail.bytes),
            )?;
            self.location(out, &tail.path, tail.offset.0, tail.position)?;
            writeln!(out, "  {:13}{}", "", sanitize(&tail.reason.to_string()))?;
            self.suggest_check(out, outcome)?;
        }
        Ok(())
    }

    fn states(&self, out: &mut dyn Write) -> io::Result<()> {
        let states: Vec<String> = self
            .totals
            .by_state
            .iter()
            .filter(|(_, ids)| *ids > 0)
            .map(|(name, ids)| format!("{name} {}", count(*ids)))
            .collect();
        let states = if states.is_empty() { "no ids".to_owned() } else { states.join(" · ") };
        self.named(out, "states", states)
    }

    /// Counts the transactions that are decided but not complete.
    fn pending(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.totals.pending_completion() == 0 {
            return self.named(out, "pending completion", "none");
        }
        let states: Vec<(&str, u64)> = ["PrepareCommit", "PrepareAbort"]
            .into_iter()
            .map(|name| (name, self.totals.count(name)))
            .filter(|(_, ids)| *ids > 0)
            .collect();
        let counts: Vec<String> =
            states.iter().map(|(name, ids)| format!("{name} {}", count(*ids))).collect();
        let text = format!("{} · a coordinator must write their markers first", counts.join(" · "));
        self.named(out, "pending completion", self.paint.style(Style::Warning, text))?;
        let list = self.command("list").arg("--markers");
        self.named(out, "", states.iter().fold(list, |list, (name, _)| list.option("--state", name)))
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
    fn markers(&self, out: &mut dyn Write) -> io::Result<()> {
        let Some(markers) = self.markers.filter(|markers| !markers.is_empty()) else { return Ok(()) };
        self.named(out, "markers", MarkerCounts::sum(markers))?;
        let mut waiting: Vec<_> = markers.iter().filter(|partition| partition.counts.missing > 0).collect();
        waiting.cold_sort_by_key(|partition| Reverse(partition.counts.missing));
        for PartitionMarkers { topic, partition, counts } in waiting.iter().take(ITEMS_MAX) {
            let name = cut(&format!("{topic}-{partition}"), ID_CHARS_MAX);
            self.named(out, "", format_args!("{name}  {counts}"))?;
        }
        self.more(out, waiting.len())
    }

    /// Counts the ongoing transactions, and names the oldest.
    fn open(&self, out: &mut dyn Write) -> io::Result<()> {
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
        self.named(out, "open", text)?;
        if open > 0 {
            self.named(out, "", self.paint.style(Style::Dim, format_args!("as of {}", self.clock)))?;
            self.named(out, "", self.command("list").option("--state", "Ongoing"))?;
        }
        Ok(())
    }

    fn anomalies(&self, out: &mut dyn Write) -> io::Result<()> {
        let totals = &self.totals;
        if totals.gaps > 0 {
            let text = format!(
                "{}, {} missing: compaction leaves such gaps, and so does a lost segment",
                count(totals.gaps),
                numbered(totals.gap_offsets, "offset", "offsets")
            );
            self.named(out, "gaps", self.paint.style(Style::Dim, text))?;
        }

        for (number, name, what) in [
            (
                totals.unknown_records,
                "unknown records",
                "with newer key or value versions; skipped, as a broker does",
            ),
            (totals.control_batches, "control batches", "unexpected in this log; skipped"),
            (
                totals.odd_values,
                "unusual values",
                "readable, but not as Kafka writes them (redrive describe shows a warning)",
            ),
        ] {
            if number > 0 {
                self.named(
                    out,
                    name,
                    self.paint.style(Style::Warning, format!("{}, {what}", count(number))),
                )?;
            }
        }
        Ok(())
    }

    fn notices(&self, out: &mut dyn Write) -> io::Result<()> {
        let loaded = &self.load.loaded;
        let mut notices: Vec<_> =
            loaded.notices.iter().chain(loaded.partitions.iter().flat_map(|p| &p.notices)).collect();
        // False sorts first, so the notices about bad replicas come first.
        notices.cold_sort_by_key(|notice| !is_bad_replica(notice));
        for (i, notice) in notices.iter().take(ITEMS_MAX).enumerate() {
            let name = if i == 0 { "notices" } else { "" };
            let text = format!("{}: {}", shown_path(&notice.path), sanitize(&notice.kind.to_string()));
            let style = if is_bad_replica(notice) { Style::Warning } else { Style::Dim };
            self.named(out, name, self.paint.style(style, text))?;
        }
        self.more(out, notices.len())
    }

    /// Says how many of a list's `items` were not shown.
    fn more(&self, out: &mut dyn Write, items: usize) -> io::Result<()> {
        match items.saturating_sub(ITEMS_MAX) {
            0 => Ok(()),
            more => {
                self.named(out, "", format_args!("and {} more: --format json lists them", count(more as u64)))
            }
        }
    }
}

/// Finds the ongoing transaction that started first, and its start time.
fn oldest_open(load: &Load) -> Result<Option<(i64, TransactionEntry)>, Error> {
    let oldest_of = |map: &PartitionMap| {
        let mut oldest = None;
        map.for_each(&[TransactionState::Ongoing], |entry| {
            let start_ms = entry.view().map_or(-1, |view| view.fields().start_timestamp_ms);
            if start_ms >= 0 && oldest.as_ref().is_none_or(|(oldest_ms, _)| start_ms < *oldest_ms) {
                oldest = Some((start_ms, entry.to_entry()));
            }
            ControlFlow::Continue(())
        })?;
        Ok(oldest)
    };
    let each = load.numbered_maps().into_par_iter().map(|map| load.read_map(map, oldest_of));
    let found = load.pool()?.install(|| each.collect::<Result<Vec<_>, Error>>())?;
    Ok(found.into_iter().flatten().min_by_key(|(start_ms, entry)| (*start_ms, entry.offset())))
}

fn plural<'a>(number: u64, one: &'a str, many: &'a str) -> &'a str {
    if number == 1 { one } else { many }
}
