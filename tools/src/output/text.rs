//! Formats ids, numbers, sizes and times for a terminal.
//!
//! The `push_…` functions append to a string without allocating, for tables with millions of rows.

use std::fmt::Write;
use std::time::Duration;

use bytesize::ByteSize;
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use jiff::SignedDuration;
use jiff::civil::date;
use redrive::coordinator::{Clock, SystemClock};

/// Whether a spreadsheet would run a CSV cell with this text as a formula. Quotes do not prevent that, and some locales
/// also accept the full-width signs.
pub(crate) fn is_formula(cell: &str) -> bool {
    cell.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
}

/// Whether a character must be escaped before it reaches a terminal. These are the control characters (C0, DEL, C1),
/// and the invisible characters that reorder, join, hide or break text.
pub(crate) fn is_hostile(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

/// Whether text is printable ASCII that needs no escaping, on a terminal or in JSON.
#[inline]
pub(crate) fn is_plain(text: &[u8]) -> bool {
    // No early exit, so that the loop is vectorized.
    text.iter()
        .fold(true, |plain, byte| plain & matches!(byte, b' '..=b'~') & (*byte != b'"') & (*byte != b'\\'))
}

/// Returns the text that a `push_…` function appends.
fn collected(push: impl FnOnce(&mut String)) -> String {
    let mut text = String::new();
    push(&mut text);
    text
}

/// Escapes [unsafe](is_hostile) characters as `\u{…}` and doubles backslashes, so different texts stay
/// different.
pub(crate) fn escape(text: &str) -> String {
    let doubles_backslash = true;
    replaced(text, doubles_backslash)
}

/// Escapes [unsafe](is_hostile) characters as `\u{…}`, leaving backslashes unchanged.
pub(crate) fn sanitize(sentence: &str) -> String {
    let doubles_backslash = false;
    replaced(sentence, doubles_backslash)
}

fn replaced(text: &str, doubles_backslash: bool) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        if is_hostile(c) {
            // Writing to a string cannot fail.
            let _ = write!(safe, "\\u{{{:x}}}", u32::from(c));
        } else if c == '\\' && doubles_backslash {
            safe.push_str("\\\\");
        } else {
            safe.push(c);
        }
    }
    safe
}

/// Escapes an id or topic and truncates it to `chars_max` characters, followed by its length if it was longer.
/// Empty text is shown as `""`.
pub(crate) fn cut(text: &str, chars_max: usize) -> String {
    if text.is_empty() {
        return "\"\"".to_owned();
    }
    // Escaping only lengthens text, so the part after the limit is not needed.
    let head_bytes = text.char_indices().nth(chars_max).map_or(text.len(), |(at, _)| at);
    let mut shown = escape(&text[..head_bytes]);

    // The escapes may have made the head too long again.
    let excess_start = shown.char_indices().nth(chars_max).map(|(at, _)| at);
    if excess_start.is_none() && head_bytes == text.len() {
        return shown;
    }
    shown.truncate(excess_start.unwrap_or(shown.len()));
    let _ = write!(shown, "… ({} bytes)", count(text.len() as u64));
    shown
}

/// Appends the result of [`cut`], without allocating for plain text.
pub(crate) fn push_cut(out: &mut String, text: &str, chars_max: usize) {
    if text.is_empty() || !is_plain(text.as_bytes()) {
        return out.push_str(&cut(text, chars_max));
    }
    out.push_str(&text[..text.len().min(chars_max)]);
    if text.len() > chars_max {
        out.push_str("… (");
        push_grouped(out, text.len());
        out.push_str(" bytes)");
    }
}

