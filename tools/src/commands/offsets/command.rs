//! Runs `redrive offsets`: loads `__consumer_offsets`, selects groups and offsets, and prints them with any warnings.
//!
//! A live cluster is first copied into a temporary *mirror*, which is a local log directory. Two kinds of message
//! follow the output. A *problem* gives exit status 1, and a *caveat*, which is something that could not be checked or
//! shown, gives 3 unless there is a problem too.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use redrive::internals::ColdCollect;
use redrive::log_dir::LogDir;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, GroupType, partition_for};
use redrive::replay::{Checkpoints, CommittedOffset, LoadedOffsets};
use redrive::types::TopicPartition;

use super::as_of::{self, Past, parse_past_time};
use super::ranges::Ranges;
use super::rows::{self, AsOf, Format, PrintedCommits, Selected, Source};
use super::selection::{NAME_CHARS_MAX, Selection};
use super::topic_ids::TopicCheck;
use super::{export, history, missing};
use crate::cluster::{ClusterFlags, conflicts_with_files};
use crate::diagnosis::facts::LostStart;
use crate::diagnosis::idle::idle_since;
use crate::diagnosis::temporary_mirror::{self, TemporaryMirror};
use crate::failure::{Failure, Status};
use crate::input::coordinator::Coordinator;
use crate::input::coverage::{Coverage, Reason, TopicPartitions};
use crate::input::load::{IdentityArg, LoadArgs, Loader, warn_about_load};
use crate::input::paths::{Access, resolve};
use crate::input::values::{parse_duration, parse_time};
use crate::input::view::LoadView;
use crate::mirror::{self, Scope};
use crate::output::console::{Console, Style};
use crate::output::text::{counted, cut, is_hostile, now_ms, utc};
use crate::parallel::parallel_map;

#[derive(Debug, clap::Args)]
#[command(mut_arg("topic", |arg| arg.long("log-topic").default_value(CONSUMER_OFFSETS_TOPIC).hide(true)))]
#[command(mut_arg("partition", |arg| arg.help("Load only these partitions of __consumer_offsets, such as 4 or 0-2,7")))]
#[command(mut_args(conflicts_with_files(&["directories", "topic", "partition"])))]
// The options for experts follow `--now`.
#[command(mut_arg("cpu", |arg| arg.display_order(800)))]
#[command(mut_arg("max_decompressed_message_bytes", |arg| arg.display_order(801)))]
#[command(mut_arg("identity", |arg| arg.hide(true)), mut_arg("checkpoint", |arg| arg.hide(true)))]
pub(crate) struct OffsetsArgs {
    /// Log directories, partitions or server.properties
    #[arg(value_name = "LOG_DIR", required_unless_present = "bootstrap_server")]
    directories: Vec<PathBuf>,

    #[command(flatten)]
    cluster: ClusterFlags,

    /// Only this group; repeat it for several
    ///
    /// On a live cluster, only the partitions of these groups are fetched. The exit status is 1 if one is not found.
    #[arg(long = "group", value_name = "ID")]
    groups: Vec<String>,

    /// Only the offsets in this topic; repeat it for several
    ///
    /// The exit status is 1 if one has no offsets.
    #[arg(long = "topic", value_name = "NAME", value_delimiter = ',')]
    topics: Vec<String>,

    /// Only groups that have had no commit and no member for this long, such as 1d
    ///
    /// Only a classic group records when its last member left. A consumer that uses assign() is never a member.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    idle: Option<Duration>,

    /// Print the commits of open transactions instead, with their producer ids
    #[arg(long)]
    pending: bool,

    /// Print the groups instead: their ids, or in JSON also their types and sizes
    #[arg(long, conflicts_with = "pending")]
    list_groups: bool,

    /// Print the offsets of an earlier time, such as 2026-12-01T08:30Z, or 10m for ten minutes ago
    ///
    /// Earlier commits stay in the log until compaction. The exit status is 1 if it may have removed one that is needed.
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    as_of: Option<i64>,

    /// Print when the offsets of --group were rewound, skipped or deleted
    #[arg(long, requires = "groups", conflicts_with_all = ["as_of", "idle", "pending", "list_groups"])]
    history: bool,

