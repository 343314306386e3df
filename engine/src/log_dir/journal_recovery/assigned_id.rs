//! Distinguishes a topic id that was deliberately changed, to move the topic to Kafka, from a damaged id.
//!
//! Recovery normally restores the id that the store's journal has. But a broker serves a partition only under the id
//! that its cluster has assigned. If recovery replaced that id, the broker would set the partition aside and serve an
//! empty topic.

use std::io::ErrorKind;

use crate::format::error::Error;
use crate::log_dir::files::Uuid;
use crate::log_dir::view::LogDir;
use crate::sys::io::storage::list_names;

const METADATA_LOG: &str = "__cluster_metadata-0";

/// Whether the directory's KRaft metadata log, or one of its snapshots, gives this id to the topic.
///
/// A TopicRecord has the name directly before the id, and is never compressed, so it is enough to search the files for
/// those bytes. A damaged id will not match 16 random bytes by chance. Cost: may read the whole metadata log.
pub(super) fn is_assigned(dir: &LogDir, topic: &str, id: Uuid) -> Result<bool, Error> {
    let storage = &**dir.storage();
    let directory = dir.root().join(METADATA_LOG);
    let entries = match list_names(storage, &directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        listed => listed.map_err(Error::io("list", &directory))?,
    };

    let fields = [topic.as_bytes(), &id.0].concat();
    for path in entries.into_iter().map(|entry| directory.join(entry.name)) {
        if path.extension().is_some_and(|extension| extension == "log" || extension == "checkpoint") {
            let bytes = storage.open(&path).and_then(|file| file.map()).map_err(Error::io("read", &path))?;
            if bytes.windows(fields.len()).any(|window| window[0] == fields[0] && window == fields) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
