//! `redrive describe`: shows the state of transactional ids, and their history in the log.
//!
//! `locate` loads the partitions that hold the ids, and `history` interprets their records. This file runs the command,
//! prints the results, and explains why an id is missing. The *map* is the result of the load: each id's latest state.
//! A *refused* partition is one that failed to load, for example because it is corrupt.

mod history;
mod locate;

use std::collections::HashSet;
use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, Write};
use std::num::NonZero;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use redrive::Error;
use redrive::batch::Limits;
use redrive::internals::inspect::IdHistory;
use redrive::log_dir::PinnedLog;
use redrive::replay::Loaded;
use redrive::transaction_log::{TransactionState, decode_utf8, partition_for};

use self::history::{Expiry, ExpirySearch, HistoryEnd, HistoryRow, Rows};
use crate::cluster::{ClusterFlags, conflicts_with_files};
use crate::diagnosis::facts::Deadline;
use crate::diagnosis::markers::Markers;
use crate::diagnosis::temporary_mirror::{self, TemporaryMirror};
use crate::failure::{Failure, Status, check_interrupt};
use crate::input::clock::Clock;
use crate::input::coverage::{Coverage, Reason, TopicPartitions};
use crate::input::load::{AgeFlags, Format, Load, LoadArgs};
use crate::input::paths::{Access, resolve};
use crate::input::view::LoadView;
use crate::mirror::Scope;
use crate::output::console::{Console, Paint, Style};
use crate::output::json::{Elements, write_field, write_json, write_line};
use crate::output::row::{Id, Row, TAG_LAST_PRODUCER_EPOCH, Topic, ranges};
use crate::output::text::{age, cut, duration, or_none, sanitize, signed, utc};

/// Width of the column of names.
const NAME_WIDTH: usize = 28;
/// Longest id or topic in characters.
const ID_CHARS_MAX: usize = 200;
/// Longest list of partition ids of one topic in characters.
const PARTITIONS_CHARS_MAX: usize = 400;

/// Options of `redrive describe`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_args(conflicts_with_files(&["log_dir", "topic", "checkpoint"])))]
pub(crate) struct DescribeArgs {
    /// Log directory, partition or server.properties; omit it with --bootstrap-server
    #[arg(value_name = "LOG_DIR", required_unless_present = "bootstrap_server")]
    pub(crate) directory: Option<PathBuf>,

    /// Transactional ids
    ///
    /// Invalid UTF-8 is decoded as Kafka decodes it. For an id in PrepareCommit or PrepareAbort, its data
    /// partitions in the given directories are checked for missing markers.
    #[arg(value_name = "ID", required_unless_present_any = ["transactional_id", "bootstrap_server"])]
    pub(crate) ids: Vec<OsString>,

    /// Another log directory of the cluster; may be repeated
    #[arg(long, value_name = "DIR")]
    pub(crate) log_dir: Vec<PathBuf>,

    /// Also show every record of the ids, oldest first
    ///
    /// Includes tombstones. Scans the loaded partitions once per id, and stops at a partition's first corrupt
    /// batch even with --lenient.
    #[arg(long)]
    pub(crate) history: bool,

    /// Output format
    ///
    /// With --history, ndjson has one record of the log per line.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    /// The same as ID, as in kafka-transactions.sh
    #[arg(long, value_name = "ID")]
    transactional_id: Vec<OsString>,

    #[command(flatten)]
    cluster: ClusterFlags,

