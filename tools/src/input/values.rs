//! Parsers for option values. They accept any letter case, and values in the form that the commands print.

use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{Span, SpanRelativeTo, Timestamp};
use redrive::batch::Limits;
use redrive::internals::DirectoryName;
use redrive::transaction_log::TransactionState;

/// The maximum number of partitions that a list with ranges may expand to.
const PARTITIONS_MAX: usize = 100_000;
/// A number in this range is read as Unix time in seconds, from 2001 to 2286. As ms it would be early in 1970.
const UNIX_SECONDS: Range<i64> = 1_000_000_000..10_000_000_000;
/// A number in this range is read as a date without hyphens, such as 20261201.
const COMPACT_DATES: Range<i64> = 20_000_000..21_000_000;

/// The decompression limit of a command that reads records.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct LimitFlags {
    /// Maximum decompressed size of a batch (max.decompressed.message.bytes) [default: 256M]
    #[arg(long, value_name = "SIZE", value_parser = parse_size, hide_short_help = true)]
    max_decompressed_message_bytes: Option<u64>,
}

impl LimitFlags {
    pub(crate) fn limits(&self) -> Limits {
        self.max_decompressed_message_bytes.map_or_else(Limits::default, |bytes| {
            Limits::default().with_decompressed_bytes_max(usize::try_from(bytes).unwrap_or(usize::MAX))
        })
    }
}

/// Parses a size in bytes.
///
/// Units are powers of 1,024: `512M`, `1.5g`, `8GB`, `8 GiB`. The exception is the form that the commands print, a
/// space and then `kB`, `MB` and so on, which is decimal: `11.8 GB`.
///
/// # Errors
/// A message that shows the accepted forms.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    if let Ok(bytes) = parse_count(text.trim_end_matches("bytes")) {
        return Ok(bytes);
    }
    let mut size = text.trim().trim_start_matches('+').to_ascii_lowercase();
    let stem = size.trim_end_matches('b');
    // ByteSize reads "512m" as decimal, so a binary unit is rewritten to "512mib".
    let has_unit_prefix = stem.ends_with(['k', 'm', 'g', 't', 'p']);
    let is_printed_form = size.contains(' ') && size.ends_with('b');
    if has_unit_prefix && !is_printed_form {
        size = format!("{stem}ib");
    }
    // ByteSize saturates on overflow, and would round a fraction that has no unit.
    let has_unit = size.ends_with(char::is_alphabetic);
    let bytes = size.parse().ok().map(|ByteSize(bytes)| bytes).filter(|bytes| has_unit && *bytes < u64::MAX);
    bytes.ok_or_else(|| format!("{text:?} is not a size; write it like 4096, 64K, 512M or 1.5G"))
}

/// Parses a duration whose units descend: `90s`, `1d12h`, `6.6 s`, `2 hours`, or ISO 8601's `PT15M`.
///
/// # Errors
/// A message that shows the accepted forms.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("{text:?} is not a duration; write it like 90s, 15m, 6h or 1d12h");
    // jiff would read the comma of "1,000ms" as a decimal point.
    if text.contains(',') {
        return Err(invalid());
    }
    let span: Span = text.trim().to_ascii_lowercase().parse().map_err(|_| invalid())?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| invalid())?;
    Duration::try_from(signed).map_err(|_| invalid())
}

/// Parses a number of milliseconds, or a duration with units.
pub(crate) fn parse_millis(text: &str) -> Result<i64, String> {
    parse_offset(text).or_else(|_| {
        i64::try_from(parse_duration(text)?.as_millis()).map_err(|_| format!("{text:?} is too long"))
    })
}

