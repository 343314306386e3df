//! The options of `read`, and the read of one partition in offset order.
//!
//! A read keeps a `Coverage`, which lists the offsets that the input cannot show and why. It is reported at the end, so
//! that a partial output is not taken for the whole log.

use std::io::{self, Write};
use std::path::PathBuf;

use clap::builder::Resettable;
use redrive::Error;
use redrive::internals::SegmentFileName;
use redrive::log::LogRecords;
use redrive::producer_state::{CommittedRecords, ConsumeOptions, ConsumedRecord, Isolation};
use redrive::types::Offset;

use super::checks::{check_transaction_indexes, end_object, suggest_dump, suggest_next_offset};
use super::latest::{self, LatestFlags, Request};
use super::old_formats;
use super::record::{Payload, RecordJson, write_text};
use crate::failure::{Failure, Status};
use crate::input::coverage::{Coverage, Reason};
use crate::input::load::Format;
use crate::input::memory_flags::MemoryFlags;
use crate::input::partition::{OpenPartition, PartitionArgs};
use crate::input::values::{LimitFlags, parse_count, parse_offset};
use crate::output::console::{Console, Style};
use crate::output::json::{Elements, write_line};
use crate::process::signals::end_on_interrupt;

/// Options of `redrive read`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("topic", |topic| {
    let help = "Topic; with --partition, replaces TOPIC-N; with --latest alone, selects all its partitions";
    topic.requires(Resettable::Reset).help(help)
}))]
pub(crate) struct ReadArgs {
    /// Isolation level [default: read-committed with --latest, otherwise read-uncommitted]
    #[arg(long, value_enum, value_name = "LEVEL", visible_alias = "isolation-level", default_value_t)]
    #[arg(default_value_if("latest", "true", "read-committed"), hide_default_value = true)]
    pub(crate) isolation: IsolationArg,

    /// Start at the first record at or after this offset
    #[arg(
        long,
        value_name = "OFFSET",
        allow_negative_numbers = true,
        value_parser = parse_offset
    )]
    pub(crate) from: Option<i64>,

    /// Stop after N records, not counting control records
    #[arg(long, value_name = "N", visible_alias = "max-messages", value_parser = parse_count::<u64>)]
    pub(crate) max_records: Option<u64>,

    /// Also show control records, such as transaction markers
    #[arg(long)]
    pub(crate) show_control: bool,

    /// Output format
    ///
    /// text truncates long keys and values. json and ndjson have them in full, in base64. See --full-text.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    #[command(flatten)]
    partition: PartitionArgs,

    /// Start at an offset, "earliest" or "latest", as in kafka-console-consumer.sh
    #[arg(long, value_parser = parse_start, conflicts_with = "from", hide_short_help = true)]
    offset: Option<Start>,

    /// Start at the log start offset, as in kafka-console-consumer.sh; this is the default
    #[arg(long, conflicts_with_all = ["from", "offset"], hide_short_help = true)]
    from_beginning: bool,

    /// Print keys, values and headers whole, and in JSON as text
    ///
    /// In JSON, those that are not UTF-8 contain U+FFFD, and their stored bytes are added as keyBase64 and valueBase64.
    #[arg(long)]
    full_text: bool,

    #[command(flatten)]
    limit: LimitFlags,

    #[command(flatten)]
    memory: MemoryFlags,

    #[command(flatten)]
    latest: LatestFlags,
}

#[derive(Clone, Copy, Debug)]
enum Start {
    Earliest,
    Latest,
    At(i64),
}

fn parse_start(text: &str) -> Result<Start, String> {
    match text.to_ascii_lowercase().as_str() {
        "earliest" => Ok(Start::Earliest),
        "latest" => Ok(Start::Latest),
        _ => parse_offset(text).map(Start::At),
    }
}

/// The consumer's isolation level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum IsolationArg {
    /// All records below the high watermark
    #[default]
    #[value(alias = "read_uncommitted")]
    ReadUncommitted,
    /// Records below the last stable offset, except aborted ones
    #[value(alias = "read_committed")]
    ReadCommitted,
}

