//! Runs `redrive profile`: reads the broker logs, reports any load in progress, profiles each coordinator's log, and
//! prints a verdict on it.
//!
//! A broker log is Kafka's application log, such as `server.log`. `presentation::verdict` defines the other terms.
//!
//! The input is either log directories or a live cluster. For a live cluster, the coordinators' logs are copied to a
//! temporary directory, the mirror. A survey repeatedly asks the brokers which partitions they are still loading.

use std::cell::{Cell, OnceCell};
use std::path::PathBuf;

use super::args::ProfileArgs;
use super::explanation::broker_log::{self, BrokerLog, Fault};
use super::explanation::logged_load::LoggedLoad;
use super::measure::{self, Input};
use super::presentation::largest::LargestPartition;
use super::presentation::out::Out;
use super::presentation::report::Report;
use super::presentation::situation::{Evidence, Situation};
use super::presentation::summary::Profile;
use super::presentation::verdict::{OpenLoads, Section, unparsed};
use super::presentation::{metrics, screen, text};
use crate::cluster::Client;
use crate::diagnosis::loading::{NO_TRANSACTION_LOG, Survey, SurveyResult, TimeRange};
use crate::diagnosis::temporary_mirror::MirrorPlace;
use crate::failure::{Failure, Status};
use crate::input::coordinator::{Coordinator, Coordinators};
use crate::input::load::Format;
use crate::mirror::{self, Scope};
use crate::output::console::{Console, Style};
use crate::output::destination::check_outside_logs;
use crate::output::json::write_line;
use crate::output::text::now_ms;

/// One value for each coordinator, indexed by `coordinator as usize`.
type ByCoordinator<T> = [T; 2];

/// The reports before any log has been profiled.
const NO_REPORTS: ByCoordinator<Option<Report>> = [None, None];

const COPY_WARNING: &str =
    "copying the logs to find the causes, which adds to the work of the loading broker; Ctrl-C stops";

/// One run of the command, once its options are checked and its broker logs are read.
struct Profiler<'a> {
    args: &'a ProfileArgs,
    /// The coordinators that the user has named. `None` stands for all that the input has.
    selected: Option<&'static [Coordinator]>,
    /// What the broker logs say about each coordinator.
    logs: ByCoordinator<BrokerLog>,
    /// The time at which `logs` were read, or `--now`.
    read_ms: i64,
    /// The loads that are still in progress at the end of the broker logs.
    logged_loads: ByCoordinator<Vec<LoggedLoad>>,
    /// The node ids of the running brokers that hold the directories. `None` is a broker whose id is unknown.
    running_brokers: Vec<Option<i32>>,
}

pub(crate) fn run(args: &ProfileArgs, console: &mut Console) -> Result<Status, Failure> {
    let selected = selection(args)?;
    if let Some(path) = &args.metrics_file {
        // An input may be a volume that has the metrics beside its log directories.
        check_outside_logs(path, &[])?;
    }
    let out = match &args.out {
        Some(dir) => Some(Out::prepare(dir, &args.directories)?),
        None => None,
    };
    let logs = broker_log::read(&args.broker_log)?;
    // A profile names the faults itself. They must not be lost if there is none, as for a log without loads.
    let faults = logs[0].faults.sentences();
    profile(args, selected, logs, out, console)
        .inspect_err(|_| faults.iter().for_each(|fault| console.say(Style::Warning, fault)))
}

