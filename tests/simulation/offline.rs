//! Checks of a directory that no store has open: read-only opens, lost segments and backups.

use std::path::{Path, PathBuf};

use redrive::Store;
use redrive::io::{EntryKind, Storage};
use redrive_tests::logs::Rng;

use crate::faults::Fault;
use crate::history::Operation;
use crate::model::Model;
use crate::observe::{Access, Observer, verify};
use crate::planted::Bug;
use crate::producers::check_producers;
use crate::rules::{Checked, Invariant, Moment};
use crate::tables::check_tables;
use crate::trace;
use crate::world::{DIRECTORY, World};

/// The damaged copies that are tried of a directory.
const LOST_SEGMENTS: usize = 3;
/// The state after an open with the default options.
pub(crate) const OPENED: Moment = Moment { is_recovered: true, is_settled: true };

/// Runs an operation on the closed or crashed store.
pub(crate) fn run(world: &World, operation: Operation, fault: Option<Fault>, random: &mut Rng) -> Checked {
    let directory = Path::new(DIRECTORY);
    // A replica's directory need not be complete by itself.
    if world.is_replicated() || world.disk.storage.resolve(directory).is_err() {
        return Ok(());
    }

    // What such an open shows need not be durable, so the model learns nothing from it.
    let model = world.model().clone();
    let is_done = match operation {
        Operation::OpenReadOnly => {
            open_read_only(world, directory, model, fault)?;
            true
        }
        _ => open_without_segments(world, directory, &model, fault, random)?,
    };

    if let Some(fault) = world.disk.struck() {
        world.count_fault(operation, fault);
    } else if is_done {
        world.count_success(operation);
    }
    world.disk.arm(None);
    Ok(())
}

/// A read-only open shows what the model requires, and writes nothing.
fn open_read_only(world: &World, directory: &Path, mut model: Model, fault: Option<Fault>) -> Checked {
    let changes = world.disk.changes();
    world.disk.arm(fault);
    match world.options().read_only().open(directory) {
        Ok(store) => check_opened(world, &store, &mut model, Access::ReadOnly)?,
        Err(_) if world.disk.struck().is_some() => {}
        Err(error) => {
            return Err(Invariant::Availability.violated(format!("a read-only open failed: {error}")));
        }
    }

    Invariant::Unchanged
        .require(world.disk.changes() == changes, || "a read-only store has written".to_owned())
}

/// Checks a store that was just opened with the default mode.
pub(crate) fn check_opened(world: &World, store: &Store, model: &mut Model, access: Access) -> Checked {
    // A fault that is still armed may strike during the reads.
    let may_fail = world.disk.is_armed();
    let observer = Observer { world, store, may_fail, access, may_be_truncated: true };
    model.check(&observer.observe()?, OPENED)?;

    if !may_fail {
        check_producers(world, store)?;
    }
    check_tables(world, store, may_fail)
}

/// Opens copies of a directory that have each lost a segment. Returns whether there was one to lose.
fn open_without_segments(
    world: &World,
    directory: &Path,
    model: &Model,
    fault: Option<Fault>,
    random: &mut Rng,
) -> Checked<bool> {
    let segments = segments(world, directory);
    for _ in 0..segments.len().min(LOST_SEGMENTS) {
        let segment = random.pick(&segments);
        // Indexes that are left behind are evidence of the loss.
        let extensions =
            if random.once_in(3) { &["log"][..] } else { &["log", "index", "timeindex", "txnindex"] };
        let lost = Vec::from_iter(extensions.iter().map(|extension| segment.with_extension(extension)));
        trace(|| format!("  {lost:?} are lost"));

        let copy = PathBuf::from(format!("/damaged-{:x}", random.draw()));
        world.disk.copy(directory, &copy, &lost);
        open_damaged(world, &copy, model.clone(), fault)?;
    }
    Ok(!segments.is_empty())
}