impl From<IsolationArg> for Isolation {
    fn from(arg: IsolationArg) -> Self {
        match arg {
            IsolationArg::ReadUncommitted => Self::ReadUncommitted,
            IsolationArg::ReadCommitted => Self::ReadCommitted,
        }
    }
}

/// Runs the command. An unreadable batch ends the output and sets the status.
///
/// # Errors
/// As [`PartitionArgs::open`]; [`Failure::Engine`] for an offset after the log end; [`Failure::Output`].
pub(crate) fn run(args: &ReadArgs, console: &mut Console) -> Result<Status, Failure> {
    end_on_interrupt()?;
    let whole_topic = args.partition.whole_topic();
    let payload = if args.full_text { Payload::FullText } else { Payload::Default };
    if args.latest.is_on() {
        let request = Request {
            input: &args.partition,
            whole_topic,
            isolation: args.isolation.into(),
            max_records: args.max_records,
            format: args.format,
            payload,
            limits: args.limit.limits(),
            memory: args.memory.memory,
        };
        return latest::run(&request, &args.latest, console);
    }
    if whole_topic.is_some() {
        return Err(Failure::Usage(
            "--topic needs --partition <N>, or --latest for the whole topic".to_owned(),
        ));
    }

    let (partition, mut coverage) = args.partition.open(console)?;
    let from = requested_start(args);
    let start = resolve_start(from, &partition, &mut coverage)?;
    let isolation = Isolation::from(args.isolation);
    // For `read_committed`, this notes the offsets that an open transaction hides.
    coverage.add_open_transaction_gap(isolation, partition.copy.log.offsets());
    let status = match isolation {
        Isolation::ReadCommitted => check_transaction_indexes(&partition, start, console),
        Isolation::ReadUncommitted => Status::Fine,
    };

    let options = ConsumeOptions {
        control_records: args.show_control,
        limits: args.limit.limits(),
        ..ConsumeOptions::default()
    };
    let log = &partition.copy.log;
    let mut reading = Reading {
        records: log.records(start, isolation).options(options.clone()),
        records_left: args.max_records.unwrap_or(u64::MAX),
        next_offset: start.max(log.log_start_offset()),
        directory: log.directory(),
        isolation,
        options,
        coverage,
        failure: None,
    };

    let paint = console.paint_out;
    let out = &mut *console.out;
    let written = match args.format {
        Format::Text => reading.for_each(|record| write_text(out, record, payload, paint)),
        Format::Json => write_document(out, &partition, isolation, payload, &mut reading),
        Format::Ndjson => reading.for_each(|record| write_line(out, &RecordJson::new(record, payload))),
    };
    let written = written.and_then(|()| out.flush());

    let Reading { coverage, failure, .. } = reading;
    let status = status.worst(coverage.status());
    // Deleted offsets are worth a warning only if the user asked for one of them.
    let names_offset = matches!(from, Some(Start::At(_)));
    coverage.report_if(|reason| reason != Reason::Deleted || names_offset, console);
    if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        // The reader closed the pipe, so skip the summary too.
        return Ok(status);
    }
    console.finish(written, status)?;
    suggest_dump(failure.as_ref(), console);
    suggest_next_offset(failure.as_ref(), console);
    console.say(Style::Dim, partition.offsets());
    Ok(status)
}

/// Returns the start that the command line asks for, if any.
fn requested_start(args: &ReadArgs) -> Option<Start> {
    if let Some(offset) = args.from {
        return Some(Start::At(offset));
    }
    if args.from_beginning {
        return Some(Start::Earliest);
    }
    if let Some(start) = args.offset {
        return Some(start);
    }
    // If the path names one segment file, the read starts at that segment.
    let segment = SegmentFileName::parse(args.partition.directory.file_name()?.to_str()?)?;
    Some(Start::At(segment.offset.0))
}

/// Returns the first offset to read, and narrows the coverage to it.
fn resolve_start(
    from: Option<Start>,
    partition: &OpenPartition,
    coverage: &mut Coverage,
) -> Result<Offset, Failure> {
    let log = &partition.copy.log;
    let log_start = log.log_start_offset();
    let log_end = log.log_end_offset();
    let offset = match from {
        None | Some(Start::Earliest) => return Ok(log_start),
        Some(Start::Latest) => log_end,
        Some(Start::At(offset)) => Offset(offset),
    };
    if offset > log_end {
        let partition = log.topic_partition().clone();
        return Err(Error::OffsetOutOfRange { partition, offset, log_start, log_end }.into());
    }
    coverage.start_at(offset);
    Ok(offset)
}

