//! Encodes a Fetch response without copying its large ranges of records.
//!
//! The protocol library encodes only into one buffer. But a response ends with its topics, a topic with its partitions,
//! and a partition with its records. So the library encodes each of these structs with that last field empty, and this
//! file replaces the empty field.

use std::{io, mem};

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::{FetchResponse, ResponseHeader};
use kafka_protocol::protocol::{Encodable, HeaderVersion};
use redrive::io::Region;

/// Fewer bytes of a partition's records are copied, which costs less than the system calls to send them separately.
const COPIED_BYTES_BELOW: usize = 48 << 10;
/// From this version, lengths are varints and each struct ends with its tagged fields (KIP-482).
const FIRST_FLEXIBLE_VERSION: i16 = 12;
/// The most bytes by which a length is longer than that of an empty field.
const LENGTH_GROWTH_MAX: usize = 4;
/// The most bytes of the size prefix and the header.
const HEADER_BYTES_MAX: usize = 9;

/// A Fetch response, and apart from it, its records.
pub(super) struct FetchFrame {
    /// The records of all its partitions are empty.
    pub(super) response: FetchResponse,
    /// The records of each partition, in order. A partition with records has no tagged fields.
    pub(super) records: Vec<Option<Region>>,
}

impl FetchFrame {
    /// The size of the whole frame, or a few bytes more.
    pub(super) fn size(&self, version: i16) -> io::Result<usize> {
        let without_records = self.response.compute_size(version).map_err(io::Error::other)?;
        let records = self.records.iter().flatten().map(|records| LENGTH_GROWTH_MAX + records.len());
        Ok(HEADER_BYTES_MAX + without_records + records.sum::<usize>())
    }

    /// The bytes of records that [`encode`](Self::encode) leaves out.
    pub(super) fn uncopied_bytes(&self) -> usize {
        self.records.iter().flatten().filter(|records| !is_copied(records)).map(|records| records.len()).sum()
    }

    /// Returns the `encoded` and `records` of a [`Response`](crate::response::Response).
    pub(super) fn encode(
        self,
        version: i16,
        correlation_id: i32,
    ) -> io::Result<(Bytes, Vec<(usize, Region)>)> {
        let uncopied_bytes = self.uncopied_bytes();
        let buffer = BytesMut::with_capacity(self.size(version)? - uncopied_bytes);
        let mut encoder = FrameEncoder { buffer, version, uncopied: Vec::new() };

        // The size prefix is filled in last.
        encoder.buffer.put_i32(0);
        let header = ResponseHeader::default().with_correlation_id(correlation_id);
        header
            .encode(&mut encoder.buffer, FetchResponse::header_version(version))
            .map_err(io::Error::other)?;
        encoder.put_response(self)?;

        let FrameEncoder { mut buffer, uncopied, .. } = encoder;
        let (mut prefix, body) = buffer.split_at_mut(size_of::<i32>());
        prefix.put_i32(i32::try_from(body.len() + uncopied_bytes).map_err(io::Error::other)?);
        Ok((buffer.freeze(), uncopied))
    }
}

fn is_copied(records: &Region) -> bool {
    records.len() < COPIED_BYTES_BELOW
}

struct FrameEncoder {
    buffer: BytesMut,
    version: i16,
    /// The records that were left out, each with its position in `buffer`.
    uncopied: Vec<(usize, Region)>,
}

impl FrameEncoder {
    fn put_response(&mut self, FetchFrame { mut response, records }: FetchFrame) -> io::Result<()> {
        let mut records = records.into_iter();
        let topics = mem::take(&mut response.responses);
        self.open(&response, topics.len())?;
        for mut topic in topics {
            let partitions = mem::take(&mut topic.partitions);
            self.open(&topic, partitions.len())?;
            for (partition, records) in partitions.iter().zip(&mut records) {
                self.put_partition(partition, records)?;
            }
            self.close();
        }
        self.close();
        Ok(())
    }

