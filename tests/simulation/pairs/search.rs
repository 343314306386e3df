//! Lists the schedules, and runs all of them or a sample.

use std::collections::BTreeMap;
use std::env;
use std::sync::atomic::Ordering;

use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::Rng;
use redrive_tests::scale::{self, seeds};

use super::crashes::CheckedStates;
use super::operations::Operation;
use super::schedule::{Base, Point, Schedule};
use super::second_fault::SecondFault;
use super::session::Moments;
use super::settings::{SETTINGS, Setting};
use crate::disk::Phase;
use crate::faults::{Call, FaultKind};
use crate::{IS_TRACING, events};

/// The moments of a schedule at which a crash state is checked, unless `REDRIVE_MOMENTS` is set.
const MOMENTS: u64 = 2;

/// Patterns whose schedules have shown a fault. Every run has them, with a crash at each moment.
const REGRESSIONS: &[(&str, &str)] = &[
    ("a sync skips the segment that retention is deleting", "manual-page-cache/expire/append-sync/Rename/ok"),
    ("an old handle writes its buffer into the reopened log", "manual-group/reset/roll/Create/DiskFull"),
    (
        "a truncation hides the file cache's failed sync",
        "manual-small-cache/truncate-other/truncate-in-batch/Sync/FailedSync",
    ),
    ("the log starts in the gap of a truncation", "manual-on-flush/truncate-in-batch/read/end/ok"),
    ("a deleted log's flush writes into its successor", "manual-overlay/replace/roll/Rename/ok"),
    ("a deleted log syncs a directory that is gone", "manual-overlay/replace/append-sync/SyncDirectory/ok"),
    (
        "a deleted segment stays in the manifest",
        "manual-preallocate/expire/reset-inside/SyncDirectory/TooManyFiles",
    ),
    (
        "a segment whose rename has failed stays on disk",
        "manual-group/expire/reset-inside/Rename/TooManyFiles",
    ),
    (
        "a roll takes its sync for a success after a failed one",
        "manual-on-flush/append-sync/roll/Sync/FailedSync",
    ),
    ("a roll inside a flush leaves its seal unsynced", "manual-preallocate/flush/roll/Sync/ok"),
    ("a roll inside a sync leaves its trim unsynced", "manual-preallocate/append-sync/roll/Sync/ok"),
    ("a flush inside a roll skips the abort count", "manual-preallocate/roll/flush/Create/ok"),
    (
        "a checkpoint brings a deleted log's offsets back",
        "manual-page-cache/checkpoint/replace-other/Sync/ok",
    ),
    ("a callback waits for the lock of a deletion", "manual-group/replace/roll/end/ok"),
    (
        "a policy whose sync has failed passes for durable",
        "logs-page-cache/new-topic/new-topic/SyncDirectory/Io",
    ),
    ("a deletion in place leaves only an old segment", "manual-overlay/checkpoint/replace/44/FailedSync"),
    ("a pass writes to a closed log", "manual-each-append/compact/close-log/Create/ok"),
    ("a truncation fails a requested pass", "manual-page-cache/compact/truncate-sealed/Create/ok"),
    ("so does retention", "manual-page-cache/compact/expire/Create/ok"),
    ("a job counts a closed log as its failure", "manual-each-append/expire/close-log/Rename/ok"),
    ("a roll syncs the directory of a deleted log", "logs-page-cache/compact/replace/Sync/ok"),
    ("a pass over deleted records counts as failed", "logs-page-cache/compact/delete-prefix/Create/ok"),
    (
        "a deleted partition loses files before its rename is durable",
        "manual-preallocate/replace-other/truncate/SyncDirectory/TooManyFiles",
    ),
    (
        "a reopen misses the failed sync with which the file cache closes the old log's file",
        "logs-on-flush/append/nothing/Write/Io/Sync/FailedSync",
    ),
    (
        "a reopen trusts a failed sync that has no marker",
        "logs-page-cache/append-sync/nothing/Sync/*/0/Io-burst",
    ),
    ("so does the next open of a store", "store-group/append-sync/restart/Sync/*/Create/Io-burst"),
    ("a reopen finds no segment after a failed reset", "logs-page-cache/reset-inside-rest/append/Rename/Io"),
    (
        "so it does after a deletion whose sync has failed",
        "logs-group/reset-inside-rest/nothing/39/TooManyFiles/48/TooManyFiles-burst",
    ),
    (
        "a checkpoint stores the start of a segment whose name is not durable",
        "logs-group/reset-inside-rest/nothing/115/DiskFull/Create/TooManyFiles",
    ),
    (
        "an append follows a manifest whose name an earlier open has not synced",
        "replica-page-cache/reset/nothing/92/ShortWrite/219/TooManyFiles-burst",
    ),
    (
        "an abort count is dropped before the deletion of its segment is durable",
        "manual-page-cache/expire/flush/SyncDirectory/TooManyFiles",
    ),
    ("a crash hides published records", "logs-page-cache/read/publish/end/ok"),
    ("a crash undoes a published log start offset", "logs-page-cache/read/publish-start/end/ok"),
    ("a crash publishes records that no replica has", "logs-page-cache/read/get-replicas/end/ok"),
];

