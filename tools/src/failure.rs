//! How a command ends, and the exit status for each ending.
//!
//! A command that runs to completion returns a [`Status`], even if it has found a problem. One that cannot finish
//! returns a [`Failure`].

use std::fmt;
use std::io;
use std::path::Path;

use redrive::Error;
use redrive::replay::Cancel;

/// The result of a command that ran to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The answer is whole and current, and shows no problem: exit status 0.
    Fine,
    /// The input has a problem: exit status 1.
    FoundWrong,
    /// The command reported invalid usage: exit status 2.
    BadUsage,
    /// The input is unreadable, or not enough for a whole answer: exit status 3.
    Unreadable,
}

impl Status {
    /// The exit status.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Fine => 0,
            Self::FoundWrong => 1,
            Self::BadUsage => 2,
            Self::Unreadable => 3,
        }
    }

    /// The status for an error that has refused one partition. A limit or a failed read is no problem in the data.
    pub(crate) fn of_error(error: &Error) -> Self {
        Self::of_cause(error.is_data_error())
    }

    /// Like [`Self::of_error`], given the result of [`Error::is_data_error`].
    pub(crate) fn of_cause(is_data_error: bool) -> Self {
        if is_data_error { Self::FoundWrong } else { Self::Unreadable }
    }

    /// This status, or `other` if this is [`Self::Fine`]. A doubt should not hide a problem that is certain.
    pub(crate) fn or(self, other: Self) -> Self {
        if self == Self::Fine { other } else { self }
    }

    /// Of two statuses, returns that with the higher exit status.
    pub(crate) fn worst(self, other: Self) -> Self {
        if other.code() > self.code() { other } else { self }
    }
}

/// An error that stopped a command. It displays as one line.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The command line is invalid.
    Usage(String),
    /// The engine failed.
    Engine(Error),
    /// The input is readable but corrupt or inconsistent.
    Damaged(Error),
    /// The requested input is missing or unusable.
    Input(String),
    /// A write failed.
    Output {
        /// The destination, as it appears after "cannot write".
        to: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The user pressed Ctrl-C.
    Interrupted,
}

impl Failure {
    /// Converts an error from writing to standard output, which may wrap an engine error from reading the data.
    pub(crate) fn stdout(source: io::Error) -> Self {
        match source.downcast::<Error>() {
            Ok(error) => Self::Engine(error),
            Err(source) => Self::Output { to: "to standard output".to_owned(), source },
        }
    }

    /// Converts an error from writing a file or creating a directory.
    pub(crate) fn writing(path: &Path, source: io::Error) -> Self {
        Self::Output { to: path.display().to_string(), source }
    }

    /// Classifies an error from reading one log. Corruption is a finding, with exit status 1.
    pub(crate) fn of_log(error: Error) -> Self {
        match error {
            Error::Corrupt(_)
            | Error::Index { .. }
            | Error::Checkpoint { .. }
            | Error::NotRead { .. }
            | Error::EndsBelowLogStart { .. } => Self::Damaged(error),
            other => Self::Engine(other),
        }
    }

    /// The exit status.
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Damaged(_) => 1,
            Self::Usage(_) => 2,
            Self::Engine(Error::Cancelled) | Self::Interrupted => 130,
            Self::Engine(_) | Self::Input(_) | Self::Output { .. } => 3,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(sentence) | Self::Input(sentence) => f.write_str(sentence),
            Self::Engine(Error::Cancelled) | Self::Interrupted => f.write_str("interrupted"),
            Self::Engine(error) | Self::Damaged(error) => error.fmt(f),
            Self::Output { to, source } => {
                let remedy = match source.kind() {
                    io::ErrorKind::NotFound => "; create the missing directory",
                    io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                        "; choose a location that this user can write to"
                    }
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "; free some space",
                    _ => "",
                };
                write!(f, "cannot write {to}: {source}{remedy}")
            }
        }
    }
}

impl std::error::Error for Failure {}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Engine(error)
    }
}

/// Fails if a signal has set `cancel`.
pub(crate) fn check_interrupt(cancel: &Cancel) -> Result<(), Failure> {
    if cancel.is_cancelled() { Err(Failure::Interrupted) } else { Ok(()) }
}

/// Returns a `map_err` adapter that builds the engine's I/O error.
pub(crate) fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io { operation, path: path.to_path_buf(), source }
}
