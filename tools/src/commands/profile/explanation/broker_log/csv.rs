//! Reads a CSV export of a broker log, whose first line names the columns. It passes each row to [`Records`], which
//! finds the broker's lines and their times in the fields.

use std::{io, mem};

use super::json::add_value;
use super::lines::Line;
use super::records::{Container, Records, time_rank};
use super::time::{FIELD_BYTES_MAX, Time};

pub(super) struct CsvReader {
    separator: char,
    names: Vec<String>,
    /// The column in which the next line continues.
    column: usize,
    /// Whether a quoted field continues in the next line.
    is_quoted: bool,
}

impl CsvReader {
    /// Returns a reader for the rows, if `header` names a time column and at least one other column.
    pub(super) fn of_header(header: &str) -> Option<Self> {
        if header.contains(['{', '[']) {
            return None;
        }
        [',', ';', '\t'].into_iter().find_map(|separator| {
            let mut reader = Self { separator, names: Vec::new(), column: 0, is_quoted: false };
            reader.names = reader.split(header).iter().map(|name| name.trim().to_owned()).collect();
            let has_time = reader.names.iter().any(|name| time_rank(name).is_some());
            let is_other_name = |name: &String| name.len() <= FIELD_BYTES_MAX && time_rank(name).is_none();
            let has_other_column = reader.names.iter().any(is_other_name);
            (has_time && has_other_column && !reader.is_quoted).then_some(reader)
        })
    }

    /// Reads one line. A row continues in the next line if a quoted field has a line break.
    pub(super) fn read(&mut self, line: Line<'_>, records: &mut Records<'_>) -> io::Result<()> {
        // A CSV file is the result of a search, so the order of its rows means nothing.
        records.entries.is_search_result = true;
        if records.depth() == 0 {
            records.begin(Container::Object)?;
        }

        let fields = self.split(line.text);
        let names = self.names.get(self.column..).unwrap_or_default();

        // If the export does not quote a message, the message is split at its own commas. Its pieces are then of no
        // use, so only the time is taken from the fields, and the whole line is read as text.
        let is_unquoted_row = !line.text.contains('"') && fields.len() > 1;
        let is_split = fields.len() > names.len()
            || (is_unquoted_row && fields.iter().any(|field| is_message_piece(field)));
        for (name, field) in names.iter().zip(&fields) {
            records.key(name)?;
            let is_time = || time_rank(name).is_some() && Time::of_field(field).is_some();
            if !is_split || is_time() {
                add_value(field, records)?;
            }
        }
        if is_split {
            records.text(line.text)?;
        }

        self.column += fields.len() - 1;
        if line.is_complete && !self.is_quoted {
            self.column = 0;
            records.end_to(0);
        }
        Ok(())
    }

    /// Splits a line into at least one field. The first may continue a field of the previous line.
    fn split(&mut self, text: &str) -> Vec<String> {
        let mut fields = Vec::new();
        let mut field = String::new();
        let mut chars = text.chars().peekable();
        while let Some(c) = chars.next() {
            match c {
                // Inside quotes, two quotes stand for one. The guard consumes the second.
                '"' if self.is_quoted && chars.next_if_eq(&'"').is_some() => field.push('"'),
                '"' if self.is_quoted || field.is_empty() => self.is_quoted = !self.is_quoted,
                _ if c == self.separator && !self.is_quoted => fields.push(mem::take(&mut field)),
                _ => field.push(c),
            }
        }
        fields.push(field);
        fields
    }
}

/// Whether a field is a piece of a message that was split at a comma: in its time, as in `[2026-11-30 19:32:13,653]`,
/// or in "…, of which …".
fn is_message_piece(field: &str) -> bool {
    let is_start_of_time = field.starts_with('[') && !field.contains(']');
    is_start_of_time || field.starts_with(" of which ")
}
