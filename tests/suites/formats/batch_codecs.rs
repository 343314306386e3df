//! Round trips through every codec, and the limits of decompression.

use redrive::batch::{
    BatchBuilder, BatchFrame, Compression, CompressionError, Decompressor, Limits, NewRecord, RecordsError,
};
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng};
use redrive_tests::naive;

use crate::support::HEADER_BYTES;

/// Records of every kind of content: none, repetitive, random, large.
fn contents() -> Vec<Vec<Vec<u8>>> {
    let mut rng = Rng::new(11);
    let mut random = |len: usize| (0..len).map(|_| rng.draw() as u8).collect::<Vec<_>>();
    vec![
        vec![Vec::new()],
        vec![b"a".to_vec(), b"bb".to_vec(), Vec::new()],
        vec![random(1), random(100), random(70_000)],
        vec![vec![7; 1_000_000]],
        (0..2000).map(|n: u32| format!("value {}", n % 13).into_bytes()).collect(),
        // Exactly the block sizes of the framings, one more and one less, with the record's own bytes in between.
        [32 << 10, 64 << 10, 256 << 10]
            .iter()
            .flat_map(|size| [random(size - 1), random(*size), vec![1; size + 1]])
            .collect(),
    ]
}

fn build(compression: Compression, values: &[Vec<u8>]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Offset(1 << 40));
    builder.compression(compression).leader_epoch(3).producer(ProducerId(9), 1, 0);
    for (n, value) in values.iter().enumerate() {
        let timestamp = 1_700_000_000_000 + n as i64 * 3;
        let headers: &[(&[u8], Option<&[u8]>)] =
            if n % 5 == 0 { &[(b"h", None), (b"", Some(b"x"))] } else { &[] };
        let key = n.to_string();
        let record = NewRecord { timestamp, key: Some(key.as_bytes()), value: Some(value), headers };
        builder.push(&record).expect("fits");
    }
    builder.build().expect("built")
}

/// The values of a batch's records, as the engine reads them.
fn values_of(frame: BatchFrame<'_>) -> Vec<Vec<u8>> {
    let mut decompressor = Decompressor::new();
    let batch = frame.verify().expect("a right CRC");
    let records = batch.records(&mut decompressor, &Limits::default()).expect("records");
    records.map(|record| record.expect("a record").value.expect("a value").to_vec()).collect()
}

#[test]
fn every_codec_round_trips() {
    for compression in Compression::ALL.into_iter().filter(|codec| codec.is_supported()) {
        for values in contents() {
            let bytes = build(compression, &values);
            let (frame, rest) = BatchFrame::parse(&bytes).expect("a frame");
            assert!(rest.is_empty());
            assert_eq!(frame.compression(), Ok(compression));
            assert!(values_of(frame) == values, "{compression}");

            // The reference model reads the same.
            let reference = naive::next_batch(&bytes, bytes.len() as u64).expect("valid").expect("a batch");
            let payload = reference.decompress(64 << 20).expect("decompressed");
            let read = reference.records(&payload).expect("records").into_iter().map(|record| record.value);
            assert!(read.eq(values.iter().map(|value| Some(&value[..]))), "{compression}");
        }
    }
}

#[test]
fn the_independent_writers_output_is_read_in_every_framing() {
    for codec in Codec::ALL {
        let compression = Compression::from_id(codec.id() as u8).expect("a codec");
        if !compression.is_supported() {
            continue;
        }
        for values in contents() {
            let record =
                |(n, value): (usize, &Vec<u8>)| RecordSpec::new(n as i32, Vec::new(), Some(value.clone()));
            let records = values.iter().enumerate().map(record).collect();
            let bytes = BatchSpec { codec, records, ..BatchSpec::default() }.encode();

            let (frame, _) = BatchFrame::parse(&bytes).expect("a frame");
            assert!(values_of(frame) == values, "{codec:?}");
        }
    }
}

#[test]
fn the_decompression_limit_is_exact_and_inclusive() {
    let values = vec![vec![0; 5000], vec![1; 3000]];
    let plain = build(Compression::None, &values);
    let decompressed_bytes = plain.len() - HEADER_BYTES;
    for compression in Compression::ALL.into_iter().filter(|codec| codec.is_supported()).skip(1) {
        let bytes = build(compression, &values);
        let (frame, _) = BatchFrame::parse(&bytes).expect("a frame");
        let batch = frame.verify().expect("a right CRC");
        let read = |limit: usize| {
            let mut decompressor = Decompressor::new();
            let limits = Limits::default().with_decompressed_bytes_max(limit);
            batch.records(&mut decompressor, &limits).map(|records| records.count())
        };

        assert_eq!(read(decompressed_bytes), Ok(2), "{compression}");
        let limit = decompressed_bytes - 1;
        let fault = RecordsError::Compression(CompressionError::TooLarge { limit });
        assert_eq!(read(limit), Err(fault), "{compression}");
        assert!(matches!(read(0), Err(RecordsError::Compression(CompressionError::TooLarge { limit: 0 }))));
    }
}

#[test]
fn a_zstd_block_over_128_kib_is_refused_even_after_a_larger_batch() {
    // A frame with a window of 2 MiB, and one block that repeats a byte 200,000 times.
    let frame = [0x28, 0xb5, 0x2f, 0xfd, 0, 0x58, 0x03, 0x6a, 0x18, 7];
    let larger = Codec::Zstd.compress(&[7; 220_000]);
    let limits = Limits::default();

    let mut decompressor = Decompressor::new();
    decompressor.decompress(Compression::Zstd, &larger, &limits).expect("a valid frame");
    let result = decompressor.decompress(Compression::Zstd, &frame, &limits).map(<[u8]>::len);
    assert!(matches!(result, Err(CompressionError::Damaged { .. })), "{result:?}");
}

#[test]
fn a_corrupt_stream_is_refused_or_stays_within_the_limit() {
    let limits = Limits::default().with_decompressed_bytes_max(1 << 20);
    let mut refused = 0;
    let mut read = 0;
    for codec in Codec::ALL {
        let mut decompressor = Decompressor::new();
        let compression = Compression::from_id(codec.id() as u8).expect("a codec");
        if compression == Compression::None || !compression.is_supported() {
            continue;
        }

        let plain: Vec<u8> = (0..3000u32).flat_map(|n| (n % 97).to_be_bytes()).collect();
        let packed = codec.compress(&plain);

        for at in 0..packed.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut damaged = packed.clone();
                damaged[at] ^= flip;
                match decompressor.decompress(compression, &damaged, &limits) {
                    Ok(bytes) => {
                        assert!(bytes.len() <= 1 << 20);
                        read += 1;
                    }
                    Err(CompressionError::Damaged { codec, .. }) => {
                        assert_eq!(codec, compression);
                        refused += 1;
                    }
                    Err(CompressionError::TooLarge { .. }) => refused += 1,
                    Err(other) => panic!("{other}"),
                }
            }
        }

        for kept in 0..packed.len() {
            // A truncated stream is refused, except that a snappy stream may end between blocks.
            let result = decompressor.decompress(compression, &packed[..kept], &limits);
            let is_short = result.as_ref().is_ok_and(|bytes| bytes.len() < plain.len());
            assert!(
                result.is_err() || (compression == Compression::Snappy && is_short),
                "{codec:?} truncated at {kept}"
            );
        }
    }

    let has_codec = Compression::ALL.into_iter().skip(1).any(Compression::is_supported);
    assert!(!has_codec || refused > 1000, "{refused} refused, {read} read");
}