/// Quotes and escapes bytes, with invalid UTF-8 as `\x…`. The result is unambiguous unless it exceeds
/// `chars_max` characters; then it is truncated and followed by the length.
pub(crate) fn quoted(bytes: &[u8], chars_max: usize) -> String {
    // A character has four bytes at most. One more byte shows whether anything follows the last character that fits.
    let head = &bytes[..bytes.len().min(chars_max.saturating_mul(4).saturating_add(1))];
    let mut shown = String::with_capacity(head.len() + 2);
    for chunk in head.utf8_chunks() {
        shown.push_str(&escape(chunk.valid()).replace('"', "\\\""));
        for byte in chunk.invalid() {
            // Writing to a string cannot fail.
            let _ = write!(shown, "\\x{byte:02x}");
        }
    }
    match shown.char_indices().nth(chars_max) {
        Some((at, _)) => format!("\"{}…\" ({} bytes)", &shown[..at], count(bytes.len() as u64)),
        None => format!("\"{shown}\""),
    }
}

/// Formats a number with thousands separators.
pub fn count(n: u64) -> String {
    collected(|text| push_grouped(text, n))
}

/// Appends a number with thousands separators.
pub(crate) fn push_grouped(text: &mut String, n: impl itoa::Integer) {
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(n);
    for (at, digit) in digits.bytes().enumerate() {
        let following = digits.len() - 1 - at;
        text.push(digit.into());
        if following > 0 && following.is_multiple_of(3) && digit != b'-' {
            text.push(',');
        }
    }
}

/// Formats a number with a noun: `1 partition`, `3 partitions`.
pub fn counted(number: u64, what: &str) -> String {
    format!("{} {what}{}", count(number), if number == 1 { "" } else { "s" })
}

/// Like [`counted`], for a noun with an irregular plural.
pub(crate) fn numbered(number: u64, one: &str, many: &str) -> String {
    format!("{} {}", count(number), if number == 1 { one } else { many })
}

/// Joins the first `max` items with commas, and says how many more there are.
pub(crate) fn first_few(mut items: impl Iterator<Item = String>, max: usize) -> String {
    let shown = items.by_ref().take(max).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => shown,
        more => format!("{shown} and {} more", count(more as u64)),
    }
}

/// Joins the first three items with commas, and adds "and others" if there are more.
pub(crate) fn examples(mut items: impl Iterator<Item = String>) -> String {
    let shown = items.by_ref().take(3).collect::<Vec<_>>().join(", ");
    if items.next().is_some() { format!("{shown} and others") } else { shown }
}

/// Lists the counts above 0, as in `Empty 3 · Ongoing 1,200`. Returns `None` if there is none.
pub(crate) fn nonzero_counts<'a>(counts: impl IntoIterator<Item = (&'a str, u64)>) -> Option<String> {
    let nonzero = counts.into_iter().filter(|(_, number)| *number > 0);
    let parts: Vec<_> = nonzero.map(|(name, number)| format!("{name} {}", count(number))).collect();
    (!parts.is_empty()).then(|| parts.join(" · "))
}

/// Formats a field in which Kafka uses a negative number for "none".
pub(crate) fn or_none(number: i64) -> String {
    if number < 0 { "none".to_owned() } else { number.to_string() }
}

/// Formats a signed number with thousands separators.
pub(crate) fn signed(n: i64) -> String {
    collected(|text| push_grouped(text, n))
}

/// Abbreviates a count: `812`, `43.1 M`.
pub(crate) fn short(n: u64) -> String {
    size(n).trim_end_matches(['B', ' ']).to_owned()
}

/// Bytes in decimal units: `812 B`, `11.8 GB`.
pub(crate) fn size(bytes: u64) -> String {
    let text = ByteSize(bytes).display().si().to_string();
    // A value that rounds to 1000.0 belongs to the next unit.
    if text.starts_with("1000.") { size(bytes + bytes / 1000) } else { text }
}

/// Formats a percentage. "0 %" and "100 %" are never the result of rounding.
pub(crate) fn percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return "0 %".to_owned();
    }
    let rounded = (part as f64 * 100.0 / whole as f64).round() as u64;
    match rounded {
        0 if part > 0 => "under 1 %".to_owned(),
        100 if part < whole => "over 99 %".to_owned(),
        _ => format!("{rounded} %"),
    }
}