    /// Check that each offset is within its partition's log
    ///
    /// The exit status is 1 if one is out of range, and otherwise 3 if a log is unknown. In log directories, a follower's
    /// log may end earlier than its leader's. A live cluster needs DESCRIBE on the topics.
    #[arg(long, conflicts_with_all = ["pending", "list_groups", "history"])]
    check_range: bool,

    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,

    #[command(flatten)]
    load: LoadArgs,

    /// Count --idle from this time instead of the current one
    #[arg(long, value_name = "TIME", value_parser = parse_time, requires = "idle")]
    now: Option<i64>,
}

pub(crate) fn run(args: &OffsetsArgs, console: &mut Console) -> Result<Status, Failure> {
    if args.format == Format::Csv && (args.pending || args.list_groups || args.history) {
        return Err(Failure::Usage("--format csv is only for committed offsets; use ndjson".to_owned()));
    }
    if args.load.identity != IdentityArg::Exact || args.load.checkpoint != Checkpoints::Off {
        return Err(Failure::Usage(
            "--identity and --checkpoint are only for the transaction log".to_owned(),
        ));
    }

    let directories = resolve(&args.directories, Access::Records, console)?;
    let scope = Scope { coordinators: &[Coordinator::Group], groups: &args.groups, ..Scope::default() };
    let mirror = TemporaryMirror::of(&args.cluster, scope, console)?;
    let lost_start = match &mirror {
        Some(mirror) => mirror.lost_start(Coordinator::Group, &args.groups, console)?,
        None => None,
    };
    let loader = open(args, mirror.as_ref(), &directories, console)?;
    let loaded = loader.run_offsets(console)?;

    let selection = Selection { groups: &args.groups, topics: &args.topics };
    let named = args.groups.iter().cold_collect();
    if args.history {
        warn_about_load(&LoadView::from(&loaded), console);
        let (status, suggested_ms) = history::print(&loader, &loaded, &selection, args.format, console)?;
        let status = status.worst(status_of_named(args, &loader, &select_groups(&loaded, &named))?);
        let Some(time_ms) = suggested_ms else { return Ok(status) };

        // The suggested time must not lead to the offsets of an earlier topic without a warning.
        let present = select_groups(&loaded, &named);
        let mut groups =
            select_groups(&as_of::load(&loader, loaded, time_ms, &selection, console)?.loaded, &named);
        args.apply_filters(&mut groups);
        let dirs = loader.replay.directories()?;
        let check = TopicCheck::new(&groups, Some(&present), mirror.as_ref(), &dirs);
        if let Some(text) = check.problem() {
            console.say(Style::Warning, format!("before the last reset or deletion, {text}"));
        }
        check.caveat().into_iter().for_each(|text| console.say(Style::Warning, text));
        return Ok(status);
    }
    let Some(time_ms) = args.as_of else {
        return print(args, &loader, &loaded, mirror, lost_start.as_ref(), None, console);
    };

    console.say(Style::Dim, format!("these are the offsets as of {} UTC", utc(time_ms)));
    let present = select_groups(&loaded, &named);
    let mut past = as_of::load(&loader, loaded, time_ms, &selection, console)?;
    if let (Some(lost), Some(mirror)) = (&lost_start, &mirror) {
        past.doubts.extend(as_of::election_doubt(&past, lost, &mirror.client, console)?);
    }
    print(args, &loader, &past.loaded, mirror, lost_start.as_ref(), Some((&past, &present)), console)
}

