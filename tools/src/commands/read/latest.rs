//! `read --latest`: the newest live record of each key.
//!
//! Each partition is loaded into a table, which is an index from each key to its latest record. Partitions are loaded
//! and printed one at a time, so the command needs memory only for the largest table and for [`SharedKeys`].
//!
//! A partition's `Coverage` lists its gaps, which are the offsets that the input cannot show.
//!
//! The search for keys in several partitions takes up to 100 bytes per key. Beyond 14 million keys or an eighth of the
//! memory, the command warns that not all keys were compared.
//!
//! The number of partitions comes from a mirror or from the KRaft metadata log in a log directory. Without either, the
//! command notices a missing partition only if it leaves a gap in the numbering, or if a checkpoint file names it. A
//! warning says that more may be missing.
//!
//! In a mirror, `read --latest` keeps a checkpoint for each partition and isolation level. It scans everything again
//! after the log start offset has moved. A batch that a checkpoint covers is checked only if a record is read from it,
//! so corruption there can end the output partway or go unnoticed; `verify` checks every batch. No checkpoint is
//! written if it would not fit in memory.

use std::ffi::OsString;
use std::io::{self, Write};
use std::num::NonZero;
use std::os::unix::ffi::OsStrExt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redrive::Error;
use redrive::batch::Limits;
use redrive::internals::{TableRecord, TableSettings, TableSnapshot};
use redrive::log::Log;
use redrive::log_dir::Cluster;
use redrive::producer_state::Isolation;
use redrive::replay::IoChoice;
use redrive::types::TopicPartition;
use serde::Serialize;

use super::checks::{end_object, suggest_dump};
use super::record::{Payload, RecordJson, write_text};
use super::shared_keys::SharedKeys;
use super::summary::{Summary, Totals};
use super::table::{is_held_back, load};
use crate::diagnosis::facts::Directories;
use crate::failure::{Failure, Status};
use crate::input::coverage::{Coverage, Reason, TopicPartitions};
use crate::input::load::Format;
use crate::input::partition::{Inputs, OpenPartition, PartitionArgs};
use crate::output::console::{Console, Style};
use crate::output::json::{Elements, write_field, write_json, write_line};
use crate::output::text::{counted, quoted};
use crate::parallel::threads_or_cores;
use crate::process::memory;
use crate::restart;

/// The cache of decompressed batches gets at most the remaining memory divided by this.
const CACHE_DIVISOR: u64 = 8;

#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Latest values")]
#[command(group(clap::ArgGroup::new("view").args(["key", "key_hex", "key_base64", "summary"]).requires("latest")))]
pub(super) struct LatestFlags {
    /// Show only the newest record of each key, without deleted keys
    ///
    /// Records are in offset order. Those without a key are skipped, and by default those of aborted and open
    /// transactions. In a mirror, and nowhere else, it keeps a checkpoint so that the next read scans only new records.
    #[arg(long, conflicts_with_all = ["from", "offset", "show_control"])]
    latest: bool,

    /// Look up one key, given as text
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    key: Option<OsString>,

    /// Look up one key, given in hexadecimal
    #[arg(long, value_name = "HEX", value_parser = parse_hex)]
    key_hex: Option<Box<[u8]>>,

    /// Look up one key, given in base64 as in the JSON output
    #[arg(long, value_name = "BASE64", value_parser = parse_base64)]
    key_base64: Option<Box<[u8]>>,

    /// Count live keys, live and dead bytes and tombstones, and list the largest keys
    #[arg(long, conflicts_with = "max_records")]
    summary: bool,

    /// Number of threads [default: available cores]
    #[arg(long, value_name = "N", requires = "latest", hide_short_help = true)]
    threads: Option<NonZero<usize>>,

    /// I/O mode of the scan; the values that are printed are always mapped
    #[arg(long, value_enum, default_value_t, requires = "latest", hide_short_help = true)]
    io: ScanIo,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum ScanIo {
    /// pread under a running broker, otherwise mmap
    #[default]
    Auto,
    /// Map the files
    Mmap,
    /// Buffered reads
    Pread,
}

impl LatestFlags {
    pub(super) fn is_on(&self) -> bool {
        self.latest
    }