/// A duration in its one or two largest units: `3 ms`, `6.6 s`, `4 min 50 s`, `6 h 12 min`, `3 d 4 h`.
pub(crate) fn duration(duration: Duration) -> String {
    collected(|text| push_duration(text, duration))
}

/// Appends the result of [`duration`]. It rounds down, so that 59.96 s does not become 60 s.
pub(crate) fn push_duration(text: &mut String, duration: Duration) {
    let seconds = duration.as_secs();
    let ms = u64::from(duration.subsec_millis());
    match seconds {
        0 if ms == 0 => text.push_str("under 1 ms"),
        0 => push_amount(text, ms, " ms"),
        1..=59 if ms < 100 => push_amount(text, seconds, " s"),
        1..=59 => {
            push_amount(text, seconds, ".");
            push_amount(text, ms / 100, " s");
        }
        60..=3599 => push_two_units(text, seconds / 60, " min", seconds % 60, " s"),
        3600..=86_399 => push_two_units(text, seconds / 3600, " h", seconds / 60 % 60, " min"),
        _ => push_two_units(text, seconds / 86_400, " d", seconds / 3600 % 24, " h"),
    }
}

/// Appends `4 min 50 s`, or only `4 min` if the amount of the smaller unit is 0.
fn push_two_units(text: &mut String, large: u64, large_unit: &str, small: u64, small_unit: &str) {
    push_amount(text, large, large_unit);
    if small > 0 {
        text.push(' ');
        push_amount(text, small, small_unit);
    }
}

fn push_amount(text: &mut String, amount: u64, suffix: &str) {
    text.push_str(itoa::Buffer::new().format(amount));
    text.push_str(suffix);
}

/// Formats a table with one line per row. Columns are right-aligned, except those named in `left`.
pub(crate) fn aligned<const N: usize>(
    names: &[&str; N],
    left: &[&str],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(names).add_rows(rows);
    for (column, _) in table.column_iter_mut().zip(names).filter(|(_, name)| !left.contains(name)) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.trim_fmt()
}

/// Returns the current Unix time in ms.
pub fn now_ms() -> i64 {
    SystemClock.now_ms()
}

/// Returns the time from `then_ms` to `now_ms`, or `None` if it is negative.
pub(crate) fn age(then_ms: i64, now_ms: i64) -> Option<Duration> {
    u64::try_from(i128::from(now_ms) - i128::from(then_ms)).ok().map(Duration::from_millis)
}

