//! Writes rows as a table. A list can have millions of rows, so all cells of a page share one buffer.

use std::fmt::Write;
use std::io;

use redrive::transaction_log::decode_utf8;
use unicode_width::UnicodeWidthStr;

use super::filters::age_of;
use super::pages::Page;
use super::topics::TopicSorter;
use crate::diagnosis::markers::Markers;
use crate::output::markers::summary;
use crate::output::row::push_ranges;
use crate::output::text::{count, push_cut, push_duration, push_grouped};

/// Longer ids and topics are truncated.
const ID_CHARS_MAX: usize = 60;
/// Longer lists of partitions are truncated.
const PARTITIONS_CHARS_MAX: usize = 80;
/// The heading and alignment of each column. The last column appears only with `--markers`.
const COLUMNS: [(&str, Align); 9] = [
    ("PARTITION", Align::Right),
    ("OFFSET", Align::Right),
    ("STATE", Align::Left),
    ("PRODUCER ID", Align::Right),
    ("EPOCH", Align::Right),
    ("AGE", Align::Right),
    ("TRANSACTIONAL ID", Align::Left),
    ("OPEN PARTITIONS", Align::Left),
    ("MARKERS", Align::Left),
];

#[derive(Clone, Copy)]
enum Align {
    Left,
    Right,
}

/// Formats a page as a table with headings.
pub(super) fn format(
    page: &Page,
    markers: Option<&Markers>,
    now_ms: i64,
    out: &mut Vec<u8>,
) -> io::Result<()> {
    let columns = if markers.is_some() { &COLUMNS[..] } else { &COLUMNS[..COLUMNS.len() - 1] };
    let mut cells = Cells::default();
    let mut sorter = TopicSorter::default();
    let mut digits = itoa::Buffer::new();
    columns.iter().for_each(|(heading, _)| cells.push(|text| text.push_str(heading)));
    for (partition, entry) in page.rows() {
        let view = entry.view().map_err(io::Error::other)?;
        cells.push(|text| text.push_str(digits.format(partition)));
        cells.push(|text| push_grouped(text, entry.offset().0));
        cells.push(|text| text.push_str(view.state().name()));
        cells.push(|text| text.push_str(digits.format(view.fields().producer_id.0)));
        cells.push(|text| text.push_str(digits.format(view.fields().producer_epoch)));
        cells.push(|text| match age_of(&view, now_ms) {
            Some(age) => push_duration(text, age),
            None => text.push_str("in the future"),
        });
        cells.push(|text| push_cut(text, &entry.id(), ID_CHARS_MAX));
        cells.push(|text| {
            let mut cell = PartitionsCell::new(text);
            sorter.for_each(&view, |topic, partitions| cell.push_topic(topic, partitions));
            cell.finish();
        });
        if let Some(markers) = markers {
            cells.push(|text| text.extend(markers.of(partition, entry.offset().0).map(summary)));
        }
    }
    cells.write(columns, out);
    Ok(())
}

/// The cells of a table, row by row.
#[derive(Default)]
struct Cells {
    /// The text of all cells, without separators.
    text: String,
    sizes: Vec<CellSize>,
}

struct CellSize {
    bytes: u32,
    /// The width on a terminal.
    width: u32,
}

impl Cells {
    /// Adds a cell, whose text `fill` appends to the shared buffer.
    fn push(&mut self, fill: impl FnOnce(&mut String)) {
        let start = self.text.len();
        fill(&mut self.text);
        let cell = &self.text[start..];
        // ASCII text is as wide as it is long, which saves computing its width on a terminal.
        let width = if cell.is_ascii() { cell.len() } else { cell.width() };
        self.sizes.push(CellSize { bytes: cell.len() as u32, width: width as u32 });
    }