    #[command(flatten)]
    age: AgeFlags,

    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

pub(crate) fn run(args: &DescribeArgs, console: &mut Console) -> Result<Status, Failure> {
    let mut ids = [&args.ids[..], &args.transactional_id].concat();
    let mut directories = args.log_dir.clone();
    match (args.directory.clone(), &args.cluster.bootstrap_server) {
        // With a live cluster there is no directory, so the first positional argument is also an id.
        (Some(first), Some(_)) => ids.insert(0, first.into()),
        (Some(first), None) => directories.insert(0, first),
        (None, _) => {}
    }
    let directories = resolve(&directories, Access::Records, console)?;
    let ids = unique(&ids);
    if ids.is_empty() && args.cluster.bootstrap_server.is_some() {
        return Err(Failure::Usage("name a transactional id; `redrive list` shows them".to_owned()));
    }

    let mirror = TemporaryMirror::of(&args.cluster, Scope::default(), console)?;
    let loader = temporary_mirror::open(mirror.as_ref(), &directories, &args.load, console)?;
    let load = locate::load(&loader, &args.load, &ids, console)?;
    let view = load.report(console);
    let ids: Vec<_> = ids.into_iter().flat_map(|id| locate::interpret(&load.loaded, id)).collect();

    // A temporary mirror has only the transaction log, so it has no data partitions in which to look for markers.
    let is_live = mirror.is_some();
    let markers = Markers::find(&load, |entry| !is_live && ids.iter().any(|id| *id == entry.id()), console)?;
    let marker_status = markers.report_unreadable(console);

    // For a missing id, the partition count tells where to look for its tombstone.
    let lacks_id = ids.iter().any(|id| !locate::contains(&load.loaded, id));
    let mut partition_count = if lacks_id {
        let partitions = TopicPartitions::find(&loader.replay.directories()?, &load.loaded.topic).ok();
        partitions.and_then(|partitions| NonZero::new(partitions.count?))
    } else {
        None
    };

    let mut describe = Describe {
        load: &load,
        ids,
        markers: &markers,
        logs: if args.history || lacks_id { load.pin_logs()? } else { Vec::new() },
        limits: args.load.limit.limits(),
        shows_history: args.history,
        clock: loader.current_clock(args.age.now, is_live)?,
        is_live,
        paint: console.paint_out,
        missing: Vec::new(),
        expired: Vec::new(),
        history_errors: Vec::new(),
    };

    let searched = describe.find_expired(partition_count);
    let written = searched.and_then(|()| match args.format {
        Format::Text => describe.write_text(&mut *console.out),
        Format::Json => describe.write_document(&view, &mut *console.out),
        Format::Ndjson => describe.write_ndjson(&mut *console.out),
    });
    check_interrupt(&load.cancel)?;

    let Describe { missing, expired, history_errors, .. } = describe;
    let history_statuses = history_errors.iter().map(|(_, status)| *status);
    let mut status = history_statuses.fold(view.status().worst(marker_status), Status::worst);
    if !missing.is_empty() {
        // A script must not take a missing partition for an unknown id.
        let partitions =
            TopicPartitions::of_load(&loader.replay.directories()?, view.topic, &args.load.partition);
        let may_exist = partitions.is_some_and(|partitions| missing.iter().any(|id| partitions.may_hide(id)));
        status = status.or(if may_exist { Status::Unreadable } else { Status::FoundWrong });
    }

    // Print the results before the messages about them.
    let ended = console.finish(written, status);

    let is_complete = has_every_id(&view);
    if partition_count.is_none() && !missing.is_empty() {
        partition_count = locate::partition_count(&load.loaded);
    }
    for id in missing {
        let expiry = expired.iter().find(|expiry| expiry.is_of(&id));
        let why = why_missing(&load.loaded, &id, expiry, partition_count, is_complete);
        console.say(Style::Bad, format!("there is no transactional id {}{why}", cut(&id, ID_CHARS_MAX)));
    }
    for (sentence, _) in history_errors {
        console.say(Style::Bad, sentence);
    }
    ended
}

/// Whether the loaded partitions show every id that exists in them.
///
/// A partition's coverage lists the reasons for which records are hidden from the input. One of them is harmless: a
/// mirror of a live cluster may have missed records that the cleaner removed, but the cleaner never removes the latest
/// record of an existing id.
fn has_every_id(view: &LoadView<'_>) -> bool {
    view.coverage().iter().flat_map(Coverage::hidden).all(|reason| reason == Reason::MissedByMirror)
}

/// Ends the sentence "there is no transactional id …" with the reason.
///
/// `count` is the topic's number of partitions, if known. `is_complete` says whether the input has every id that
/// exists.
fn why_missing(
    loaded: &Loaded,
    id: &str,
    expiry: Option<&Expiry>,
    count: Option<NonZero<u32>>,
    is_complete: bool,
) -> String {
    if let Some(expiry) = expiry {
        return format!(
            ": it {} (transactional.id.expiration.ms); its producer gets InvalidPidMappingException, and must be created again",
            expiry.describe()
        );
    }
    if let Some(advice) = count.and_then(|count| locate::absent_partition(loaded, id, count)) {
        return format!(" in the input: {advice}");
    }

    if is_complete {
        ": it never existed, or it is old enough for compaction to have erased every trace".to_owned()
    } else if loaded.refused().next().is_none() {
        " in the part that could be read".to_owned()
    } else {
        ", but partitions were refused that may hold it".to_owned()
    }
}

/// Decodes the ids as Kafka does, and removes duplicates.
fn unique(ids: &[OsString]) -> Vec<String> {
    let mut seen = HashSet::new();
    ids.iter()
        .map(|id| decode_utf8(id.as_bytes()).into_owned())
        .filter(|id| seen.insert(id.clone()))
        .collect()
}

/// One run of the command: what it prints from, and the problems that it finds while printing.
struct Describe<'a> {
    load: &'a Load,
    ids: Vec<String>,
    markers: &'a Markers,
    /// The segments of each partition of the load, in the load's order, or `None` where they can no longer be listed.
    /// It is empty if no history has to be read.
    logs: Vec<Option<PinnedLog>>,
    limits: Limits,
    shows_history: bool,
    /// Whether the log is a temporary copy from a live cluster.
    is_live: bool,
    clock: Clock,
    paint: Paint,
    /// Ids that were not found.
    missing: Vec<String>,
    /// The ids that are not in the map, and whose tombstone is still in the log.
    expired: Vec<Expiry>,
    /// Why histories ended early, each with its exit status.
    history_errors: Vec<(String, Status)>,
}