/// Parses Unix time in ms or seconds, `now`, or an ISO 8601 date with optional time and offset (UTC by default).
pub(crate) fn parse_time(text: &str) -> Result<i64, String> {
    let upper = text.trim().to_ascii_uppercase();
    // A number is Unix time, unless it looks like a date without hyphens. The suffix "ms" settles any doubt.
    match parse_offset(upper.trim_end_matches("MS")) {
        Ok(ms) if upper.ends_with("MS") => return Ok(ms),
        Ok(seconds) if UNIX_SECONDS.contains(&seconds) => return Ok(seconds * 1000),
        Ok(ms) if !COMPACT_DATES.contains(&ms) => return Ok(ms),
        _ => {}
    }
    let time = match upper.trim_end_matches("UTC").trim_end() {
        "NOW" => Ok(Timestamp::now()),
        iso => iso.parse::<Timestamp>().or_else(|_| Offset::UTC.to_timestamp(iso.parse::<DateTime>()?)),
    };
    time.ok().map(Timestamp::as_millisecond).filter(|ms| *ms >= 0).ok_or_else(|| {
        format!("{text:?} is not a time from 1970 on; write Unix time in ms or seconds, 2026-12-01, 2026-12-01T08:30:00Z or now")
    })
}

/// Parses an integer that may have thousands separators: `1074`, `1,074`, `1_074`.
pub(crate) fn parse_count<T: FromStr>(text: &str) -> Result<T, String> {
    let groups: Vec<_> = text.trim().split([',', '_']).collect();
    // With separators, the first group must have one to three digits, and every other group three.
    let is_well_grouped = groups.len() == 1
        || ((1..=3).contains(&groups[0].len()) && groups[1..].iter().all(|group| group.len() == 3));
    let number = groups.concat().parse().ok().filter(|_| is_well_grouped);
    number.ok_or_else(|| format!("{text:?} is not a whole number in range; write it like 1074 or 1,074"))
}

/// Parses an offset, or another 64-bit number that cannot be negative.
pub(crate) fn parse_offset(text: &str) -> Result<i64, String> {
    let offset: i64 = parse_count(text)?;
    if offset < 0 { Err("must not be negative".to_owned()) } else { Ok(offset) }
}

/// Parses a transaction state: `PrepareCommit`, `PREPARE_COMMIT` or `prepare-commit`.
pub(crate) fn parse_state(text: &str) -> Result<TransactionState, String> {
    let name = text.replace(['_', '-', ' '], "");
    let state = TransactionState::ALL.into_iter().find(|state| state.name().eq_ignore_ascii_case(&name));
    state.ok_or_else(|| {
        format!("the states are {}", TransactionState::ALL.map(TransactionState::name).join(", "))
    })
}

/// Accepts the names that Kafka allows for a topic. They are safe in a path and on a terminal.
pub(crate) fn parse_topic(text: &str) -> Result<String, String> {
    match DirectoryName::parse(&format!("{text}-0")) {
        Some(_) => Ok(text.to_owned()),
        None => Err("a topic's name has 1 to 249 ASCII letters, digits, '.', '_' and '-'".to_owned()),
    }
}

/// Parses `orders-0`, also with the slash that shell completion appends, or `orders:0` as in kafka-get-offsets.sh.
pub(crate) fn parse_topic_partition(text: &str) -> Result<(String, i32), String> {
    text.trim_end_matches('/')
        .rsplit_once(['-', ':'])
        .and_then(|(topic, partition)| Some((topic.to_owned(), partition.parse().ok()?)))
        .ok_or_else(|| "write it like orders-0".to_owned())
}

/// Parses one value of `--partition`. A valid list has been expanded by then, so the message is also for lists.
pub(crate) fn parse_partition_number(text: &str) -> Result<i32, String> {
    let number = text.parse().ok().filter(|number| *number >= 0);
    number.ok_or_else(|| format!("write it like 4 or 0-2,7, with at most {PARTITIONS_MAX} partitions"))
}

/// Expands a list of partition numbers and ranges, such as `0-2,7`.
pub(crate) fn partition_numbers(text: &str) -> Option<Vec<i32>> {
    let mut numbers = Vec::new();
    for item in text.split(',').map(str::trim) {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        let range = first.parse::<i32>().ok()?..=last.parse().ok()?;
        // One number beyond the limit is enough to detect a list that is too long.
        numbers.extend(range.clone().take(PARTITIONS_MAX + 1));
        if range.is_empty() || numbers.len() > PARTITIONS_MAX {
            return None;
        }
    }
    Some(numbers)
}