    /// With `--summary`, warns about the settings that keep the cleaner from removing superseded records.
    fn explain_dead_bytes(&self, inputs: &Inputs, topic: &str, console: &mut Console) {
        if !self.summary {
            return;
        }
        let settings = Directories::new(inputs.dirs.clone()).settings(topic);
        for clause in settings.lack_of_compaction().into_iter().chain(settings.compaction_delays()) {
            console.say(Style::Warning, format!("{topic} {clause}"));
        }
    }

    fn view(&self) -> View<'_> {
        let text = self.key.as_ref().map(|key| key.as_bytes());
        match text.or(self.key_hex.as_deref()).or(self.key_base64.as_deref()) {
            Some(key) => View::Key(key),
            None if self.summary => View::Summary,
            None => View::Records,
        }
    }
}

fn parse_hex(text: &str) -> Result<Box<[u8]>, &'static str> {
    let byte = |pair: &[u8]| {
        let &[high, low] = pair else { return None };
        u8::try_from(char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?).ok()
    };
    let digits = text.strip_prefix("0x").unwrap_or(text).as_bytes();
    digits.chunks(2).map(byte).collect::<Option<_>>().ok_or("write two digits for each byte, like 00ff2a")
}

fn parse_base64(text: &str) -> Result<Box<[u8]>, &'static str> {
    STANDARD.decode(text).map(Into::into).map_err(|_| "write it with padding, like YWxpY2U=")
}

/// The options that `read` also has without `--latest`.
pub(super) struct Request<'a> {
    pub(super) input: &'a PartitionArgs,
    pub(super) whole_topic: Option<&'a str>,
    pub(super) isolation: Isolation,
    pub(super) max_records: Option<u64>,
    pub(super) format: Format,
    pub(super) payload: Payload,
    pub(super) limits: Limits,
    pub(super) memory: Option<u64>,
}

#[derive(Clone, Copy)]
enum View<'a> {
    Records,
    Key(&'a [u8]),
    Summary,
}

/// A record as a line of NDJSON. It names its partition if a whole topic is read.
#[derive(Serialize)]
struct Located<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<i32>,
    #[serde(flatten)]
    record: RecordJson<'a>,
}

pub(super) fn run(
    request: &Request<'_>,
    flags: &LatestFlags,
    console: &mut Console,
) -> Result<Status, Failure> {
    let mut printer = LatestPrinter {
        request,
        flags,
        left: request.max_records.unwrap_or(u64::MAX),
        status: Status::Fine,
        has_key: false,
        may_hide_key: false,
        shared_keys: None,
        keyless_records: 0,
        sum: Summary::default(),
        rows: Vec::new(),
    };

    let written = match request.whole_topic {
        Some(topic) => {
            let inputs = Inputs::open(&request.input.directory, &TopicPartition::new(topic, 0), console)?;
            let partitions = TopicPartitions::find(&inputs.dirs, topic)?;
            // Refuses the directories of different clusters before any output.
            let cluster = inputs.cluster()?;
            printer.may_hide_key = partitions.count.is_none();
            let written = printer.topic(&inputs, &cluster, topic, &partitions, console);
            printer.raise(partitions.report(topic, console));
            flags.explain_dead_bytes(&inputs, topic, console);
            written
        }
        None => {
            let (inputs, name) = request.input.open_inputs(console)?;
            let (partition, coverage) = inputs.open_in(&inputs.cluster()?, &name, console)?;
            let written = printer.partition(&partition, coverage, console);
            let written = written.and_then(|()| printer.end_output(&mut *console.out));
            if written.is_ok() {
                console.say(Style::Dim, partition.offsets());
                flags.explain_dead_bytes(&inputs, &name.topic, console);
            }
            written
        }
    };
    if written.is_ok() {
        printer.conclude(console);
    }
    console.finish(written, printer.status)
}