/// The directory must be refused without a change, unless nothing that the model requires is missing.
fn open_damaged(world: &World, copy: &Path, mut model: Model, fault: Option<Fault>) -> Checked {
    let changes = world.disk.changes();
    world.disk.arm(fault.filter(|fault| !fault.kind.is_crash()));
    let opened = world.options().open(copy);
    trace(|| format!("  open: {:?}", opened.as_ref().map_err(ToString::to_string)));

    match opened {
        Ok(store) => check_opened(world, &store, &mut model, Access::Writable)?,
        Err(_) if world.disk.struck().is_some() => {}
        Err(error) => {
            if world.has_bug(Bug::RefusalLeavesFile) {
                world.disk.mount().create_file(&copy.join("left")).expect("a new file");
            }
            world.count_event("refused directories", 1);
            let is_unchanged = world.disk.changes() == changes;
            Invariant::Unchanged
                .require(is_unchanged, || format!("open has written before it refused: {error}"))?;
        }
    }
    Ok(())
}

/// The segments that have batches.
fn segments(world: &World, directory: &Path) -> Vec<PathBuf> {
    let mut files = world.disk.walk(directory);
    files.retain(|(path, kind)| {
        path.extension().is_some_and(|extension| extension == "log") && *kind != EntryKind::File { len: 0 }
    });
    files.into_iter().map(|(path, _)| path).collect()
}

/// A backup, which is checked at the end of its history.
pub(crate) struct Backup {
    pub(crate) target: BackupTarget,
    /// The states that the backup may have.
    pub(crate) model: Model,
}

/// The directory that `Store::backup` was called with.
pub(crate) struct BackupTarget {
    pub(crate) directory: PathBuf,
    /// Whether the call succeeded.
    pub(crate) is_complete: bool,
}

#[derive(Clone, Copy)]
enum BackupOpen {
    ReadOnly,
    WithoutSegments,
    Writable,
}

/// A complete backup must pass `verify` and open. An incomplete one may be refused, but must not open with wrong data.
pub(crate) fn check_backup(world: &World, backup: Backup, random: &mut Rng) -> Checked {
    let directory = backup.target.directory.as_path();
    trace(|| format!("backup {}", directory.display()));
    if world.has_bug(Bug::BackupLacksTopic) {
        let store = world.options().open(directory);
        let _ = store.and_then(|store| store.delete_topic("alpha"));
    }

    let checked = if backup.target.is_complete {
        check_complete_backup(world, directory, backup.model, random)
    } else {
        check_incomplete_backup(world, directory, backup.model)
    };
    checked.map_err(|violation| {
        Invariant::Backup.violated(format!("{:?}: {}", violation.invariant, violation.detail))
    })
}

fn check_complete_backup(world: &World, directory: &Path, mut model: Model, random: &mut Rng) -> Checked {
    verify(world, directory)?;
    world.count_event("checked backups", 1);

    let opens = [(BackupOpen::ReadOnly, 2), (BackupOpen::WithoutSegments, 1), (BackupOpen::Writable, 2)];
    match random.pick_weighted(&opens) {
        BackupOpen::ReadOnly => open_read_only(world, directory, model, None),
        BackupOpen::WithoutSegments => {
            open_without_segments(world, directory, &model, None, random).map(drop)
        }
        BackupOpen::Writable => match world.options().open(directory) {
            Ok(store) => check_opened(world, &store, &mut model, Access::Writable),
            Err(error) => Err(Invariant::Availability.violated(format!("open failed: {error}"))),
        },
    }
}

fn check_incomplete_backup(world: &World, directory: &Path, mut model: Model) -> Checked {
    // A directory without segments may open as a new store.
    let has_segments = !segments(world, directory).is_empty();
    let store = world.options().open(directory).ok().filter(|_| has_segments);
    store.map_or(Ok(()), |store| check_opened(world, &store, &mut model, Access::Writable))
}

/// Plants a flipped bit in a batch.
pub(crate) fn corrupt_segment(world: &World) {
    /// A byte of the first batch's base timestamp, which its CRC covers.
    const POSITION: usize = 30;

    let storage = &world.disk.storage;
    if let Some(path) = segments(world, Path::new(DIRECTORY)).first() {
        let byte = storage.content(path).expect("a segment")[POSITION];
        storage
            .open_writable(path)
            .and_then(|file| file.write_at(POSITION as u64, &[byte ^ 1]))
            .expect("a disk without faults");
    }
}