/// The search in one setting.
struct Search {
    setting: &'static Setting,
    base: Base,
    /// By the name of the first operation.
    points: BTreeMap<&'static str, Vec<Point>>,
    checked: CheckedStates,
    schedules: u64,
    /// The number of failed schedules, by their operations and the start of their message.
    failures: BTreeMap<String, usize>,
}

/// How many crash states of a schedule are checked.
#[derive(Clone, Copy)]
enum Crashes {
    /// One new state at up to so many moments. Most moments recur in other schedules, which then check their other states.
    AtMoments(u64),
    /// All states of all moments, with a trace.
    Traced,
}

/// The errors that a call can give.
fn errors_of(call: Call) -> Vec<FaultKind> {
    // Linux does not fail a rename for lack of descriptors, but another storage may.
    let is_possible = |kind: &FaultKind| {
        kind.calls().contains(&call) || (*kind, call) == (FaultKind::TooManyFiles, Call::Rename)
    };
    FaultKind::ALL.into_iter().filter(|kind| !kind.is_crash()).filter(is_possible).collect()
}

impl Search {
    fn new(setting: &'static Setting) -> Self {
        events::listen();
        Self {
            setting,
            base: Base::new(setting),
            points: BTreeMap::new(),
            checked: CheckedStates::default(),
            schedules: 0,
            failures: BTreeMap::new(),
        }
    }

    /// The points of an operation. They are the same whichever operation interrupts it.
    fn points_of(&mut self, first: &'static Operation) -> &[Point] {
        self.points.entry(first.name).or_insert_with(|| {
            let alone = Schedule {
                setting: self.setting,
                first,
                second: &Operation::NOTHING,
                point: None,
                error: None,
                second_fault: None,
            };
            let outcome = alone.run(&self.base, Moments::new(0, 0));
            outcome.unwrap_or_else(|violation| panic!("{alone}: {violation:?}")).points
        })
    }

    /// All schedules of a pair that `pattern` matches. Unless it names an error, each call fails with one of its errors, and
    /// the pairs take turns with those.
    fn schedules_of(
        &mut self,
        first: &'static Operation,
        second: &'static Operation,
        pattern: &Pattern<'_>,
    ) -> Vec<Schedule> {
        let in_sequence =
            Schedule { setting: self.setting, first, second, point: None, error: None, second_fault: None };
        let turn = [self.setting.name, second.name].concat().bytes().map(usize::from).sum::<usize>();

        let mut schedules = Vec::from_iter(pattern.matches(Part::Point, "end").then_some(in_sequence));
        for (number, point) in self.points_of(first).iter().enumerate() {
            if !pattern.matches_call(Part::Point, number, point.call) {
                continue;
            }
            let paused = Schedule { point: Some(number), ..in_sequence };
            schedules.extend(pattern.matches(Part::Error, "ok").then_some(paused));

            let mut errors = errors_of(point.call);
            errors.retain(|error| {
                point.phase == Phase::Before && pattern.matches(Part::Error, &format!("{error:?}"))
            });
            if !errors.is_empty() {
                schedules.push(Schedule { error: Some(errors[(turn + number) % errors.len()]), ..paused });
            }
        }
        schedules
    }

