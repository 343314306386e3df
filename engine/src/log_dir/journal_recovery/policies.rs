//! Checks the settings that delete records against the journal.
//!
//! A topic's *policy* is its cleanup and retention settings. The settings file has no checksum, and one wrong digit of
//! `retention.ms` or one lost line could delete most of a topic. So the store's journal, its write-ahead log, has a
//! checksum of each policy. Every program that opens the directory for writing must check it, not only a store. That is
//! the last chance, because the checksums count as outdated once another program has opened the directory.
//!
//! For the two expiration times of the whole store, the journal has a copy instead of a checksum. A damaged policy can
//! be made harmless by removing the topic's section. Removing an expiration time would bring back its default, which
//! may be shorter, so the value must be restored.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::journal::{Contents, Expirations};
use crate::log_dir::files::Uuid;
use crate::log_dir::files::recorded_owner::RecordedOwner;
use crate::log_dir::files::settings_file::{self, properties, sections, stored_topic};
use crate::sys::io::Storage;
use crate::sys::machine::crc::crc32c;

const PROPERTIES: [&str; 5] =
    ["cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms", "min.compaction.lag.ms"];
/// In the order of [`Expirations`].
const EXPIRATIONS: [&str; 2] = ["transactional.id.expiration.ms", "producer.id.expiration.ms"];

/// The expiration times among the properties of a store.
pub(crate) fn expirations(properties: &BTreeMap<String, String>) -> Expirations {
    EXPIRATIONS.map(|name| properties.get(name)?.trim().parse().ok())
}

/// Formats the expiration times for a message, so that a user can repair a line that does not parse.
pub(super) fn describe_expirations(times: Expirations) -> String {
    let lines = EXPIRATIONS.into_iter().zip(times).map(|(name, time)| match time {
        Some(time) => format!("{name}={time}"),
        None => format!("no {name}"),
    });
    Vec::from_iter(lines).join(" and ")
}

/// Returns the text of the settings file with the `recorded` expiration times. Returns `None` if the file has them
/// already. It also returns `None` if the file lacks its header or is truncated, which is left for the store to refuse.
pub(super) fn with_expirations(text: &str, recorded: Expirations) -> Option<String> {
    let (store, topics) = text.split_at(store_section_len(text));
    let is_whole = RecordedOwner::split(text).is_ok() && text.ends_with('\n');
    if !is_whole || expirations(&properties(store)) == recorded {
        return None;
    }

    let mut restored = String::new();
    for line in store.lines() {
        let is_expiration = line.split_once('=').is_some_and(|(name, _)| EXPIRATIONS.contains(&name));
        if !is_expiration {
            restored += &format!("{line}\n");
        }
    }
    for (name, time) in EXPIRATIONS.into_iter().zip(recorded) {
        if let Some(time) = time {
            restored += &format!("{name}={time}\n");
        }
    }
    Some(restored + topics)
}

/// The length of the lines before the first topic, without the empty line that separates them from it.
fn store_section_len(text: &str) -> usize {
    let end = text.find("\n[").map_or(text.len(), |end| end + 1);
    if text[..end].ends_with("\n\n") { end - 1 } else { end }
}

fn topic_id(properties: &BTreeMap<String, String>) -> Option<Uuid> {
    properties.get("id")?.parse().ok()
}

/// The id of a partition's topic, if the settings file has that partition.
pub(super) fn stored_topic_id(text: &str, partition: &TopicPartition) -> Option<Uuid> {
    topic_id(&stored_topic(text, partition)?)
}

/// The checksum of a topic's policy. It covers the topic id too, because a store drops a policy whose id is not the
/// topic's.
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
    let text = settings_file::read(storage, root)?;
    let recorded: HashMap<&str, u32> = journal
        .logs
        .values()
        .filter_map(|log| Some((&*log.entry.partition.topic, log.facts.policy?)))
        .collect();
    for (topic, lines) in sections(&text) {
        let properties = properties(lines);
        let id = topic_id(&properties);
        if recorded.get(topic).is_some_and(|recorded| *recorded != policy_checksum(id, &properties)) {
            let reason = format!(
                "{}: the id, cleanup policy or retention of [{topic}] is not what the store has written; restore the file, \
                 or remove that section and configure the topic again with Store::topic",
                settings_file::path(root).display()
            );
            return Err(Error::Config { reason });
        }
    }
    Ok(())
}
