//! Splits a broker log into entries and finds their times, whatever its layout.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use jiff::civil::{DateTime, date};

/// A longer entry is read in pieces.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// A text layout has its time within this many bytes. Later times belong to the message.
const PREFIX_BYTES: usize = 160;
/// Signatures of files that would otherwise look like text without loads, and the commands that print their content.
const COMPRESSED: [(&[u8], &str); 5] = [
    (b"\x28\xb5\x2f\xfd", "zstdcat"),
    (b"\xfd7zXZ", "xzcat"),
    (b"BZh", "bzcat"),
    (b"\x04\x22\x4d\x18", "lz4cat"),
    (b"PK\x03\x04", "unzip -p"),
];
/// The time fields of Log4j's JSON layouts and templates, Logstash, Docker and journald, most exact first.
const TIME_KEYS: [&str; 8] = [
    "\"epochSecond\"",
    "\"timeMillis\"",
    "\"@timestamp\"",
    "\"timestamp\"",
    "\"time\"",
    "\"ts\"",
    "\"__REALTIME_TIMESTAMP\"",
    "\"date\"",
];
const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// The time of an entry in the log's own time zone, read as UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Time {
    pub(super) ms: i64,
    /// The layout has only whole seconds.
    pub(super) is_coarse: bool,
}

/// Opens a plain or gzip file, or standard input for `-`.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut input: Box<dyn BufRead> = match path == Path::new("-") {
        true if io::stdin().is_terminal() => return Err(io::Error::other("standard input is a terminal")),
        true => Box::new(BufReader::new(io::stdin())),
        false if path.metadata()?.file_type().is_char_device() => {
            return Err(io::Error::other("it is a device"));
        }
        false => Box::new(BufReader::new(File::open(path)?)),
    };
    let start = input.fill_buf()?;
    if let Some((_, tool)) = COMPRESSED.iter().find(|(signature, _)| start.starts_with(signature)) {
        return Err(io::Error::other(format!(
            "it is compressed, so pipe it: {tool} FILE | redrive profile --broker-log -"
        )));
    }
    Ok(if start.starts_with(&[0x1f, 0x8b]) {
        Box::new(BufReader::new(MultiGzDecoder::new(input)))
    } else {
        input
    })
}

/// Calls `visit` with each entry and the number of its first line.
///
/// An entry is a line, or a JSON object that has several lines or shares one. Lines end with LF, CRLF or CR. Zero bytes
/// are dropped, which also makes UTF-16 readable.
pub(super) fn each_entry(
    input: &mut dyn BufRead,
    mut visit: impl FnMut(&str, u64) -> io::Result<()>,
) -> io::Result<()> {
    let (mut entry, mut first_line, mut line, mut previous) = (Vec::new(), 1, 1, b'\n');
    loop {
        let chunk = input.fill_buf()?;
        if chunk.is_empty() {
            return visit(&plain_text(&entry), first_line);
        }
        for &byte in chunk.iter().filter(|byte| **byte != 0) {
            if matches!(byte, b'\n' | b'\r') {
                line += u64::from((previous, byte) != (b'\r', b'\n'));
            } else {
                let is_next = match previous {
                    b'\n' | b'\r' => !(matches!(byte, b' ' | b'\t' | b'}') && is_json(&entry)),
                    _ => byte == b'{' && (previous == b'}' || entry.ends_with(b"},")),
                };
                if is_next || entry.len() == ENTRY_BYTES_MAX {
                    visit(&plain_text(&entry), first_line)?;
                    entry.clear();
                    first_line = line;
                }
                entry.push(byte);
            }
            previous = byte;
        }
        let read = chunk.len();
        input.consume(read);
    }
}

/// Decodes an entry, and undoes what a browser, a chat or a word processor does to pasted text.
fn plain_text(entry: &[u8]) -> Cow<'_, str> {
    if entry.is_ascii() {
        return String::from_utf8_lossy(entry);
    }
    let plain = |c: char| match c {
        // A soft hyphen, characters without width, and a byte order mark.
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => None,
        '\u{2010}'..='\u{2013}' => Some('-'),
        _ if c.is_whitespace() => Some(' '),
        _ => Some(c),
    };
    let mut text = String::with_capacity(entry.len());
    for chunk in entry.utf8_chunks() {
        text.extend(chunk.valid().chars().filter_map(plain));
        // Other bytes count as ISO 8859-1, which is also what remains of UTF-16 without its zeros.
        text.extend(chunk.invalid().iter().copied().map(char::from).filter_map(plain));
    }
    text.into()
}

