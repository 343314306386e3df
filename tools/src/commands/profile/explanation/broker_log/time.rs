//! Reads the times of a broker log, whatever its layout.

use jiff::civil::{DateTime, date};

/// A text layout has its time within this many bytes. Later times belong to the message.
const PREFIX_BYTES: usize = 160;
/// A field's value that is longer than this is not parsed as a time.
pub(super) const FIELD_BYTES_MAX: usize = 40;
const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// The time of an entry in the log's own time zone, read as UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Time {
    pub(super) ms: i64,
    /// The layout has only whole seconds.
    pub(super) is_coarse: bool,
}

/// The time from one line to another, in the zone of a [`Time`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Period {
    pub(crate) start_ms: i64,
    pub(crate) end_ms: i64,
}

impl Period {
    /// The shortest period that includes both.
    pub(super) fn joined(self, other: Self) -> Self {
        Self { start_ms: self.start_ms.min(other.start_ms), end_ms: self.end_ms.max(other.end_ms) }
    }

    /// Starts or widens `period` to include `time`, if there is one.
    pub(super) fn include(period: &mut Option<Self>, time: Option<Time>) {
        let moment = time.map(|time| Self { start_ms: time.ms, end_ms: time.ms });
        *period = period.iter().copied().chain(moment).reduce(Self::joined);
    }
}

impl Time {
    /// Finds the time near the start of a line of text.
    pub(super) fn of_line(line: &str) -> Option<Self> {
        let bytes = line.as_bytes();
        let starts_number =
            |at: &usize| bytes[*at].is_ascii_digit() && (*at == 0 || !bytes[at - 1].is_ascii_digit());
        (0..bytes.len().min(PREFIX_BYTES)).filter(starts_number).find_map(|at| civil(&line[at..]))
    }

    /// Reads the value of a JSON or CSV field that is only a time.
    pub(super) fn of_field(value: &str) -> Option<Self> {
        if value.len() > FIELD_BYTES_MAX {
            return None;
        }
        Self::of_date(value).or_else(|| unix(value))
    }

    /// Reads a date with a time of day. Unlike a number, it is a time whatever its field is called.
    pub(super) fn of_date(value: &str) -> Option<Self> {
        civil(value).or_else(|| kibana(value))
    }
}

/// Splits `text` into its leading digits and the rest.
fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Reads the milliseconds of a leading fraction such as `,653` or `.653123`.
fn fraction(text: &str) -> Option<i64> {
    let (digits, _) = digits(text.strip_prefix([',', '.'])?);
    let millis = digits.get(..digits.len().min(3))?;
    Some(millis.parse::<i64>().ok()? * 10_i64.pow(3 - millis.len() as u32))
}

/// Reads a Unix time in seconds, ms, µs or ns. In each unit, the first ten digits are the seconds. The milliseconds are
/// the next three digits, or else a fraction.
fn unix(text: &str) -> Option<Time> {
    let (whole, rest) = digits(text);
    let seconds = whole.get(..10)?.parse::<i64>().ok()?;
    let millis = whole.get(10..13).and_then(|millis| millis.parse().ok()).or_else(|| fraction(rest));
    Some(Time { ms: seconds * 1000 + millis.unwrap_or(0), is_coarse: millis.is_none() })
}

/// Reads `Nov 30, 2026 @ 19:32:13.653`.
fn kibana(text: &str) -> Option<Time> {
    let (day, clock) = text.split_once(" @ ")?;
    let (month, rest) = day.split_once(' ')?;
    let (day, year) = rest.split_once(", ")?;
    civil(&format!("{day} {month} {year} {clock}"))
}

/// Reads `2026-11-30 19:32:13`, `26/11/30 19:32:13` or `30 Nov 2026 19:32:13`, with an optional fraction.
fn civil(text: &str) -> Option<Time> {
    let mut rest = text;
    // Takes the next field, which is digits or a month's name, and the one of `separators` that must follow it.
    let mut next = |separators: &[char]| {
        let starts_with_month = MONTHS.iter().any(|month| rest.starts_with(*month));
        let (field, tail) = if starts_with_month { rest.split_at(3) } else { digits(rest) };
        rest = if separators.is_empty() { tail } else { tail.strip_prefix(separators)? };
        Some(field)
    };
    let first = next(&['-', '/', ' '])?;
    let month = next(&['-', '/', ' '])?;
    let third = next(&[' ', 'T', ':'])?;
    let [hour, minute, second] =
        [next(&[':'])?, next(&[':'])?, next(&[])?].map(|field| field.parse::<i8>().ok());

    // A date with the name of its month starts with the day.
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

    let time = DateTime::new(year, month, day.parse().ok()?, hour?, minute?, second?, 0).ok()?;
    let seconds = time.duration_since(date(1970, 1, 1).into()).as_secs();
    let millis = fraction(rest);
    Some(Time { ms: seconds * 1000 + millis.unwrap_or(0), is_coarse: millis.is_none() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_times_are_absent_or_in_range() {
        let time = |text: &str| Time::of_field(text).or_else(|| Time::of_line(text));
        let samples = [
            "[2026-11-30 19:32:13,653] é",
            "30 Nov 2026 19:32:13.6",
            "Nov 30, 2026 @ 19:32:13.653",
            "1796067133.653",
        ];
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
