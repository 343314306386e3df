//! Checks the settings that delete records against the journal.
//!
//! The settings file has no checksum, and one digit of `retention.ms` or one lost line could delete most of a topic. So the
//! journal has a checksum of those settings. Every writer checks it, because any other than a store voids the journal's facts.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::path::Path;

use crate::checkpoint::StoreFile;
use crate::error::Error;
use crate::io::Storage;
use crate::io::storage::read_small;
use crate::journal::Contents;
use crate::log_dir::files::Uuid;
use crate::log_dir::files::layout::CHECKPOINT_BYTES_MAX;
use crate::machine::crc::crc32c;

const PROPERTIES: [&str; 5] =
    ["cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms", "min.compaction.lag.ms"];

/// The checksum of a topic's policy. The id is included, because a policy with another id is dropped.
pub(crate) fn policy_checksum(id: Option<Uuid>, properties: &BTreeMap<String, String>) -> u32 {
    let mut bytes = id.map_or([0; 16], |id| id.0).to_vec();
    for name in PROPERTIES {
        bytes.extend(properties.get(name).into_iter().flat_map(|value| value.bytes()));
        bytes.push(b'\n');
    }
    crc32c(&bytes)
}

/// Refuses a policy that the store has not written. A topic without a section has no policy, and so loses no records.
pub(super) fn check(storage: &dyn Storage, root: &Path, journal: &Contents) -> Result<(), Error> {
    let path = root.join(StoreFile::Settings.facts().name);
    let bytes = match read_small(storage, &path, CHECKPOINT_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(Error::io("read", &path))?,
    };
    let recorded: HashMap<&str, u32> = journal
        .logs
        .values()
        .filter_map(|log| Some((&*log.entry.partition.topic, log.facts.policy?)))
        .collect();
    for section in String::from_utf8_lossy(&bytes).split("\n[").skip(1) {
        let Some((topic, lines)) = section.split_once(']') else { continue };
        let mut properties = BTreeMap::new();
        for (name, value) in lines.lines().filter_map(|line| line.split_once('=')) {
            properties.insert(name.to_owned(), value.to_owned());
        }
        let id = properties.get("id").and_then(|id| id.parse().ok());
        if recorded.get(topic).is_some_and(|recorded| *recorded != policy_checksum(id, &properties)) {
            let reason = format!(
                "{}: the id, cleanup policy or retention of [{topic}] is not what the store has written; restore the file, \
                 or remove that section and configure the topic again with Store::topic",
                path.display()
            );
            return Err(Error::Config { reason });
        }
    }
    Ok(())
}