    fn put_partition(&mut self, partition: &impl Encodable, records: Option<Region>) -> io::Result<()> {
        let Some(records) = records else { return self.put(partition) };
        self.open(partition, records.len())?;
        if is_copied(&records) {
            self.buffer.put_slice(&records);
        } else {
            self.uncopied.push((self.buffer.len(), records));
        }
        self.close();
        Ok(())
    }

    fn put(&mut self, message: &impl Encodable) -> io::Result<()> {
        message.encode(&mut self.buffer, self.version).map_err(io::Error::other)
    }

    /// Encodes a struct up to its last field, which must be empty, and gives that field `len` elements or bytes. The
    /// caller adds them, and then calls [`close`](Self::close).
    fn open(&mut self, message: &impl Encodable, len: usize) -> io::Result<()> {
        self.put(message)?;

        // A flexible struct ends with the length plus one, and the number of its tagged fields.
        let empty_end: &[u8] = if self.is_flexible() { &[1, 0] } else { &[0; 4] };
        assert!(self.buffer.ends_with(empty_end), "the struct does not end with an empty field");
        self.buffer.truncate(self.buffer.len() - empty_end.len());

        if self.is_flexible() {
            self.put_varint(len + 1);
        } else {
            self.buffer.put_i32(i32::try_from(len).map_err(io::Error::other)?);
        }
        Ok(())
    }

    fn close(&mut self) {
        if self.is_flexible() {
            let tagged_fields = 0;
            self.put_varint(tagged_fields);
        }
    }

    fn put_varint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.buffer.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.buffer.put_u8(value as u8);
    }

    fn is_flexible(&self) -> bool {
        self.version >= FIRST_FLEXIBLE_VERSION
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::ApiKey;
    use kafka_protocol::messages::fetch_response::{EpochEndOffset, FetchableTopicResponse, PartitionData};

    use super::*;
    use crate::api::versions::supported;
    use crate::response::Response;

    /// The size of each partition's records, by topic. The sizes are around the limits of varints and of copying.
    const SIZES: [&[usize]; 4] = [
        &[0, 1, 126, 127, 16_383, COPIED_BYTES_BELOW - 1],
        &[],
        &[3; 130],
        &[COPIED_BYTES_BELOW, 0, 2 << 20, 9, COPIED_BYTES_BELOW],
    ];

    fn records(size: usize) -> Vec<u8> {
        (0..size).map(|at| (at % 251) as u8).collect()
    }

    fn response(version: i16, records: impl Fn(usize) -> Vec<u8>) -> FetchResponse {
        let partition = |size: &usize| {
            // Only a partition without records has a tagged field.
            let has_diverged = *size == 0 && version >= FIRST_FLEXIBLE_VERSION;
            let diverging = EpochEndOffset::default().with_epoch(if has_diverged { 3 } else { -1 });
            PartitionData::default().with_diverging_epoch(diverging).with_records(Some(records(*size).into()))
        };
        let topics = SIZES.map(|sizes| {
            FetchableTopicResponse::default().with_partitions(sizes.iter().map(partition).collect())
        });
        FetchResponse::default().with_responses(topics.into())
    }

    #[test]
    fn each_supported_version_is_encoded_as_the_library_encodes_it() {
        let versions =
            Vec::from_iter((0..100).filter(|version| supported(ApiKey::Fetch as i16, *version).is_some()));
        assert!(versions.contains(&4) && versions.contains(&FIRST_FLEXIBLE_VERSION));

        for version in versions {
            let expected = redrive_wire::encode_response(&response(version, records), version, 7).unwrap();
            let regions = SIZES.concat().into_iter().map(|size| (size > 0).then(|| records(size).into()));
            let frame =
                FetchFrame { response: response(version, |_| Vec::new()), records: regions.collect() };
            assert!(frame.size(version).unwrap() >= expected.len());

            let (encoded, records) = frame.encode(version, 7).unwrap();

            assert_eq!(records.len(), 3, "version {version}");
            assert!(
                Response { encoded, records, _reservation: None }.into_frame() == expected,
                "version {version}"
            );
        }
    }
}