/// Profiles the input, once the options are checked and the broker logs are read.
fn profile(
    args: &ProfileArgs,
    selected: Option<&'static [Coordinator]>,
    mut logs: ByCoordinator<BrokerLog>,
    out: Option<Out>,
    console: &mut Console,
) -> Result<Status, Failure> {
    let is_live = args.cluster.bootstrap_server.is_some();
    let has_only_broker_logs = !is_live && args.directories.is_empty() && !args.broker_log.is_empty();
    if args.metrics_file.is_some() && has_only_broker_logs {
        return Err(Failure::Usage("--metrics-file needs a log directory or --bootstrap-server".to_owned()));
    }

    // A coordinator without a load gets no verdict of its own, and no directory shows here whether its topic exists.
    if has_only_broker_logs && selected.is_none() {
        let [transactions, groups] = &mut logs;
        transactions.coverage.answer_for(&groups.coverage);
        groups.coverage.answer_for(&transactions.coverage);
    }

    let asks_for_runs = !args.has_default_runs && args.runs > 0;
    let shows_details = args.details || args.cold || asks_for_runs;
    // A run is a repeated load that only measures redrive's load time. The default screen does not show that time, so
    // the runs are skipped if that screen is the only output.
    let shows_runs = shows_details || args.format != Format::Text || out.is_some();
    let args = &ProfileArgs { runs: if shows_runs { args.runs } else { 0 }, ..args.clone() };
    let mut profiler = Profiler {
        args,
        selected,
        logs,
        read_ms: args.now.unwrap_or_else(now_ms),
        logged_loads: Default::default(),
        running_brokers: measure::running_brokers(&args.directories),
    };

    let mut reports = NO_REPORTS;
    let mut survey = None;
    if is_live {
        let (measured, answers) = profiler.measure_cluster(console)?;
        reports = measured;
        survey = Some(answers);
    } else {
        profiler.find_logged_loads(&profiler.running_brokers.clone());
        if !has_only_broker_logs {
            profiler.announce_logged_loads(console);
            let client = None;
            reports = profiler.measure(&args.directories, client, console)?;
        }
    }

    // An export that was cut still shows lower bounds, but is not enough for an answer.
    let cut_export = profiler.cut_export();
    let profile = match profiler.conclude(reports, survey.as_ref(), console) {
        Ok(profile) => profile,
        Err(failure) => return Err(cut_export.unwrap_or(failure)),
    };
    if let Some(path) = &args.metrics_file {
        metrics::save(path, &profile, args.max_window)?;
    }
    let status = print(&profile, out, args.format, shows_details, console)?;
    cut_export.map_or(Ok(status), Err)
}

