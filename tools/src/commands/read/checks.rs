//! Checks a partition's transaction indexes for `redrive read`, and reports on a log that is damaged or cannot be read.

use std::io::{self, Write};

use redrive::Error;
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;

use crate::failure::{Failure, Status};
use crate::input::coverage::Coverage;
use crate::input::partition::{OpenPartition, segment_path};
use crate::input::resume::offset_after_damage;
use crate::output::console::{Console, Style};
use crate::output::json::{ErrorJson, write_field};
use crate::output::shell::CommandLine;

/// The maximum number of incorrect transaction indexes that are reported individually.
const WRONG_INDEXES_MAX: usize = 10;

/// Checks the transaction indexes against the log, starting at offset `from`, and reports the incorrect ones. Later
/// reads use the log's abort markers in place of such an index.
pub(super) fn check_transaction_indexes(
    partition: &OpenPartition,
    from: Offset,
    console: &mut Console,
) -> Status {
    let log = &partition.copy.log;
    let wrong = match log.check_transaction_indexes(from) {
        Ok(wrong) => wrong,
        Err(error) => {
            let sentence = format!(
                "the output may include aborted records, because part of the log is unreadable: {error}"
            );
            console.say(Style::Bad, sentence);
            return Status::of_error(&error);
        }
    };
    for base_offset in wrong.iter().take(WRONG_INDEXES_MAX) {
        let path = segment_path(&log.directory(), *base_offset, SegmentFileKind::TransactionIndex);
        let what = if path.exists() { "is incorrect" } else { "is missing" };
        let sentence = format!("{} {what}; using the abort markers in the log instead", path.display());
        console.say(Style::Bad, sentence);
    }
    if wrong.len() > WRONG_INDEXES_MAX {
        let more = wrong.len() - WRONG_INDEXES_MAX;
        console.say(Style::Bad, format!("{more} more transaction indexes are missing or incorrect"));
    }
    if wrong.is_empty() { Status::Fine } else { Status::FoundWrong }
}

/// Names the command that shows a batch which `read` does not support.
pub(super) fn suggest_dump(failure: Option<&Failure>, console: &mut Console) {
    if let Some(Failure::Engine(Error::Unsupported { path, .. })) = failure {
        let dump = CommandLine::new("dump").path(path).arg("--print-data-log");
        console.say(Style::Dim, format!("to inspect the segment, run: {dump}"));
    }
}

/// Names the offset from which the records after a corrupt batch can be read.
pub(super) fn suggest_next_offset(failure: Option<&Failure>, console: &mut Console) {
    if let Some(Failure::Damaged(Error::Corrupt(at))) = failure
        && let Some(next) = offset_after_damage(&at.path, at.position)
    {
        console.say(Style::Dim, format!("to skip the damage, read again with --from {next}"));
    }
}

/// Ends a partition's JSON object with two fields: its coverage, which says what the input does not show, and the
/// failure that ended its read.
pub(super) fn end_object(
    out: &mut dyn Write,
    coverage: &Coverage,
    failure: Option<&Failure>,
) -> io::Result<()> {
    let error = failure.map(|failure| match failure {
        Failure::Engine(error) | Failure::Damaged(error) => ErrorJson::from(error),
        other => ErrorJson::unavailable(other),
    });
    write_field(out, "coverage", coverage)?;
    write_field(out, "error", &error)?;
    out.write_all(b"}")
}
