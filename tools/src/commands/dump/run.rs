//! Runs `redrive dump`: finds each file's type from its name, passes the file to the scanner for that type, and derives
//! the exit status.

use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use redrive::batch::Limits;

use super::args::{DumpArgs, DumpFormat};
use super::checkpoint::{self, CheckpointFile};
use super::event::{Damage, DumpEvent, ScanError, Sink};
use super::index;
use super::input::LogFile;
use super::kafka::KafkaSink;
use super::log;
use super::own::OwnSink;
use super::snapshot;
use crate::failure::{Failure, Status};
use crate::input::journal;
use crate::input::paths::{resolve_files, unpack_advice};
use crate::output::console::Console;
use crate::output::text::sanitize;
use crate::process::signals::end_on_interrupt;

/// A file's type, from its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    Log,
    KraftSnapshot,
    OffsetIndex,
    TimeIndex,
    ProducerSnapshot,
    TransactionIndex,
    Checkpoint(CheckpointFile),
    Unknown,
}

impl FileKind {
    fn of(name: &str) -> Self {
        match name.rsplit_once('.').map(|(_, suffix)| suffix) {
            Some("log") => Self::Log,
            Some("checkpoint") => Self::KraftSnapshot,
            Some("index") => Self::OffsetIndex,
            Some("timeindex") => Self::TimeIndex,
            Some("snapshot") => Self::ProducerSnapshot,
            Some("txnindex") => Self::TransactionIndex,
            _ => CheckpointFile::named(name).map_or(Self::Unknown, Self::Checkpoint),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::KraftSnapshot => "kraftSnapshot",
            Self::OffsetIndex => "offsetIndex",
            Self::TimeIndex => "timeIndex",
            Self::ProducerSnapshot => "producerSnapshot",
            Self::TransactionIndex => "transactionIndex",
            Self::Checkpoint(file) => file.kind(),
            Self::Unknown => "unknown",
        }
    }
}

pub(crate) fn run(mut args: DumpArgs, console: &mut Console) -> Result<Status, Failure> {
    // Refuse an archive only if it is the sole file. In a list, the files of unknown types are reported and skipped.
    let sole_file = args.files.as_ref().filter(|list| !list.as_bytes().contains(&b','));
    if let Some(advice) = sole_file.and_then(|file| unpack_advice(Path::new(file))) {
        return Err(advice);
    }

    end_on_interrupt()?;
    args.paths = resolve_files(&args.paths, console)?;
    let unapplied_status = journal::check_files(args.paths(), console);
    match dump_files(&args, console.out_is_terminal, &mut *console.out, &mut *console.err) {
        Ok(status) => console.finish(Ok(()), status.or(unapplied_status)),
        Err(error) => console.finish(Err(error), unapplied_status),
    }
}

