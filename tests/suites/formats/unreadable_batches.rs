//! Malformed streams that Kafka's Java consumer cannot read. A leader refuses them. Earlier releases did not, so followers and
//! readers accept them. `.ci/deep codecs` searches for more.

#![expect(clippy::little_endian_bytes, reason = "the codecs are little-endian")]

use redrive::store::{Store, TopicConfig};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, encode_record};
use redrive_tests::scale::scratch_dir;
use twox_hash::XxHash32;

/// A record whose value is this many zeros.
fn record(zeros: usize) -> RecordSpec {
    RecordSpec::new(0, Vec::new(), Some(vec![0; zeros]))
}

/// Returns the encoded record as the bytes before its value, and the number of zeros after them.
fn head_and_zeros(value_bytes: usize) -> (Vec<u8>, usize) {
    // The count of headers is a zero too.
    let zeros = value_bytes + 1;
    let encoded = encode_record(&record(value_bytes));
    (encoded[..encoded.len() - zeros].to_vec(), zeros)
}

fn lz4_frame(flags: u8, blocks: &[&[u8]]) -> Vec<u8> {
    let descriptor = [0x60 | flags, 0x40];
    let checksum = (XxHash32::oneshot(0, &descriptor) >> 8) as u8;
    [b"\x04\x22\x4d\x18", &descriptor[..], &[checksum], &blocks.concat(), &[0; 4]].concat()
}

fn lz4_stored(data: &[u8]) -> Vec<u8> {
    [&(data.len() as u32 | 1 << 31).to_le_bytes(), data].concat()
}

/// A block of `zeros` that ends with a match of `last_match` bytes, and then `last_literals`.
fn lz4_zeros(zeros: usize, last_match: u8, last_literals: u8) -> Vec<u8> {
    // One literal, and a match at distance 1 whose first 19 bytes are in the token.
    let mut block = vec![0x1f, 0, 1, 0];
    let long_length = zeros - 1 - 19 - usize::from(last_match + last_literals);
    block.extend(vec![255; long_length / 255]);
    block.push((long_length % 255) as u8);
    block.extend([last_match - 4, 1, 0, last_literals << 4]);
    block.extend(vec![0; last_literals.into()]);
    [&(block.len() as u32).to_le_bytes(), &block[..]].concat()
}

/// A frame with a window of 1 KiB that states a size.
fn zstd_frame(size: usize, blocks: &[&[u8]]) -> Vec<u8> {
    [&b"\x28\xb5\x2f\xfd\x80\0"[..], &(size as u32).to_le_bytes(), &blocks.concat(), b"\x01\0\0"].concat()
}

fn zstd_stored(data: &[u8]) -> Vec<u8> {
    [&(data.len() << 3).to_le_bytes()[..3], data].concat()
}

/// Appends a stream for `record(value_bytes)` to a leader, and then to a follower, which must read that record.
/// Returns the leader's reason if it refuses the stream.
fn refusal(codec: Codec, value_bytes: usize, stream: Vec<u8>) -> Option<String> {
    let records = vec![record(value_bytes)];
    let batch =
        BatchSpec { codec, records, payload: Some(stream), base_timestamp: 0, ..BatchSpec::default() }
            .encode();
    let dir = scratch_dir().expect("a directory");
    let store = Store::options().replicated().open(&dir).expect("a store");
    let topic = store.topic("orders", TopicConfig::partitions(2)).expect("a topic");

    let follower = topic.partition(1).expect("a partition");
    follower.append_as_follower(&batch).expect("a follower's append");
    store.sync().expect("synced");
    follower.set_high_watermark(follower.offsets().log_end_offset).expect("raised");
    let read = topic.read_committed(1, ..).expect("a reader").next().expect("a record").expect("readable");
    assert_eq!(read.value(), Some(&vec![0; value_bytes][..]));

    let leader = topic.partition(0).expect("a partition");
    leader.become_leader(0).expect("elected");
    leader.append(&mut batch.clone(), None).err().map(|error| error.to_string())
}

#[track_caller]
fn assert_refused(codec: Codec, value_bytes: usize, stream: Vec<u8>, reason: &str) {
    let refusal = refusal(codec, value_bytes, stream);
    assert!(refusal.as_ref().is_some_and(|refusal| refusal.contains(reason)), "{refusal:?}");
}

#[track_caller]
fn assert_accepted(codec: Codec, value_bytes: usize, stream: Vec<u8>) {
    assert_eq!(refusal(codec, value_bytes, stream), None);
}

