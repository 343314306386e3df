//! Producer ids for a coordinator that has no controller to ask.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::Error;
use crate::io::{Storage, read_small, replace_file};
use crate::types::ProducerId;

/// Gives out producer ids that nobody has had yet.
pub trait ProducerIds: Send + Sync {
    /// The next one; `None` where none is at hand: the client tries again.
    fn next(&self) -> Option<ProducerId>;
}

/// How many ids are taken at once, as in Kafka.
const BLOCK: i64 = 1000;
/// More than a number has digits.
const FILE_BYTES_MAX: usize = 64;

/// Producer ids whose end is kept in a file. No id is given out twice, whatever happens to the process or the machine; those
/// that were left of a block are lost with the process.
#[derive(Debug)]
pub struct ProducerIdFile {
    storage: Arc<dyn Storage>,
    path: PathBuf,
    left: Mutex<Range<i64>>,
}

impl ProducerIdFile {
    /// Goes on behind what the file says, or begins with `first` if there is none.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Checkpoint`] for a file that says something else.
    pub fn open(storage: Arc<dyn Storage>, path: &Path, first: ProducerId) -> Result<Self, Error> {
        let next = match read_small(&*storage, path, FILE_BYTES_MAX) {
            Ok(bytes) => {
                let text = std::str::from_utf8(&bytes).ok().map(str::trim_end);
                let next = text.and_then(|text| text.parse::<i64>().ok()).filter(|next| *next >= 0);
                let reason = || "it must be the next producer id".to_owned();
                next.ok_or_else(|| Error::Checkpoint { path: path.to_path_buf(), reason: reason() })?
            }
            Err(error) if error.kind() == ErrorKind::NotFound => first.0.max(0),
            Err(error) => return Err(Error::io("read", path)(error)),
        };
        Ok(Self { storage, path: path.to_path_buf(), left: Mutex::new(next..next) })
    }
}

impl ProducerIds for ProducerIdFile {
    /// Cost: one sync for each 1,000 ids. `None` as long as the file cannot be written, or if there are none left.
    fn next(&self) -> Option<ProducerId> {
        let mut left = self.left.lock();
        if left.is_empty() {
            let end = left.end.checked_add(BLOCK)?;
            // First, so that a crash loses ids and repeats none.
            replace_file(&*self.storage, &self.path, format!("{end}\n").as_bytes())
                .inspect_err(|error| tracing::warn!(path = ?self.path, ?error, "cannot reserve producer ids"))
                .ok()?;
            left.end = end;
        }
        left.next().map(ProducerId)
    }
}
