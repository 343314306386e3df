//! `redrive list`: one row per transactional id, like `kafka-transactions.sh list`.
//!
//! `filters` selects the ids, `pages` formats them in parallel, and `table` or `json` writes each page.

mod filters;
mod json;
mod pages;
mod table;
mod topics;

use std::io::{self, Write};
use std::path::PathBuf;

use self::filters::{Filters, Selection};
use crate::cluster::{ClusterFlags, conflicts_with_files};
use crate::diagnosis::markers::{Markers, MarkersArgs};
use crate::diagnosis::temporary_mirror::{self, TemporaryMirror};
use crate::failure::{Failure, Status, check_interrupt};
use crate::input::coordinator::Coordinator;
use crate::input::coverage::{Reason, TopicPartitions};
use crate::input::load::{AgeFlags, Format, LoadArgs};
use crate::mirror::Scope;
use crate::output::console::{Console, Style};
use crate::output::text::{count, counted};

/// Options of `redrive list`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_args(conflicts_with_files(&["directories", "markers", "topic", "checkpoint"])))]
pub(crate) struct ListArgs {
    /// Log directories, partitions or server.properties
    #[arg(value_name = "LOG_DIR", required_unless_present = "bootstrap_server")]
    pub(crate) directories: Vec<PathBuf>,

    /// Output format
    ///
    /// In JSON, ids and topics that are not UTF-8 contain U+FFFD, and their stored bytes are added as
    /// transactionalIdBase64 and topicBase64.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    #[command(flatten)]
    cluster: ClusterFlags,

    #[command(flatten)]
    age: AgeFlags,

    #[command(flatten)]
    pub(crate) filters: Filters,

    #[command(flatten)]
    pub(crate) markers: MarkersArgs,

    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

pub(crate) fn run(args: &ListArgs, console: &mut Console) -> Result<Status, Failure> {
    let mirror = TemporaryMirror::of(&args.cluster, Scope::default(), console)?;
    let loader = temporary_mirror::open(mirror.as_ref(), &args.directories, &args.load, console)?;
    let load = loader.run(console)?;
    let mut view = load.report(console);
    let dirs = load.replay.directories()?;
    let mut status = view.status();
    if view.coverage().iter().any(|coverage| coverage.has(Reason::DeletedState)) {
        status = status.or(check_lost_start(mirror.as_ref(), console)?);
    }
    if let Some(partitions) = TopicPartitions::of_load(&dirs, view.topic, &args.load.partition) {
        status = status.or(partitions.report_load(&dirs, view.topic, "ids", console));
        view.missing_partitions = Some(partitions.missing);
    }

    // With an age filter, ages count up to the current time, as in Kafka, and not to the log's last write. The user is
    // asking what is overdue today, which includes the time for which the broker has been down.
    let uses_wall_clock = mirror.is_some() || args.filters.min_age().is_some();
    let clock = loader.current_clock(args.age.now, uses_wall_clock)?;
    let selection = Selection::new(&args.filters, &load, clock.now_ms, console)?;
    let markers = match args.markers.markers {
        true => Markers::find(
            &load,
            |entry| selection.states.contains(&entry.state()) && selection.keeps(entry.as_ref()),
            console,
        )?,
        false => Markers::default(),
    };
    let status = status.worst(markers.report_unreadable(console)).or(markers.report_absent(console));

    let pool = load.pool()?;
    let write_rows = |out: &mut dyn Write| {
        pages::write(
            out,
            &load,
            &pool,
            args.filters.limit.unwrap_or(usize::MAX),
            |map| map.select(selection.states, |entry| selection.keeps(entry)),
            |page, buffer| match args.format {
                Format::Text => {
                    table::format(page, args.markers.markers.then_some(&markers), clock.now_ms, buffer)
                }
                format => json::format(page, &markers, format == Format::Ndjson, buffer),
            },
        )
    };
    let write = |out: &mut dyn Write| -> io::Result<()> {
        if args.format == Format::Json {
            view.write_head(out, "transactions")?;
        }
        let rows = write_rows(out)?;
        let ids = load.id_counts().sum();
        match args.format {
            Format::Text => writeln!(out, "{} of {}", count(rows as u64), counted(ids, "id")),
            Format::Json => writeln!(out, "]}}"),
            Format::Ndjson => Ok(()),
        }
    };

    let written = write(&mut *console.out);
    check_interrupt(&load.cancel)?;
    let status = console.finish(written, status)?;
    let is_table_on_terminal = args.format == Format::Text && console.out_is_terminal;
    if selection.older_than.is_some() || is_table_on_terminal {
        console.say(Style::Dim, format!("ages are as of {clock}"));
    }
    selection.hints.into_inner().iter().for_each(|hint| console.say(Style::Warning, hint));
    Ok(status)
}

/// The status for a log whose start retention has deleted. Only the coordinators can show that no id is missing.
fn check_lost_start(mirror: Option<&TemporaryMirror>, console: &mut Console) -> Result<Status, Failure> {
    if let Some(mirror) = mirror {
        let lost = mirror.lost_start(Coordinator::Transaction, &[], console)?;
        if !lost.is_some_and(|lost| lost.is_at_risk()) {
            return Ok(Status::Fine);
        }
    }
    console.say(
        Style::Bad,
        "ids may be missing, because the log has lost its start; run `redrive profile --bootstrap-server`",
    );
    Ok(Status::FoundWrong)
}
