//! Opens a broker log, plain or gzip, and splits it into lines. The text is UTF-8, or UTF-16 with a byte order mark, as
//! PowerShell writes it. Other compression formats are refused.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use encoding_rs_io::DecodeReaderBytes;
use flate2::bufread::MultiGzDecoder;

/// A line that is longer than this is read in pieces. So is a longer string in a JSON file.
pub(super) const PIECE_BYTES_MAX: usize = 1 << 20;
/// The signatures of unsupported compression formats, each with the command that decompresses it. Without this check,
/// such a file would be read as text and seem to contain no loads.
const COMPRESSED: [(&[u8], &str); 5] = [
    (b"\x28\xb5\x2f\xfd", "zstdcat"),
    (b"\xfd7zXZ", "xzcat"),
    (b"BZh", "bzcat"),
    (b"\x04\x22\x4d\x18", "lz4cat"),
    (b"PK\x03\x04", "unzip -p"),
];
const GZIP_SIGNATURE: &[u8] = &[0x1f, 0x8b];

/// A line without its line break, or a piece of a long line.
#[derive(Clone, Copy)]
pub(super) struct Line<'a> {
    pub(super) text: &'a str,
    /// The line number, counted from 1.
    pub(super) number: u64,
    /// False if another piece of the line follows.
    pub(super) is_complete: bool,
}

/// Opens a plain or gzip file, or standard input for `-`. The result is UTF-8.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut input: Box<dyn BufRead> = if path == Path::new("-") {
        if io::stdin().is_terminal() {
            return Err(io::Error::other("standard input is a terminal"));
        }
        Box::new(BufReader::new(io::stdin()))
    } else {
        if path.metadata()?.file_type().is_char_device() {
            return Err(io::Error::other("it is a device"));
        }
        Box::new(BufReader::new(File::open(path)?))
    };

    let start = input.fill_buf()?;
    if let Some((_, tool)) = COMPRESSED.iter().find(|(signature, _)| start.starts_with(signature)) {
        return Err(io::Error::other(format!(
            "it is compressed, so pipe it: {tool} FILE | redrive profile --broker-log -"
        )));
    }
    let bytes: Box<dyn Read> =
        if start.starts_with(GZIP_SIGNATURE) { Box::new(MultiGzDecoder::new(input)) } else { input };
    Ok(Box::new(BufReader::new(DecodeReaderBytes::new(bytes))))
}

/// Calls `visit` with each line that is not empty.
///
/// Lines end with LF, CRLF or CR. Zero bytes are dropped, because logrotate's `copytruncate` leaves them before the first line.
pub(super) fn each_line(
    input: &mut dyn BufRead,
    mut visit: impl FnMut(Line<'_>) -> io::Result<()>,
) -> io::Result<()> {
    // Visits and empties `piece`. `is_complete` is false only if the line is too long, and continues in another piece.
    let mut flush = |piece: &mut Vec<u8>, number, is_complete| {
        if !piece.is_empty() {
            visit(Line { text: &String::from_utf8_lossy(piece), number, is_complete })?;
            piece.clear();
        }
        Ok(())
    };

    let mut piece = Vec::new();
    let mut number = 1;
    let mut previous = b'\n';
    loop {
        let chunk = input.fill_buf()?;
        if chunk.is_empty() {
            return flush(&mut piece, number, true);
        }
        for &byte in chunk.iter().filter(|byte| **byte != 0) {
            if matches!(byte, b'\n' | b'\r') {
                flush(&mut piece, number, true)?;
                let is_end_of_crlf = previous == b'\r' && byte == b'\n';
                if !is_end_of_crlf {
                    number += 1;
                }
            } else {
                if piece.len() == PIECE_BYTES_MAX {
                    flush(&mut piece, number, false)?;
                }
                piece.push(byte);
            }
            previous = byte;
        }
        let read = chunk.len();
        input.consume(read);
    }
}