/// Prints the partitions one by one, and keeps what the closing messages and the exit status need.
struct LatestPrinter<'a> {
    request: &'a Request<'a>,
    flags: &'a LatestFlags,
    /// The number of records that may still be printed.
    left: u64,
    status: Status,
    /// Whether a lookup has found its key.
    has_key: bool,
    /// Whether the key's latest record may be in a part of the log that could not be seen.
    may_hide_key: bool,
    /// `None` for a summary or a single partition.
    shared_keys: Option<SharedKeys>,
    keyless_records: u64,
    sum: Summary,
    /// The summary of each partition, for text.
    rows: Vec<(i32, Totals)>,
}

impl LatestPrinter<'_> {
    /// Keeps the worst status.
    fn raise(&mut self, status: Status) {
        self.status = self.status.worst(status);
    }

    /// Whether each partition is printed as a JSON object, and not as lines.
    fn prints_objects(&self) -> bool {
        self.request.format == Format::Json || self.request.format == Format::Ndjson && self.flags.summary
    }

    fn topic(
        &mut self,
        inputs: &Inputs,
        cluster: &Cluster<'_>,
        topic: &str,
        partitions: &TopicPartitions,
        console: &mut Console,
    ) -> io::Result<()> {
        let is_document = self.request.format == Format::Json;
        if is_document {
            let out = &mut *console.out;
            out.write_all(b"{\"topic\":")?;
            write_json(out, &topic)?;
            write!(out, ",\"isolation\":\"{}\",\"partitionCount\":", self.request.isolation.name())?;
            write_json(out, &partitions.count)?;
            write_field(out, "missingPartitions", &partitions.missing)?;
            out.write_all(b",\"partitions\":[")?;
        }

        self.shared_keys = (partitions.present.len() > 1 && !self.flags.summary).then(SharedKeys::new);
        for (index, &number) in partitions.present.iter().enumerate() {
            if self.left == 0 && matches!(self.flags.view(), View::Records) {
                break;
            }
            if index > 0 && self.prints_objects() {
                console.out.write_all(if is_document { b"," } else { b"\n" })?;
            }
            let name = TopicPartition::new(topic, number);
            match inputs.open_in(cluster, &name, console) {
                Ok((partition, coverage)) => self.partition(&partition, coverage, console)?,
                Err(failure) => self.refuse(&name, &failure, console)?,
            }
        }
        if is_document {
            console.out.write_all(b"]")?;
            if let Some(shared_keys) = &self.shared_keys {
                write_field(&mut *console.out, "sharedKeys", shared_keys)?;
            }
            if self.flags.summary {
                write_field(&mut *console.out, "summary", &self.sum)?;
            }
            console.out.write_all(b"}")?;
        }
        self.end_output(&mut *console.out)
    }

    /// Reports a partition that could not be opened.
    fn refuse(&mut self, name: &TopicPartition, failure: &Failure, console: &mut Console) -> io::Result<()> {
        if self.prints_objects() {
            console.out.write_all(b"{\"topic\":")?;
            write_json(&mut *console.out, &name.topic)?;
            write!(console.out, ",\"partition\":{}", name.partition)?;
        }
        self.end_partition(Coverage::new(name, None), Some(failure), console)
    }

    /// Prints a partition. A JSON object is left without a line break.
    fn partition(
        &mut self,
        partition: &OpenPartition,
        mut coverage: Coverage,
        console: &mut Console,
    ) -> io::Result<()> {
        let log = &partition.copy.log;
        log.set_limits(self.request.limits.clone());
        let may_cache = coverage.status() == Status::Fine && !coverage.has(Reason::NotGiven);
        coverage.add_open_transaction_gap(self.request.isolation, log.offsets());

        let threads = threads_or_cores(self.flags.threads);
        let mut load_on = |threads| load(partition, &self.settings(partition, threads), may_cache, console);
        let (table, status) = match load_on(threads) {
            (Err(Error::Memory { .. } | Error::Threads { .. }), _) if threads.get() > 1 => {
                // After an earlier partition was printed, only this load can start again.
                restart::try_on_one_thread();
                load_on(NonZero::<usize>::MIN)
            }
            loaded => loaded,
        };
        self.raise(status);
        // An open transaction's own records do not count yet. Any other record that it holds back makes the answer old.
        let key = if let View::Key(key) = self.flags.view() { Some(key) } else { None };
        if coverage.has(Reason::OpenTransaction) && is_held_back(log, key).unwrap_or(true) {
            self.raise(Status::Unreadable);
        }
        self.keyless_records += table.as_ref().map_or(0, |table| table.counts().keyless_records);

        if self.prints_objects() {
            partition.write_head(&mut *console.out)?;
            write!(console.out, ",\"isolation\":\"{}\"", self.request.isolation.name())?;
        }
        let name = log.topic_partition();
        let printed = match self.flags.view() {
            View::Summary => self.summarize(table, name.partition, &mut *console.out),
            View::Key(key) => {
                let record = table.and_then(|table| self.look_up(key, &table, log, &mut coverage));
                let records = record.map(|record| record.map(Ok).into_iter());
                self.print(records, name.partition, console)
            }
            View::Records => {
                let records = table.and_then(|table| {
                    self.shared_keys
                        .iter_mut()
                        .try_for_each(|keys| keys.add_table(name.partition, &table))?;
                    table.records()
                });
                self.print(records, name.partition, console)
            }
        };
        // If the output fails, as when a pipe is closed, the gaps are still reported. They also affect the records that
        // were already printed.
        let error = printed.inspect_err(|_| self.report(&coverage, console))?;
        self.end_partition(coverage, error.map(Failure::of_log).as_ref(), console)
    }

    /// Returns a key's live record in one partition, and notes whether a gap may hide a later one.
    fn look_up(
        &mut self,
        key: &[u8],
        table: &TableSnapshot,
        log: &Log,
        coverage: &mut Coverage,
    ) -> Result<Option<TableRecord>, Error> {
        let latest = table.latest(key)?;
        if let Some(record) = &latest {
            coverage.ignore_before(record.offset());
            self.shared_keys.iter_mut().for_each(|keys| keys.add(log.topic_partition().partition, record));
        }
        self.may_hide_key |= coverage.hidden().any(|reason| match reason {
            // The caller has checked the records that are held back.
            Reason::OpenTransaction => false,
            // The mirror lacks only what the cleaner removed before the copy. That is never a live record, but it may
            // be the marker that commits one.
            Reason::MissedByMirror => self.request.isolation == Isolation::ReadCommitted,
            _ => true,
        });
        let live = latest.filter(|record| !record.is_tombstone());
        self.has_key |= live.is_some();
        Ok(live)
    }

    fn end_partition(
        &mut self,
        mut coverage: Coverage,
        failure: Option<&Failure>,
        console: &mut Console,
    ) -> io::Result<()> {
        if let Some(failure) = failure {
            coverage.fail(None, failure);
        }
        self.report(&coverage, console);
        suggest_dump(failure, console);
        if self.prints_objects() { end_object(&mut *console.out, &coverage, failure) } else { Ok(()) }
    }

    fn report(&mut self, coverage: &Coverage, console: &mut Console) {
        // Deleted offsets are reported only for a whole topic. A single partition's line of offsets shows its start.
        coverage.report_if(|reason| reason != Reason::Deleted || self.request.whole_topic.is_some(), console);
        self.raise(coverage.status());
    }

    /// The settings of the next load, with the memory that is left now.
    fn settings(&self, partition: &OpenPartition, threads: NonZero<usize>) -> TableSettings {
        let mut settings = TableSettings::default();
        settings.isolation = self.request.isolation;
        settings.threads = threads;
        settings.io = match self.flags.io {
            ScanIo::Auto if partition.is_moving => IoChoice::Pread,
            ScanIo::Pread => IoChoice::Pread,
            ScanIo::Auto | ScanIo::Mmap => IoChoice::Mmap,
        };
        settings.memory_budget = memory::map_budget(self.request.memory, settings.threads);
        if !matches!(self.flags.view(), View::Key(_)) {
            // Reading in offset order sorts the addresses of the live records, outside the index's budget.
            let for_index = memory::map_budget(None, settings.threads).map(|left| left / 2);
            settings.memory_budget = settings.memory_budget.into_iter().chain(for_index).min();
        }
        let cache_bytes = memory::share(NonZero::<usize>::MIN) / CACHE_DIVISOR;
        settings.cache_bytes = settings.cache_bytes.min(usize::try_from(cache_bytes).unwrap_or(usize::MAX));
        settings
    }

    /// Prints records, and returns the error that ended them.
    fn print(
        &mut self,
        records: Result<impl Iterator<Item = Result<TableRecord, Error>>, Error>,
        partition: i32,
        console: &mut Console,
    ) -> io::Result<Option<Error>> {
        let Request { format, payload, .. } = *self.request;
        let partition = self.request.whole_topic.map(|_| partition);
        let out = &mut *console.out;
        if format == Format::Json {
            out.write_all(b",\"records\":[")?;
        }

        let (records, mut error) = match records {
            Ok(records) => (Some(records), None),
            Err(error) => (None, Some(error)),
        };
        let mut elements = Elements::default();
        for record in records.into_iter().flatten().take(usize::try_from(self.left).unwrap_or(usize::MAX)) {
            let Ok(record) = record.map_err(|found| error = Some(found)) else { break };
            let record = record.consumed();
            match format {
                Format::Text => {
                    partition.iter().try_for_each(|partition| write!(out, "{partition:>4}"))?;
                    write_text(out, &record, payload, console.paint_out)?;
                }
                Format::Json => elements.push(out, &RecordJson::new(&record, payload))?,
                Format::Ndjson => {
                    write_line(out, &Located { partition, record: RecordJson::new(&record, payload) })?
                }
            }
            self.left -= 1;
        }
        if format == Format::Json {
            out.write_all(b"]")?;
        }
        Ok(error)
    }

    /// Adds a partition to the summary, or returns the error that prevents it.
    fn summarize(
        &mut self,
        table: Result<TableSnapshot, Error>,
        partition: i32,
        out: &mut dyn Write,
    ) -> io::Result<Option<Error>> {
        let summary = table.and_then(|table| Summary::of(&table, partition));
        if self.prints_objects() {
            write_field(out, "summary", &summary.as_ref().ok())?;
        }
        let added = summary.map(|summary| {
            self.rows.push((partition, summary.totals));
            self.sum.add(summary);
        });
        Ok(added.err())
    }

    fn end_output(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.prints_objects() {
            out.write_all(b"\n")?;
        } else if !self.rows.is_empty() {
            self.sum.write_text(out, &self.rows)?;
        }
        out.flush()
    }

    /// Prints the closing warnings. For the lookup of a key, it also sets the exit status.
    fn conclude(&mut self, console: &mut Console) {
        self.shared_keys.iter().for_each(|keys| keys.report(console));
        match self.flags.view() {
            View::Records if self.keyless_records > 0 => {
                let sentence = format!("skipped {} without a key", counted(self.keyless_records, "record"));
                console.say(Style::Dim, sentence);
            }
            View::Key(key) => {
                let is_certain = self.status == Status::Fine && (self.has_key || !self.may_hide_key);
                if !self.has_key {
                    let place = if is_certain { "" } else { " in the part that could be read" };
                    console.say(Style::Bad, format!("the key {} has no value{place}", quoted(key, 200)));
                    self.raise(Status::FoundWrong);
                }
                // A script must not take a damaged or partial log for an absent key.
                if !is_certain {
                    self.raise(Status::Unreadable);
                }
            }
            _ => {}
        }
    }
}
