//! Reads and writes `redrive-store.conf`, which keeps the properties of a store and its topics across restarts.
//!
//! The file is in the log directory, where Kafka's brokers ignore it. It is replaced atomically.
//!
//! ```text
//! version=1                                  the head, which has the owner
//! transactional.id.expiration.ms=3600000     store properties
//!
//! [orders]                                   one section per topic
//! partitions=2
//! id=AAECAwQFBgcICQoLDA0ODw                  optional
//! cleanup.policy=compact                     topic properties
//! ```

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use super::config::{Properties, Settings, TopicConfig};
use crate::format::error::Error;
use crate::log_dir::Claim;
use crate::log_dir::files::recorded_owner::{RecordedOwner, SETTINGS_VERSION_MAX};
use crate::store::error::{Result, StoreError};
use crate::sys::io::Storage;
use crate::sys::io::storage::{read_small, replace_file};

pub(crate) const NAME: &str = "redrive-store.conf";
/// The file's whole content while a backup is being written, so that no store opens an incomplete backup.
pub(crate) const UNFINISHED_BACKUP: &str = "unfinished backup\n";
const BYTES_MAX: usize = 256 << 20;

#[derive(Clone, Debug, Default)]
pub(crate) struct ConfigFile {
    pub(crate) owner: RecordedOwner,
    pub(crate) properties: Properties,
    pub(crate) topics: BTreeMap<String, TopicConfig>,
    /// The text that [`set_topic`](Self::set_topic) last wrote, if nothing has changed since.
    text: Option<String>,
}

/// Compares the settings, and not the cached text.
impl PartialEq for ConfigFile {
    fn eq(&self, other: &Self) -> bool {
        let Self { owner, properties, topics, text: _ } = self;
        *owner == other.owner && *properties == other.properties && *topics == other.topics
    }
}

/// The topics of the store in a log directory, with their properties. There are none if no store has written to it.
///
/// # Errors
/// The file cannot be read, or is malformed.
pub fn stored_topics(storage: &dyn Storage, directory: &Path) -> Result<BTreeMap<String, TopicConfig>> {
    Ok(ConfigFile::read(storage, directory)?.topics)
}

