//! Opens a log directory on the file system, and finds the partitions of a topic in it.

use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log_dir::{LogDir, PartitionDir};

pub(crate) fn open_log_dir(path: impl AsRef<Path>) -> Result<LogDir, Error> {
    LogDir::open(Arc::new(FileSystem), path.as_ref())
}

pub(crate) fn partitions_in<'d>(dir: &'d LogDir, topic: &str) -> impl Iterator<Item = &'d PartitionDir> {
    dir.partitions().iter().filter(move |partition| partition.topic_partition.topic == topic)
}