/// Whether an object starts the entry, possibly after a byte order mark or an array's punctuation.
fn is_json(entry: &[u8]) -> bool {
    entry.iter().take(8).find(|byte| byte.is_ascii() && !b"[, ".contains(byte)) == Some(&b'{')
}

/// Finds the time of an entry.
pub(super) fn time(entry: &str) -> Option<Time> {
    let field = |key: &str| {
        Some(entry.split_once(key)?.1.trim_start().strip_prefix(':')?.trim_start_matches([' ', '"']))
    };
    if is_json(entry.as_bytes()) {
        let time = TIME_KEYS
            .iter()
            .filter_map(|key| field(key))
            .find_map(|value| civil(value).or_else(|| unix(value)));
        let nanos = field("\"nanoOfSecond\"").and_then(|value| digits(value).0.parse::<u32>().ok());
        if let Some(time) = time {
            return Some(nanos.map_or(time, |nanos| Time {
                ms: time.ms + i64::from(nanos) / 1_000_000,
                is_coarse: false,
            }));
        }
    }
    let bytes = entry.as_bytes();
    let starts_number =
        |at: &usize| bytes[*at].is_ascii_digit() && (*at == 0 || !bytes[at - 1].is_ascii_digit());
    (0..bytes.len().min(PREFIX_BYTES)).filter(starts_number).find_map(|at| civil(&entry[at..]))
}

fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Reads the milliseconds of a leading fraction such as `,653` or `.653123`.
fn fraction(text: &str) -> Option<i64> {
    let (digits, _) = digits(text.strip_prefix([',', '.'])?);
    let millis = digits.get(..digits.len().min(3))?;
    Some(millis.parse::<i64>().ok()? * 10_i64.pow(3 - millis.len() as u32))
}

/// Reads a Unix time in seconds, ms, µs or ns.
fn unix(text: &str) -> Option<Time> {
    let (whole, rest) = digits(text);
    let (seconds, millis) = (whole.get(..10)?.parse::<i64>().ok()?, whole.get(10..13));
    let millis = millis.and_then(|millis| millis.parse().ok()).or_else(|| fraction(rest));
    Some(Time { ms: seconds * 1000 + millis.unwrap_or(0), is_coarse: millis.is_none() })
}

/// Reads `2026-11-30 19:32:13`, `26/11/30 19:32:13` or `30 Nov 2026 19:32:13`, with an optional fraction.
fn civil(text: &str) -> Option<Time> {
    let mut rest = text;
    let mut next = |separators: &[char]| {
        let is_month = |month: &&str| rest.starts_with(month);
        let (field, tail) =
            MONTHS.into_iter().find(is_month).map_or_else(|| digits(rest), |_| rest.split_at(3));
        rest = if separators.is_empty() { tail } else { tail.strip_prefix(separators)? };
        Some(field)
    };
    let (first, month, third) = (next(&['-', '/', ' '])?, next(&['-', '/', ' '])?, next(&[' ', 'T', ':'])?);
    let clock = [next(&[':'])?, next(&[':'])?, next(&[])?].map(|field| field.parse::<i8>().ok());
    let (year, month, day) = match MONTHS.iter().position(|name| *name == month) {
        Some(index) => (third, index as i8 + 1, first),
        None => (first, month.parse().ok()?, third),
    };
    let century = match year.len() {
        2 => 2000,
        4 => 0,
        _ => return None,
    };
    let year = century + year.parse::<i16>().ok()?;
    let time = DateTime::new(year, month, day.parse().ok()?, clock[0]?, clock[1]?, clock[2]?, 0).ok()?;
    let (seconds, millis) = (time.duration_since(date(1970, 1, 1).into()).as_secs(), fraction(rest));
    Some(Time { ms: seconds * 1000 + millis.unwrap_or(0), is_coarse: millis.is_none() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_times_are_absent_or_in_range() {
        let samples =
            ["[2026-11-30 19:32:13,653] é", "30 Nov 2026 19:32:13.6", r#"{"timestamp":1796067133.653}"#];
        for sample in samples {
            assert_eq!(time(sample).unwrap().ms / 1000, 1_796_067_133);
            for (at, _) in sample.char_indices() {
                for insert in ["", "é", "99999999999999999999", ":", "-"] {
                    let damaged = [
                        format!("{}{insert}", &sample[..at]),
                        format!("{}{insert}{}", &sample[..at], &sample[at..]),
                    ];
                    assert!(damaged.iter().filter_map(|text| time(text)).all(|time| time.ms < 1 << 48));
                }
            }
        }
    }
}
