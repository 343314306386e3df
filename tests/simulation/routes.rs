//! Takes a closed, crashed or damaged directory through every route, and checks that they agree.
//!
//! The routes are an open, `redrive recover`, and a salvage, the last two also as dry runs. They are compared with each other and not
//! with the model, so any damage will do, even if no file shows it.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::StoreError;
use redrive::internals::{
    ChangeTracker, FileChange, OpenOptions, Overlay, RecoverOptions, SalvageReport, can_salvage,
    open_like_kafka, recover_store, refuse_damaged,
};
use redrive::io::Storage;
use redrive::log::LogConfig;
use redrive::log_dir::LogDir;

use crate::observe::{Access, Observer};
use crate::planted::Bug;
use crate::rules::{Checked, Invariant};
use crate::trace;
use crate::world::World;

type Changes = BTreeMap<PathBuf, FileChange>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Recover,
    /// A `recover` that accepts the loss of data.
    Salvage,
}

/// The damage to a directory, as far as it changes what the routes may do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Harm {
    /// A segment has lost or changed a byte.
    Batches,
    /// A partition has a wrong topic id, and the journal does not have the right one.
    UnnoticedId,
    Other,
}

/// `directory` and `salvaged` are two copies.
pub(crate) fn check(world: &World, directory: &Path, salvaged: &Path, harm: Harm) -> Checked {
    // Until its first open has finished, a directory is left to Kafka's rules.
    let found = LogDir::open(world.disk.mount(), directory);
    let Some(found) = found.ok().filter(|found| can_salvage(found).is_ok_and(|is_stores| is_stores)) else {
        return Ok(());
    };
    check_recover(world, &found, harm == Harm::Batches)?;
    check_salvage(world, salvaged, harm)
}

/// `recover` accepts what an open accepts, and leaves what that open shows.
fn check_recover(world: &World, found: &LogDir, has_damaged_batches: bool) -> Checked {
    let directory = found.root();
    let opened = shown(world, directory)?;
    let finds_damage = has_damaged_batches && refuse_damaged(found).is_err();
    let recovered = run_after_dry_run(world, directory, Route::Recover)?;

    match (opened, recovered) {
        (Ok(expected), Ok(_)) => {
            world.count_event("recovered directories", 1);
            let after = shown(world, directory)?;
            Invariant::Routes.require(after.as_ref().is_ok_and(|after| *after == expected), || {
                format!("an open shows {expected}, but after recover {after:?}")
            })
        }
        (Ok(_), Err(error)) => {
            Invariant::Routes.require(finds_damage, || format!("only recover refuses: {error}"))
        }
        (Err(error), Ok(_)) => Err(Invariant::Routes.violated(format!("only an open refuses: {error}"))),
        (Err(_), Err(_)) => Ok(()),
    }
}

/// A salvaged store opens, and a second salvage finds nothing and changes nothing.
fn check_salvage(world: &World, directory: &Path, harm: Harm) -> Checked {
    if let Err(error) = run_after_dry_run(world, directory, Route::Salvage)? {
        // A flipped bit can raise a file's version.
        let is_newer = error.to_string().contains("needs a newer release");
        return Invariant::Routes.require(is_newer, || format!("the salvage has failed: {error}"));
    }
    world.count_event("salvaged directories", 1);

    let (second, changes) = run(world, world.disk.mount(), directory, Route::Salvage);
    let finds_nothing = second.as_ref().is_ok_and(|report| *report == SalvageReport::default());
    // A raised leader epoch in a log's last batch shows only once the first salvage has appended to that log.
    let only_repairs = |report: &SalvageReport| {
        report.logs.values().all(|log| log.lost_offsets.is_empty() && log.repaired_batches == 1)
    };
    let has_changed_epochs = changes.keys().any(|path| path.ends_with("leader-epoch-checkpoint"));
    let finds_epoch = harm == Harm::Batches && has_changed_epochs && second.as_ref().is_ok_and(only_repairs);
    // The first salvage records one id for the topic. Only then can a partition be seen to have another.
    let has_changed_id = changes.keys().any(|path| path.ends_with("partition.metadata"));
    let finds_id = harm == Harm::UnnoticedId && has_changed_id && finds_nothing;
    Invariant::Routes.require((finds_nothing && changes.is_empty()) || finds_epoch || finds_id, || {
        format!("a second salvage returns {second:?}, and changes {changes:?}")
    })?;

    let opened = world.options().open(directory).map(drop);
    opened.map_err(|error| Invariant::Routes.violated(format!("a salvaged store does not open: {error}")))
}