impl<'a> Describe<'a> {
    /// Visits the current state of an id, and returns whether it has any. If the partition count has changed, an id can
    /// have a state in several partitions.
    fn visit_states(
        &self,
        id: &str,
        mut receive: impl FnMut(&Row<'_>) -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut found = false;
        for outcome in &self.load.loaded.partitions {
            let Some(map) = outcome.map() else { continue };
            if let Some(entry) = map.get(id).map_err(io::Error::other)? {
                let partition = outcome.topic_partition.partition;
                let row = Row::new(partition, &entry).map_err(io::Error::other)?;
                receive(&row.with_markers(self.markers.of(partition, entry.offset().0)))?;
                found = true;
            }
        }
        Ok(found)
    }

    /// Looks for the tombstone of each id that is not in the map. `count` is the topic's partition count, if it is
    /// known.
    fn find_expired(&mut self, count: Option<NonZero<u32>>) -> io::Result<()> {
        for id in self.ids.clone() {
            if locate::contains(&self.load.loaded, &id) {
                continue;
            }
            let mut search = ExpirySearch::default();
            let home_partition = count.map(|count| partition_for(id.as_bytes(), count));
            self.walk_history(&id, home_partition, &mut |row| {
                search.see(&row);
                Ok(())
            })?;

            // Trust the tombstone only if the whole log was read, because the id may have been created again after any
            // damage. In a refused partition, the walk ends at the damage without an error, so check for that too.
            let was_walked = |partition: i32| home_partition.is_none_or(|home| home == partition);
            let is_refused =
                self.load.loaded.refused().any(|outcome| was_walked(outcome.topic_partition.partition));
            if self.history_errors.is_empty() && !is_refused {
                self.expired.extend(search.found);
            }
            // Forget the walk's errors: the load has reported the damage, and `--history` makes its own walk.
            self.history_errors.clear();
        }
        Ok(())
    }

    /// Visits every record of an id, in each partition or in `only_partition`, and returns their number. If a partition
    /// cannot be read to its end, the reason is added to `history_errors`.
    fn walk_history(
        &mut self,
        id: &str,
        only_partition: Option<i32>,
        receive: &mut dyn FnMut(HistoryRow<'_>) -> io::Result<()>,
    ) -> io::Result<u64> {
        let mut records = 0;
        for (outcome, log) in self.load.loaded.partitions.iter().zip(&self.logs) {
            let name = &outcome.topic_partition;
            if only_partition.is_some_and(|partition| partition != name.partition) {
                continue;
            }
            let mut rows = Rows::default();
            let (reason, status) = match (log, outcome.error()) {
                // The load has already reported these errors.
                (None, Some(_)) | (_, Some(Error::DuplicatePartition { .. })) => continue,
                (None, None) => ("its segments can no longer be listed".to_owned(), Status::Unreadable),
                (Some(log), _) => {
                    let history = IdHistory::new(&*log.storage, &log.snapshot).until(outcome);
                    let history = history.limits(self.limits.clone()).cancel(self.load.cancel.clone());
                    let walked = history.for_each(id, |record| {
                        records += 1;
                        receive(rows.next(name.partition, &record, self.is_live))
                            .map_err(HistoryEnd::Receiver)
                    });
                    match walked {
                        Ok(()) => continue,
                        Err(HistoryEnd::Receiver(error)) => return Err(error),
                        Err(HistoryEnd::Engine(Error::Cancelled)) => {
                            return Err(io::ErrorKind::Interrupted.into());
                        }
                        Err(HistoryEnd::Engine(error)) => (error.to_string(), Status::of_error(&error)),
                    }
                }
            };

            let error = (format!("the history in {name} ends early: {reason}"), status);
            if !self.history_errors.contains(&error) {
                self.history_errors.push(error);
            }
        }
        Ok(records)
    }

    /// Writes a line for each state of the ids, or with `--history` for each of their records.
    fn write_ndjson(&mut self, out: &mut dyn Write) -> io::Result<()> {
        for id in self.ids.clone() {
            let found = if self.shows_history {
                let records = self.walk_history(&id, None, &mut |row| write_line(out, &row))?;
                records > 0
            } else {
                self.visit_states(&id, |row| write_line(out, row))?
            };
            if !found {
                self.missing.push(id);
            }
        }
        Ok(())
    }

    /// Writes one JSON document.
    fn write_document(&mut self, view: &LoadView<'_>, out: &mut dyn Write) -> io::Result<()> {
        view.write_head(out, "transactions")?;
        let mut elements = Elements::default();
        let mut absent = Vec::new();
        for id in &self.ids {
            let found = self.visit_states(id, |row| elements.push(out, row))?;
            if !found {
                absent.push(id.clone());
            }
        }
        out.write_all(b"]")?;

        if self.shows_history {
            out.write_all(b",\"history\":[")?;
            let mut elements = Elements::default();
            for id in self.ids.clone() {
                let records = self.walk_history(&id, None, &mut |row| elements.push(out, &row))?;
                if records > 0 {
                    absent.retain(|absent| *absent != id);
                }
            }
            out.write_all(b"],\"historyEndsEarly\":")?;
            write_json(out, &Vec::from_iter(self.history_errors.iter().map(|(sentence, _)| sentence)))?;
        }

        write_field(out, "missing", &absent.iter().map(|id| Id::new(id.as_bytes())).collect::<Vec<_>>())?;
        self.missing = absent;
        if !self.expired.is_empty() {
            write_field(out, "expired", &self.expired)?;
        }
        out.write_all(b"}\n")
    }

    fn write_text(&mut self, out: &mut dyn Write) -> io::Result<()> {
        for (i, id) in self.ids.clone().iter().enumerate() {
            if i > 0 {
                writeln!(out)?;
            }
            let mut found = self.visit_states(id, |row| self.write_state(out, row))?;
            if self.shows_history {
                if !found {
                    self.write_absent_state(out, id)?;
                }
                writeln!(out, "  history")?;
                let paint = self.paint;
                let mut last_path = String::new();
                let records =
                    self.walk_history(id, None, &mut |row| write_record(out, &row, &mut last_path, paint))?;
                found |= records > 0;
            }
            if !found {
                self.missing.push(id.clone());
            }
        }
        Ok(())
    }

    /// Writes one line of the text format: a name and its value.
    fn write_named(&self, out: &mut dyn Write, name: &str, text: impl Display) -> io::Result<()> {
        writeln!(out, "  {}{text}", self.paint.style(Style::Dim, format_args!("{name:<NAME_WIDTH$}")))
    }

    /// Writes the lines that precede the history of an id that is not in the map.
    fn write_absent_state(&self, out: &mut dyn Write, id: &str) -> io::Result<()> {
        self.write_named(out, "transactional id", self.paint.style(Style::Bold, cut(id, ID_CHARS_MAX)))?;
        let expiry = self.expired.iter().find(|expiry| expiry.is_of(id)).map(Expiry::describe);
        let why = expiry.as_deref().unwrap_or("never written, or its records are gone");
        self.write_named(out, "state", format_args!("not in the map: {why}"))
    }

    /// Writes the state of one id as text.
    fn write_state(&self, out: &mut dyn Write, row: &Row<'_>) -> io::Result<()> {
        let fields = &row.fields;
        let id = self.paint.style(Style::Bold, cut(&row.id.transactional_id, ID_CHARS_MAX));
        self.write_named(out, "transactional id", id)?;
        if let Some(stored) = &row.id.transactional_id_base64 {
            self.write_named(out, "stored id, base64", cut(stored, ID_CHARS_MAX))?;
        }
        self.write_named(out, "state", fields.transaction_status)?;
        self.write_named(out, "coordinator partition", row.partition)?;
        self.write_named(out, "offset", signed(row.offset))?;
        self.write_named(out, "value version", row.value_version)?;
        self.write_named(out, "producer id", fields.producer_id)?;
        self.write_named(out, "producer epoch", fields.producer_epoch)?;
        self.write_named(out, "previous producer id", or_none(fields.previous_producer_id))?;
        self.write_named(out, "next producer id", or_none(fields.next_producer_id))?;
        self.write_named(out, "next producer epoch", or_none(fields.next_producer_epoch.into()))?;

        let last_epoch = fields.last_producer_epoch;
        if let Some(epoch) = last_epoch {
            self.write_named(out, "last producer epoch", or_none(epoch.into()))?;
        }
        self.write_named(out, "client transaction version", fields.client_transaction_version)?;

        let timeout_ms = fields.transaction_timeout_ms;
        let timeout = match u64::try_from(timeout_ms) {
            Ok(ms) => format!("{} ({timeout_ms} ms)", duration(Duration::from_millis(ms))),
            Err(_) => format!("{timeout_ms} ms"),
        };
        self.write_named(out, "timeout", timeout)?;
        self.write_named(out, "started", self.time_with_age(fields.transaction_start_timestamp_ms))?;
        self.write_named(
            out,
            "last update",
            self.time_with_age(fields.transaction_last_update_timestamp_ms),
        )?;
        if fields.transaction_status == TransactionState::Ongoing.name()
            && fields.transaction_start_timestamp_ms >= 0
        {
            let deadline =
                Deadline { start_ms: fields.transaction_start_timestamp_ms, timeout_ms, is_decided: false };
            self.write_named(out, "deadline", deadline.describe(self.clock.now_ms))?;
        }
        self.write_named(out, "ages as of", self.clock)?;

        let topics = &fields.transaction_partitions;
        if topics.is_empty() {
            self.write_named(out, "open partitions", "none")?;
        }
        for (i, topic) in topics.iter().enumerate() {
            self.write_named(out, if i == 0 { "open partitions" } else { "" }, shown_topic(topic))?;
        }
        let markers = self.markers.of(row.partition, row.offset).unwrap_or_default();
        for (i, marker) in markers.iter().enumerate() {
            self.write_named(out, if i == 0 { "markers" } else { "" }, marker)?;
        }

        // The last producer epoch is one of the tagged fields, and was written above.
        let was_written = |tag| tag == TAG_LAST_PRODUCER_EPOCH && last_epoch.is_some();
        for field in fields.unknown_tagged_fields.iter().filter(|field| !was_written(field.tag)) {
            let text = format!("tag {}, base64 {}", field.tag, cut(&field.data, ID_CHARS_MAX));
            self.write_named(out, "unknown tagged field", text)?;
        }
        if let Some(warning) = &fields.warning {
            self.write_named(out, "warning", self.paint.style(Style::Warning, sanitize(warning)))?;
        }
        Ok(())
    }

    /// Formats a timestamp with its age.
    fn time_with_age(&self, ms: i64) -> String {
        if ms < 0 {
            return "none".to_owned();
        }
        match age(ms, self.clock.now_ms) {
            Some(age) => format!("{} UTC, {} ago", utc(ms), duration(age)),
            None => format!("{} UTC, after the reference time", utc(ms)),
        }
    }
}

/// Formats a topic with its partitions, such as `orders-0,3`, and truncates a long list.
fn shown_topic(topic: &Topic<'_>) -> String {
    let partitions = ranges(&topic.partition_ids);
    let partitions = match partitions.char_indices().nth(PARTITIONS_CHARS_MAX) {
        Some((at, _)) => format!("{}… ({} partitions)", &partitions[..at], topic.partition_ids.len()),
        None => partitions,
    };
    format!("{}-{partitions}", cut(&topic.topic, ID_CHARS_MAX))
}

/// Writes one history record, preceded by the segment's path when that changes.
fn write_record(
    out: &mut dyn Write,
    row: &HistoryRow<'_>,
    last_path: &mut String,
    paint: Paint,
) -> io::Result<()> {
    if let Some(path) = row.path.as_ref().filter(|path| *path != last_path) {
        last_path.clone_from(path);
        writeln!(out, "    {}", paint.style(Style::Dim, sanitize(path)))?;
    }
    let position = row.position.map(|position| format!("byte {position:<12} ")).unwrap_or_default();
    write!(out, "    {:>14}  {position}{:<24}", signed(row.offset), utc(row.timestamp))?;

    let Some(fields) = &row.fields else {
        if row.tombstone {
            return writeln!(out, " {}", paint.style(Style::Warning, "tombstone"));
        }
        let version = row.value_version.unwrap_or_default();
        return writeln!(out, " value of unknown version {version}");
    };
    write!(
        out,
        " {:<15} producer {} epoch {}",
        fields.transaction_status, fields.producer_id, fields.producer_epoch
    )?;

    // A coordinator usually stores the current producer id as the previous one too. The two differ only just after the
    // producer id has changed, and only then is the previous one worth showing.
    if fields.previous_producer_id >= 0 && fields.previous_producer_id != fields.producer_id {
        write!(out, " previous {}", fields.previous_producer_id)?;
    }
    if fields.next_producer_id >= 0 {
        write!(out, " next {}", fields.next_producer_id)?;
    }
    if fields.next_producer_epoch >= 0 {
        write!(out, " next epoch {}", fields.next_producer_epoch)?;
    }

    for topic in &fields.transaction_partitions {
        write!(out, "  {}", shown_topic(topic))?;
    }
    if let Some(cause) = row.abort_cause {
        write!(out, "  {}", paint.style(Style::Warning, format_args!("({})", cause.describe(fields))))?;
    }
    writeln!(out)
}