impl Profiler<'_> {
    fn cut_export(&self) -> Option<Failure> {
        let shortfall = self.logs.iter().find_map(|log| log.coverage.shortfall.as_ref())?;
        Some(Failure::Input(format!(
            "the export of the broker log is only partial, because {shortfall}; export all pages, or a shorter period"
        )))
    }

    /// Finds the loads in progress in the broker logs, given the node ids of the brokers that are known to run.
    fn find_logged_loads(&mut self, running: &[Option<i32>]) {
        // An unknown node id, on either side, matches every broker.
        let is_running =
            |broker: Option<i32>| running.iter().any(|&id| id.is_none() || broker.is_none() || id == broker);

        // A broker that was killed during a load also leaves a log that ends in recent lines about that load. So a load
        // is dropped if the directories show that its broker has stopped.
        let stopped = measure::stopped_brokers(&self.args.directories);
        let is_stopped =
            |broker: Option<i32>| broker.is_some_and(|id| stopped.contains(&id)) && !is_running(broker);
        for &of in self.selected.unwrap_or(&Coordinator::ALL) {
            let mut loads = LoggedLoad::find(&self.logs[of as usize], self.read_ms, is_running);
            loads.retain(|logged| !is_stopped(logged.load.broker));
            for LoggedLoad { load, .. } in &mut loads {
                load.sizes =
                    measure::sizes(&self.args.directories, of, load.broker, self.logs[of as usize].loader);
            }
            self.logged_loads[of as usize] = loads;
        }
    }

    /// The indexes of a coordinator's windows that were open when the broker logs were read.
    fn open_windows(&self, of: Coordinator) -> Vec<usize> {
        self.logged_loads[of as usize]
            .iter()
            .filter(|logged| logged.is_current)
            .map(|logged| logged.window)
            .collect()
    }

    /// Reports any load in progress and any large partition at once. Then profiles a copy of the logs, while a survey
    /// keeps asking the cluster about that load. Returns the reports and the survey's result.
    fn measure_cluster(
        &mut self,
        console: &mut Console,
    ) -> Result<(ByCoordinator<Option<Report>>, SurveyResult), Failure> {
        // A broker that has run out of memory may not answer.
        let logged = self.situation(None, &NO_REPORTS);
        if logged.has_alarm() {
            logged.messages().iter().for_each(|message| console.say(Style::Bad, message));
        }

        let client = self.args.cluster.client(console)?;
        let scope = Scope {
            topics: &[],
            coordinators: self.selected.unwrap_or_default(),
            takes_all_readable: self.selected.is_none(),
            groups: &[],
        };

        Survey::connect(&client, self.selected, console)?.during(|first_answers| {
            let loading_brokers = Vec::from_iter(first_answers.loads.iter().map(|load| load.broker));
            self.find_logged_loads(&loading_brokers);
            let situation = self.situation(Some(&first_answers), &NO_REPORTS);
            let is_loading = !first_answers.loads.is_empty();
            if is_loading {
                self.announce(&situation, console)?;
            }
            let mut largest = LargestPartition::find(&first_answers, situation.loads());
            if let Some(large) = largest.take_if(|largest| largest.is_large()) {
                self.announce_largest(&large, console)?;
            }
            if is_loading {
                console.say(Style::Warning, COPY_WARNING);
            }

            let copy = MirrorPlace::create()
                .and_then(|place| mirror::copy(&client, &place.path(), scope, console).map(|()| place));
            // Without a copy, even a small partition's size is the only answer.
            if let (Err(Failure::Input(_)), Some(largest)) = (&copy, &largest) {
                self.announce_largest(largest, console)?;
            }
            let place = copy?;
            self.measure(&[place.path()], Some(&client), console)
        })
    }

    fn announce_largest(&self, largest: &LargestPartition, console: &mut Console) -> Result<(), Failure> {
        if self.args.format != Format::Text {
            console.say(Style::Warning, format!("{} {}", largest.describe(), largest.command()));
            return Ok(());
        }
        let lines = console.wrap().at_most(screen::COLUMNS).lines("  ", 2, &largest.describe());
        let written = writeln!(console.out, "{}\n    {}\n", lines.join("\n"), largest.command());
        console.finish(written, Status::Fine).map(drop)
    }

    /// Prints the loads in progress before the copy, which can take minutes.
    fn announce(&self, situation: &Situation, console: &mut Console) -> Result<(), Failure> {
        if self.args.format == Format::Text {
            let wrap = console.wrap().at_most(screen::COLUMNS);
            let written = situation.write(&mut *console.out, console.paint_out, wrap);
            console.finish(written, Status::Fine)?;
        } else {
            situation.messages().iter().for_each(|message| console.say(Style::Warning, message));
        }
        Ok(())
    }

    /// Warns of the loads in progress that the broker logs show. It is called before the directories are read, because
    /// that takes long on a busy machine.
    fn announce_logged_loads(&self, console: &mut Console) {
        let survey = None;
        let situation = self.situation(survey, &NO_REPORTS);
        if situation.is_urgent() {
            situation.messages().iter().for_each(|message| console.say(Style::Warning, message));
            console.say(
                Style::Warning,
                "reading the logs to find the causes, which slows a load on this machine; Ctrl-C stops",
            );
        }
    }

    /// Profiles each selected log in `directories`. If there is a `client`, those directories mirror its cluster.
    fn measure(
        &self,
        directories: &[PathBuf],
        client: Option<&Client>,
        console: &mut Console,
    ) -> Result<ByCoordinator<Option<Report>>, Failure> {
        let input = Input {
            directories,
            client,
            args: self.args,
            has_warned_about_broker: Cell::new(false),
            owners: OnceCell::new(),
        };
        let coordinators = match self.selected {
            Some(selected) => selected.to_vec(),
            None => input.coordinators(),
        };
        if coordinators.is_empty() && client.is_none() {
            console.say(Style::Dim, NO_TRANSACTION_LOG);
        }

        let mut reports = NO_REPORTS;
        for of in or_transaction(coordinators) {
            let log = &self.logs[of as usize];
            reports[of as usize] = Some(input.measure(of, log, &self.open_windows(of), console)?);
        }
        Ok(reports)
    }

    /// Describes the loads in progress, from the evidence that has been gathered so far.
    fn situation(&self, survey: Option<&SurveyResult>, reports: &ByCoordinator<Option<Report>>) -> Situation {
        let connection = measure::arguments(self.args).connection;
        let token = self.args.cluster.token_placeholder();
        // A broker log without a line of some coordinator does not show that it is idle. Only the lack of its topic does.
        let has_report = reports.iter().any(Option::is_some);
        let in_question = if has_report {
            self.covered_coordinators(reports)
        } else {
            self.selected.unwrap_or(&Coordinator::ALL).to_vec()
        };
        Situation::new(&Evidence {
            survey,
            coordinators: &in_question,
            logs: in_question.iter().map(|of| &self.logs[*of as usize]).collect(),
            logged: self.logged_loads.iter().flatten().collect(),
            read_ms: self.read_ms,
            now_ms: self.args.now.unwrap_or_else(now_ms),
            has_running_broker: !self.running_brokers.is_empty(),
            reports: reports.iter().flatten().collect(),
            probe_command: &format!("redrive probe {connection}{token} --wait-for serving"),
        })
    }

    /// Gives a verdict on each coordinator that is selected, or else on each that the input has.
    fn conclude(
        mut self,
        mut reports: ByCoordinator<Option<Report>>,
        survey: Option<&SurveyResult>,
        console: &mut Console,
    ) -> Result<Profile, Failure> {
        let max_window = self.args.max_window;
        let covered = self.covered_coordinators(&reports);
        let has_report = reports.iter().any(Option::is_some);
        self.check_logs_have_loads(&covered, has_report, console)?;

        let situation = self.situation(survey, &reports);
        self.lengthen_windows(&mut reports, &situation, survey);
        let open_windows = Coordinator::ALL.map(|of| self.open_windows(of));
        let mut sections = Vec::new();
        for ((of, report), log) in Coordinator::ALL.into_iter().zip(reports).zip(self.logs) {
            if covered.contains(&of) {
                // The loads are sorted, so this is one without a time left if there is any.
                let current = situation.loads().iter().find(|load| load.coordinator == of);
                let open = OpenLoads { windows: &open_windows[of as usize], current };
                sections.push(Section::new(of, report, log, &open, max_window));
            }
        }
        // With `--max-window`, a script relies on the exit code. If the input has only one of the two logs, the output
        // must therefore say that the other log was not checked.
        let names_other_log = self.selected.is_none() && max_window.is_some();
        Ok(Profile::new(situation, sections, names_other_log))
    }

    /// Makes each window at least as long as a load that was seen running.
    fn lengthen_windows(
        &mut self,
        reports: &mut ByCoordinator<Option<Report>>,
        situation: &Situation,
        survey: Option<&SurveyResult>,
    ) {
        let mut include = |of: Coordinator, broker, window| {
            if let Some(report) = &mut reports[of as usize] {
                report.analysis.kafka.include_load(broker, window);
            }
        };
        for (&(broker, of), seconds) in survey.iter().flat_map(|survey| &survey.watched_seconds) {
            include(of, Some(broker), TimeRange::exactly(*seconds));
        }
        for load in situation.loads() {
            let mut window = load.window();
            // A copy of a broker log does not prove that the load went on after its last line.
            if survey.is_none() && self.running_brokers.is_empty() {
                window.low_seconds = 0.0;
            }
            include(load.coordinator, load.broker, window);
        }

        for logged in self.logged_loads.iter().flatten() {
            let of = logged.load.coordinator;
            let window = &mut self.logs[of as usize].windows[logged.window];
            include(of, window.broker, TimeRange::exactly(window.seconds));
            // The time since the log's last line counts too, unless the cluster itself was asked.
            if logged.is_current && survey.is_none() {
                window.seconds = window.seconds.max(logged.at(self.read_ms).age.min_seconds);
            }
        }
    }

    /// The coordinators that get a verdict: those that the user has named, or else those that the input has.
    fn covered_coordinators(&self, reports: &ByCoordinator<Option<Report>>) -> Vec<Coordinator> {
        if let Some(selected) = self.selected {
            return selected.to_vec();
        }
        let is_found = |of: &Coordinator| {
            let log = &self.logs[*of as usize];
            reports[*of as usize].is_some() || !log.windows.is_empty() || log.unparsed_lines > 0
        };
        or_transaction(Coordinator::ALL.into_iter().filter(is_found).collect())
    }

    /// Warns of each covered coordinator for which the given broker logs show no load.
    ///
    /// Without a report, the broker logs are the only evidence. A missing load is then an error in two cases: if
    /// `--max-window` must be checked, and if no other covered coordinator has a load either.
    fn check_logs_have_loads(
        &self,
        covered: &[Coordinator],
        has_report: bool,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let has_loads = covered.iter().any(|of| !self.logs[*of as usize].windows.is_empty());
        let is_error = !has_report && (self.args.max_window.is_some() || !has_loads);
        for &of in covered {
            let log = &self.logs[of as usize];
            // An outage explains why there is no load, and gets a verdict.
            if log.is_given && log.windows.is_empty() && log.faults.outage().is_none() {
                let message = no_loads(of, log);
                if is_error {
                    return Err(Failure::Input(message));
                }
                console.say(Style::Warning, message);
            }
        }
        Ok(())
    }
}