/// Runs `recover` after its dry run. Both must list exactly the files that change.
fn run_after_dry_run(
    world: &World,
    directory: &Path,
    route: Route,
) -> Checked<Result<SalvageReport, StoreError>> {
    let before = contents(world, directory);
    let (predicted, predicted_changes) =
        run(world, Arc::new(Overlay::new(world.disk.mount())), directory, route);
    Invariant::Unchanged
        .require(contents(world, directory) == before, || "a dry run has written".to_owned())?;

    let (result, changes) = run(world, world.disk.mount(), directory, route);
    trace(|| format!("  {route:?}: {result:?}"));
    Invariant::Routes.require(predicted.as_ref().ok() == result.as_ref().ok(), || {
        format!("the dry run returns {predicted:?}, and the real run {result:?}")
    })?;

    let actual = differences(&before, &contents(world, directory));
    Invariant::Routes.require(result.is_err() || changes == actual && predicted_changes == actual, || {
        format!(
            "the changes are {actual:?}, but the run lists {changes:?} and the dry run {predicted_changes:?}"
        )
    })?;
    Ok(result)
}

/// Does what `redrive recover` does, and returns its result with the changes that it lists.
fn run(
    world: &World,
    storage: Arc<dyn Storage>,
    directory: &Path,
    route: Route,
) -> (Result<SalvageReport, StoreError>, Changes) {
    let accepts_loss = route == Route::Salvage;
    let tracker = ChangeTracker::new(storage);
    let storage: Arc<dyn Storage> = Arc::new(tracker.clone());
    let result = if world.has_bug(Bug::RecoverOpensAsBroker) && !accepts_loss {
        recover_as_broker(storage, directory).map(|()| SalvageReport::default())
    } else {
        let options = RecoverOptions { accepts_loss, ..RecoverOptions::default() };
        recover_store(&storage, directory, &options).map(|(_, report)| report)
    };
    (result, tracker.changes())
}

/// The route of release 0.6.0.
fn recover_as_broker(storage: Arc<dyn Storage>, directory: &Path) -> Result<(), StoreError> {
    refuse_damaged(&LogDir::open(Arc::clone(&storage), directory)?)?;
    let config = &|_: &_| LogConfig { segment_index_bytes: 1024, ..LogConfig::default() };
    let options =
        OpenOptions { threads: NonZero::<usize>::MIN, config, may_reset: false, now_ms: 0, progress: None };
    Ok(open_like_kafka(storage, directory, &options)?.0.close(-1)?)
}

/// The topics, records and positions after an open, or its error. The open is read-only, so no background job changes them.
fn shown(world: &World, directory: &Path) -> Checked<Result<String, StoreError>> {
    let store = match world.options().read_only().open(directory) {
        Ok(store) => store,
        Err(error) => return Ok(Err(error)),
    };

    let observer =
        Observer { world, store: &store, may_fail: true, access: Access::ReadOnly, may_be_truncated: true };
    let seen = observer.observe()?;
    let logs = seen.partitions.iter().map(|(place, log)| (place, log.start..log.end, &log.records));
    Ok(Ok(format!("{:?} {:?} {:?}", seen.topics, Vec::from_iter(logs), seen.positions)))
}

/// The bytes of each file, and `None` for each directory.
fn contents(world: &World, directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let paths = world.disk.walk(directory).into_iter();
    paths.map(|(path, _)| (path.clone(), world.disk.storage.content(path))).collect()
}

fn differences<T: PartialEq>(before: &BTreeMap<PathBuf, T>, after: &BTreeMap<PathBuf, T>) -> Changes {
    let mut changes = Changes::new();
    for path in before.keys().chain(after.keys()) {
        let change = match (before.get(path), after.get(path)) {
            (old, new) if old == new => continue,
            (None, _) => FileChange::Created,
            (_, None) => FileChange::Removed,
            _ => FileChange::Modified,
        };
        changes.insert(path.clone(), change);
    }
    changes
}
