//! Decodes tokens, assertions, PEM files, AWS's files and a command's output, which PowerShell saves in UTF-16.

use std::borrow::Cow;

/// Decodes UTF-8, or UTF-16 that starts with a byte order mark. The mark is dropped, and invalid bytes become U+FFFD.
pub(crate) fn decode(bytes: &[u8]) -> Cow<'_, str> {
    let (text, _encoding, _has_errors) = encoding_rs::UTF_8.decode(bytes);
    text
}