/// Formats Unix time in ms as `2026-11-30 20:25:01.123` (UTC), or as a number outside the years 1970 to 9999.
pub fn utc(ms: i64) -> String {
    match date(1970, 1, 1).at(0, 0, 0, 0).checked_add(SignedDuration::from_millis(ms)) {
        Ok(time) if ms >= 0 => format!("{} {:.3}", time.date(), time.time()),
        _ => format!("{ms} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_text_cannot_hide() {
        assert_eq!(
            escape("a\x1b[31m\n\u{202e}\u{9b}\u{200b}\u{2028}b"),
            r"a\u{1b}[31m\u{a}\u{202e}\u{9b}\u{200b}\u{2028}b"
        );
        assert_eq!(escape(r"\u{1b}"), r"\\u{1b}", "not the escape of ESC");
        assert_eq!(sanitize("a\\\nb"), "a\\\\u{a}b");
        for c in
            ['\0', '\x7f', '\u{85}', '\u{61c}', '\u{200e}', '\u{2066}', '\u{2069}', '\u{feff}', '\u{2029}']
        {
            assert!(is_hostile(c), "{c:?}");
        }
        for c in ['a', 'é', '日', '😀', '<', '=', '\u{fffd}', ' '] {
            assert!(!is_hostile(c), "{c:?}");
        }
    }

    #[test]
    fn long_texts_are_cut_with_their_length() {
        assert_eq!(cut("abc", 3), "abc");
        assert_eq!(cut("abcd", 3), "abc… (4 bytes)");
        assert_eq!(cut(&"é".repeat(1000), 2), "éé… (2,000 bytes)");
        assert_eq!(cut("\n\n", 4), r"\u{a… (2 bytes)");
        for text in ["", "abc", "abcd", "a\\", "\u{7f}", "éééé"] {
            assert_eq!(collected(|out| push_cut(out, text, 3)), cut(text, 3));
        }
        assert_eq!(cut("", 3), "\"\"");
    }

    #[test]
    fn bytes_are_quoted() {
        assert_eq!(quoted(b"a\"b\\\n", 20), r#""a\"b\\\u{a}""#);
        assert_eq!(quoted(b"a\xff\xe2\x80", 20), r#""a\xff\xe2\x80""#);
        assert_eq!(quoted(br"\xff", 20), r#""\\xff""#, "not the byte");
        assert_eq!(quoted(b"", 20), r#""""#);
        assert_eq!(quoted(b"abcd", 3), r#""abc…" (4 bytes)"#);
        assert_eq!(quoted("xéé€€€€".as_bytes(), 7), r#""xéé€€€€""#);
        assert_eq!(quoted("😀😀😀x".as_bytes(), 3), r#""😀😀😀…" (13 bytes)"#);
        assert_eq!(
            quoted("x\u{1f600}\u{1f600}\u{1f600}".as_bytes(), 3),
            "\"x\u{1f600}\u{1f600}…\" (13 bytes)"
        );
    }

    #[test]
    fn numbers_for_people() {
        assert_eq!([count(0), count(999), count(1000), count(8_214_339)], ["0", "999", "1,000", "8,214,339"]);
        assert_eq!([counted(0, "cut"), counted(1, "cut")], ["0 cuts", "1 cut"]);
        assert_eq!([signed(-1), signed(-12_345), signed(7)], ["-1", "-12,345", "7"]);
        assert_eq!([short(812), short(1000), short(43_100_000)], ["812", "1.0 k", "43.1 M"]);
        assert_eq!([size(812), size(11_800_000_000), size(999_999)], ["812 B", "11.8 GB", "1.0 MB"]);
        assert_eq!(size(u64::MAX), "18.4 EB");
        assert_eq!(
            [percent(86, 100), percent(1, 1000), percent(999, 1000)],
            ["86 %", "under 1 %", "over 99 %"]
        );
        assert_eq!([percent(0, 0), percent(0, 5), percent(5, 5)], ["0 %", "0 %", "100 %"]);
    }

    #[test]
    fn times_for_people() {
        let text = |ms| duration(Duration::from_millis(ms));
        assert_eq!([text(0), text(3), text(999)], ["under 1 ms", "3 ms", "999 ms"]);
        assert_eq!([text(1000), text(6600), text(59_999)], ["1 s", "6.6 s", "59.9 s"]);
        assert_eq!([text(60_000), text(290_000)], ["1 min", "4 min 50 s"]);
        assert_eq!(
            [text(22_320_000), text(604_800_000), text(273_600_000)],
            ["6 h 12 min", "7 d", "3 d 4 h"]
        );
        assert_eq!(utc(0), "1970-01-01 00:00:00.000");
        assert_eq!(utc(951_825_599_999), "2000-02-29 11:59:59.999");
        assert_eq!(utc(1_700_000_000_000), "2023-11-14 22:13:20.000");
        assert_eq!(utc(253_402_300_799_999), "9999-12-31 23:59:59.999");
        assert_eq!([utc(-1), utc(i64::MAX)], ["-1 ms", "9223372036854775807 ms"]);
        assert_eq!(age(i64::MIN, i64::MAX), Some(Duration::from_millis(u64::MAX)));
        assert_eq!(age(2, 1), None);
    }
}
