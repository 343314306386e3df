//! The *guard*: a `meta.properties` that stops Kafka.
//!
//! A broker renames each partition that its cluster does not know to `-stray`. So a store and [`Logs`](crate::Logs) write a
//! `meta.properties` whose version is a sentence. Kafka then refuses to format the directory or to start on it, prints that
//! sentence, and changes no file. To redrive, a directory with the guard has no `meta.properties`.

use std::io::ErrorKind;
use std::path::Path;

use super::layout::META_PROPERTIES;
use crate::format::error::Error;
use crate::runtime::checkpoint::StoreFileKind;
use crate::sys::io::Storage;
use crate::sys::io::storage::{read_small, replace_file};

/// The whole content of the guard.
pub const GUARD: &str = "version=This directory belongs to redrive, and Kafka must not start on it.\n";
const META_BYTES_MAX: usize = 1 << 20;

/// What a log directory has under the name `meta.properties`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Identity {
    Absent,
    Guard,
    /// Any other content. It may be damaged, or from a later release of Kafka.
    Broker(Vec<u8>),
}

impl Identity {
    pub(crate) fn read(storage: &dyn Storage, root: &Path) -> Result<Self, Error> {
        let path = root.join(META_PROPERTIES);
        match read_small(storage, &path, META_BYTES_MAX) {
            Ok(bytes) if bytes == GUARD.as_bytes() => Ok(Self::Guard),
            Ok(bytes) => Ok(Self::Broker(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::Absent),
            Err(error) => Err(Error::io("read", path)(error)),
        }
    }
}

/// Durably writes the guard.
pub(crate) fn write(storage: &dyn Storage, root: &Path) -> Result<(), Error> {
    let path = root.join(META_PROPERTIES);
    replace_file(storage, &path, GUARD.as_bytes()).map_err(Error::replace(path))
}

/// Keeps a broker's `identity` under another name, and writes the guard over it. A rename would leave a moment in which
/// the directory is neither Kafka's nor guarded.
pub(crate) fn replace_identity(storage: &dyn Storage, root: &Path, identity: &[u8]) -> Result<(), Error> {
    let copy = root.join(StoreFileKind::AdoptedIdentity.facts().name);
    replace_file(storage, &copy, identity).map_err(Error::replace(copy))?;
    write(storage, root)
}
