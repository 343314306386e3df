//! [`Console`], through which a command writes results to standard output and messages to standard error, with or
//! without colours.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Write};

use anstream::AutoStream;
use anstream::stream::RawStream;
use clap::builder::styling::{self, AnsiColor};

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
    /// Whether a stream gets colours.
    fn applies(self, stream: &impl RawStream) -> bool {
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::Auto => AutoStream::choice(stream) != anstream::ColorChoice::Never,
        }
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
        let style = match style {
            Style::Bold => styling::Style::new().bold(),
            Style::Dim => styling::Style::new().dimmed(),
            Style::Good => AnsiColor::Green.on_default(),
            Style::Warning => AnsiColor::Yellow.on_default(),
            Style::Bad => AnsiColor::Red.on_default().bold(),
        };
        if self.0 { format!("{style}{text}{style:#}") } else { text.to_string() }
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
    /// Whether a message has said that records may be only in a journal or a Raft log.
    pub(crate) has_warned_about_unapplied: bool,
}

impl Console {
    /// The streams of this process.
    pub(crate) fn new(color: ColorChoice, quiet: bool) -> Self {
        let stdout = io::stdout();
        let stderr = io::stderr();
        Self {
            out_is_terminal: stdout.is_terminal(),
            paint_out: Paint(color.applies(&stdout)),
            paint_err: Paint(color.applies(&stderr)),
            shows_progress: !quiet && stderr.is_terminal(),
            has_warned_about_unapplied: false,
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
