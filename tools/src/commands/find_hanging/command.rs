use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::types::TopicPartition;

use super::evidence::Evidence;
use super::judge::{Finding, Judge, Kind};
use super::survey::{Kept, Replica, Survey, TRANSACTION_STATE};
use super::{json, text};
use crate::failure::{Failure, Status};
use crate::input::load::{Format, end_on_interrupt, end_on_lost_pages};
use crate::output::console::{Console, Style};
use crate::output::text::{now_ms, parse_duration};

/// Options of `redrive find-hanging`.
#[derive(Clone, Debug, clap::Args)]
pub struct FindHangingArgs {
    /// Log directories, of all brokers of the cluster if it has several: of a partition that lies in more than one the
    /// copy that reaches furthest counts
    #[arg(value_name = "LOG_DIR", required = true)]
    pub directories: Vec<PathBuf>,

    /// Look at this topic only [default: all]
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,

    /// Look at the partitions of this number only; may be repeated
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    pub partition: Vec<i32>,

    /// Longest time-out that the brokers allow (transaction.max.timeout.ms), in ms or with a unit (15m). A transaction
    /// without a record for five minutes longer is late
    #[arg(long, value_name = "MS", default_value = "900000", value_parser = parse_ms)]
    pub max_transaction_timeout: i64,

    /// The moment to reckon from, ms since 1970 [default: now where a running broker holds a directory, else the newest
    /// time in the transaction log, since a copy does not get older]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(i64).range(0..))]
    pub now: Option<i64>,

    /// Threads to work with [default: available cores]
    #[arg(long, value_name = "N")]
    pub threads: Option<NonZero<usize>>,

    /// Form of the output: json is one document, ndjson one finding a line
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

fn parse_ms(text: &str) -> Result<i64, String> {
    let ms = match text.parse::<u64>() {
        Ok(ms) => ms.into(),
        Err(_) => parse_duration(text)?.as_millis(),
    };
    i64::try_from(ms).map_err(|_| format!("{text:?} is too long"))
}

/// What was found, and in what.
#[derive(Debug)]
pub(super) struct Report<'a> {
    /// By partition and first offset.
    pub(super) findings: Vec<Finding<'a>>,
    /// Partitions that were looked at.
    pub(super) partitions: usize,
    /// Transactions that are open in them.
    pub(super) open: usize,
    /// Partitions of which no copy could be used.
    pub(super) refused: Vec<(&'a TopicPartition, &'a Error)>,
    pub(super) is_moving: bool,
    pub(super) now_ms: i64,
}

impl Report<'_> {
    /// How many transactions are of a kind.
    pub(super) fn count(&self, kind: Kind) -> usize {
        self.findings.iter().filter(|finding| finding.kind == kind).count()
    }
}

/// Runs the command.
///
/// # Errors
/// [`Failure::Engine`] for what is no log directory; [`Failure::Input`] where no partition is left to look at;
/// [`Failure::Output`]. Partitions that cannot be read are no failure, and show in the status.
pub fn run(args: &FindHangingArgs, console: &mut Console) -> Result<Status, Failure> {
    end_on_interrupt()?;
    let dirs = args.directories.iter().map(|path| LogDir::open(Arc::new(FileSystem), path));
    let dirs = dirs.collect::<Result<Vec<_>, _>>()?;
    let is_moving = dirs.iter().any(LogDir::is_held);
    if is_moving {
        end_on_lost_pages(console)?;
    }
    let threads = args.threads.or_else(|| thread::available_parallelism().ok());
    let threads = threads.unwrap_or(NonZero::<usize>::MIN);
    // What coordinators have ended since then is found out by another look at the data.
    let is_wanted =
        |partition: &TopicPartition| partition.topic != TRANSACTION_STATE && args.keeps(partition);
    let data = Survey::run(&dirs, is_wanted, Kept::Open, threads, console.shows_progress)?;
    if data.replicas.is_empty() && data.refused.is_empty() {
        return Err(Failure::Input("no partition that was asked for can have a transaction open".to_owned()));
    }
    let evidence =
        Evidence::gather(&args.directories, &dirs, &data.wanted(), threads, console.shows_progress)?;
    let newest_ms = evidence.newest_ms.or_else(|| data.newest_ms()).filter(|_| !is_moving);
    let now_ms = args.now.or(newest_ms).unwrap_or_else(now_ms);
    let judge = Judge::new(&evidence, now_ms, args.max_transaction_timeout);
    let judge = |replica| still_open(judge.all(replica), replica, &dirs);
    let refused = data.refused.iter().filter(|refused| !refused.is_replaced);
    let refused = refused.map(|refused| (&refused.topic_partition, &refused.error));
    let report = Report {
        findings: data.replicas.values().flat_map(judge).collect(),
        partitions: data.replicas.len(),
        open: data.replicas.values().map(|replica| replica.open.len()).sum(),
        refused: refused.chain(evidence.coordinators.refused()).collect(),
        is_moving,
        now_ms,
    };

    for (partition, error) in &report.refused {
        console.say(Style::Bad, format!("{partition} was refused: {error}"));
    }
    let damage: Vec<_> = data.replicas.values().filter_map(|replica| replica.damage.as_ref()).collect();
    damage.iter().for_each(|sentence| console.say(Style::Bad, sentence));
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, console.paint_out),
        Format::Json => json::write_document(&mut *console.out, &report),
        Format::Ndjson => json::write_lines(&mut *console.out, &report),
    };
    let found = report.count(Kind::Hanging) + report.count(Kind::Late);
    let status = if found + report.refused.len() + damage.len() > 0 {
        Status::FoundWrong
    } else if report.findings.is_empty() {
        Status::Fine
    } else {
        // What would decide the others could not be read.
        Status::Unreadable
    };
    console.finish(written, status)
}

impl FindHangingArgs {
    fn keeps(&self, partition: &TopicPartition) -> bool {
        self.topic.as_ref().is_none_or(|topic| partition.topic == *topic)
            && (self.partition.is_empty() || self.partition.contains(&partition.partition))
    }
}

/// Leaves out what a running broker has ended since the partition was looked at.
fn still_open<'a>(mut findings: Vec<Finding<'a>>, replica: &Replica, dirs: &[LogDir]) -> Vec<Finding<'a>> {
    if !findings.is_empty()
        && dirs[replica.dir].is_held()
        && let Ok(now) = Replica::open(dirs, replica.dir, &replica.partition, Kept::Open)
    {
        findings.retain(|finding| now.has_open(&finding.transaction));
    }
    findings
}
