//! Stores the number of entries in each transaction index of a partition, so that lost entries can be detected.
//!
//! A missing or truncated index looks valid, and would make aborted records appear committed. The counts are in a file
//! that brokers ignore. It has the checkpoint format, with one line per segment that has entries: base offset and
//! count.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::path::Path;

use super::leader_epoch_file::{fields, head, read_entries};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::storage::{read_small, replace_file};
use crate::sys::io::{Entry, Storage};

const FILE: &str = "redrive-abort-counts";
/// The maximum file size, enough for several hundred thousand segments.
const BYTES_MAX: usize = 4 << 20;

/// The entry counts that are in the file, by the base offset of each segment that has aborted transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AbortCounts(BTreeMap<Offset, usize>);

impl AbortCounts {
    /// Reads the counts of a directory with these `entries`. A missing or malformed file gives none, and the indexes are then trusted.
    pub(super) fn read(storage: &dyn Storage, directory: &Path, entries: &[Entry]) -> Result<Self, Error> {
        if !entries.iter().any(|entry| entry.name == FILE) {
            return Ok(Self::default());
        }

        let path = directory.join(FILE);
        let bytes = match read_small(storage, &path, BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::FileTooLarge) => {
                return Ok(Self::default());
            }
            Err(e) => return Err(Error::io("read", path)(e)),
        };
        let mut counts = BTreeMap::new();
        let parsed = read_entries(&bytes, |_line_number, line| {
            let [base_offset, count] = fields(line)?;
            counts.insert(Offset(base_offset.parse().ok()?), count.parse().ok()?);
            Some(Ok(()))
        });
        let is_well_formed = parsed.is_ok();
        Ok(if is_well_formed { Self(counts) } else { Self::default() })
    }

    /// Entries that a segment's index had; 0 if nothing is known.
    pub(super) fn get(&self, base_offset: Offset) -> usize {
        self.0.get(&base_offset).copied().unwrap_or(0)
    }

    /// Stores `counts`, and drops the count of each segment whose base offset `segment_exists` rejects. Durably
    /// rewrites the file if anything changed.
    pub(super) fn update(
        &mut self,
        storage: &dyn Storage,
        directory: &Path,
        counts: impl IntoIterator<Item = (Offset, usize)>,
        segment_exists: impl Fn(Offset) -> bool,
    ) -> Result<(), Error> {
        let mut updated = self.0.clone();
        updated.extend(counts);
        updated.retain(|base_offset, count| *count > 0 && segment_exists(*base_offset));
        if updated == self.0 {
            return Ok(());
        }
        let mut text = head(updated.len());
        for (base_offset, count) in &updated {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{base_offset} {count}");
        }
        let path = directory.join(FILE);
        replace_file(storage, &path, text.as_bytes()).map_err(Error::replace(path))?;
        self.0 = updated;
        Ok(())
    }
}
