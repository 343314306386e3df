//! A valid batch is not called corrupt when its decompression runs out of memory. Recovery or a lenient load could drop it.

use nix::sys::resource::{Resource, setrlimit};
use redrive::batch::{Compression, Decompressor, Limits};
use redrive_tests::isolation::ran_in_child;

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

fn assert_valid_but_unsupported_under_the_limit(frame: &[u8]) {
    let decompress =
        || Decompressor::new().decompress(Compression::Zstd, frame, &Limits::default()).map(drop);
    assert_eq!(decompress(), Ok(()));

    setrlimit(Resource::RLIMIT_DATA, DATA_LIMIT_BYTES, DATA_LIMIT_BYTES).expect("a lower limit");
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
