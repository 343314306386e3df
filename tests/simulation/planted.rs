//! One planted bug for each invariant. They are in the disk and around the store's API, so the engine needs no hooks.

use std::cmp::Reverse;

use redrive_tests::isolation::ran_in_child;

use crate::history::{Focus, History, Operation};
use crate::history_search::SHORT_RUN;
use crate::rules::Invariant;
use crate::runner::run;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    CommitReturnsEarly,
    CommitInTwoParts,
    DiskIgnoresSyncs,
    RefusalLeavesFile,
    CreationInTwoCalls,
    PositionInOwnCommit,
    IdsExpireEarly,
    NewProducerTakesAnotherId,
    ProducersExpireEarly,
    WaitMissesRecord,
    BackupLacksTopic,
    LoadStopsEarly,
    TableAsksOnePartition,
    CloseCorruptsSegment,
    CallbackPanics,
    RangeIncludesItsEnd,
    RetentionKeepsTooLittle,
    TombstonesExpireEarly,
    RecoverOpensAsBroker,
    ManifestIsIgnored,
}

const PLANTED: [(Bug, Invariant); 20] = [
    (Bug::CommitReturnsEarly, Invariant::Durability),
    (Bug::CommitInTwoParts, Invariant::Atomicity),
    (Bug::DiskIgnoresSyncs, Invariant::Availability),
    (Bug::RefusalLeavesFile, Invariant::Unchanged),
    (Bug::CreationInTwoCalls, Invariant::Topics),
    (Bug::PositionInOwnCommit, Invariant::Positions),
    (Bug::IdsExpireEarly, Invariant::Ids),
    (Bug::NewProducerTakesAnotherId, Invariant::Fencing),
    (Bug::ProducersExpireEarly, Invariant::Producers),
    (Bug::WaitMissesRecord, Invariant::Progress),
    (Bug::BackupLacksTopic, Invariant::Backup),
    (Bug::LoadStopsEarly, Invariant::Following),
    (Bug::TableAsksOnePartition, Invariant::Tables),
    (Bug::CloseCorruptsSegment, Invariant::Verify),
    (Bug::CallbackPanics, Invariant::NoPanic),
    (Bug::RangeIncludesItsEnd, Invariant::Lookups),
    (Bug::RetentionKeepsTooLittle, Invariant::Durability),
    (Bug::TombstonesExpireEarly, Invariant::Durability),
    (Bug::RecoverOpensAsBroker, Invariant::Routes),
    (Bug::ManifestIsIgnored, Invariant::Losses),
];

/// The rare operation without which a bug cannot show, if there is one.
fn needed_operation(bug: Bug) -> Option<Operation> {
    match bug {
        Bug::NewProducerTakesAnotherId => Some(Operation::FencedCommit),
        Bug::BackupLacksTopic => Some(Operation::Backup),
        Bug::RefusalLeavesFile => Some(Operation::OpenWithoutSegment),
        Bug::CreationInTwoCalls => Some(Operation::CreateTopic),
        _ => None,
    }
}

fn likely_focus(bug: Bug) -> Focus {
    match bug {
        Bug::RetentionKeepsTooLittle => Focus::Retention,
        Bug::TombstonesExpireEarly => Focus::Tables,
        _ => Focus::Everything,
    }
}

/// Returns a history of the short run in which the bug violates the invariant. The likeliest are tried first.
pub(crate) fn find(bug: Bug, invariant: Invariant) -> Option<History> {
    let violates = |history: &History| {
        run(history, Some(bug)).result.is_err_and(|violation| violation.invariant == invariant)
    };
    let chances = |history: &History| {
        let operations = history.steps.iter().flat_map(|step| &step.operations);
        operations.filter(|(operation, _)| Some(*operation) == needed_operation(bug)).count()
    };
    let mut histories = Vec::from_iter((0..SHORT_RUN).map(History::generate));
    histories.sort_by_key(|history| Reverse((chances(history), history.settings.focus == likely_focus(bug))));
    histories.into_iter().find(violates)
}

#[test]
#[ignore = "is slow, and tests only the simulation; run by .ci/run external"]
fn the_short_run_finds_a_planted_bug_for_each_invariant() {
    if ran_in_child() {
        return;
    }
    for (bug, invariant) in PLANTED {
        let history =
            find(bug, invariant).unwrap_or_else(|| panic!("{bug:?} does not violate {invariant:?}"));
        println!("{bug:?} violates {invariant:?} with seed {}", history.seed);
    }
}
