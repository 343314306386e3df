//! Prints the library's `tracing` events on standard error.

use std::io::{self, Write};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::output::console::{Console, Style};
use crate::output::text::sanitize;

/// Starts logging if `-v` or `RUST_LOG` asks for it. `-v` sets the level of the targets that `RUST_LOG` does not name.
pub(super) fn start(verbosity: u8, console: &mut Console) {
    let configured = std::env::var("RUST_LOG").ok().filter(|text| !text.is_empty()).and_then(|text| {
        let warn = |error| {
            console.say(
                Style::Warning,
                format!("ignoring RUST_LOG: {error}; write it like info,redrive::replay=debug"),
            );
        };
        text.parse::<Targets>().map_err(warn).ok()
    });
    let targets = match (verbosity, configured) {
        (0, None) => return,
        (0, Some(targets)) => targets,
        (1, targets) => targets.unwrap_or_default().with_default(LevelFilter::INFO),
        (2, targets) => targets.unwrap_or_default().with_default(LevelFilter::DEBUG),
        (_, targets) => targets.unwrap_or_default().with_default(LevelFilter::TRACE),
    };
    // The bar would overwrite log lines.
    console.shows_progress = false;
    // Any crate in the build can enable the `ansi` feature, whose colour codes would be escaped.
    let layer = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(|| SanitizedLines)
        .log_internal_errors(false);
    // A program that calls `run` keeps the subscriber that it has installed. Unlike `try_init`, this does not forward
    // the `log` crate, through which the HTTP client traces its bytes, with their secrets.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer).with(targets));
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
