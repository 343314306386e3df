//! Prints the library's `tracing` events on standard error.

use std::io::{self, Write};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::output::console::{Console, Style};
use crate::output::text::sanitize;

/// Starts logging if `-v` or `RUST_LOG` asks for it. `-v` sets the level of the targets that `RUST_LOG` does not name.
pub(super) fn start(verbosity: u8, console: &mut Console) {
    let targets = match (verbosity, configured_targets(console)) {
        (0, None) => return,
        (0, Some(targets)) => targets,
        (1, targets) => targets.unwrap_or_default().with_default(LevelFilter::INFO),
        (2, targets) => targets.unwrap_or_default().with_default(LevelFilter::DEBUG),
        (_, targets) => targets.unwrap_or_default().with_default(LevelFilter::TRACE),
    };

    // The progress bar would overwrite log lines.
    console.shows_progress = false;

    // Turn colours off explicitly. Any crate in the build can enable the `ansi` feature, and `SanitizedLines` would
    // then escape the colour codes.
    let layer = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(|| SanitizedLines)
        .log_internal_errors(false);
    // This fails, harmlessly, if a program that calls `run` has installed its own subscriber. Do not use `try_init`: it
    // also forwards the `log` crate, to which the HTTP client writes its bytes, including secrets.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer).with(targets));
}

/// Parses `RUST_LOG`. Returns `None` if it is unset or empty. An invalid value is ignored with a warning.
fn configured_targets(console: &mut Console) -> Option<Targets> {
    let text = std::env::var("RUST_LOG").ok().filter(|text| !text.is_empty())?;
    match text.parse::<Targets>() {
        Ok(targets) => Some(targets),
        Err(error) => {
            let warning = format!("ignoring RUST_LOG: {error}; write it like info,redrive::replay=debug");
            console.say(Style::Warning, warning);
            None
        }
    }
}

/// Escapes control characters, since events contain paths and ids. The subscriber writes each event in one call.
struct SanitizedLines;

impl Write for SanitizedLines {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        writeln!(io::stderr(), "{}", sanitize(String::from_utf8_lossy(event).trim_end()))?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