/// A read in progress.
struct Reading {
    records: LogRecords,
    /// The partition directory.
    directory: PathBuf,
    isolation: Isolation,
    options: ConsumeOptions,
    /// The number of records that `--max-records` still allows.
    records_left: u64,
    /// The offset after the last record that was read.
    next_offset: Offset,
    coverage: Coverage,
    /// The failure that ended the read.
    failure: Option<Failure>,
}

type Receiver<'a> = dyn FnMut(&ConsumedRecord<'_>) -> io::Result<()> + 'a;

impl Reading {
    /// Passes each record to `receive`. An error of the log ends the read and is kept in `failure`. Only an error of
    /// `receive` is returned.
    fn for_each(&mut self, mut receive: impl FnMut(&ConsumedRecord<'_>) -> io::Result<()>) -> io::Result<()> {
        while self.records_left > 0 {
            let fatal_error = match self.records.next() {
                Ok(Some(record)) => {
                    self.next_offset = record.offset.next();
                    receive(&record).inspect_err(|_| self.coverage.end_at(self.next_offset))?;
                    // Control records do not count towards `--max-records`.
                    if !record.batch.is_control() {
                        self.records_left -= 1;
                    }
                    continue;
                }
                Ok(None) => return Ok(()),
                Err(error @ Error::Unsupported { .. }) => self.read_old_formats(error, &mut receive)?,
                Err(error) => Some(error),
            };
            if let Some(error) = fatal_error {
                let failure = self.failure.insert(Failure::of_log(error));
                self.coverage.fail(Some(self.next_offset), failure);
                return Ok(());
            }
        }
        self.coverage.end_at(self.next_offset);
        Ok(())
    }

    /// Continues the read after `self.records` has failed with the error `unsupported`. One cause of that error is a
    /// message of format 0 or 1. In that case, this passes some of those messages to `receive`, and restarts
    /// `self.records` after them.
    ///
    /// Returns `Some` with an error of the log if the read cannot continue. The outer error comes from `receive`.
    fn read_old_formats(
        &mut self,
        unsupported: Error,
        receive: &mut Receiver<'_>,
    ) -> io::Result<Option<Error>> {
        let log = self.records.log().clone();
        let start = self.records.next_offset().max(self.next_offset);
        let batches = match old_formats::convert_from(
            &log,
            &self.directory,
            start,
            self.isolation,
            &self.options.limits,
        ) {
            Ok(batches) => batches,
            Err(error) => return Ok(Some(error)),
        };

        // The old formats have no transactions, so there are no aborted ones to filter out.
        let mut converted = CommittedRecords::new(batches, start, Isolation::ReadUncommitted, []);
        while self.records_left > 0
            && let Ok(Some(record)) = converted.next()
        {
            self.next_offset = record.offset.next();
            receive(&record).inspect_err(|_| self.coverage.end_at(self.next_offset))?;
            self.records_left -= 1;
        }

        // No message was converted, so the unsupported batch is of another kind.
        if converted.next_offset() == start {
            return Ok(Some(unsupported));
        }
        self.records =
            log.into_records(converted.next_offset(), self.isolation).options(self.options.clone());
        Ok(None)
    }
}

fn write_document(
    out: &mut dyn Write,
    partition: &OpenPartition,
    isolation: Isolation,
    payload: Payload,
    reading: &mut Reading,
) -> io::Result<()> {
    partition.write_head(out)?;
    write!(out, ",\"isolation\":\"{}\",\"records\":[", isolation.name())?;
    let mut elements = Elements::default();
    reading.for_each(|record| elements.push(out, &RecordJson::new(record, payload)))?;
    out.write_all(b"]")?;
    end_object(out, &reading.coverage, reading.failure.as_ref())?;
    out.write_all(b"\n")
}
