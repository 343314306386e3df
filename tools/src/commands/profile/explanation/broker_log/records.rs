//! Finds the log lines and their times in the fields of JSON and CSV records, without knowing the schema.
//!
//! Any string may be a line. A line without a time in its text gets that of the innermost record around it that has
//! one:
//!
//! | record | written by |
//! |---|---|
//! | `{"timestamp": TIME, "message": LINE}`, or such columns of a CSV file | Log4j, Docker, CloudWatch, Elasticsearch |
//! | `{"@timestamp": [TIME], "message": [LINE]}` | the `fields` of Elasticsearch |
//! | `{"instant": {"epochSecond": TIME}, "message": LINE}` | Log4j's JsonLayout |
//! | `{"timestampSeconds": TIME, "message": LINE}` | Log4j's GcpLayout |
//! | `{"timestamp": {"seconds": TIME, "nanos": 0}, "message": LINE}` | Google Cloud's structured logging |
//! | `[TIME, LINE]` in an array | Loki, and the SQL of Elasticsearch |
//! | `[{"field": "@timestamp", "value": TIME}, {"field": "@message", "value": LINE}]` | CloudWatch Logs Insights |
//!
//! Here a *record* is a JSON object, a JSON array or a CSV row. An *entry* is a line of the broker that `Entries` has
//! kept, such as one about a load. A record can have several times, and the one with the lowest *rank* is used.
//!
//! Only the records that are still open are kept, so memory depends on the nesting and not on the size of a file.

use std::io;

use super::entries::Entries;
use super::pages::Pages;
use super::time::{FIELD_BYTES_MAX, Time};

/// The limit on nested objects and arrays, including those of JSON inside a string.
const DEPTH_MAX: usize = 64;
/// The names of time fields in any case, most exact first.
const TIME_KEYS: [&str; 13] = [
    "epochSecond",
    "timestampSeconds",
    "timeMillis",
    "timeUnixNano",
    "tsNs",
    "@timestamp",
    "timestamp",
    "time",
    "_time",
    "ts",
    "__REALTIME_TIMESTAMP",
    "date",
    "instant",
];
/// The rank of a time that no other time replaces.
const BEST_RANK: usize = 0;
/// A date under any other name counts only if its record has none of the [`TIME_KEYS`].
const OTHER_DATE_RANK: usize = TIME_KEYS.len();
/// A record about one line has that line at most twice: whole, and as a bare message.
const LINE_COPIES_MAX: usize = 2;
/// Fields of Log4j's JsonLayout.
const LOG4J_KEYS: [&str; 3] = ["loggerFqcn", "instant", "timeMillis"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Container {
    Object,
    Array,
}

/// An object, an array or a row whose end has not been read.
struct OpenRecord {
    container: Container,
    /// The name of the field that is being read. It is empty in an array.
    key: String,
    /// The best time so far, with its rank. The rank is the index of the field's name in [`TIME_KEYS`]; lower is
    /// better.
    time: Option<(usize, Time)>,
    /// The fraction of a second, if it has a field of its own.
    nanos: Option<u32>,
    /// In an object like `{"field": "@timestamp", "value": …}`, the index of that name in [`TIME_KEYS`].
    named_rank: Option<usize>,
    /// The number of entries before the record.
    first_entry: usize,
    /// The number of records directly inside this one that have ended.
    children: u64,
    /// Whether a record inside this one, at any depth, has a time of its own.
    has_dated_child: bool,
}

/// Receives the structure and the values of one file, and passes its lines on to `entries`.
pub(super) struct Records<'a> {
    pub(super) entries: Entries,
    pages: &'a mut Pages,
    /// Outermost first.
    open: Vec<OpenRecord>,
    /// The number of the file's line that is being read.
    pub(super) line: u64,
    /// Whether the outermost array has Log4j's records. If Log4j's layout has `complete="true"`, that array stays open
    /// while the broker runs.
    is_log4j_array: bool,
}

/// The index of a field's name in [`TIME_KEYS`].
pub(super) fn time_rank(key: &str) -> Option<usize> {
    TIME_KEYS.iter().position(|name| name.eq_ignore_ascii_case(key))
}

impl<'a> Records<'a> {
    pub(super) fn new(pages: &'a mut Pages) -> Self {
        Self { entries: Entries::default(), pages, open: Vec::new(), line: 0, is_log4j_array: false }
    }

    pub(super) fn depth(&self) -> usize {
        self.open.len()
    }

    pub(super) fn is_in_object(&self) -> bool {
        self.open.last().is_some_and(|record| record.container == Container::Object)
    }

    /// The open arrays that contain records. Log4j's own array is left out, because a broker may still be writing it.
    fn open_lists(&self) -> impl Iterator<Item = &OpenRecord> {
        let skipped = if self.is_log4j_array { 1 } else { 0 };
        let records = self.open.iter().skip(skipped);
        records.filter(|record| record.container == Container::Array && record.children > 0)
    }

    pub(super) fn is_in_search_result(&self) -> bool {
        self.open_lists().next().is_some()
    }

    /// Fails if the JSON breaks off inside a list that has lines about loads, because the rest of that list is unknown.
    pub(super) fn check_break(&self) -> io::Result<()> {
        if self.open_lists().any(|list| list.first_entry < self.entries.count()) {
            let line = self.line;
            return Err(io::Error::other(format!(
                "its JSON cannot be parsed, because it ends early in line {line}; export it again"
            )));
        }
        Ok(())
    }

