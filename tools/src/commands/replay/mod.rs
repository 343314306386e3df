//! `redrive replay`: loads the transaction log and prints a summary.
//!
//! The engine does the load. `text` and `json` print its figures and their [totals](crate::diagnosis::totals).

use std::path::PathBuf;

use self::json::{ReplayJson, ReplayedPartitionJson};
use crate::diagnosis::markers::{Markers, MarkersArgs};
use crate::failure::{Failure, Status};
use crate::input::coverage::{Coverage, Reason};
use crate::input::load::{AgeFlags, Format, LoadArgs};
use crate::input::view::LoadView;
use crate::output::console::Console;
use crate::output::json::write_line;

mod json;
mod text;

/// Options of `redrive replay`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ReplayArgs {
    /// Log directories, partitions or server.properties
    #[arg(value_name = "LOG_DIR", required = true)]
    pub(crate) directories: Vec<PathBuf>,

    /// Output format
    ///
    /// ndjson has one partition per line.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    #[command(flatten)]
    pub(crate) markers: MarkersArgs,

    #[command(flatten)]
    age: AgeFlags,

    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

pub(crate) fn run(args: &ReplayArgs, console: &mut Console) -> Result<Status, Failure> {
    let mut loader = args.load.open(&args.directories, console)?;
    // Only the JSON formats show the size of the live records, which can cost a second pass over the log.
    loader.replay = loader.replay.counts_live_bytes(args.format != Format::Text);
    let load = loader.run(console)?;
    let markers = match args.markers.markers {
        true => Some(Markers::find(&load, |_| true, console)?),
        false => None,
    };
    let marker_status = markers.as_ref().map_or(Status::Fine, |markers| markers.report_unreadable(console));

    let view = LoadView::from(&load.loaded);
    // Warn only about data outside the local segments. The summary itself lists the problems that the load found in
    // them.
    Coverage::report_all(
        view.coverage(),
        |reason| matches!(reason, Reason::Remote | Reason::UnknownStart),
        console,
    );
    let status = view.status().worst(marker_status);

    let out = &mut *console.out;
    let markers = markers.as_ref().map(Markers::by_partition);
    let written = match args.format {
        Format::Text => text::write(
            out,
            &load,
            markers.as_deref(),
            &args.directories,
            loader.clock(args.age.now)?,
            console.paint_out,
        ),
        Format::Json => write_line(out, &ReplayJson::new(&load.loaded, view.coverage(), markers)),
        Format::Ndjson => load
            .loaded
            .partitions
            .iter()
            .try_for_each(|outcome| write_line(out, &ReplayedPartitionJson::new(outcome))),
    };
    console.finish(written, status)
}
