//! Decodes and encodes the value of an offset commit, the most frequent record of `__consumer_offsets`. `mod.rs` has
//! the layout.

use super::wire::{FormatError, Reader, atomically, write_flexible_string, write_string};
use crate::format::transaction_log::decode_utf8;

const VERSION_MAX: i16 = 4;
/// The first version with varint lengths and tagged fields.
const FLEXIBLE_SINCE: i16 = 4;
const TAG_TOPIC_ID: u32 = 0;

/// A group's position in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetCommit {
    /// The next offset to read.
    pub offset: i64,
    /// The leader epoch of the last record that was read, or −1.
    pub leader_epoch: i32,
    /// Text of the client's choice, at most 32,767 bytes.
    pub metadata: String,
    /// Unix time of the commit in ms.
    pub commit_timestamp_ms: i64,
    /// Unix time in ms at which the commit expires, if an old client set its own retention.
    pub expire_timestamp_ms: Option<i64>,
    /// The id of the topic, which Kafka 4.1 and later record.
    pub topic_id: Option<[u8; 16]>,
}

impl OffsetCommit {
    /// A commit without leader epoch, metadata, expiry or topic id.
    pub fn new(offset: i64, commit_timestamp_ms: i64) -> Self {
        let metadata = String::new();
        Self {
            offset,
            leader_epoch: -1,
            metadata,
            commit_timestamp_ms,
            expire_timestamp_ms: None,
            topic_id: None,
        }
    }

    /// Decodes a value of any version.
    ///
    /// # Errors
    /// [`FormatError`].
    pub fn parse(value: &[u8]) -> Result<Self, FormatError> {
        Self::read(value, |metadata| decode_utf8(metadata).into_owned())
    }

    /// The fast path of [`check`](Self::check): whether a value is valid, has version 3 or 4, short metadata, and no
    /// tag but the topic id. After `false`, the value may still be valid.
    #[inline(always)]
    pub(super) fn is_common(value: &[u8]) -> bool {
        // The version, the offset and the leader epoch. The metadata and the commit time follow.
        let Some((head, rest)) = value.split_first_chunk::<{ 2 + 8 + 4 }>() else { return false };
        match (head, rest) {
            // Version 3 has a two-byte length, the metadata, and eight bytes of commit time.
            ([0, 3, ..], [0, len, rest @ ..]) => rest.len() == usize::from(*len) + 8,
            // Version 4 stores the metadata's length plus one, here in a single byte. So `len` covers both that byte
            // and the metadata. Eight bytes of commit time follow, and then the tagged fields.
            ([0, 4, ..], [len @ 1..0x80, ..]) => match rest.get(usize::from(*len) + 8..) {
                // No tagged field.
                Some([0]) => true,
                // One tagged field, with tag 0 and 16 bytes.
                Some([1, 0, 16, topic_id @ ..]) => topic_id.len() == 16,
                _ => false,
            },
            _ => false,
        }
    }

    /// Validates a value without allocating.
    #[inline(always)]
    pub(crate) fn check(value: &[u8]) -> Result<(), FormatError> {
        Self::read(value, |_| String::new()).map(drop)
    }

    /// Decodes a value, and converts its metadata with `decode_metadata`.
    #[inline(always)]
    fn read(value: &[u8], decode_metadata: impl FnOnce(&[u8]) -> String) -> Result<Self, FormatError> {
        let (version, mut reader) = Reader::of_value(value, VERSION_MAX, FLEXIBLE_SINCE)?;
        let offset = reader.i64("offset")?;
        let leader_epoch = if version >= 3 { reader.i32("leaderEpoch")? } else { -1 };
        let metadata = reader.raw_string("metadata")?;
        let commit_timestamp_ms = reader.i64("commitTimestamp")?;
        let expiry = if version == 1 { reader.i64("expireTimestamp")? } else { -1 };

        let mut topic_id = [0; 16];
        reader.tagged_fields(|tag, reader| {
            let is_known = tag == TAG_TOPIC_ID;
            if is_known {
                topic_id = reader.array("topicId")?;
            }
            Ok(is_known)
        })?;

        Ok(Self {
            offset,
            leader_epoch,
            metadata: decode_metadata(metadata),
            commit_timestamp_ms,
            expire_timestamp_ms: (expiry != -1).then_some(expiry),
            topic_id: (topic_id != [0; 16]).then_some(topic_id),
        })
    }

    /// Appends the value in the oldest version that holds it: 3, or 4 with a topic id. As in Kafka, a commit with an
    /// expiry time is written in version 1, which drops the leader epoch and the topic id.
    ///
    /// # Errors
    /// [`FormatError::TooLong`]. `out` is then unchanged.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), FormatError> {
        let (version, topic_id): (i16, _) = match (self.expire_timestamp_ms, self.topic_id) {
            (Some(_), _) => (1, None),
            (None, None) => (3, None),
            (None, topic_id) => (4, topic_id),
        };

        atomically(out, |out| {
            out.extend(version.to_be_bytes());
            out.extend(self.offset.to_be_bytes());
            if version >= 3 {
                out.extend(self.leader_epoch.to_be_bytes());
            }
            if version >= FLEXIBLE_SINCE {
                write_flexible_string(self.metadata.as_bytes(), "metadata", out)?;
            } else {
                write_string(self.metadata.as_bytes(), "metadata", out)?;
            }
            out.extend(self.commit_timestamp_ms.to_be_bytes());
            if let Some(expiry) = self.expire_timestamp_ms {
                out.extend(expiry.to_be_bytes());
            }
            if let Some(topic_id) = topic_id {
                // One tagged field: tag 0, of 16 bytes.
                out.extend([1, 0, 16]);
                out.extend(topic_id);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_or_truncated_value_is_common_only_if_it_is_valid() {
        for topic_id in [None, Some([7; 16])] {
            let commit = OffsetCommit {
                offset: 5,
                leader_epoch: 1,
                metadata: "note".to_owned(),
                commit_timestamp_ms: 9,
                expire_timestamp_ms: None,
                topic_id,
            };
            let mut value = Vec::new();
            commit.encode(&mut value).unwrap();
            assert!(OffsetCommit::is_common(&value));
            for (at, byte) in (0..value.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let mut changed = value.clone();
                changed[at] = byte;
                for part in (at..=value.len()).map(|len| &changed[..len]) {
                    assert!(!OffsetCommit::is_common(part) || OffsetCommit::check(part).is_ok(), "{part:?}");
                }
            }
        }
    }
}
