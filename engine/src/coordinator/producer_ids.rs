//! The source of new producer ids, and an implementation that needs no controller because it reserves them in a file.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::error::Error;
use crate::format::types::ProducerId;
use crate::sys::io::Storage;
use crate::sys::io::storage::{read_small, replace_file};
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// Allocates unique producer ids.
pub trait ProducerIds: Send + Sync {
    /// Returns the next id, or `None` if none is available, in which case the client retries.
    fn next(&self) -> Option<ProducerId>;
}

/// The ids in the first block, as in Kafka.
const BLOCK_MIN: Threshold<i64> = Threshold::new(1000, &[1]);
/// The ids in the largest block. Reserving a block takes two syncs, during which the requests of the calling shard
/// wait. So the blocks grow with use, up to this size.
const BLOCK_MAX: i64 = 1_000_000;
const FILE_BYTES_MAX: usize = 64;

/// Allocates producer ids in blocks that it reserves in a file. No id is reused, even after a power failure. A restart
/// skips the rest of the current block.
#[derive(Debug)]
pub struct ProducerIdFile {
    storage: Arc<dyn Storage>,
    path: PathBuf,
    reserved: Mutex<Reserved>,
}

#[derive(Debug)]
struct Reserved {
    /// The reserved ids that have not been handed out.
    left: Range<i64>,
    /// The ids in all blocks since the file was opened.
    total: i64,
}

impl ProducerIdFile {
    /// Continues from the id stored in the file, or from `first` if the file does not exist.
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::Checkpoint`] if the file is malformed.
    pub fn open(storage: Arc<dyn Storage>, path: &Path, first: ProducerId) -> Result<Self, Error> {
        let next = match read_small(&*storage, path, FILE_BYTES_MAX) {
            Ok(bytes) => {
                let text = std::str::from_utf8(&bytes).ok().map(str::trim_end);
                let next = text.and_then(|text| text.parse::<i64>().ok()).filter(|next| *next >= 0);
                let reason = || {
                    "expected the next producer id; restore the file, or write a number above every id in use"
                        .to_owned()
                };
                next.ok_or_else(|| Error::Checkpoint { path: path.to_path_buf(), reason: reason() })?
            }
            Err(error) if error.kind() == ErrorKind::NotFound => first.0.max(0),
            Err(error) => return Err(Error::io("read", path)(error)),
        };

        let reserved = Mutex::new(Reserved { left: next..next, total: 0 });
        Ok(Self { storage, path: path.to_path_buf(), reserved })
    }

    /// The id that would be handed out next.
    pub(crate) fn peek(&self) -> ProducerId {
        ProducerId(self.reserved.lock().left.start)
    }

    /// Skips the ids below `next`. This keeps a file that was restored from an older copy from issuing them again.
    pub(crate) fn skip_to(&self, next: ProducerId) {
        let left = &mut self.reserved.lock().left;
        *left = left.start.max(next.0)..left.end.max(next.0);
    }

    /// Whether the next id needs a new block, or must wait for one that another thread is reserving.
    pub(crate) fn needs_block(&self) -> bool {
        self.reserved.try_lock().is_none_or(|reserved| reserved.left.is_empty())
    }

    /// Reserves a block if none is left. Returns false if the ids are exhausted.
    pub(crate) fn reserve(&self) -> Result<bool, Error> {
        self.refill(&mut self.reserved.lock())
    }

    /// Returns the next id, or `None` if the ids are exhausted. Reserves a new block first if necessary.
    pub(crate) fn try_next(&self) -> Result<Option<ProducerId>, Error> {
        let mut reserved = self.reserved.lock();
        self.refill(&mut reserved)?;
        Ok(reserved.left.next().map(ProducerId))
    }

    fn refill(&self, Reserved { left, total }: &mut Reserved) -> Result<bool, Error> {
        if left.is_empty() {
            // Each block is as large as all earlier ones together, so the number of syncs grows logarithmically.
            let block = (*total).clamp(BLOCK_MIN.get(), BLOCK_MAX);
            let Some(end) = left.end.checked_add(block) else { return Ok(false) };
            // Persist first, so that a crash skips ids instead of reusing them.
            replace_file(&*self.storage, &self.path, format!("{end}\n").as_bytes())
                .map_err(Error::replace(&self.path))?;
            left.end = end;
            *total += block;
        }
        Ok(true)
    }
}

impl ProducerIds for ProducerIdFile {
    /// Syncs once per block. Blocks grow from 1,000 to a million ids.
    ///
    /// Returns `None` if the file cannot be written or the ids are exhausted.
    fn next(&self) -> Option<ProducerId> {
        self.try_next().inspect_err(|error| tracing::warn!(%error, "cannot reserve producer ids")).ok()?
    }
}
