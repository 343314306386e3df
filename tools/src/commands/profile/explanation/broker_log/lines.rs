//! Opens a broker log, plain or gzip, and splits it into lines. Other encodings than UTF-8 are read as far as possible,
//! and other compression formats are refused.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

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

/// Opens a plain or gzip file, or standard input for `-`.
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
    Ok(if start.starts_with(GZIP_SIGNATURE) {
        Box::new(BufReader::new(MultiGzDecoder::new(input)))
    } else {
        input
    })
}

/// Calls `visit` with each line that is not empty.
///
/// Lines end with LF, CRLF or CR. Zero bytes are dropped, which also makes UTF-16 readable.
pub(super) fn each_line(
    input: &mut dyn BufRead,
    mut visit: impl FnMut(Line<'_>) -> io::Result<()>,
) -> io::Result<()> {
    // Visits and empties `piece`. `is_complete` is false only if the line is too long, and continues in another piece.
    let mut flush = |piece: &mut Vec<u8>, number, is_complete| {
        if !piece.is_empty() {
            visit(Line { text: &plain_text(piece), number, is_complete })?;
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

/// Decodes a line, and makes its characters [plain](plain_char).
fn plain_text(line: &[u8]) -> Cow<'_, str> {
    if line.is_ascii() {
        return String::from_utf8_lossy(line);
    }
    let mut text = String::with_capacity(line.len());
    for chunk in line.utf8_chunks() {
        text.extend(chunk.valid().chars().filter_map(plain_char));
        // Other bytes count as ISO 8859-1, which is also what remains of UTF-16 without its zeros.
        text.extend(chunk.invalid().iter().copied().map(char::from).filter_map(plain_char));
    }
    text.into()
}

/// Undoes what a browser, a chat or a word processor does to a character of pasted text.
pub(super) fn plain_char(c: char) -> Option<char> {
    match c {
        _ if c.is_ascii() => Some(c),
        // Dropped: a soft hyphen, zero-width characters and a byte order mark. FE and FF are the bytes of UTF-16's byte
        // order mark, which `plain_text` has read as ISO 8859-1.
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{fe}' | '\u{ff}' => None,
        '\u{2010}'..='\u{2013}' => Some('-'),
        _ if c.is_whitespace() => Some(' '),
        _ => Some(c),
    }
}
