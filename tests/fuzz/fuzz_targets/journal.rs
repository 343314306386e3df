//! Bytes as a journal file, and as the entries of frames whose checksums are right. Nothing may panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redrive::internals::parse_journal;

const SALT: [u8; 8] = [0xa5; 8];

fuzz_target!(|bytes: &[u8]| {
    let _ = parse_journal(bytes);
    let mut file = [&b"redriveJ\0\0\0\x01\0\0\0\x02"[..], &[0; 8], &SALT, &[0; 4]].concat();
    file.extend(crc32c::crc32c(&file).to_be_bytes());
    for entries in bytes.split(|byte| *byte == 0xfe) {
        let body = [&(entries.len() as u32).to_be_bytes()[..], &[0; 16], entries].concat();
        file.extend([&SALT[..], &crc32c::crc32c(&body).to_be_bytes(), &body].concat());
        file.resize(file.len().next_multiple_of(8), 0);
    }
    if let Ok(logs) = parse_journal(&file) {
        assert!(logs * 67 <= bytes.len(), "a log entry has at least 67 bytes");
    }
});