/// Prints the selected groups or offsets, with the warnings and problems about them. With `--as-of`, `past` has the
/// result of that search, and the groups as they are now.
fn print(
    args: &OffsetsArgs,
    loader: &Loader<'_>,
    loaded: &LoadedOffsets,
    mirror: Option<TemporaryMirror>,
    lost_start: Option<&LostStart>,
    past: Option<(&Past, &[Selected])>,
    console: &mut Console,
) -> Result<Status, Failure> {
    let (past, present) = past.unzip();
    let mut doubts = past.map(|past| past.doubts.clone()).unwrap_or_default();
    let dirs = loader.replay.directories()?;
    let mut view = LoadView::from(loaded);
    // A lost log start is harmless if the comparison with the coordinators has shown that no offset is at risk.
    if doubts.is_empty() && lost_start.is_some_and(|lost| !lost.is_at_risk()) {
        view.confirm_state();
    }
    warn_about_load(&view, console);
    if loaded.refused().next().is_some() && !args.load.lenient {
        console.say(
            Style::Warning,
            "the groups of a refused partition are missing; pass another replica, or --lenient",
        );
    }

    let named: BTreeSet<_> = args.groups.iter().cold_collect();
    let mut groups = select_groups(loaded, &named);
    let mut caveats = Vec::new();
    let mut partitions_status = Status::Fine;
    if named.is_empty()
        && let Some(partitions) = TopicPartitions::of_load(&dirs, view.topic, &args.load.partition)
    {
        partitions_status = partitions.report_load(&dirs, view.topic, "groups", console);
        caveats.extend(missing::hint(&partitions, &groups));
        view.missing_partitions = Some(partitions.missing);
    }
    if let Some(text) = describe_share_groups(&groups).filter(|_| !args.list_groups) {
        // A share group has no committed offsets, so only a question about that group is left unanswered.
        if named.is_empty() { console.say(Style::Warning, text) } else { caveats.push(text) }
    }
    let named_status = status_of_named(args, loader, &groups)?;

    let is_complete = view.coverage().iter().all(Coverage::is_complete) && doubts.is_empty();
    let mut problems = group_problems(args, &groups, &named);
    problems.extend_from_slice(&doubts);
    if view.coverage().iter().any(|coverage| coverage.has(Reason::DeletedState)) {
        problems.extend(deleted_state(lost_start));
    }
    problems.extend(args.apply_filters(&mut groups));

    // The CSV has no group column if exactly one group is named.
    let has_group_column = named.len() != 1;
    let prints_unescaped_ids = match args.format {
        Format::Csv => has_group_column,
        Format::Text => args.list_groups,
        Format::Json | Format::Ndjson => false,
    };
    if prints_unescaped_ids {
        problems.extend(remove_unprintable(&mut groups));
    }
    if args.format == Format::Csv {
        let is_named = !named.is_empty();
        problems.extend(past.and_then(|past| export::missing_rows(&groups, &past.deleted)));
        problems.extend(export::remove_unusable(&mut groups, has_group_column, is_named, console));
        caveats.extend((!is_complete).then(|| export::MAY_BE_INCOMPLETE.to_owned()));
    }

    // Only these offsets are likely to be restored.
    if args.format == Format::Csv || (args.as_of.is_some() && !args.list_groups && !args.pending) {
        let check = TopicCheck::new(&groups, present, mirror.as_ref(), &dirs);
        problems.extend(check.problem());
        caveats.extend(check.caveat());
        doubts.extend(check.problem().into_iter().chain(check.caveat()));
        if args.format == Format::Csv {
            check.remove_earlier(&mut groups);
        }
    }

    let ranges = if args.check_range { Some(log_ranges(&groups, mirror.as_ref(), &dirs)?) } else { None };
    // The reader of the output may be slow, and the copy is no longer needed.
    drop(mirror);

    let as_of = args.as_of.map(|time_ms| AsOf { time_ms, doubts: &doubts });
    let source = Source { load: &view, as_of, ranges: ranges.as_ref() };
    let out = &mut *console.out;
    let written = match args.format {
        Format::Csv => rows::csv(out, &groups, has_group_column),
        format if args.list_groups => rows::groups(out, &groups, format, &source),
        format if args.pending => rows::offsets(out, &groups, PrintedCommits::Pending, format, &source),
        format => rows::offsets(out, &groups, PrintedCommits::Committed, format, &source),
    };

    let status = if problems.is_empty() { Status::Fine } else { Status::FoundWrong };
    let mut status = console.finish(written, status.worst(view.status()).worst(named_status))?;
    if let Some(ranges) = &ranges {
        status = status.worst(ranges.report(committed(&groups), console));
    }
    if let Some(text) = describe_pending(&groups).filter(|_| !args.pending && !args.list_groups) {
        // The transaction may already be committed elsewhere, and a reset to the exported offset would then repeat it.
        let is_current_export = args.format == Format::Csv && args.as_of.is_none();
        if is_current_export { caveats.push(text) } else { console.say(Style::Warning, text) }
    }
    problems.iter().chain(&caveats).for_each(|message| console.say(Style::Bad, message));
    let caveat_status = if caveats.is_empty() { Status::Fine } else { Status::Unreadable };
    Ok(status.or(partitions_status).or(caveat_status))
}

