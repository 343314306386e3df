//! Writes rows as a table. A list can have millions of rows, so all cells of a page share one buffer.

use std::fmt::Write;
use std::io;

use redrive::transaction_log::decode_utf8;
use unicode_width::UnicodeWidthStr;

use super::filters::age_of;
use super::pages::Page;
use super::topics::TopicSorter;
use crate::commands::markers::{Markers, summary};
use crate::output::row::push_ranges;
use crate::output::text::{count, push_cut, push_duration, push_grouped};

/// Longer ids and topics are truncated.
const ID_CHARS_MAX: usize = 60;
/// Longer lists of partitions are truncated.
const PARTITIONS_CHARS_MAX: usize = 80;
/// The headings, and whether each column is right-aligned. The last column appears only with `--markers`.
const COLUMNS: [(&str, bool); 9] = [
    ("PARTITION", true),
    ("OFFSET", true),
    ("STATE", false),
    ("PRODUCER ID", true),
    ("EPOCH", true),
    ("AGE", true),
    ("TRANSACTIONAL ID", false),
    ("OPEN PARTITIONS", false),
    ("MARKERS", false),
];

/// Formats a page as a table with headings.
pub(super) fn format(
    page: &Page,
    markers: Option<&Markers>,
    now_ms: i64,
    out: &mut Vec<u8>,
) -> io::Result<()> {
    // Without `--markers`, leave out the last column.
    let columns = &COLUMNS[..COLUMNS.len() - usize::from(markers.is_none())];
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
        cells.push(|text| push_partitions(text, |visit| sorter.for_each(&view, visit)));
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
    /// Each cell's length in bytes and width on a terminal.
    sizes: Vec<(u32, u32)>,
}

impl Cells {
    /// Adds a cell, whose text `fill` appends to the shared buffer.
    fn push(&mut self, fill: impl FnOnce(&mut String)) {
        let start = self.text.len();
        fill(&mut self.text);
        let cell = &self.text[start..];
        // ASCII text is as wide as it is long, which saves computing its width on a terminal.
        self.sizes.push((cell.len() as u32, if cell.is_ascii() { cell.len() } else { cell.width() } as u32));
    }

    /// Writes the cells in aligned rows. `columns` says which columns are right-aligned.
    fn write(&self, columns: &[(&str, bool)], out: &mut Vec<u8>) {
        // Each column is as wide as its widest cell.
        let mut widths = [0; COLUMNS.len()];
        for row in self.sizes.chunks(columns.len()) {
            widths.iter_mut().zip(row).for_each(|(max, (_, width))| *max = (*max).max(*width));
        }

        let mut text = self.text.as_bytes();
        for row in self.sizes.chunks(columns.len()) {
            // The spaces that are due before the next cell. A row starts with one, and two separate its columns.
            let mut gap = 1;
            // `len` and `width` are the size of the cell, and `max` is the width of its column.
            for (((len, width), max), (_, is_right)) in row.iter().zip(widths).zip(columns) {
                let (before, after) = if *is_right { (max - width, 0) } else { (0, max - width) };
                let cell;
                (cell, text) = text.split_at(*len as usize);
                gap += before;
                // The spaces are written only when a cell with text follows, so that no line ends in spaces.
                if !cell.is_empty() {
                    out.resize(out.len() + std::mem::take(&mut gap) as usize, b' ');
                    out.extend_from_slice(cell);
                }
                gap += after + 2;
            }
            out.push(b'\n');
        }
        out.push(b'\n');
    }
}

/// Appends a list of partitions, such as `orders-0,3 payments-1`, truncated to the width of the column.
///
/// `each_topic` supplies the partitions. It must call the function that it is given once for each topic, with the
/// topic's name and partition numbers.
fn push_partitions(text: &mut String, each_topic: impl FnOnce(&mut dyn FnMut(&[u8], &[i32]))) {
    let start = text.len();
    let mut omitted = 0;
    each_topic(&mut |topic, ids| {
        let before = text.len();
        // Once a topic has not fitted, the remaining topics are only counted.
        if omitted > 0 {
            omitted += 1;
            return;
        }

        // `before > start` means that this is not the first topic, so a space separates it from the previous one.
        text.extend((before > start).then_some(' '));
        push_cut(text, &decode_utf8(topic), ID_CHARS_MAX);
        text.push('-');
        push_ranges(text, ids.iter().copied());

        // Look for a character beyond the limit, which that space raises by one. If there is one, the first topic is
        // cut short, and any later topic is removed whole.
        match text[start..].char_indices().nth(PARTITIONS_CHARS_MAX + usize::from(before > start)) {
            Some((at, _)) if before == start => text.replace_range(start + at.., "…"),
            Some(_) => {
                text.truncate(before);
                omitted = 1;
            }
            None => {}
        }
    });
    if omitted > 0 {
        let _ = write!(text, " … and {} more topics", count(omitted));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_fit_their_column() {
        let shown = |topics: &[(&str, &[i32])]| {
            let mut text = String::new();
            push_partitions(&mut text, |visit| {
                topics.iter().for_each(|(name, ids)| visit(name.as_bytes(), ids))
            });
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
        cells.write(&[("", true), ("", false), ("", false)], &mut out);
        assert_eq!(str::from_utf8(&out), Ok("   1  日本  x\n 100  é     y\n   2        z\n   3  a\n\n"));
    }
}