    /// The schedules that add a second fault to this one, if it fails a write or a sync. Unless `pattern` names an error, the
    /// calls take turns with theirs.
    fn with_second_faults(&mut self, schedule: Schedule, pattern: &Pattern<'_>) -> Vec<Schedule> {
        let Some(point) = schedule.point.filter(|_| schedule.error.is_some()) else { return Vec::new() };
        let failed_call = self.points_of(schedule.first)[point].call;
        if failed_call != Call::Write && !failed_call.is_sync() {
            return Vec::new();
        }

        let with = |fault| Schedule { second_fault: Some(fault), ..schedule };
        let Ok(outcome) = with(SecondFault::NEVER).run(&self.base, Moments::new(0, 0)) else {
            // Its run reports the violation.
            return vec![with(SecondFault::NEVER)];
        };

        let mut schedules = Vec::new();
        for (after, call) in outcome.later_calls.into_iter().enumerate() {
            if !pattern.matches_call(Part::SecondPoint, after, call) {
                continue;
            }
            let once_or_burst = |error| [false, true].map(|is_burst| SecondFault { after, error, is_burst });
            let mut faults = Vec::from_iter(errors_of(call).into_iter().flat_map(once_or_burst));
            faults.retain(|fault| pattern.matches(Part::SecondError, &fault.error_name()));
            if !faults.is_empty() {
                schedules.push(with(faults[(point + after) % faults.len()]));
            }
        }
        schedules
    }

    /// Runs a schedule, and prints its violation unless the same pair has had one like it.
    fn run(&mut self, schedule: Schedule, crashes: Crashes) {
        self.schedules += 1;
        let mut random = Rng::new(self.schedules);
        let (moments_max, states_max) = match crashes {
            Crashes::AtMoments(count) => (count as usize, 1),
            Crashes::Traced => (usize::MAX, usize::MAX),
        };
        let checked =
            schedule.run(&self.base, Moments::new(moments_max, random.draw())).and_then(|outcome| {
                let check = |moment| self.checked.check(self.setting, moment, states_max, &mut random);
                outcome.moments.iter().try_for_each(check)
            });

        let Err(violation) = checked else { return };
        let kind = violation.detail.split(':').next().unwrap_or_default();
        let count = self.failures.entry(format!("{}/{}: {kind}", schedule.first.name, schedule.second.name));
        let count = count.or_default();
        *count += 1;
        if *count == 1 {
            println!("{:?}: {}", violation.invariant, violation.detail);
            println!("  REDRIVE_PAIRS={schedule} cargo test -p redrive-simulation -- --nocapture no_pair");
        }
    }

    fn run_matching(&mut self, pattern: &Pattern<'_>, crashes: Crashes) {
        let operations = Operation::all_in(self.setting);
        let mut seconds = operations.clone();
        seconds.extend(pattern.has_second_fault().then_some(&Operation::NOTHING));
        seconds.retain(|second| pattern.matches(Part::Second, second.name));

        for first in operations.iter().filter(|first| pattern.matches(Part::First, first.name)) {
            for second in &seconds {
                self.run_pair(first, second, pattern, crashes);
            }
        }

        let nothing = &Operation::NOTHING;
        for first in Operation::first_opens_in(self.setting) {
            if pattern.matches(Part::First, first.name) && pattern.matches(Part::Second, nothing.name) {
                self.run_pair(first, nothing, pattern, crashes);
            }
        }
    }

    fn run_pair(
        &mut self,
        first: &'static Operation,
        second: &'static Operation,
        pattern: &Pattern<'_>,
        crashes: Crashes,
    ) {
        let mut schedules = self.schedules_of(first, second, pattern);
        if pattern.has_second_fault() {
            let expand = |schedule| self.with_second_faults(schedule, pattern);
            schedules = schedules.into_iter().flat_map(expand).collect();
        }
        for schedule in schedules {
            IS_TRACING.store(matches!(crashes, Crashes::Traced), Ordering::Relaxed);
            self.run(schedule, crashes);
            IS_TRACING.store(false, Ordering::Relaxed);
        }
    }

    /// Prints the counts, and returns that of the failed schedules.
    fn finish(self) -> usize {
        let Self { setting, schedules, checked, failures, .. } = self;
        let failed = failures.values().sum();
        println!(
            "{}: {schedules} schedules, {} crash states, {failed} failed",
            setting.name,
            checked.count()
        );
        failed
    }
}

