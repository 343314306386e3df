//! Breaks sentences into lines that fit a terminal. Tables and commands are never broken.

use std::io::{self, Write};

use unicode_width::UnicodeWidthChar;

/// The width of a terminal that does not report its own.
const DEFAULT_COLUMNS: usize = 80;
/// A narrower terminal is left to break the lines itself.
const COLUMNS_MIN: usize = 40;

/// The width at which sentences are broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wrap {
    pub(crate) columns: usize,
}

impl Wrap {
    /// Fits a terminal. In a pipe or a file, a sentence stays on one line, so that it can be searched for.
    pub(crate) fn of(is_terminal: bool) -> Self {
        if !is_terminal {
            return Self { columns: usize::MAX };
        }
        let configured = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
        let reported = || terminal_size::terminal_size().map(|(width, _)| usize::from(width.0));
        let columns = configured.or_else(reported).unwrap_or(DEFAULT_COLUMNS);
        Self { columns: columns.max(COLUMNS_MIN) }
    }

    pub(crate) fn at_most(self, columns: usize) -> Self {
        Self { columns: self.columns.min(columns) }
    }

    /// Breaks a text, which must already be safe for a terminal, into lines. The first line starts with `prefix`, and
    /// the others with `indent` spaces. A word or a command in backticks is never broken, even if it is longer than a
    /// line.
    pub(crate) fn lines(self, prefix: &str, indent: usize, text: &str) -> Vec<String> {
        if self.columns == usize::MAX {
            return vec![format!("{prefix}{text}")];
        }
        let mut lines = Vec::new();
        let mut line = prefix.to_owned();
        for (number, word) in words(text).enumerate() {
            if number > 0 && width(&line) + 1 + width(word) > self.columns {
                lines.push(std::mem::replace(&mut line, " ".repeat(indent)));
            } else if number > 0 {
                line.push(' ');
            }
            line.push_str(word);
        }
        lines.push(line);
        lines
    }

    /// Writes the [lines](Self::lines) of a text.
    pub(crate) fn write(
        self,
        out: &mut dyn Write,
        prefix: &str,
        indent: usize,
        text: &str,
    ) -> io::Result<()> {
        self.lines(prefix, indent, text).iter().try_for_each(|line| writeln!(out, "{line}"))
    }

    /// Writes a text whose lines all have the same indentation.
    pub(crate) fn paragraph(self, out: &mut dyn Write, indent: usize, text: &str) -> io::Result<()> {
        self.write(out, &" ".repeat(indent), indent, text)
    }

    /// The number of rows that a terminal of this width needs for a line.
    pub(crate) fn rows(self, line: &str) -> usize {
        width(line).div_ceil(self.columns).max(1)
    }
}

/// Splits at the spaces that are not between backticks.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    text.split(move |c| {
        is_quoted ^= c == '`';
        c == ' ' && !is_quoted
    })
}

/// The number of columns that a text takes. Its only escape sequences are colours, which end with `m` and take no
/// space.
fn width(text: &str) -> usize {
    let mut columns = 0;
    let mut is_escape = false;
    for c in text.chars() {
        if c == '\x1b' || is_escape {
            is_escape = c != 'm';
        } else {
            columns += c.width().unwrap_or(0);
        }
    }
    columns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_between_words_and_keep_commands_whole() {
        let lines = |text| Wrap { columns: 12 }.lines("> ", 1, text);
        assert_eq!(lines("one two three four"), ["> one two", " three four"]);
        assert_eq!(lines("run `a long command` now"), ["> run", " `a long command`", " now"]);
        assert_eq!(lines("\x1b[1mbold\x1b[0m words"), ["> \x1b[1mbold\x1b[0m words"]);
        assert_eq!(lines("日本語 です"), ["> 日本語", " です"]);
        assert_eq!(lines(""), ["> "]);
    }
}
