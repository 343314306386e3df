//! [`Console`], through which a command writes results to standard output and messages to standard error, with or
//! without colours.

use std::ffi::OsString;
use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Write};

use crate::failure::{Failure, Status};
use crate::output::text::sanitize;
use crate::output::wrap::Wrap;
use crate::restart::FinalOutput;

/// When to use colours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ColorChoice {
    /// On a terminal, unless NO_COLOR is set
    #[default]
    Auto,
    /// Always, also into a pipe
    Always,
    /// Never
    Never,
}

impl ColorChoice {
    /// Whether a stream gets colours. `NO_COLOR` counts if it is set to anything but the empty string
    /// (<https://no-color.org>).
    pub(crate) fn applies(self, is_terminal: bool) -> bool {
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::Auto => is_terminal && std::env::var_os("NO_COLOR").unwrap_or_default().is_empty(),
        }
    }

    /// Finds `--color` in a command line that failed to parse, so that the usage error can respect it.
    pub(crate) fn guess(args: &[OsString]) -> Self {
        let mut choice = Self::default();
        for (i, arg) in args.iter().enumerate() {
            let value = match arg.to_str() {
                Some("--color") => args.get(i + 1).and_then(|next| next.to_str()),
                Some(arg) => arg.strip_prefix("--color="),
                None => None,
            };
            choice = match value {
                Some("always") => Self::Always,
                Some("never") => Self::Never,
                _ => choice,
            };
        }
        choice
    }
}

/// A text style.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    /// Key information.
    Bold,
    /// Secondary information.
    Dim,
    /// Success.
    Good,
    /// A warning.
    Warning,
    /// An error.
    Bad,
}

/// Whether a stream uses colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Paint(pub(crate) bool);

impl Paint {
    /// Applies a style to text that is already safe for a terminal.
    pub(crate) fn style(self, style: Style, text: impl fmt::Display) -> String {
        let code = match style {
            Style::Bold => "1",
            Style::Dim => "2",
            Style::Good => "32",
            Style::Warning => "33",
            Style::Bad => "1;31",
        };
        if self.0 { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_string() }
    }
}

/// The output streams of a command.
pub(crate) struct Console {
    /// Results. Buffered: [`finish`](Self::finish) flushes.
    pub(crate) out: Box<dyn Write>,
    /// Messages.
    pub(crate) err: Box<dyn Write>,
    /// Whether results go to a terminal.
    pub(crate) out_is_terminal: bool,
    /// Colours of `out`.
    pub(crate) paint_out: Paint,
    /// Colours of `err`.
    pub(crate) paint_err: Paint,
    /// Whether a progress bar may be drawn on standard error.
    pub(crate) shows_progress: bool,
}

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Console")
            .field("paint_out", &self.paint_out)
            .field("paint_err", &self.paint_err)
            .field("shows_progress", &self.shows_progress)
            .finish_non_exhaustive()
    }
}

impl Console {
    /// The streams of this process.
    pub(crate) fn new(color: ColorChoice, quiet: bool) -> Self {
        let stdout = io::stdout();
        let stderr = io::stderr();
        Self {
            out_is_terminal: stdout.is_terminal(),
            paint_out: Paint(color.applies(stdout.is_terminal())),
            paint_err: Paint(color.applies(stderr.is_terminal())),
            shows_progress: !quiet && stderr.is_terminal(),
            // Rust's standard output is line-buffered, and a list can have millions of lines.
            out: Box::new(BufWriter::with_capacity(64 << 10, FinalOutput(stdout))),
            err: Box::new(stderr),
        }
    }

    /// Prints a message on standard error, prefixed with the program name and with control characters escaped.
    pub(crate) fn say(&mut self, style: Style, sentence: impl fmt::Display) {
        let name = self.paint_err.style(style, "redrive:");
        let wrap = Wrap::of(io::stderr().is_terminal());
        let indent = 2;
        // One write, so that a second interrupt cannot split the message.
        let line =
            wrap.lines(&format!("{name} "), indent, &sanitize(&sentence.to_string())).join("\n") + "\n";
        // There is nowhere to report this error.
        let _ = self.err.write_all(line.as_bytes());
    }

    /// The width at which sentences in `out` are wrapped.
    pub(crate) fn wrap(&self) -> Wrap {
        Wrap::of(self.out_is_terminal)
    }

    /// Flushes the output and returns `status`. A closed pipe is not an error.
    ///
    /// # Errors
    /// [`Failure::Output`] for any other write error.
    pub(crate) fn finish(&mut self, written: io::Result<()>, status: Status) -> Result<Status, Failure> {
        match written.and_then(|()| self.out.flush()) {
            Ok(()) => Ok(status),
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(status),
            Err(e) => Err(Failure::stdout(e)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colour_is_guessed_from_any_command_line() {
        let guess = |args: &[&str]| ColorChoice::guess(&args.iter().map(OsString::from).collect::<Vec<_>>());
        assert_eq!(guess(&["redrive", "--bad"]), ColorChoice::Auto);
        assert_eq!(guess(&["redrive", "--color", "never"]), ColorChoice::Never);
        assert_eq!(guess(&["redrive", "--color=always", "--bad"]), ColorChoice::Always);
        assert_eq!(guess(&["redrive", "--color"]), ColorChoice::Auto);
    }

    #[test]
    fn colours_come_only_when_asked_for() {
        assert_eq!(Paint(false).style(Style::Bad, "x"), "x");
        assert_eq!(Paint(true).style(Style::Bold, "x"), "\x1b[1mx\x1b[0m");
        assert!(ColorChoice::Always.applies(false));
        assert!(!ColorChoice::Never.applies(true));
        assert!(!ColorChoice::Auto.applies(false));
    }
}