/// The status for the groups of `--group` that are not among `found`, if a missing partition may hold one of them.
fn status_of_named(args: &OffsetsArgs, loader: &Loader<'_>, found: &[Selected]) -> Result<Status, Failure> {
    let absent = Vec::from_iter(args.groups.iter().filter(|id| found.iter().all(|one| one.group.id != **id)));
    if absent.is_empty() {
        return Ok(Status::Fine);
    }
    let partitions =
        TopicPartitions::of_load(&loader.replay.directories()?, &args.load.topic, &args.load.partition);
    let may_exist = partitions.is_some_and(|partitions| absent.iter().any(|id| partitions.may_hide(id)));
    Ok(if may_exist { Status::Unreadable } else { Status::Fine })
}

/// Returns the named groups, or all if none is named, sorted by id.
fn select_groups(loaded: &LoadedOffsets, named: &BTreeSet<&String>) -> Vec<Selected> {
    let threads = NonZero::new(loaded.threads).unwrap_or(NonZero::<usize>::MIN);
    let is_wanted = |id: &str| named.is_empty() || named.contains(&id.to_owned());
    let by_partition = parallel_map(&loaded.partitions, threads, |outcome| {
        let found = outcome.map().into_iter().flat_map(|map| map.selected_groups(&is_wanted));
        let found = found.filter(|group| {
            group.group_type.is_some() || !group.offsets.is_empty() || !group.pending.is_empty()
        });
        Vec::from_iter(
            found.map(|group| Selected { group, log_partition: outcome.topic_partition.partition }),
        )
    });

    let mut groups = Vec::from_iter(by_partition.into_iter().flatten());
    groups.sort_by(|a, b| a.group.id.cmp(&b.group.id));
    groups
}

/// Describes the risk from a log without its start. `lost_start` is `None` for files, which cannot be compared with a
/// coordinator.
fn deleted_state(lost_start: Option<&LostStart>) -> Option<String> {
    let remedy = match lost_start {
        None => "only the running cluster shows whether that matters, so run this with --bootstrap-server before a broker restarts".to_owned(),
        Some(lost) if lost.is_at_risk() => format!(
            "restart no broker before you have taken the steps that `redrive profile` prints. {}", lost.describe()),
        Some(_) => return None,
    };
    Some(format!("the output may be incomplete, because the log has lost its start; {remedy}"))
}

/// Each committed offset, with its group's id.
fn committed(groups: &[Selected]) -> impl Iterator<Item = (&str, &CommittedOffset)> {
    groups.iter().flat_map(|Selected { group, .. }| group.offsets.iter().map(|offset| (&*group.id, offset)))
}

/// Finds the offset ranges of the logs that the committed offsets point into. Call it after the load, so that no commit
/// is newer than the log end that it is compared with.
fn log_ranges(
    groups: &[Selected],
    mirror: Option<&TemporaryMirror>,
    dirs: &[LogDir],
) -> Result<Ranges, Failure> {
    let partitions =
        committed(groups).map(|(_, offset)| TopicPartition::new(&offset.topic, offset.partition));
    match mirror {
        Some(mirror) => Ranges::fetch(&mirror.client, partitions.cold_collect()),
        None => Ranges::read(dirs, partitions.cold_collect()),
    }
}

/// Prepares the load. For a temporary mirror of named groups, it selects only the partitions that were fetched.
fn open<'a>(
    args: &'a OffsetsArgs,
    mirror: Option<&TemporaryMirror>,
    directories: &[PathBuf],
    console: &mut Console,
) -> Result<Loader<'a>, Failure> {
    let mut loader = temporary_mirror::open(mirror, directories, &args.load, console)?;
    let leaders = mirror.and_then(|mirror| mirror::leaders(&mirror.path, Coordinator::Group));
    if let Some(count) = leaders.and_then(|leaders| NonZero::new(leaders.len() as u32))
        && !args.groups.is_empty()
    {
        let fetched: BTreeSet<_> =
            args.groups.iter().map(|id| partition_for(id.as_bytes(), count)).cold_collect();
        loader.replay = loader.replay.partitions(fetched);
    }
    Ok(loader)
}