    /// Writes the cells in aligned rows.
    fn write(&self, columns: &[(&str, Align)], out: &mut Vec<u8>) {
        // Each column is as wide as its widest cell.
        let mut column_widths = [0_u32; COLUMNS.len()];
        for row in self.sizes.chunks(columns.len()) {
            for (column_width, size) in column_widths.iter_mut().zip(row) {
                *column_width = (*column_width).max(size.width);
            }
        }

        let mut text = self.text.as_bytes();
        for row in self.sizes.chunks(columns.len()) {
            // The spaces to write before the next cell. A row starts with one, and two separate its columns.
            let mut spaces = 1;
            for ((size, column_width), (_, align)) in row.iter().zip(column_widths).zip(columns) {
                let padding = column_width - size.width;
                let (before, after) = match align {
                    Align::Left => (0, padding),
                    Align::Right => (padding, 0),
                };
                let (cell, rest) = text.split_at(size.bytes as usize);
                text = rest;

                spaces += before;
                // The spaces are written only when a cell with text follows, so that no line ends in spaces.
                if !cell.is_empty() {
                    out.resize(out.len() + spaces as usize, b' ');
                    out.extend_from_slice(cell);
                    spaces = 0;
                }
                spaces += after + 2;
            }
            out.push(b'\n');
        }
        out.push(b'\n');
    }
}

/// Appends a list of partitions to a buffer, such as `orders-0,3 payments-1`, truncated to the width of the column.
struct PartitionsCell<'a> {
    text: &'a mut String,
    /// Where the cell starts in `text`.
    start: usize,
    /// The number of topics that were left out.
    omitted: u64,
}

impl<'a> PartitionsCell<'a> {
    fn new(text: &'a mut String) -> Self {
        Self { start: text.len(), text, omitted: 0 }
    }

    fn push_topic(&mut self, topic: &[u8], partitions: &[i32]) {
        // Once a topic has not fitted, the remaining topics are only counted.
        if self.omitted > 0 {
            self.omitted += 1;
            return;
        }

        let topic_start = self.text.len();
        let is_first = topic_start == self.start;
        if !is_first {
            self.text.push(' ');
        }
        push_cut(self.text, &decode_utf8(topic), ID_CHARS_MAX);
        self.text.push('-');
        push_ranges(self.text, partitions.iter().copied());

        // The space before this topic does not count towards the limit.
        let chars_max = if is_first { PARTITIONS_CHARS_MAX } else { PARTITIONS_CHARS_MAX + 1 };
        let Some((excess_at, _)) = self.text[self.start..].char_indices().nth(chars_max) else { return };
        // The cell is too long. The first topic is truncated, and any later topic is removed whole.
        if is_first {
            self.text.replace_range(self.start + excess_at.., "…");
        } else {
            self.text.truncate(topic_start);
            self.omitted = 1;
        }
    }

    fn finish(self) {
        if self.omitted > 0 {
            let _ = write!(self.text, " … and {} more topics", count(self.omitted));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_fit_their_column() {
        let shown = |topics: &[(&str, &[i32])]| {
            let mut text = String::new();
            let mut cell = PartitionsCell::new(&mut text);
            topics.iter().for_each(|(name, ids)| cell.push_topic(name.as_bytes(), ids));
            cell.finish();
            text
        };
        assert_eq!(shown(&[]), "");
        assert_eq!(shown(&[("orders", &[0, 3]), ("p\n", &[1])]), r"orders-0,3 p\u{a}-1");
        let long = shown(&[("topic", &[0][..]); 100]);
        assert!(long.ends_with("and 90 more topics") && long.chars().count() < 110, "{long}");
        let even: Vec<i32> = (0..1000).map(|i| 2 * i).collect();
        assert!(shown(&[("a", &even)]).chars().count() <= PARTITIONS_CHARS_MAX + 1);
    }

    #[test]
    fn columns_align_by_display_width() {
        let mut cells = Cells::default();
        let mut out = Vec::new();
        for cell in ["1", "日本", "x", "100", "é", "y", "2", "", "z", "3", "a", ""] {
            cells.push(|text| text.push_str(cell));
        }
        cells.write(&[("", Align::Right), ("", Align::Left), ("", Align::Left)], &mut out);
        assert_eq!(str::from_utf8(&out), Ok("   1  日本  x\n 100  é     y\n   2        z\n   3  a\n\n"));
    }
}
