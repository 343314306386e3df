//! Keeps producer ids unique when a new cluster starts from an old one's directory, without its Raft files.
//!
//! Producer ids are allocated in blocks. Each node records the end of the last block in `redrive-producer-ids`, as an
//! embedded store does. The old directory may have missed the last blocks of its cluster, so a new block also starts no
//! lower than 1,024 times the Unix time in ms. If the recorded ids are ahead of the clock, each run skips a random number of
//! them, so that two runs from one backup differ.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use redrive::coordinator::{Clock, SystemClock};

use super::error::{Error, Result};
use super::files;

/// The number of ids that are skipped when a cluster starts from an existing directory. The directory's previous
/// writers may still hold blocks of them.
pub(super) const PRODUCER_ID_GAP: i64 = 1 << 32;
const IDS_PER_MS: i64 = 1024;
/// A later time counts as this one, so that a wrong clock cannot use up the ids.
const TIME_MS_MAX: i64 = 1 << 50;

pub(super) struct ProducerIdFloor {
    path: PathBuf,
    /// The number in the file, or 0.
    recorded: AtomicI64,
    /// The lowest id of this run.
    first: i64,
}

impl ProducerIdFloor {
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let path = dir.join("redrive-producer-ids");
        let recorded: i64 = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(Error::file(&path)(error)),
            Ok(text) => text.trim_end().parse().map_err(|_| {
                Error::Invalid(format!(
                    "{path:?} does not hold a producer id; restore it, or write a number above every id in use"
                ))
            })?,
        };
        let gap = if recorded > floor_from_clock() { RandomState::new().hash_one(0) as u32 } else { 0 };
        Ok(Self { path, recorded: AtomicI64::new(recorded), first: recorded.saturating_add(gap.into()) })
    }

    /// The lowest id that a new block may have.
    pub(super) fn get(&self) -> i64 {
        self.recorded.load(Relaxed).max(self.first).max(floor_from_clock())
    }

    /// Raises the floor by `PRODUCER_ID_GAP`, unless the directory has never recorded a block.
    pub(super) fn skip_gap(&self) -> Result {
        match self.recorded.load(Relaxed) {
            0 => Ok(()),
            _ => self.raise(self.get().saturating_add(PRODUCER_ID_GAP)),
        }
    }

    /// Durably records that the ids below `next` may be in use. Calls must not overlap.
    pub(super) fn raise(&self, next: i64) -> Result {
        if next > self.recorded.load(Relaxed) {
            files::replace_with(&self.path, |mut file| writeln!(file, "{next}"))
                .map_err(Error::file(&self.path))?;
            self.recorded.store(next, Relaxed);
        }
        Ok(())
    }
}

fn floor_from_clock() -> i64 {
    SystemClock.now_ms().clamp(0, TIME_MS_MAX) * IDS_PER_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_runs_from_ids_that_are_ahead_of_the_clock_start_apart() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ProducerIdFloor::open(dir.path()).unwrap();
        let ahead = floor_from_clock() + PRODUCER_ID_GAP;
        open().raise(ahead).unwrap();
        assert_ne!(open().get(), open().get());
        assert!(open().get() >= ahead);
    }
}
