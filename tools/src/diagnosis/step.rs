//! One step of the advice that a command prints: a sentence, and perhaps a shell command that carries it out.

use std::fmt::Display;
use std::io::{self, Write};

use serde::Serialize;

use crate::output::text::sanitize;
use crate::output::wrap::Wrap;

/// One step of a remedy.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Step {
    action: String,
    /// A shell command, with every argument quoted.
    command: Option<String>,
}

impl Step {
    /// Creates a step without a command.
    pub(crate) fn new(action: impl Into<String>) -> Self {
        Self { action: action.into(), command: None }
    }

    /// Creates a step that tells the user to run `command`.
    pub(crate) fn with_command(action: impl Into<String>, command: impl Display) -> Self {
        Self { action: action.into(), command: Some(command.to_string()) }
    }

    pub(crate) fn action(&self) -> &str {
        &self.action
    }

    pub(crate) fn command(&self) -> Option<&str> {
        self.command.as_deref()
    }

    pub(crate) fn write(&self, out: &mut dyn Write, indent: usize, wrap: Wrap) -> io::Result<()> {
        let action = sanitize(&self.action);
        let Some(command) = &self.command else { return wrap.paragraph(out, indent, &action) };
        wrap.paragraph(out, indent, &format!("{action}:"))?;
        writeln!(out, "{:indent$}  {command}", "")
    }
}
