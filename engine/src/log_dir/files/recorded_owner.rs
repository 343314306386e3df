//! The *head* of the settings file: its first lines, which say who owns the directory.
//!
//! ```text
//! version=2
//! owner=logs                                       or replica
//! topic=orders cleanup.policy=delete retention.ms=-1 …     only with logs: one line per topic
//! ```
//!
//! The head of a store without replicas is the line `version=1`, so older releases can still open such a store. They
//! refuse version 2. The rest of the file belongs to the store, which may be visiting a directory of `Logs`.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;

use super::settings_file;
use super::topic_policy::TopicPolicy;
use crate::format::error::Error;
use crate::sys::io::Storage;
use crate::sys::io::storage::{read_full_at, replace_file};

/// The newest version of the settings file.
pub(crate) const SETTINGS_VERSION_MAX: u32 = 2;
const REPLICA_HEAD: &str = "version=2\nowner=replica\n";
const LOGS_HEAD: &str = "version=2\nowner=logs\n";

/// The policy of each topic of `Logs`, by name.
pub(crate) type TopicPolicies = BTreeMap<String, TopicPolicy>;

/// The content of the head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum RecordedOwner {
    /// A store without replicas, or any store of a release up to 0.10.0.
    #[default]
    Store,
    Replica,
    Logs(TopicPolicies),
}

impl RecordedOwner {
    /// Parses the head of a settings file, and also returns the text after it. An error says what is malformed.
    pub(crate) fn split(text: &str) -> Result<(Self, &str), String> {
        if let Some(rest) = text.strip_prefix(REPLICA_HEAD) {
            return Ok((Self::Replica, rest));
        }
        let Some(mut rest) = text.strip_prefix(LOGS_HEAD) else {
            let (first_line, rest) = text.split_once('\n').unwrap_or((text, ""));
            if first_line.trim_end_matches('\r') != settings_file::SETTINGS_HEADER {
                return Err("line 1 is not version=1, nor version=2 before an owner, so it is damaged or needs a newer \
                            release"
                    .to_owned());
            }
            return Ok((Self::Store, rest));
        };

        let mut policies = TopicPolicies::new();
        // No property of a store has these words. So a policy is noticed, and not skipped, even if its start is damaged.
        let is_policy = |line: &str| line.starts_with("topic=") || line.contains(" retention.ms=");
        while rest.lines().next().is_some_and(is_policy) {
            let number = LOGS_HEAD.lines().count() + policies.len() + 1;
            let parsed = split_policy(rest).filter(|(topic, ..)| !policies.contains_key(*topic));
            let (topic, policy, after) =
                parsed.ok_or_else(|| format!("line {number} is not the whole policy of a new topic"))?;
            policies.insert(topic.to_owned(), policy);
            rest = after;
        }
        Ok((Self::Logs(policies), rest))
    }

    /// Reads the head. A missing file counts as a store's.
    pub(crate) fn read(storage: &dyn Storage, root: &Path) -> Result<Self, Error> {
        let text = settings_file::read(storage, root)?;
        Ok(split_stored(root, &text)?.0)
    }

    /// Reads only the owner, and not the policies, which can be long. A missing or malformed file counts as a store's.
    pub(crate) fn read_without_policies(storage: &dyn Storage, root: &Path) -> Result<Self, Error> {
        let path = settings_file::path(root);
        let mut start = [0; REPLICA_HEAD.len()];
        match storage.open(&path).and_then(|file| read_full_at(&*file, 0, &mut start)) {
            Ok(_) if start == REPLICA_HEAD.as_bytes() => Ok(Self::Replica),
            Ok(_) if start.starts_with(LOGS_HEAD.as_bytes()) => Ok(Self::Logs(TopicPolicies::new())),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::io("read", path)(error)),
            _ => Ok(Self::Store),
        }
    }

    /// Durably replaces the head, and keeps the rest of the file. The caller must have the directory's lock.
    pub(crate) fn write(&self, storage: &dyn Storage, root: &Path) -> Result<(), Error> {
        let old = settings_file::read(storage, root)?;
        let (_, rest) = split_stored(root, &old)?;
        let path = settings_file::path(root);
        replace_file(storage, &path, format!("{self}{rest}").as_bytes()).map_err(Error::replace(path))
    }
}

/// The lines of the head.
impl fmt::Display for RecordedOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store => writeln!(f, "{}", settings_file::SETTINGS_HEADER),
            Self::Replica => f.write_str(REPLICA_HEAD),
            Self::Logs(policies) => {
                f.write_str(LOGS_HEAD)?;
                policies.iter().try_for_each(|(topic, policy)| writeln!(f, "topic={topic} {policy}"))
            }
        }
    }
}

/// Parses the first line as a topic and its policy, and also returns the text after that line.
fn split_policy(text: &str) -> Option<(&str, TopicPolicy, &str)> {
    let (line, after) = text.strip_prefix("topic=")?.split_once('\n')?;
    let (topic, policy) = line.split_once(' ')?;
    Some((topic, TopicPolicy::parse(policy)?, after))
}

/// Like [`RecordedOwner::split`], with an error that names the file and a remedy.
fn split_stored<'a>(root: &Path, text: &'a str) -> Result<(RecordedOwner, &'a str), Error> {
    RecordedOwner::split(text).map_err(|cause| Error::Config {
        reason: format!(
            "{}: {cause}; restore the file. If the directory belongs to Logs, and not to a Store, you can also remove the \
             file, and the next open then applies its settings unchecked",
            settings_file::path(root).display()
        ),
    })
}