/// Removes the groups whose ids have a control character, and returns a problem for each.
///
/// The CSV and the list of groups print ids unescaped, because scripts need exact ids. Quoting would not make a line
/// break safe, because Kafka's tool splits its file into lines before it reads the quotes.
fn remove_unprintable(groups: &mut Vec<Selected>) -> Vec<String> {
    let mut problems = Vec::new();
    for Selected { group, .. } in groups.extract_if(.., |selected| selected.group.id.contains(is_hostile)) {
        let id = cut(&group.id, NAME_CHARS_MAX);
        problems.push(format!(
            "left out group {id}, whose id has a control character; use ndjson, or export it alone with --group"
        ));
    }
    problems
}

/// Says that the output omits the commits of open transactions, if there are any.
fn describe_pending(groups: &[Selected]) -> Option<String> {
    let pending: usize = groups.iter().map(|selected| selected.group.pending.len()).sum();
    let commits = counted(pending as u64, "commit");
    (pending > 0).then(|| format!("left out {commits} of open transactions; --pending prints them"))
}

/// Says that the output omits the positions of share groups, if there are any.
fn describe_share_groups(groups: &[Selected]) -> Option<String> {
    let groups = groups.iter().map(|selected| &selected.group);
    let mut share_groups = groups.filter(|group| group.group_type == Some(GroupType::Share));
    let first = share_groups.next()?;
    let count = counted(share_groups.count() as u64 + 1, "share group");
    Some(format!(
        "left out the positions of {count}, such as {}, which are in __share_group_state; run \
         kafka-share-groups.sh --describe",
        cut(&first.id, NAME_CHARS_MAX)
    ))
}

/// Describes the named groups that are absent, and a group that is in two partitions. `groups` is sorted.
fn group_problems(args: &OffsetsArgs, groups: &[Selected], named: &BTreeSet<&String>) -> Vec<String> {
    let absent = named.iter().filter(|id| groups.binary_search_by(|it| it.group.id.cmp(id)).is_err());
    let advice = match args.cluster.bootstrap_server.is_some() {
        true => {
            "check its id, or omit --group to search every partition in case the partition count has changed"
        }
        false => "check its id, and that the input has its partition",
    };
    let when = if args.as_of.is_some() { " at that time" } else { "" };
    let absent = absent.map(|id| {
        format!(
            "found no group {}{when}; {advice}. --history shows whether it was deleted",
            cut(id, NAME_CHARS_MAX)
        )
    });
    let repeated = groups.windows(2).find(|pair| pair[0].group.id == pair[1].group.id).map(|pair| {
        format!(
            "group {} is in partitions {} and {}, as after a change of the partition count; choose one with --partition, or on a live cluster name it with --group",
            cut(&pair[0].group.id, NAME_CHARS_MAX),
            pair[0].log_partition,
            pair[1].log_partition,
        )
    });
    absent.chain(repeated).collect()
}

impl OffsetsArgs {
    /// Applies `--idle` and `--topic`. Describes the topics that match nothing.
    fn apply_filters(&self, groups: &mut Vec<Selected>) -> Vec<String> {
        if let Some(idle) = self.idle {
            let idle_ms = idle.as_millis().try_into().unwrap_or(i64::MAX);
            let limit_ms = self.now.or(self.as_of).unwrap_or_else(now_ms).saturating_sub(idle_ms);
            groups.retain(|selected| idle_since(&selected.group).is_some_and(|ms| ms <= limit_ms));
        }
        let mut unseen: BTreeSet<_> = self.topics.iter().cold_collect();
        // Whether an offset is in a selected topic. It also marks that topic as seen.
        let mut keeps = |offset: &CommittedOffset| {
            unseen.remove(&offset.topic);
            self.topics.contains(&offset.topic)
        };
        if !self.topics.is_empty() {
            groups.retain_mut(|Selected { group, .. }| {
                group.offsets.retain(&mut keeps);
                group.pending.retain(|pending| keeps(&pending.offset));
                // In CSV, an emptied group stays, so that `export::remove_unusable` can report it.
                !group.offsets.is_empty() || !group.pending.is_empty() || self.format == Format::Csv
            });
        }
        unseen
            .iter()
            .map(|topic| format!("found no offset in topic {}; check its name", cut(topic, NAME_CHARS_MAX)))
            .collect()
    }
}