/// Dumps files to `out`, with errors and warnings on `err`. Set `escape_control` if `out` is a terminal, to escape
/// control characters in Kafka's format. The other formats always escape them.
///
/// With `--format kafka`, a mismatch that kafka-dump-log only reports leaves the status fine.
///
/// # Errors
/// Write errors only, including a closed pipe.
pub fn dump_files(
    args: &DumpArgs,
    escape_control: bool,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> io::Result<Status> {
    if let Some(sentence) = args.usage_error() {
        writeln!(err, "{sentence}")?;
        return Ok(Status::BadUsage);
    }
    let mut out = BufWriter::with_capacity(1 << 16, out);
    let status = match args.format {
        DumpFormat::Kafka => run_kafka(args, escape_control, &mut out, err),
        _ => run_own(args, &mut out, err),
    }?;
    out.flush()?;
    Ok(status)
}

/// Dumps in Kafka's format, which stops at the first failure.
fn run_kafka(
    args: &DumpArgs,
    escape_control: bool,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> io::Result<Status> {
    let working_directory = std::env::current_dir().unwrap_or_default();
    let mut sink = KafkaSink::new(out, args, escape_control);
    let mut failure = None;
    for path in args.paths() {
        let name = path.to_string_lossy();
        let result = sink.begin(&name, &working_directory.join(path).to_string_lossy()).and_then(|()| {
            let kind = FileKind::of(&file_name(path));
            if matches!(kind, FileKind::Checkpoint(_) | FileKind::Unknown) {
                sink.unknown_file();
                return Ok(());
            }
            dump(kind, path, args, &args.limit.limits(), &mut sink)
        });
        match result {
            Ok(()) => {}
            Err(ScanError::Output(error)) => return Err(error),
            Err(stop) => {
                failure = Some((name.into_owned(), stop));
                break;
            }
        }
    }

    sink.finish(failure.is_some(), err)?;
    let (sentence, status) = match failure {
        None => return Ok(Status::Fine),
        Some((path, ScanError::Damaged(damage))) => (damage_sentence(&path, &damage), Status::FoundWrong),
        Some((path, ScanError::Unsupported(batch))) => (damage_sentence(&path, &batch), Status::Unreadable),
        Some((_, ScanError::Unreadable { path, source })) => {
            (format!("cannot read {}: {source}", path.display()), Status::Unreadable)
        }
        Some((_, ScanError::Output(error))) => return Err(error),
    };
    writeln!(err, "{}", sanitize(&sentence))?;
    Ok(status)
}

/// Dumps in one of redrive's own formats, which continue with the next file after a failure.
fn run_own(args: &DumpArgs, out: &mut dyn Write, err: &mut dyn Write) -> io::Result<Status> {
    let mut sink = OwnSink::begin(out, err, args)?;
    for path in args.paths() {
        let kind = FileKind::of(&file_name(path));
        sink.begin_file(&path.to_string_lossy(), kind.name())?;
        let damage = match dump(kind, path, args, &args.limit.limits(), &mut sink) {
            Ok(()) => None,
            Err(ScanError::Output(error)) => return Err(error),
            Err(ScanError::Damaged(damage)) => Some(damage),
            Err(ScanError::Unsupported(batch)) => {
                sink.unreadable = true;
                Some(batch)
            }
            Err(ScanError::Unreadable { path: unread, source }) => {
                sink.unreadable = true;
                // The unreadable file may be another than the one being dumped, such as the log of an index.
                let reason = match unread == path {
                    true => format!("cannot be read: {source}"),
                    false => format!("cannot read {}: {source}", unread.display()),
                };
                Some(Damage { offset: None, position: None, reason })
            }
        };
        sink.end_file(damage)?;
    }

    let is_unreadable = sink.unreadable;
    let has_reported_problem = sink.finish()?;
    Ok(if is_unreadable {
        Status::Unreadable
    } else if has_reported_problem {
        Status::FoundWrong
    } else {
        Status::Fine
    })
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn damage_sentence(path: &str, damage: &Damage) -> String {
    let offset = damage.offset.map(|offset| format!(" at offset {offset}")).unwrap_or_default();
    let position = damage.position.map(|position| format!(" at byte {position}")).unwrap_or_default();
    format!("{path}{offset}{position}: {}", damage.reason)
}

/// The number in front of the first dot of a file name.
fn base_offset(path: &Path) -> Result<i64, ScanError> {
    let name = file_name(path);
    let number = name.split_once('.').map_or("", |(number, _)| number);
    number.parse().map_err(|_| {
        ScanError::damaged_file(format!("the file name {number:?} is not an offset; restore its name"))
    })
}

/// Returns an index's base offset. kafka-dump-log rejects a bad name before it opens the file.
fn index_base(path: &Path, as_kafka: bool) -> Result<i64, ScanError> {
    if as_kafka {
        return base_offset(path);
    }
    // Report a missing file before a bad name.
    LogFile::open(path)?;
    base_offset(path).map_err(|_| {
        unusable(path, "its name is not an offset, and index entries are relative to it; restore its name")
    })
}

/// The error for a file that exists but cannot be interpreted.
fn unusable(path: &Path, reason: &str) -> ScanError {
    ScanError::Unreadable {
        path: path.to_path_buf(),
        source: io::Error::new(io::ErrorKind::InvalidInput, reason),
    }
}

/// Scans one file. Kafka's tool interprets a file's name before it opens the file, and the other formats do the
/// reverse.
fn dump(
    kind: FileKind,
    path: &Path,
    args: &DumpArgs,
    limits: &Limits,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let as_kafka = args.as_kafka();
    match kind {
        FileKind::Log if as_kafka => {
            sink.event(DumpEvent::LogStart(base_offset(path)?))?;
            log::walk(&mut LogFile::open(path)?, args, limits, sink)
        }
        FileKind::Log => {
            let mut log = LogFile::open(path)?;
            let base = base_offset(path).or_else(|_| log.first_offset())?;
            sink.event(DumpEvent::LogStart(base))?;
            log::walk(&mut log, args, limits, sink)
        }
        FileKind::KraftSnapshot if as_kafka => {
            let (end_offset, epoch) = snapshot_id(path)?;
            sink.event(DumpEvent::SnapshotStart { end_offset, epoch })?;
            log::walk(&mut LogFile::open(path)?, args, limits, sink)
        }
        FileKind::KraftSnapshot => {
            let mut log = LogFile::open(path)?;
            if let Ok((end_offset, epoch)) = snapshot_id(path) {
                sink.event(DumpEvent::SnapshotStart { end_offset, epoch })?;
            }
            log::walk(&mut log, args, limits, sink)
        }
        FileKind::OffsetIndex => index::offset_index(path, index_base(path, as_kafka)?, args, sink),
        FileKind::TimeIndex => index::time_index(path, index_base(path, as_kafka)?, args, limits, sink),
        // A transaction index holds absolute offsets, so it can be read without the base offset, which is only a lower
        // bound.
        FileKind::TransactionIndex => {
            let base = if as_kafka { base_offset(path)? } else { base_offset(path).unwrap_or(0) };
            index::transaction_index(path, base, args, sink)
        }
        FileKind::ProducerSnapshot => snapshot::walk(path, sink),
        FileKind::Checkpoint(file) => checkpoint::walk(file, path, sink),
        FileKind::Unknown => {
            // Report a missing file before an unknown type.
            LogFile::open(path)?;
            Err(unusable(path, "unknown file type; expected a log, index, snapshot or checkpoint file"))
        }
    }
}

/// End offset and epoch from the name of a KRaft snapshot, `OFFSET-EPOCH.checkpoint`.
fn snapshot_id(path: &Path) -> Result<(i64, i32), ScanError> {
    let name = file_name(path);
    name.split_once('.')
        .and_then(|(name, _)| name.split_once('-'))
        .and_then(|(offset, epoch)| Some((offset.parse().ok()?, epoch.parse().ok()?)))
        .ok_or_else(|| {
            ScanError::damaged_file(format!("the file name {name:?} is not OFFSET-EPOCH.checkpoint"))
        })
}