    pub(super) fn begin(&mut self, container: Container) -> io::Result<()> {
        if self.open.len() == DEPTH_MAX {
            let line = self.line;
            return Err(io::Error::other(format!(
                "line {line} cannot be parsed, because it nests JSON more than {DEPTH_MAX} levels deep"
            )));
        }
        self.open.push(OpenRecord {
            container,
            key: String::new(),
            time: None,
            nanos: None,
            named_rank: None,
            first_entry: self.entries.count(),
            children: 0,
            has_dated_child: false,
        });
        Ok(())
    }

    /// Starts a field of the innermost record.
    pub(super) fn key(&mut self, key: &str) -> io::Result<()> {
        // At depth 2, the field belongs to a record directly inside the outermost one.
        self.is_log4j_array |= self.open.len() == 2 && LOG4J_KEYS.contains(&key);

        let is_name = key.len() <= FIELD_BYTES_MAX;
        if let Some(record) = self.open.last_mut() {
            record.key.clear();
            record.key.push_str(if is_name { key } else { "" });
        }
        // A long key may be a log line. A query that counts by message returns the lines as keys.
        if is_name { Ok(()) } else { self.text(key) }
    }

    /// Adds a string, a number or another single value to the innermost record.
    pub(super) fn value(&mut self, value: &str) -> io::Result<()> {
        let Some((record, outer)) = self.open.split_last_mut() else { return self.text(value) };
        let outer_key = outer.last().map_or("", |parent| &parent.key);
        self.pages.add_value(outer_key, &record.key, value);
        match record.key.as_str() {
            "nanoOfSecond" | "timestampNanos" => record.nanos = value.parse().ok(),
            "nanos" if time_rank(outer_key).is_some() => record.nanos = value.parse().ok(),
            "field" => record.named_rank = time_rank(value),
            _ => {}
        }

        let Some(time) = Time::of_field(value) else { return self.text(value) };
        let is_row = outer.last().is_some_and(|parent| parent.container == Container::Array);
        let rank = match record.container {
            Container::Object if record.key == "value" => record.named_rank,
            Container::Object if record.key == "seconds" => time_rank(outer_key),
            Container::Object => {
                time_rank(&record.key).or_else(|| Time::of_date(value).map(|_| OTHER_DATE_RANK))
            }
            // A row like Loki's `[TIME, LINE]` has no names, so its first time is taken.
            Container::Array if is_row => Some(BEST_RANK),
            Container::Array => time_rank(outer_key),
        };
        if let Some(rank) = rank {
            record.offer_time(rank, time);
        }
        Ok(())
    }

    /// Adds text that may have lines of the broker.
    pub(super) fn text(&mut self, text: &str) -> io::Result<()> {
        // Under this key, Elasticsearch repeats the matching lines with markup.
        if self.open.iter().any(|record| record.key == "highlight") {
            return Ok(());
        }
        let before = self.entries.count();
        for line in text.split(['\n', '\r']).filter(|line| !line.is_empty()) {
            self.pages.add_line(line);
            self.entries.add_text(line, self.line)?;
        }

        // Lines inside an array are a list of search results, whose order means nothing.
        if self.entries.count() > before {
            self.entries.is_export |= !self.open.is_empty();
            self.entries.is_search_result |=
                self.open.iter().any(|record| record.container == Container::Array);
        }
        Ok(())
    }

    /// Ends the records that are deeper than `depth`.
    pub(super) fn end_to(&mut self, depth: usize) {
        while self.open.len() > depth
            && let Some(record) = self.open.pop()
        {
            self.end(&record);
        }
    }

    /// Ends a record. Its time goes to the entries that it contains, or to its parent if the record is only a time.
    fn end(&mut self, record: &OpenRecord) {
        let mut parent = self.open.last_mut();
        if let Some(parent) = &mut parent {
            parent.children += 1;
            parent.has_dated_child |= record.has_dated_child;
            if record.container == Container::Array {
                self.pages.add_list(&parent.key, record.children);
            }
        }

        let Some((rank, mut time)) = record.time else { return };
        if let Some(nanos) = record.nanos {
            time = Time { ms: time.ms + i64::from(nanos) / 1_000_000, is_coarse: false };
        }

        // A date under an unknown name may be that of the whole export. It is ignored if the record has more entries
        // than a single line would give.
        let is_other_date = rank >= OTHER_DATE_RANK;
        let entries = self.entries.count() - record.first_entry;
        if is_other_date && entries > LINE_COPIES_MAX {
            return;
        }

        if let Some(parent) = parent {
            // A record with such a date and no entries is metadata of its parent. The parent gets the date with a worse
            // rank, so that any date of its own wins.
            if is_other_date && entries == 0 && parent.container == Container::Object {
                return parent.offer_time(rank + 1, time);
            }
            // This record is only the time field of its parent.
            if record.named_rank.is_some() || time_rank(&parent.key).is_some() {
                return parent.offer_time(rank, time);
            }
            parent.has_dated_child = true;
        }
        // A record that contains dated records wraps several lines, and is not a line itself.
        let is_line = !record.has_dated_child;
        self.entries.add_record_time(time, record.first_entry, is_line);
    }
}

impl OpenRecord {
    /// Takes `time` as the record's time, unless it already has one of an equal or better rank.
    fn offer_time(&mut self, rank: usize, time: Time) {
        if self.time.is_none_or(|(best, _)| rank < best) {
            self.time = Some((rank, time));
        }
    }
}
