//! Breaks sentences into lines that fit a terminal. Tables and commands are never broken.

use std::io::{self, Write};

use textwrap::core::{Word, display_width};
use textwrap::{Options, WordSeparator, WordSplitter};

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
        Self { columns: textwrap::termwidth().max(COLUMNS_MIN) }
    }

    pub(crate) fn at_most(self, columns: usize) -> Self {
        Self { columns: self.columns.min(columns) }
    }

    /// Breaks a text, which must already be safe for a terminal, into lines. The first line starts with `prefix`, and
    /// the others with `indent` spaces. A word or a command in backticks is never broken, even if it is longer than a
    /// line.
    pub(crate) fn lines(self, prefix: &str, indent: usize, text: &str) -> Vec<String> {
        // textwrap would drop the prefix of an empty text.
        if self.columns == usize::MAX || text.is_empty() {
            return vec![format!("{prefix}{text}")];
        }
        let indent = " ".repeat(indent);
        let options = Options::new(self.columns)
            .initial_indent(prefix)
            .subsequent_indent(&indent)
            .word_separator(WordSeparator::Custom(words))
            .word_splitter(WordSplitter::NoHyphenation)
            .break_words(false);
        textwrap::wrap(text, options).into_iter().map(String::from).collect()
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
        display_width(line).div_ceil(self.columns).max(1)
    }
}

/// Splits at the spaces that are not between backticks.
fn words(text: &str) -> Box<dyn Iterator<Item = Word<'_>> + '_> {
    let mut is_quoted = false;
    let pieces = text.split_inclusive(move |c| {
        is_quoted ^= c == '`';
        c == ' ' && !is_quoted
    });
    Box::new(pieces.map(Word::from))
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