impl ConfigFile {
    /// Reads the file. A missing file counts as empty.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Self> {
        let path = directory.join(NAME);
        match read_small(storage, &path, BYTES_MAX) {
            Ok(bytes) if bytes == UNFINISHED_BACKUP.as_bytes() => Err(StoreError::InvalidConfig(format!(
                "{} is an unfinished backup; delete it and back up again",
                directory.display()
            ))),
            Ok(bytes) => Self::parse(&String::from_utf8_lossy(&bytes)).map_err(|reason| {
                let remedy = "repair the file, or remove it to open without retention and compaction";
                StoreError::InvalidConfig(format!("{}: {reason}; {remedy}", path.display()))
            }),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(Error::io("read", path)(error).into()),
        }
    }

    /// Whether the directory still has these settings.
    pub(crate) fn is_stored(&self, storage: &dyn Storage, directory: &Path) -> Result<bool, Error> {
        let path = directory.join(NAME);
        match read_small(storage, &path, BYTES_MAX) {
            Ok(bytes) => {
                Ok(Self::parse(&String::from_utf8_lossy(&bytes)).is_ok_and(|stored| stored == *self))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(*self == Self::default()),
            Err(error) => Err(Error::io("read", path)(error)),
        }
    }

    fn parse(text: &str) -> Result<Self, String> {
        let (owner, rest) = RecordedOwner::split(text)?;
        // Reject a truncated file, because a number that has lost digits could shorten a retention time.
        if !text.ends_with('\n') {
            return Err("the last line is incomplete".to_owned());
        }

        let head_lines = text.lines().count() - rest.lines().count();
        let mut file = Self { owner, ..Self::default() };
        let mut topic = None;
        for (number, line) in (1..).zip(text.lines()).skip(head_lines).filter(|(_, line)| !line.is_empty()) {
            let section_name = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            let is_valid = match section_name {
                Some(name) => {
                    topic = Some(name);
                    // A later line sets the partition count. If there is none, validation rejects the count of 0.
                    let earlier_section = file.topics.insert(name.to_owned(), TopicConfig::partitions(0));
                    earlier_section.is_none()
                }
                None => file.parse_property(topic, line).is_some(),
            };
            if !is_valid {
                return Err(format!("line {number} is neither a new [topic] nor a valid name=value"));
            }
        }

        file.validate().map_err(|error| error.to_string())?;
        Ok(file)
    }

    fn validate(&self) -> Result<()> {
        Settings::parse(&self.properties)?;
        self.topics.iter().try_for_each(|(name, config)| config.validate(name))
    }

    /// Returns the sections of a malformed file that are valid on their own. Returns `None` for a file that belongs to
    /// an unfinished backup or to a later release, because such a file is not damaged.
    pub(crate) fn intact_sections(text: &str) -> Option<Self> {
        let version = text.lines().next().and_then(|line| line.strip_prefix("version=")?.parse::<u32>().ok());
        if text == UNFINISHED_BACKUP || version > Some(SETTINGS_VERSION_MAX) {
            return None;
        }

        // Blank lines separate the sections. The first section has the header and the store's properties. Each of the
        // others is parsed as a file of its own, and is skipped if that fails.
        let mut sections = text.split_inclusive("\n\n");
        let mut file = Self::parse(sections.next().unwrap_or_default()).unwrap_or_default();
        for section in sections {
            let alone = format!("{}{section}", RecordedOwner::Store);
            file.topics.extend(Self::parse(&alone).unwrap_or_default().topics);
        }
        Some(file)
    }

    /// Applies a `name=value` line to a topic, or to the store if there is no topic. Returns `None` if it is malformed.
    fn parse_property(&mut self, topic: Option<&str>, line: &str) -> Option<()> {
        let (name, value) = line.split_once('=')?;
        match (topic.and_then(|topic| self.topics.get_mut(topic)), name) {
            (Some(topic), "partitions") => topic.partitions = value.parse().ok()?,
            (Some(topic), "id") => topic.id = Some(value.parse().ok()?),
            (Some(topic), _) => _ = topic.properties.insert(name.to_owned(), value.to_owned()),
            (None, _) => _ = self.properties.insert(name.to_owned(), value.to_owned()),
        }
        Some(())
    }

    /// Records a claim to the directory, which may replace the head of the file.
    pub(crate) fn record(&mut self, storage: &dyn Storage, directory: &Path, claim: Claim) -> Result<()> {
        claim.record(storage, directory)?;
        self.owner = claim.owner;
        self.text = None;
        Ok(())
    }

    /// Applies a change and writes the file. If the write fails, `self` keeps its old settings.
    pub(crate) fn update(
        &mut self,
        storage: &dyn Storage,
        directory: &Path,
        change: impl FnOnce(&mut Self),
    ) -> Result<()> {
        self.text = None;
        let mut changed = self.clone();
        change(&mut changed);
        if changed != *self {
            write(storage, directory, &changed.encode())?;
            *self = changed;
        }
        Ok(())
    }

    /// Like [`update`](Self::update), to set or remove one topic without encoding the others again.
    pub(crate) fn set_topic(
        &mut self,
        storage: &dyn Storage,
        directory: &Path,
        name: &str,
        config: Option<&TopicConfig>,
    ) -> Result<()> {
        let old = self.topics.get(name);
        if old == config {
            return Ok(());
        }

        // Replace only the topic's section of the text. A new topic goes at the end.
        let mut text = self.text.take().unwrap_or_else(|| self.encode());
        let section_of = |config: Option<_>| config.map(|config| section(name, config)).unwrap_or_default();
        let old_section = section_of(old);
        let new_section = section_of(config);
        let start = old.and_then(|_| text.find(&format!("\n[{name}]\n"))).unwrap_or(text.len());
        text.replace_range(start..start + old_section.len(), &new_section);

        write(storage, directory, &text)?;
        self.text = Some(text);
        match config {
            Some(config) => self.topics.insert(name.to_owned(), config.clone()),
            None => self.topics.remove(name),
        };
        Ok(())
    }

    pub(crate) fn encode(&self) -> String {
        let mut text = format!("{}{}", self.owner, lines(&self.properties));
        text.extend(self.topics.iter().map(|(name, config)| section(name, config)));
        text
    }
}

fn section(name: &str, config: &TopicConfig) -> String {
    let id = config.id.map(|id| format!("id={id}\n")).unwrap_or_default();
    format!("\n[{name}]\npartitions={}\n{id}{}", config.partitions, lines(&config.properties))
}

fn lines(properties: &Properties) -> String {
    properties.iter().map(|(name, value)| format!("{name}={value}\n")).collect()
}

fn write(storage: &dyn Storage, directory: &Path, text: &str) -> Result<()> {
    let path = directory.join(NAME);
    Ok(replace_file(storage, &path, text.as_bytes()).map_err(Error::replace(path))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::io::memory::MemoryStorage;

    #[test]
    fn settings_count_as_stored_after_a_topic_was_set() -> Result<()> {
        let storage = MemoryStorage::new();
        let directory = Path::new("/logs");
        storage.create_directory(directory);
        let mut file = ConfigFile::default();

        file.set_topic(&storage, directory, "orders", Some(&TopicConfig::partitions(1)))?;

        assert!(file.is_stored(&storage, directory)?);
        assert!(!ConfigFile::default().is_stored(&storage, directory)?);
        Ok(())
    }
}
