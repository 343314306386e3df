//! Reads JSON piece by piece, and passes its structure and values to [`Records`].
//!
//! A JSON library would not do. A container's log mixes JSON with lines of text, a line may be truncated, and one line
//! or string can be larger than memory. So whatever is not JSON is read as text, and nothing is skipped.

use std::{io, mem};

use super::lines::{Line, PIECE_BYTES_MAX};
use super::records::{Container, Records};
use super::time::FIELD_BYTES_MAX;

/// A string that is longer than this is passed to `Records` line by line, so that it need not be held whole.
const STRING_BYTES_USUAL: usize = 64 << 10;

/// The position inside a token.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum InToken {
    /// Between tokens, or in a number, `true`, `false` or `null`.
    #[default]
    Bare,
    String,
    /// After a backslash.
    Escape,
    /// In a `\u` escape, with the number of hex digits read so far and their value.
    Unicode {
        digits: u32,
        value: u32,
    },
}

pub(super) struct JsonReader {
    /// The number of objects and arrays that were open when this JSON began. It is above 0 for JSON inside a field's
    /// value.
    outer_depth: usize,
    place: InToken,
    /// The current token so far, without escapes.
    token: String,
    /// Whether the next string is the name of a field.
    expects_key: bool,
}

/// Whether a line starts with a JSON object or array. Text that starts like `[2026-11-30 …]` or `{main} …` does not.
fn starts_json(text: &str) -> bool {
    let rest = text.trim_start_matches(['[', ',', ' ', '\t']);
    let is_in_array = text[..text.len() - rest.len()].contains('[');
    match rest.strip_prefix('{').map(str::trim_start) {
        Some(fields) => fields.is_empty() || fields.starts_with(['"', '}']),
        // An array of strings, or of rows that start with a Unix time, whose first digit is 1.
        None => is_in_array && (rest.is_empty() || rest.starts_with('"') || text.starts_with("[[1")),
    }
}

/// Adds the value of a field, which is itself JSON if the broker has a JSON layout.
pub(super) fn add_value(value: &str, records: &mut Records<'_>) -> io::Result<()> {
    if !value.starts_with('{') || !starts_json(value) {
        return records.value(value);
    }
    let mut reader = JsonReader::new(records.depth());
    for text in value.lines() {
        reader.read(Line { text, number: records.line, is_complete: true }, records)?;
    }
    records.end_to(reader.outer_depth);
    Ok(())
}

impl JsonReader {
    pub(super) fn new(outer_depth: usize) -> Self {
        Self { outer_depth, place: InToken::Bare, token: String::new(), expects_key: false }
    }

    /// Reads the next line of JSON or text.
    pub(super) fn read(&mut self, line: Line<'_>, records: &mut Records<'_>) -> io::Result<()> {
        if records.depth() == self.outer_depth && !starts_json(line.text) {
            return records.text(line.text);
        }

        // The end of the last string. If the line turns out not to be JSON, the rest from here is passed on as text.
        let mut unread = 0;
        // `line.text` has no line break, so one is added at the end of a complete line.
        let line_break = line.is_complete.then_some((line.text.len(), '\n'));
        for (at, c) in line.text.char_indices().chain(line_break) {
            let is_json = match self.place {
                InToken::Bare => self.read_bare(c, records)?,
                _ => {
                    unread = at + c.len_utf8();
                    self.read_in_string(c, records)?
                }
            };
            if !is_json {
                // It is an error if the file's own JSON breaks off inside a list of results.
                if self.outer_depth == 0 {
                    records.check_break()?;
                }
                self.token.clear();
                self.place = InToken::Bare;
                records.end_to(self.outer_depth);
                return records.text(line.text.get(unread..).unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Reads a character outside the strings. Returns false if this is not JSON.
    fn read_bare(&mut self, c: char, records: &mut Records<'_>) -> io::Result<bool> {
        let ends_token = matches!(c, '{' | '}' | '[' | ']' | ',' | ':' | '"') || c.is_whitespace();
        if !ends_token {
            self.token.push(c);
            return Ok(self.token.len() <= FIELD_BYTES_MAX);
        }
        if !self.token.is_empty() {
            let is_literal = matches!(self.token.as_str(), "true" | "false" | "null");
            if !is_literal && self.token.parse::<f64>().is_err() {
                return Ok(false);
            }
            records.value(&self.token)?;
            self.token.clear();
        }

        match c {
            '{' => records.begin(Container::Object)?,
            '[' => records.begin(Container::Array)?,
            '}' | ']' => records.end_to(records.depth().saturating_sub(1).max(self.outer_depth)),
            // A string outside any object or array is ordinary text in quotes.
            '"' if records.depth() == self.outer_depth => return Ok(false),
            '"' => self.place = InToken::String,
            _ => {}
        }
        if matches!(c, '{' | '[' | ',' | ':') {
            self.expects_key = c != ':' && records.is_in_object();
        }
        Ok(true)
    }

    /// Reads a character of a string. Returns false if the line ends inside the string.
    fn read_in_string(&mut self, c: char, records: &mut Records<'_>) -> io::Result<bool> {
        // The next character is an ordinary one of the string, unless an arm below sets another place.
        let place = mem::replace(&mut self.place, InToken::String);
        match (place, c) {
            (_, '\n') => {
                records.text(&self.token)?;
                return Ok(false);
            }
            (InToken::Escape, 'u') => self.place = InToken::Unicode { digits: 0, value: 0 },
            (InToken::Escape, 'n' | 'r') => self.token.push('\n'),
            (InToken::Escape, 't' | 'b' | 'f') => self.token.push(' '),
            (InToken::Escape, _) => self.token.push(c),
            (InToken::Unicode { digits, value }, _) => {
                let value = value * 16 + c.to_digit(16).unwrap_or(0);
                match digits {
                    ..3 => self.place = InToken::Unicode { digits: digits + 1, value },
                    // A surrogate is dropped. No message of Kafka has a character that needs a pair of them.
                    _ => self.token.extend(char::from_u32(value)),
                }
            }
            (_, '\\') => self.place = InToken::Escape,
            (_, '"') => {
                self.place = InToken::Bare;
                if self.expects_key {
                    records.key(&self.token)?
                } else {
                    add_value(&self.token, records)?
                }
                self.token.clear();
            }
            _ => self.token.push(c),
        }

        let length = self.token.len();
        let is_long_and_at_line_end = length > STRING_BYTES_USUAL && self.token.ends_with('\n');
        if length > PIECE_BYTES_MAX || is_long_and_at_line_end {
            records.text(&self.token)?;
            self.token.clear();
        }
        Ok(true)
    }
}
