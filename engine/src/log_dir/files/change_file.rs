//! `redrive-topic-change`, in the log directory: the topic changes that have begun. The file exists only during a
//! change, or after a change was interrupted. Brokers ignore it. It is replaced atomically.
//!
//! A change touches many files, but its commit point is one write: the change has happened if and only if the store's
//! settings file, `redrive-store.conf`, shows it. `redrive-topic-change` is durable before any other file is touched,
//! and tells recovery what to undo or to complete.
//!
//! ```text
//! version=1
//! create orders AAECAwQFBgcICQoLDA0ODw 2,3     a topic, its id or "-", and its new partitions
//! assign-id orders AAECAwQFBgcICQoLDA0ODw      partitions that exist get an id
//! delete clicks -
//! ```

use std::io::ErrorKind;
use std::path::Path;

use super::identity::Uuid;
use crate::format::error::Error;
use crate::sys::io::Storage;
use crate::sys::io::storage::{read_small, remove_if_there, replace_file};

const NAME: &str = "redrive-topic-change";
const HEADER: &str = "version=1";
/// The longest line, with 100,000 partitions, has 600 KB.
const BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) topic: String,
    pub(crate) id: Option<Uuid>,
    pub(crate) action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Create(Vec<i32>),
    AssignId,
    Delete,
}

/// Returns `None` if there is no file.
pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Option<Vec<Change>>, Error> {
    let path = directory.join(NAME);
    match read_small(storage, &path, BYTES_MAX) {
        Ok(bytes) => parse(&String::from_utf8_lossy(&bytes)).map(Some).map_err(|reason| {
            let remedy = "remove the file, and then repeat the last creation or deletion of a topic";
            Error::Config { reason: format!("{}: {reason}; {remedy}", path.display()) }
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", path)(error)),
    }
}

/// Like [`read`], but a missing or damaged file counts as no changes. It is for a caller that only asks whether an
/// interrupted change explains what it has found.
pub(crate) fn read_unless_damaged(storage: &dyn Storage, directory: &Path) -> Result<Vec<Change>, Error> {
    match read(storage, directory) {
        Ok(changes) => Ok(changes.unwrap_or_default()),
        Err(error @ Error::Io { .. }) => Err(error),
        Err(_) => Ok(Vec::new()),
    }
}

/// Durably replaces the file, or removes it if there are no changes.
pub(crate) fn write(storage: &dyn Storage, directory: &Path, changes: &[Change]) -> Result<(), Error> {
    let path = directory.join(NAME);
    if changes.is_empty() {
        remove_if_there(storage, &path).map_err(Error::io("remove", path))?;
        return storage.sync_directory(directory).map_err(Error::sync(directory));
    }
    let mut text = format!("{HEADER}\n");
    text.extend(changes.iter().map(encode_line));
    replace_file(storage, &path, text.as_bytes()).map_err(Error::replace(path))
}

fn encode_line(Change { topic, id, action }: &Change) -> String {
    let id = id.map_or("-".to_owned(), |id| id.to_string());
    match action {
        Action::Create(numbers) => {
            let numbers = Vec::from_iter(numbers.iter().map(i32::to_string)).join(",");
            format!("create {topic} {id} {numbers}\n")
        }
        Action::AssignId => format!("assign-id {topic} {id}\n"),
        Action::Delete => format!("delete {topic} {id}\n"),
    }
}

fn parse(text: &str) -> Result<Vec<Change>, String> {
    if text.lines().next() != Some(HEADER) {
        return Err(format!("line 1 is not {HEADER}, so it is damaged or needs a newer release"));
    }
    if !text.ends_with('\n') {
        return Err("the last line is incomplete".to_owned());
    }
    let lines = (1..).zip(text.lines()).skip(1);
    lines
        .map(|(number, line)| parse_line(line).ok_or_else(|| format!("line {number} is not a change")))
        .collect()
}

fn parse_line(line: &str) -> Option<Change> {
    let words = Vec::from_iter(line.split(' '));
    let [verb, topic, id, arguments @ ..] = &words[..] else { return None };
    let action = match (*verb, arguments) {
        ("create", [numbers]) => {
            Action::Create(numbers.split(',').map(|number| number.parse().ok()).collect::<Option<_>>()?)
        }
        ("assign-id", []) => Action::AssignId,
        ("delete", []) => Action::Delete,
        _ => return None,
    };
    let id = if *id == "-" { None } else { Some(id.parse().ok()?) };
    Some(Change { topic: (*topic).to_owned(), id, action })
}
