//! `seeds DIR` writes a seed corpus for each fuzz target, from the test vectors and random logs.

use std::fs;
use std::path::{Path, PathBuf};

use redrive_tests::logs::{Shape, random_log};
use redrive_tests::vectors;

#[path = "../../tools/server/tests/server/requests.rs"]
mod requests;

fn main() {
    let dir = std::env::args_os().nth(1).map(PathBuf::from).expect("a directory to write to");
    let mut count = 0;
    let mut seed = |target: &str, bytes: &[u8]| {
        let target = dir.join(target);
        fs::create_dir_all(&target).expect("a directory for seeds");
        fs::write(target.join(format!("seed-{count}")), bytes).expect("a seed");
        count += 1;
    };
    requests::samples().iter().for_each(|request| seed("request", request));
    for position in (0..1024_u16).step_by(3) {
        let [high, low] = position.to_be_bytes();
        seed("checkpoint", &[u8::from(position % 4 > 0), high, low, 0x81]);
    }
    for group in ["record_batches", "invalid_batches", "compressed_variants", "legacy_messages"] {
        for vector in vectors::list(group) {
            let bytes = vectors::hex(vector["hex"].as_str().expect("hex"));
            seed("batch", &bytes);
            seed("load", &[&[8], &bytes[..]].concat());
        }
    }
    for group in ["txn_log_keys", "txn_log_keys_special", "txn_log_values", "txn_log_values_special"] {
        for vector in vectors::list(group) {
            seed("key_value", &vectors::hex(vector["hex"].as_str().expect("hex")));
        }
    }
    for vector in vectors::list("text_files_read") {
        let text = vector["text"].as_str().expect("text").as_bytes();
        for kind in 0..4 {
            seed("files", &[&[kind], text].concat());
        }
    }
    for vector in vectors::list("producer_snapshots") {
        seed("files", &[&[4], &vectors::hex(vector["hex"].as_str().expect("hex"))[..]].concat());
    }
    for name in vectors::list("directory_names") {
        seed("files", &[&[7], name["name"].as_str().expect("a name").as_bytes()].concat());
    }
    let journal = include_bytes!("../fixtures/journal-v1/redrive-journal-0");
    let (salt, mut end, mut frames) = (&journal[24..32], 40, Vec::new());
    while journal[end..].starts_with(salt) {
        let len = u32::from_be_bytes(journal[end + 12..end + 16].try_into().expect("a length")) as usize;
        frames.push(&journal[end + 32..][..len]);
        end = (end + 32 + len).next_multiple_of(8);
    }
    assert!(frames.len() > 1, "the fixture has several frames");
    seed("journal", &journal[..end]);
    // The target frames what is between these bytes.
    seed("journal", &frames.join(&0xfe));
    for (number, shape) in (0..40).map(|number| (number, Shape::default())) {
        for segment in random_log(number, &shape).segments {
            // Small inputs go further in the same time.
            if segment.bytes.len() < 20_000 {
                seed("load", &[&[number as u8 % 16], &segment.bytes[..]].concat());
            }
        }
    }
    println!("{count} seeds in {}", Path::new(&dir).display());
}