#[test]
fn an_empty_lz4_block_is_refused_unless_it_is_the_last() {
    let (head, zeros) = head_and_zeros(50);
    let head = lz4_stored(&head);
    let tail = lz4_stored(&vec![0; zeros]);
    let decodes_to_nothing = vec![1, 0, 0, 0, 0];
    for empty in [lz4_stored(&[]), decodes_to_nothing] {
        assert_refused(Codec::Lz4, 50, lz4_frame(0, &[&head, &empty, &tail]), "empty block");
        assert_accepted(Codec::Lz4, 50, lz4_frame(0, &[&head, &tail, &empty]));
    }
}

#[test]
fn an_lz4_frame_without_its_flagged_content_checksum_is_refused() {
    let frame = lz4_frame(0x04, &[&lz4_stored(&encode_record(&record(50)))]);
    assert_refused(Codec::Lz4, 50, [&frame[..], &[0; 3]].concat(), "content checksum");
    assert_refused(Codec::Lz4, 50, frame.clone(), "content checksum");
    assert_accepted(Codec::Lz4, 50, [&frame[..], &[0; 4]].concat());
}

#[test]
fn an_lz4_match_near_the_end_of_its_block_is_refused() {
    let frame = |value_bytes, last_match, last_literals| {
        let (head, zeros) = head_and_zeros(value_bytes);
        lz4_frame(0, &[&lz4_stored(&head), &lz4_zeros(zeros, last_match, last_literals)])
    };
    assert_refused(Codec::Lz4, 50, frame(50, 18, 1), "too close");
    assert_accepted(Codec::Lz4, 50, frame(50, 4, 5));

    // In a full block, the last match must also start 12 bytes before the end.
    assert_refused(Codec::Lz4, 65_535, frame(65_535, 6, 5), "too close");
    assert_accepted(Codec::Lz4, 65_535, frame(65_535, 7, 5));
}

#[test]
fn a_later_snappy_header_with_version_0_is_refused() {
    let (head, zeros) = head_and_zeros(50);
    let stream = |first_version, second_version| {
        let mut streams = [Codec::Snappy.compress(&head), Codec::Snappy.compress(&vec![0; zeros])];
        streams[0][11] = first_version;
        streams[1][11] = second_version;
        streams.concat()
    };
    assert_refused(Codec::Snappy, 50, stream(1, 0), "version 0");
    assert_accepted(Codec::Snappy, 50, stream(0, 2));
}

#[test]
fn so_many_empty_streams_that_java_overflows_its_stack_are_refused() {
    for codec in [Codec::Gzip, Codec::Snappy] {
        let stream =
            |empty| [codec.compress(&[]).repeat(empty), codec.compress(&encode_record(&record(50)))].concat();
        assert_refused(codec, 50, stream(200), "more than 100");
        assert_accepted(codec, 50, stream(100));
    }
}

#[test]
fn a_gzip_match_before_the_start_of_its_member_is_refused() {
    let (head, zeros) = head_and_zeros(2);
    let mut member = Codec::Gzip.compress(&vec![0; zeros]);
    assert_accepted(Codec::Gzip, 2, [Codec::Gzip.compress(&head), member.clone()].concat());

    // Between the header and the trailer, a block with the fixed codes copies three bytes from distance 1.
    member.splice(10..member.len() - 8, [0x03, 0x02, 0x00]);
    assert_refused(Codec::Gzip, 2, [Codec::Gzip.compress(&head), member].concat(), "corrupt");
}

#[test]
fn a_zstd_block_over_its_window_is_refused_in_a_frame_that_kafka_gets_in_pieces() {
    let encoded = encode_record(&record(2000));
    let frame = |empty_blocks| {
        zstd_frame(encoded.len(), &[&zstd_stored(&[]).repeat(empty_blocks), &zstd_stored(&encoded)])
    };
    assert_refused(Codec::Zstd, 2000, frame(50_000), "corruption");
    assert_accepted(Codec::Zstd, 2000, frame(0));
}

#[test]
fn an_empty_compressed_block_in_a_large_later_zstd_frame_is_refused() {
    let (head, zeros) = head_and_zeros(19_999);
    let first = zstd_frame(head.len(), &[&zstd_stored(&head)]);
    let blocks = zstd_stored(&[0; 1000]).repeat(zeros / 1000);
    let stream = |extra: &[u8]| [first.clone(), zstd_frame(zeros, &[extra, &blocks])].concat();
    assert_refused(Codec::Zstd, 19_999, stream(&[0x04, 0, 0]), "do not match");
    assert_accepted(Codec::Zstd, 19_999, stream(&[]));
}