/// Returns `found`, or the transaction coordinator if `found` is empty. The attempt to read its log then fails with a
/// message that explains what is missing.
fn or_transaction(found: Vec<Coordinator>) -> Vec<Coordinator> {
    if found.is_empty() { vec![Coordinator::Transaction] } else { found }
}

/// The coordinators that `--coordinator` or `--topic` names.
fn selection(args: &ProfileArgs) -> Result<Option<&'static [Coordinator]>, Failure> {
    // The transaction log is the default of `--topic`, so that value does not show a choice by the user. A topic that
    // belongs to neither coordinator is read as a transaction log.
    let by_topic = match Coordinator::of_topic(&args.load.topic) {
        Some(Coordinator::Transaction) => None,
        Some(Coordinator::Group) => Some(Coordinators::Group),
        None => Some(Coordinators::Transaction),
    };
    if by_topic.zip(args.coordinator).is_some_and(|(by_topic, named)| by_topic != named) {
        return Err(Failure::Usage("--topic and --coordinator name different logs; omit one".to_owned()));
    }
    Ok(args.coordinator.or(by_topic).map(Coordinators::list))
}

/// The message for a broker log that has no load of the coordinator `of`.
fn no_loads(of: Coordinator, log: &BrokerLog) -> String {
    if log.faults.has(Fault::Shutdown) {
        return format!("the broker log has no load of {} before the shutdown", of.topic());
    }
    if !log.coverage.brokers.is_empty() && log.coverage.is_complete() {
        let error_14 = of.choose(format!("; {NO_TRANSACTION_LOG}"), String::new());
        return format!(
            "the broker log has a startup but no load of {}, so unless it was filtered, this broker had nothing to load{error_14}",
            of.topic()
        );
    }
    let line = of.choose(
        "\"Finished loading N transaction metadata\" line",
        "\"Finished loading\" line about __consumer_offsets",
    );
    format!(
        "the broker log has no {line}; pass a server.log, plain or gzip, that covers a startup or leader change at INFO \
         level; a load that began earlier may still be running, which `redrive probe --wait-for serving` shows{}",
        unparsed(log).map_or(String::new(), |text| format!(". {text}"))
    )
}