/// Expands a list of partitions, such as `orders-0,3,5-7 payments-1`, into single `topic-N` names.
pub(crate) fn topic_partitions(text: &str) -> Option<Vec<String>> {
    let mut names = Vec::new();
    // The topic of the last full name. Bare numbers after that name belong to this topic.
    let mut current_topic = None::<String>;
    for item in text.split([',', ' ']).filter(|item| !item.is_empty()) {
        if let (Some(topic), Some(numbers)) = (&current_topic, partition_numbers(item)) {
            names.extend(numbers.iter().map(|number| format!("{topic}-{number}")));
        } else {
            let (topic, _) = parse_topic_partition(item).ok()?;
            current_topic = Some(topic);
            names.push(item.to_owned());
        }
        if names.len() > PARTITIONS_MAX {
            return None;
        }
    }
    if names.is_empty() { None } else { Some(names) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::text::{count, duration, size, utc};

    #[test]
    fn sizes_parse_in_binary_and_printed_units() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("4,096 bytes", 4096),
            ("64K", 64 << 10),
            (" 512M ", 512 << 20),
            ("8GiB", 8 << 30),
            ("8Gi", 8 << 30),
            ("8 gib", 8 << 30),
            ("1TB", 1 << 40),
            ("1g", 1 << 30),
            ("1.5G", 3 << 29),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "K", "-1", "1.5", "8Q", "lots", "99999999999999T", "4096i"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_parse_as_they_are_printed_and_in_iso_8601() {
        for (text, ms) in [
            ("90s", 90_000),
            ("1d12h", 129_600_000),
            (" 6 h 12 min ", 22_320_000),
            ("0ms", 0),
            ("4 min 50 s", 290_000),
            ("1.5H", 5_400_000),
            ("1w", 604_800_000),
            ("2 hours", 7_200_000),
            ("PT15M", 900_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for bad in [
            "",
            "5",
            "h",
            "-1s",
            "30m1h",
            "1y",
            "1,000ms",
            "99999999999999999999s",
            "18446744073709551615d",
            "é",
        ] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
        assert_eq!([parse_millis("15"), parse_millis("15m")], [Ok(15), Ok(900_000)]);
    }

    #[test]
    fn times_parse_as_unix_time_or_iso_dates() {
        for text in [
            "1796083200000",
            "1796083200",
            "20261201",
            "2026-12-01",
            "2026-12-01t00:00:00z",
            "2026-12-01T01:00+01:00",
            "2026-12-01 00:00:00,000",
        ] {
            assert_eq!(parse_time(text), Ok(1_796_083_200_000), "{text}");
        }
        assert_eq!(parse_time("1796083200ms"), Ok(1_796_083_200));
        for bad in ["", "-1", "20260230", "1969-12-31", "2026-02-30", "soon"] {
            assert!(parse_time(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn printed_values_are_accepted() {
        for n in [3, 812, 6500, 290_000, 273_600_000] {
            assert_eq!(parse_count(&count(n)), Ok(n));
            assert_eq!(parse_size(&size(n)), Ok(n));
            assert_eq!(parse_duration(&duration(Duration::from_millis(n))), Ok(Duration::from_millis(n)));
            assert_eq!(parse_time(&format!("{} UTC", utc(n.cast_signed()))), Ok(n.cast_signed()));
        }
        for list in ["1,2", "1000,200", ",100"] {
            assert!(parse_offset(list).is_err(), "{list}");
        }
    }

    #[test]
    fn lists_expand_their_ranges() {
        assert_eq!(partition_numbers("7, 0-2"), Some(vec![7, 0, 1, 2]));
        for bad in ["", "-1", "2-1", "1,", "0-2147483647"] {
            assert_eq!(partition_numbers(bad), None, "{bad}");
        }
        assert_eq!(topic_partitions("a-b-0,3-4 c-1,d-2").unwrap(), ["a-b-0", "a-b-3", "a-b-4", "c-1", "d-2"]);
        assert_eq!([topic_partitions(""), topic_partitions("a,b")], [None, None]);
    }
}