/// The first parts of a schedule's name. A part that ends in `*` matches each name with that start, and a point can
/// also be a kind of call. The schedules have a second fault if the pattern has a point for it.
struct Pattern<'a>(Vec<&'a str>);

#[derive(Clone, Copy)]
enum Part {
    Setting,
    First,
    Second,
    Point,
    Error,
    SecondPoint,
    SecondError,
}

impl<'a> Pattern<'a> {
    const ALL: Self = Self(Vec::new());

    fn parse(text: &'a str) -> Self {
        Self(text.split('/').collect())
    }

    fn matches(&self, part: Part, name: &str) -> bool {
        self.0.get(part as usize).is_none_or(|wanted| match wanted.strip_suffix('*') {
            Some(start) => name.starts_with(start),
            None => name == *wanted,
        })
    }

    fn matches_call(&self, part: Part, number: usize, call: Call) -> bool {
        self.matches(part, &number.to_string()) || self.matches(part, &format!("{call:?}"))
    }

    fn has_second_fault(&self) -> bool {
        self.0.len() > Part::SecondPoint as usize
    }

    fn is_whole_name(&self) -> bool {
        let [.., point, _] = self.0[..] else { return false };
        let is_one_point = point == "end" || point.parse::<usize>().is_ok();
        matches!(self.0.len(), 5 | 7) && is_one_point && !self.0.iter().any(|part| part.ends_with('*'))
    }
}

/// Runs the schedules that match a pattern, and returns the number of those that have failed.
fn run_pattern(pattern: &Pattern<'_>, crashes: Crashes) -> usize {
    let mut schedules = 0;
    let mut failed = 0;
    for setting in SETTINGS.iter().filter(|setting| pattern.matches(Part::Setting, setting.name)) {
        let mut search = Search::new(setting);
        search.run_matching(pattern, crashes);
        schedules += search.schedules;
        failed += search.finish();
    }
    assert!(schedules > 0, "no schedule matches {:?}", pattern.0);
    failed
}

#[test]
fn no_pair_of_operations_violates_an_invariant() {
    if ran_in_child() {
        return;
    }
    let sampled = Crashes::AtMoments(scale::setting("REDRIVE_MOMENTS").unwrap_or(MOMENTS));
    if let Ok(text) = env::var("REDRIVE_PAIRS") {
        let pattern = Pattern::parse(&text);
        let crashes = if pattern.is_whole_name() { Crashes::Traced } else { sampled };
        return assert_eq!(run_pattern(&pattern, crashes), 0, "schedules have failed");
    }

    let schedules_per_setting = scale::scaled(3, 6);
    let mut failed = 0;
    for (setting, number) in SETTINGS.iter().zip(0..) {
        let operations = Operation::all_in(setting);
        let mut search = Search::new(setting);
        for seed in seeds(0, schedules_per_setting) {
            let mut random = Rng::new(seed * SETTINGS.len() as u64 + number);
            let [first, second] = [(); 2].map(|()| *random.pick(&operations));
            let schedules = search.schedules_of(first, second, &Pattern::ALL);
            let schedule = *random.pick(&schedules);
            search.run(schedule, sampled);

            let with_second_faults = search.with_second_faults(schedule, &Pattern::ALL);
            if !with_second_faults.is_empty() {
                search.run(*random.pick(&with_second_faults), sampled);
            }
        }
        for first in Operation::first_opens_in(setting) {
            let schedules = search.schedules_of(first, &Operation::NOTHING, &Pattern::ALL);
            for seed in seeds(0, 1) {
                search.run(*Rng::new(seed * SETTINGS.len() as u64 + number).pick(&schedules), sampled);
            }
        }
        failed += search.finish();
    }
    assert_eq!(failed, 0, "schedules have failed");
}

#[test]
fn the_schedules_of_earlier_faults_violate_no_invariant() {
    if ran_in_child() {
        return;
    }
    let fails = |pattern| run_pattern(&Pattern::parse(pattern), Crashes::AtMoments(u64::MAX)) > 0;
    let failed = Vec::from_iter(REGRESSIONS.iter().filter(|(_, pattern)| fails(pattern)));
    assert!(failed.is_empty(), "{failed:#?}");
}