/// Writes the files of `--out`, prints the profile, and returns the exit status that its verdict calls for.
fn print(
    profile: &Profile,
    out_directory: Option<Out>,
    format: Format,
    shows_details: bool,
    console: &mut Console,
) -> Result<Status, Failure> {
    let files = match out_directory {
        Some(directory) => directory.write(profile)?,
        None => Vec::new(),
    };
    let paint = console.paint_out;
    let wrap = console.wrap();
    let out = &mut *console.out;
    let written = match format {
        Format::Text if shows_details => text::write(out, profile, &files, paint, wrap),
        Format::Text => screen::write(out, profile, &files, paint, wrap),
        Format::Json => write_line(out, profile),
        Format::Ndjson => profile.sections.iter().try_for_each(|section| match &section.report {
            Some(report) => report.partitions.iter().try_for_each(|row| write_line(out, row)),
            None => section.log.windows.iter().try_for_each(|row| write_line(out, row)),
        }),
    };
    let has_problem =
        profile.sections.iter().any(|section| section.verdict.is_bad() && !section.is_inconclusive);
    let mut reports = profile.sections.iter().filter_map(|section| section.report.as_ref());
    let status = match profile.verdict.is_bad() {
        true if has_problem => Status::FoundWrong,
        true => Status::Unreadable,
        false if reports.any(|report| report.has_unapplied_records()) => Status::Unreadable,
        false => Status::Fine,
    };
    let status = console.finish(written, status)?;

    // The rows of NDJSON have no place for these warnings, so they go to standard error.
    if format == Format::Ndjson {
        profile.situation.messages().iter().for_each(|message| console.say(Style::Warning, message));
        profile.verdict.period.iter().for_each(|period| console.say(Style::Dim, period));
    }
    for Section { coordinator, verdict, log, .. } in &profile.sections {
        if format == Format::Ndjson {
            verdict.log_warnings.iter().for_each(|warning| console.say(Style::Warning, warning));
        }
        if let Some(warning) = &verdict.narrow_pass {
            console.say(Style::Warning, format!("{}: {warning}", coordinator.topic()));
        } else if verdict.max_window_exceeded {
            console.say(Style::Bad, format!("--max-window is exceeded: {}", verdict.headline));
        } else if verdict.is_undecided {
            let is_loading = profile.situation.loads().iter().any(|load| load.coordinator == *coordinator);
            let reason = if is_loading {
                "a load is in progress"
            } else if log.faults.outage().is_some() {
                "a broker may not be serving all its partitions"
            } else {
                "the broker log is incomplete, or has a failed load"
            };
            console.say(
                Style::Bad,
                format!("--max-window cannot be confirmed: {reason} ({})", coordinator.topic()),
            );
        }
    }
    Ok(status)
}
