//! Records the offsets at which a topic's logs ended at each addition.
//!
//! An addition moves keys to other partitions, so a key can have records in two. These offsets show which of the
//! records came before the addition and which after it, without relying on a clock.
//!
//! The offsets are stored in the first new partition, in a file with the format of Kafka's offset checkpoints. That
//! file is made durable before the settings file gets the new partition count, and is removed with its partition.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use super::partition::Partition;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::Log;
use crate::log::journal::Fact;
use crate::log_dir::files::OffsetCheckpoint;
use crate::store::context::context::Context;
use crate::store::error::Result;
use crate::sys::io::storage::{read_small, replace_file};

pub(crate) const FILE: &str = crate::log_dir::files::layout::PARTITIONS_ADDED;
const BYTES_MAX: usize = 64 << 20;

/// For each addition, the log end offsets of the partitions that existed before it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Additions(Vec<BTreeMap<i32, Offset>>);

impl Additions {
    /// Adds the additions that are stored in these partitions.
    pub(crate) fn with<'a>(mut self, partitions: impl IntoIterator<Item = &'a Partition>) -> Result<Self> {
        for partition in partitions {
            if let Some(ends) = read(partition.log())? {
                self.0.push(ends.entries.iter().map(|(name, end)| (name.partition, *end)).collect());
            }
        }
        Ok(self)
    }

    /// The partition count that the topic had after its first `additions` additions. Returns `None` if no addition
    /// followed, so that the current count applies.
    pub(crate) fn partition_count_after(&self, additions: usize) -> Option<i32> {
        // The next addition lists the partitions that existed before it, so the highest number gives the count.
        let (last, _) = self.0.get(additions)?.last_key_value()?;
        last.checked_add(1).filter(|count| *count > 0)
    }

    /// The number of additions that happened before the record at `offset` of `partition` was appended.
    pub(crate) fn count_before(&self, partition: i32, offset: Offset) -> usize {
        let precedes_record = |ends: &BTreeMap<i32, Offset>| match ends.get(&partition) {
            Some(end) => *end <= offset,
            // The partition did not exist before this addition, so all its records come after it.
            None => true,
        };
        self.0.iter().filter(|ends| precedes_record(ends)).count()
    }
}

/// Records that partitions are being added to `earlier`, starting with `first_new`.
pub(crate) fn write(context: &Context, earlier: &[Partition], first_new: &Log) -> Result<()> {
    // A replicated store records no offsets. Each replica adds partitions at other offsets, but all must order the
    // records alike.
    let earlier = if context.options.is_replicated { &[] } else { earlier };
    // Every append holds `roles` shared. Taking it exclusively blocks them, so the end offsets are of one moment.
    let roles = context.roles.write();
    let entries =
        Vec::from_iter(earlier.iter().map(|one| (one.topic_partition().clone(), one.log().log_end_offset())));
    drop(roles);

    // Make those offsets durable. If a power loss shortened a log, later records would get offsets below them.
    earlier.iter().try_for_each(|partition| partition.check_write(partition.log().sync()))?;

    let path = first_new.directory().join(FILE);
    let text = OffsetCheckpoint { entries, repeated: Vec::new() }.encode();
    Ok(replace_file(&*first_new.directory_storage(), &path, text.as_bytes())
        .map_err(Error::replace(&path))?)
}

/// Gives the journal a copy of the addition that is stored in this log, because the file has no checksum. An unreadable
/// file is ignored here, because only the topic's tables need it, and they report the error.
pub(crate) fn copy_to_journal(log: &Log) {
    if log.topic_partition().partition > 0
        && let Ok(Some(ends)) = read(log)
    {
        log.queue_fact(Fact::Addition(
            ends.entries.iter().map(|(name, end)| (name.partition, *end)).collect(),
        ));
    }
}

/// The offsets of the addition that began with this log, if one did.
pub(crate) fn read(log: &Log) -> Result<Option<OffsetCheckpoint>, Error> {
    let path = log.directory().join(FILE);
    let malformed = |fault| {
        let reason =
            format!("{fault}; restore the file, or empty it to order moved keys by their timestamps");
        io::Error::new(ErrorKind::InvalidData, reason)
    };
    let bytes = read_small(&*log.storage(), &path, BYTES_MAX);
    match bytes.and_then(|bytes| OffsetCheckpoint::parse(&bytes).map_err(malformed)) {
        Ok(ends) => Ok(Some(ends)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", path)(error)),
    }
}
