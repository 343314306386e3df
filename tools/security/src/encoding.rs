//! Decodes settings and certificates that were saved on Windows or pasted from a web page.
//!
//! Such text may be in UTF-16, and may contain *odd spaces*: no-break or invisible characters that look like a plain
//! space, or like nothing.
//!
//! Any file may have CRLF line endings and a byte order mark. Tokens, assertions, PEM files, AWS's files and a
//! command's output may also be UTF-16; client properties may not. A no-break space in a password or secret counts as
//! part of it, with a warning.

/// Two no-break spaces, the zero-width space, and the byte order mark, which concatenated files have in their middle.
///
/// Each is listed twice: first as Java reads it from a properties file (its UTF-8 bytes taken as ISO-8859-1), and then
/// as itself.
const ODD_SPACES: [&str; 8] = [
    "\u{c2}\u{a0}",
    "\u{a0}",
    "\u{e2}\u{80}\u{af}",
    "\u{202f}",
    "\u{e2}\u{80}\u{8b}",
    "\u{200b}",
    "\u{ef}\u{bb}\u{bf}",
    "\u{feff}",
];

/// Decodes UTF-16 or UTF-8, without its byte order mark. Bytes that are not UTF-8 are read as ISO-8859-1.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let units = bytes.as_chunks::<2>().0.iter().map(|pair| u16::from_be_bytes(*pair));
    // Without a byte order mark, the zero bytes of the first two ASCII characters show the byte order.
    let text = match bytes {
        [0xfe, 0xff, ..] | [0, 1..=0x7f, 0, 1..=0x7f, ..] => {
            String::from_utf16_lossy(&units.collect::<Vec<_>>())
        }
        [0xff, 0xfe, ..] | [1..=0x7f, 0, 1..=0x7f, 0, ..] => {
            String::from_utf16_lossy(&units.map(u16::swap_bytes).collect::<Vec<_>>())
        }
        _ => bytes.utf8_chunks().map(|chunk| chunk.valid().to_owned() + &latin1(chunk.invalid())).collect(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

/// Like [`decode`], and replaces odd spaces with plain spaces. Do not use it where a space can be part of a secret.
pub(crate) fn decode_plain(bytes: &[u8]) -> String {
    plain_spaces(&decode(bytes))
}

pub(crate) fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Replaces each odd space with a plain space.
pub(crate) fn plain_spaces(text: &str) -> String {
    ODD_SPACES.iter().fold(text.to_owned(), |text, space| text.replace(space, " "))
}

/// Returns the text after a leading no-break or invisible space.
pub(crate) fn strip_odd_space(text: &str) -> Option<&str> {
    ODD_SPACES.iter().find_map(|space| text.strip_prefix(space))
}

/// Removes odd spaces from both ends. A plain space is removed only if it is between an odd space and the end of the
/// text. For example, with `~` for an odd space, `" ~ a "` becomes `" a "`.
pub(crate) fn trim_odd_spaces(mut text: &str) -> &str {
    while let Some(rest) = strip_odd_space(text.trim_ascii_start()) {
        text = rest;
    }
    while let Some(rest) = ODD_SPACES.iter().find_map(|space| text.trim_ascii_end().strip_suffix(space)) {
        text = rest;
    }
    text
}
