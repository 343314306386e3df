//! Flags, logging, signals and the exit status.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use redrive::Store;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::config::Config;
use crate::server::Server;

/// Runs `redrive-server` until SIGTERM or SIGINT. `args` starts with the program's name.
///
/// The status is 0 after a clean shutdown, 1 after a failure and 2 for bad flags.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let config = match Config::try_parse_from(args) {
        Ok(config) => config,
        Err(error) => {
            // The message quotes the user's arguments.
            let text: String =
                error.render().to_string().lines().map(|line| printable(line) + "\n").collect();
            let _ = if error.use_stderr() { io::stderr().write_all(text.as_bytes()) } else { error.print() };
            return ExitCode::from(error.exit_code() as u8);
        }
    };
    start_logging(config.log_level);
    crate::descriptors::raise_limit();
    match Runtime::new().and_then(|runtime| runtime.block_on(serve(config))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: {}", printable(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}

/// Escapes control and formatting characters, so that a path cannot send commands to the terminal or reorder its text.
fn printable(text: &str) -> String {
    let escape = |c: char| if c.is_ascii_graphic() { c.to_string() } else { c.escape_debug().to_string() };
    text.chars().map(escape).collect()
}

async fn serve(config: Config) -> io::Result<()> {
    redrive::internals::exit_on_bus_error("error: ", 1)?;
    // A signal during recovery takes effect once the store is open.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let server = Server::start(config, Store::options()).await?;
    // A closed standard output is no reason to stop serving.
    let _ = writeln!(io::stdout(), "listening on {}", server.address());
    if let Some(address) = server.metrics_address() {
        let _ = writeln!(io::stdout(), "metrics on http://{address}/metrics");
    }
    let stop = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    server.run(stop).await
}

fn start_logging(level: LevelFilter) {
    // openraft keeps logging failed requests while a peer is stopped.
    let raft = if level >= LevelFilter::DEBUG { LevelFilter::INFO } else { LevelFilter::OFF };
    let filter = Targets::new().with_default(level).with_target("openraft", raft);
    let format = tracing_subscriber::fmt::layer().with_ansi(false).with_target(false).with_writer(io::stderr);
    // The caller's own subscriber takes precedence.
    let _ = tracing_subscriber::registry().with(format).with(filter).try_init();
}
