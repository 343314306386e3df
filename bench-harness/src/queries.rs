//! Whole-process times of `redrive list` and `redrive verify`, compared with `redrive replay`.

use std::fmt::Write as _;
use std::num::NonZero;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::error::BenchError;
use crate::facts::Facts;
use crate::scenario::Cache;
use crate::store::{Row, StoreResult, spread};
use crate::{data, page_cache};

const COMMANDS: [&str; 4] = ["replay", "list --state Ongoing", "list --format ndjson", "verify"];

/// Runs each command on `root` once per round, warm, and discards its output. `redrive` starts the CLI.
///
/// # Errors
/// If the log cannot be cached or a command fails.
pub fn run(
    root: &Path,
    repeats: NonZero<u32>,
    redrive: impl Fn() -> Command,
) -> Result<StoreResult, BenchError> {
    let files = data::segments(root)?;
    let mut rows = COMMANDS.map(|command| Row::new(command, "replay"));
    for round in 0..repeats.get() as usize {
        for number in 0..rows.len() {
            let row = &mut rows[(number + round) % COMMANDS.len()];
            page_cache::bring_and_check(&files, Cache::Warm)?
                .map_err(BenchError::content(root.to_string_lossy()))?;
            let mut command = redrive();
            command.args(row.name.split(' ')).arg(root).stdout(Stdio::null());
            let started = Instant::now();
            let output = command.output();
            row.nanos.push(started.elapsed().as_secs_f64() * 1e9);
            let output = output.map_err(BenchError::io("start", Path::new(command.get_program())))?;
            if !output.status.success() {
                let stderr = String::from_utf8_lossy(&output.stderr);
                return Err(BenchError::Load(format!(
                    "{command:?} failed ({}): {}",
                    output.status,
                    stderr.trim()
                )));
            }
        }
    }
    let replay = rows[0].nanos.clone();
    rows.iter_mut().for_each(|row| row.limit_nanos.clone_from(&replay));
    Ok(StoreResult { facts: Facts::here(root), rows: rows.into() })
}

/// Formats the result as a table.
pub fn text(result: &StoreResult) -> String {
    let cell = |[min, median, max]: [f64; 3]| format!("{median:.2} ({min:.2} … {max:.2})");
    let mut text = format!("{:22} {:>24} {:>24}\n", "", "seconds (min … max)", "× replay (min … max)");
    for row in &result.rows {
        let seconds = cell(spread(row.nanos.iter().map(|nanos| nanos / 1e9)));
        let ratio = cell(spread(row.nanos.iter().zip(&row.limit_nanos).map(|(own, replay)| own / replay)));
        let _ = writeln!(text, "{:22} {seconds:>24} {ratio:>24}", row.name);
    }
    text
}
