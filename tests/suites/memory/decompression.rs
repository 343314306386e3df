//! A valid batch is not called corrupt when its codec runs out of memory. Recovery or a lenient load could drop it.

use std::fs;
use std::sync::Arc;

use nix::sys::resource::{Resource, setrlimit};
use redrive::batch::{BatchFrame, Compression, CompressionError, Decompressor, Limits};
use redrive::internals::salvage;
use redrive::io::{FileSystem, Storage};
use redrive::{Store, TopicConfig};
use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::{BatchSpec, Codec};
use redrive_tests::scale::scratch_dir;

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const DATA_LIMIT_BYTES: u64 = 48 << 20;

/// A zstd frame with a window of 2^`window_log` bytes, and `blocks` blocks that each repeat one byte 128 Ki times.
fn zstd_frame(window_log: u8, blocks: usize) -> Vec<u8> {
    // A block header has 24 bits in little-endian order: the flag of the last block, the type and the size.
    const REPEATED_BLOCK: [u8; 4] = [1 << 1, 0, 0x10, b'x'];
    const EMPTY_LAST_BLOCK: [u8; 3] = [1, 0, 0];

    let frame_header = [0, (window_log - 10) << 3];
    [&ZSTD_MAGIC[..], &frame_header, &REPEATED_BLOCK.repeat(blocks), &EMPTY_LAST_BLOCK].concat()
}

fn limit_memory() {
    setrlimit(Resource::RLIMIT_DATA, DATA_LIMIT_BYTES, DATA_LIMIT_BYTES).expect("a lower limit");
}

fn assert_valid_but_unsupported_under_the_limit(frame: &[u8]) {
    let decompress =
        || Decompressor::new().decompress(Compression::Zstd, frame, &Limits::default()).map(drop);
    assert_eq!(decompress(), Ok(()));

    limit_memory();
    let error = decompress().expect_err("a lack of memory");

    assert!(error.is_unsupported(), "{error}");
    assert!(error.to_string().contains("not enough memory"), "{error}");
}

#[test]
fn a_window_that_cannot_be_allocated_is_no_corruption() {
    if ran_in_child() {
        return;
    }
    // A window of 128 MiB.
    assert_valid_but_unsupported_under_the_limit(&zstd_frame(27, 1));
}

#[test]
fn output_that_cannot_be_allocated_is_no_corruption() {
    if ran_in_child() {
        return;
    }
    // 50 MiB of output.
    assert_valid_but_unsupported_under_the_limit(&zstd_frame(20, 400));
}

#[test]
fn an_encoder_that_cannot_be_allocated_is_no_corruption() {
    /// It has a window of 128 MiB.
    const HIGHEST_LEVEL: i32 = 22;
    if ran_in_child() {
        return;
    }

    // For a short input, the encoder would choose a small window.
    let records = vec![0; 1 << 20];

    limit_memory();
    let compressed = Compression::Zstd.compress_at(Some(HIGHEST_LEVEL), &records, &mut Vec::new());

    assert_eq!(compressed, Err(CompressionError::OutOfMemory(Compression::Zstd)));
}

#[test]
fn a_salvage_that_cannot_decompress_the_transaction_log_fails() -> Result<(), Box<dyn std::error::Error>> {
    if ran_in_child() {
        return Ok(());
    }
    let dir = scratch_dir()?;
    let store = Store::options().set("transaction.state.log.num.partitions", 1).open(&dir)?;
    let events = store.topic("events", TopicConfig::partitions(1))?;
    let producer = store.producer("id")?;
    let mut transaction = producer.begin()?;
    transaction.send(&events, 0, "key", "value")?;
    transaction.commit()?;
    store.close()?;

    // Damage the marker, so that only the transaction log shows the commit.
    let events_path = dir.path().join("events-0/00000000000000000000.log");
    let mut damaged = fs::read(&events_path)?;
    *damaged.last_mut().ok_or("an empty segment")? ^= 1;
    fs::write(&events_path, &damaged)?;

    // Replace the first batch of the transaction log with one that needs a window of 128 MiB.
    let state_path = dir.path().join("__transaction_state-0/00000000000000000000.log");
    let state_log = fs::read(&state_path)?;
    let (_, later_batches) = BatchFrame::parse(&state_log)?;
    let compressed = BatchSpec {
        codec: Codec::Zstd,
        payload: Some(zstd_frame(27, 1)),
        records_count: Some(1),
        ..BatchSpec::default()
    };
    fs::write(&state_path, [&compressed.encode(), later_batches].concat())?;

    limit_memory();
    let storage: Arc<dyn Storage> = Arc::new(FileSystem);
    let error = salvage(&storage, dir.path()).expect_err("a lack of memory");

    assert!(error.to_string().contains("not enough memory"), "{error}");
    assert_eq!(fs::read(&events_path)?, damaged);
    Ok(())
}
