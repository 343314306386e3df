//! Creating, growing, reconfiguring and deleting a topic are atomic, on any file system.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redrive::io::Storage;
use redrive::log_dir::files::Uuid;
use redrive::log_dir::{JournalStatus, LogDir};
use redrive::store::{Store, StoreError, StoreOptions, TopicConfig, block_on};
use redrive::testing::{CrashFault, CrashStorage};
use redrive_tests::harness::faults::{Case, Ending, FULL_DISK, IO_ERROR, KILL, POWER_LOSS, Sweep};
use redrive_tests::scale::scaled;

use super::hooked::{fail_if, failing_on_demand, hooked};
use super::image::{capture, deleted_partitions, is_journal, kill, lose_power, restore};
use super::layout::WITNESS;
use super::support::{
    DAY_MS, DIR, Outcome, assert_verifies, clock, commit, eventually, open_elsewhere, quiet, values,
    values_of, with_orders,
};

type Change = fn(&Store) -> Result<(), StoreError>;
type Options = fn(&CrashStorage) -> StoreOptions;

/// The result of [`describe`] for a store that [`prepare`] has filled.
const ORDERS: &str = "orders 01 {} [\"ab\", \"ab\", \"ab\"]; positions of 3 partitions";

// The storage operations of `create` and `delete` at which `kill_during` leaves a certain state.
const CREATION_RECORDED: usize = 7;
const HALF_CREATED: usize = 30;
/// A deletion first creates three witness files.
const DELETION_RECORDED: usize = 13;
const DELETION_DECIDED: usize = 22;
const HALF_DELETED: usize = 28;

/// A directory of a lower layer cannot be renamed.
fn overlayfs(disk: &CrashStorage) -> StoreOptions {
    let inner = disk.clone();
    let hook = move |call, path: &Path| {
        fail_if(call == "rename" && inner.list(path).is_ok(), ErrorKind::CrossesDevices)
    };
    hooked(disk, hook).clock(clock())
}

/// Opens a store whose topic `orders` has two commits, with positions, that are still in the journal.
fn prepare(options: StoreOptions) -> Outcome<Store> {
    let store = options.open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(3).id(Uuid([1; 16])))?;
    let producer = store.producer("p")?;
    commit(&producer, &orders, "a")?;
    store.sync()?;

    let mut txn = producer.begin()?;
    for partition in 0..3 {
        txn.send(&orders, partition, "key", "b")?;
        txn.set_position("reader", &orders, partition, 2)?;
    }
    txn.commit()?;
    Ok(store)
}

/// Each user topic with the first byte of its id, its properties and its records, and then the positions.
fn describe(store: &Store) -> Outcome<String> {
    let mut text = String::new();
    for topic in store.topics().iter().filter(|topic| !topic.name().starts_with("__")) {
        let id = topic.id().ok_or("a topic has no id")?.0[0];
        let records = Vec::from_iter((0..topic.partition_count()).map(|at| values(topic, at).concat()));
        text += &format!("{} {id:02} {:?} {records:?}; ", topic.name(), topic.config().properties());
    }
    let positions = block_on(store.broker().fetch_offsets("reader", None, true))?;
    Ok(format!("{text}positions of {} partitions", positions.len()))
}

/// Opens the store, and checks that it is healthy and stays as it is through a power loss.
fn settled(disk: &CrashStorage, options: Options) -> Outcome<String> {
    let store = options(disk).open(DIR)?;
    let found = describe(&store)?;
    lose_power(disk, &store, 1);

    let store = options(disk).open(DIR)?;
    assert_eq!(describe(&store)?, found);
    store.close()?;
    assert_verifies(disk, DIR)?;
    Ok(found)
}

struct Interrupted {
    /// Whether the change has succeeded.
    is_done: bool,
    /// Whether the change has come as far as the fault.
    is_reached: bool,
}

/// Runs `change` with the failure of `case`.
fn interrupt(disk: &CrashStorage, options: Options, change: Change, case: Case) -> Outcome<Interrupted> {
    let store = prepare(options(disk))?;
    let fault = case.inject(disk);
    let is_done = change(&store).is_ok();
    let is_reached = fault.is_reached();

    match case.fault {
        // The process has died, so its shutdown must write nothing.
        CrashFault::Stop => disk.set_fault(disk.operations(), CrashFault::Stop),
        _ => disk.clear_fault(),
    }
    drop(store.close());
    case.end(disk);
    Ok(Interrupted { is_done, is_reached })
}

/// Kills the process at the operation `at` of `change`.
fn kill_during(disk: &CrashStorage, change: Change, at: usize) -> Outcome {
    let store = prepare(quiet(disk))?;
    disk.set_fault(disk.operations() + at, CrashFault::Stop);
    drop(change(&store));
    kill(disk, &store);
    Ok(())
}

/// Fails each operation of `change` in turn. The store must then match `after`, or be unchanged if the call has failed.
fn assert_atomic(options: Options, change: Change, after: &str) {
    let sweep = Sweep::of(&[KILL, POWER_LOSS, IO_ERROR, (CrashFault::Io, Ending::PowerLoss), FULL_DISK]);
    sweep.one_in(scaled(5, 1), 0).until_unreached(|case| {
        let disk = CrashStorage::new(case.at as u64);
        let Interrupted { is_done, is_reached } =
            interrupt(&disk, options, change, case).expect("a prepared store");
        let found = settled(&disk, options).expect("a healthy store");
        assert!(found == after || found == ORDERS && !is_done, "{found}");
        assert!(is_reached || is_done);
        is_reached
    });
}

fn create(store: &Store) -> Result<(), StoreError> {
    store.create_topic("new", TopicConfig::partitions(4).compacted().id(Uuid([2; 16]))).map(drop)
}

const CREATED: &str = "new 02 {\"cleanup.policy\": \"compact\"} [\"\", \"\", \"\", \"\"]; \
                       orders 01 {} [\"ab\", \"ab\", \"ab\"]; positions of 3 partitions";

fn delete(store: &Store) -> Result<(), StoreError> {
    store.delete_topic("orders")
}

const DELETED: &str = "positions of 0 partitions";

#[test]
fn an_interrupted_creation_leaves_the_whole_topic_or_none() {
    assert_atomic(quiet, create, CREATED);
}

#[test]
fn an_interrupted_growth_leaves_the_old_or_the_new_partitions_and_properties() {
    let grow: Change =
        |store| store.topic("orders", TopicConfig::partitions(5).set("segment.ms", 9999)).map(drop);
    let grown = "orders 01 {\"segment.ms\": \"9999\"} [\"ab\", \"ab\", \"ab\", \"\", \"\"]; positions of 3 partitions";
    assert_atomic(quiet, grow, grown);
}

#[test]
fn an_interrupted_reconfiguration_leaves_the_old_or_the_new_properties() {
    let change: Change =
        |store| store.topic("orders", TopicConfig::partitions(3).set("segment.ms", 9999)).map(drop);
    let changed = "orders 01 {\"segment.ms\": \"9999\"} [\"ab\", \"ab\", \"ab\"]; positions of 3 partitions";
    assert_atomic(quiet, change, changed);
}

#[test]
fn an_interrupted_deletion_leaves_the_whole_topic_with_its_positions_or_nothing() {
    assert_atomic(quiet, delete, DELETED);
}

#[test]
fn a_deletion_is_atomic_if_directories_cannot_be_renamed() {
    assert_atomic(overlayfs, delete, DELETED);
}

/// Unlike the faults of `CrashStorage`, this one also hits reads.
#[test]
fn an_error_at_any_call_while_a_change_is_recovered_does_not_split_it() -> Outcome {
    for (change, at, after) in [(create as Change, HALF_CREATED, ORDERS), (delete, HALF_DELETED, DELETED)] {
        for failing in (0..).step_by(scaled(17, 1)) {
            let disk = CrashStorage::new(0);
            kill_during(&disk, change, at)?;

            let calls = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&calls);
            let fail_once = move |_, _: &Path| {
                fail_if(
                    counted.fetch_add(1, Ordering::SeqCst) == failing,
                    io::Error::other("an injected error"),
                )
            };
            let opened = hooked(&disk, fail_once).clock(clock()).open(DIR);
            // The addition moves the counter past `failing`, so that no later call fails.
            let is_reached = calls.fetch_add(failing + 1, Ordering::SeqCst) > failing;
            if let Ok(store) = opened {
                // The error may have hit a background task, and stopped the store.
                if let Ok(found) = describe(&store) {
                    assert_eq!(found, after, "call {failing}");
                }
                drop(store.close());
            }

            if failing % 2 == 1 {
                disk.power_loss(failing as u64);
            }
            let found = settled(&disk, quiet).map_err(|error| format!("call {failing}: {error}"))?;
            assert_eq!(found, after, "call {failing}");
            if !is_reached {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn a_power_loss_while_an_open_removes_a_deleted_topic_does_not_bring_it_back() -> Outcome {
    for seed in 0..48 {
        let disk = CrashStorage::new(seed);
        kill_during(&disk, delete, DELETION_DECIDED)?;
        let stop = |call, _: &Path| fail_if(call == "remove_dir", io::Error::other("an injected error"));
        assert!(hooked(&disk, stop).clock(clock()).open(DIR).is_err());

        disk.power_loss(seed);
        assert_eq!(settled(&disk, quiet)?, DELETED, "seed {seed}");
    }
    Ok(())
}

#[test]
fn a_read_only_store_sees_nothing_of_a_half_deleted_topic() -> Outcome {
    let disk = CrashStorage::new(0);
    kill_during(&disk, delete, DELETION_DECIDED)?;
    assert!(disk.list(&Path::new(DIR).join("orders-0")).is_ok());
    assert!(quiet(&disk).read_only().open(DIR)?.get_topic("orders").is_none());
    assert_eq!(disk.trace(), []);
    Ok(())
}

#[test]
fn an_unreadable_topic_id_fails_the_open_instead_of_being_dropped() -> Outcome {
    let disk = CrashStorage::new(0);
    quiet(&disk).open(DIR)?.topic("single", TopicConfig::partitions(1).id(Uuid([3; 16])))?;

    for failing in 0..4 {
        let reads = AtomicUsize::new(0);
        let hook = move |call, path: &Path| {
            let is_read = call == "open" && path.ends_with("single-0/partition.metadata");
            fail_if(
                is_read && reads.fetch_add(1, Ordering::SeqCst) == failing,
                io::Error::other("an injected error"),
            )
        };
        if let Ok(store) = hooked(&disk, hook).open(DIR) {
            assert_eq!(store.get_topic("single").ok_or("no topic")?.id(), Some(Uuid([3; 16])));
        }
    }
    Ok(())
}

#[test]
fn a_new_directory_is_durable_although_its_first_sync_failed() -> Outcome {
    for at in 0..4 {
        let disk = CrashStorage::new(0);
        disk.set_fault(at, CrashFault::Io);
        assert!(quiet(&disk).open(DIR).is_err());

        let (store, orders) = with_orders(quiet(&disk))?;
        commit(&store.producer("p")?, &orders, "kept")?;

        // With this seed, no unsynced name survives.
        lose_power(&disk, &store, 6);
        let (_store, reopened) = with_orders(quiet(&disk))?;
        assert_eq!(values(&reopened, 0), ["kept"], "operation {at}");
    }
    Ok(())
}

/// NFS renames a removed file that is still open, and its directory is then not empty.
#[test]
fn a_directory_that_cannot_be_removed_yet_does_not_fail_the_deletion() -> Outcome {
    let disk = CrashStorage::new(0);
    let clock = clock();
    let (nfs, is_open) =
        failing_on_demand(&disk, ErrorKind::DirectoryNotEmpty, |call, _| call == "remove_dir");
    is_open.store(true, Ordering::SeqCst);

    let store = prepare(nfs.clock(clock.clone()))?;
    delete(&store)?;

    let orders = store.create_topic("orders", TopicConfig::partitions(1).set("retention.ms", 1))?;
    commit(&store.producer("p")?, &orders, "expires")?;
    // Retention runs with the removal of directories.
    eventually(|| {
        clock.advance(DAY_MS);
        values(&orders, 0).is_empty()
    });
    store.sync()?;
    store.check()?;

    is_open.store(false, Ordering::SeqCst);
    eventually(|| {
        clock.advance(DAY_MS);
        deleted_partitions(&disk) == 0
    });
    Ok(store.close()?)
}

#[test]
fn a_partition_with_a_subdirectory_is_deleted() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = prepare(quiet(&disk))?;
    let inner = Path::new(DIR).join("orders-1/copy");
    disk.create_dir(&inner)?;
    disk.create_file(&inner.join("file"))?;

    delete(&store)?;
    assert!(disk.list(Path::new(DIR))?.iter().all(|entry| !entry.name.to_string_lossy().contains("orders")));
    Ok(store.close()?)
}

#[test]
fn version_1_of_the_record_of_changes_is_written_and_read() -> Outcome {
    let path = Path::new(DIR).join("redrive-topic-change");
    let fixture = include_str!("../../fixtures/store-v1/redrive-topic-change");
    let lines = Vec::from_iter(fixture.split_inclusive('\n'));
    let [version, creation, deletion, ..] = lines[..] else { panic!("{lines:?}") };

    for (change, at, line) in
        [(create as Change, CREATION_RECORDED, creation), (delete, DELETION_RECORDED, deletion)]
    {
        let disk = CrashStorage::new(0);
        kill_during(&disk, change, at)?;
        assert_eq!(disk.content(&path), Some([version, line].concat().into_bytes()));
    }

    // `orders` is still in the settings file, so its deletion was not decided.
    let disk = CrashStorage::new(0);
    kill_during(&disk, create, HALF_CREATED)?;
    let store_file = |text: &str| {
        disk.remove_file(&path)?;
        disk.create_file(&path)?.write_at(0, text.as_bytes())
    };

    for damaged in ["", &fixture.replace("=1", "=2"), &fixture.replace("0,1", "0;1"), fixture.trim_end()] {
        store_file(damaged)?;
        let refused = quiet(&disk).open(DIR);
        assert!(
            matches!(refused, Err(StoreError::InvalidConfig(text)) if text.contains("redrive-topic-change"))
        );
    }

    store_file(fixture)?;
    assert_eq!(settled(&disk, quiet)?, ORDERS);
    assert_eq!(disk.content(&path), None);
    Ok(())
}

#[test]
fn a_half_created_topic_that_another_program_has_written_to_is_kept() -> Outcome {
    let disk = CrashStorage::new(0);
    kill_during(&disk, create, HALF_CREATED)?;
    open_elsewhere(&disk, "new", Some("kept"))?;
    assert_eq!(values_of(&quiet(&disk).open(DIR)?, "new", 0)?, ["kept"]);
    Ok(())
}

#[test]
fn a_topic_without_settings_is_changed_and_deleted_atomically() {
    #[derive(Debug, PartialEq)]
    struct Found {
        id: Option<Uuid>,
        partitions: i32,
        records: usize,
    }

    let adopt: Change = |store| store.topic("plain", TopicConfig::partitions(2).id(Uuid([4; 16]))).map(drop);
    let remove: Change = |store| store.delete_topic("plain");
    let before = Some(Found { id: None, partitions: 1, records: 1 });
    let adopted = Some(Found { id: Some(Uuid([4; 16])), partitions: 2, records: 1 });

    for (change, after) in [(adopt, adopted), (remove, None)] {
        let check = |case: Case| -> Outcome<bool> {
            let disk = CrashStorage::new(case.at as u64);
            quiet(&disk).open(DIR)?.close()?;
            open_elsewhere(&disk, "plain", Some("kept"))?;

            let store = quiet(&disk).open(DIR)?;
            case.inject(&disk);
            let is_done = change(&store).is_ok();
            lose_power(&disk, &store, case.at as u64);

            let store = quiet(&disk).open(DIR)?;
            let topic = store.get_topic("plain");
            let found = topic.map(|topic| Found {
                id: topic.id(),
                partitions: topic.partition_count(),
                records: values(&topic, 0).len(),
            });
            assert!(found == after || found == before && !is_done, "{found:?}");
            store.close()?;
            assert_verifies(&disk, DIR)?;
            Ok(!is_done)
        };
        Sweep::of(&[POWER_LOSS])
            .one_in(scaled(3, 1), 0)
            .until_unreached(|case| check(case).expect("a healthy store"));
    }
}

#[test]
fn a_released_reserve_stays_free_until_it_is_restored() -> Outcome {
    let disk = CrashStorage::new(0);
    let (store, _) = with_orders(quiet(&disk).replicated())?;
    let has = |suffix: &str| {
        let entries = disk.list(Path::new(DIR)).expect("a directory");
        entries.iter().any(|entry| entry.name.to_string_lossy().ends_with(suffix))
    };

    store.release_reserve()?;
    create(&store)?;
    delete(&store)?;
    assert!(!has("redrive-reserve"));
    assert!(has("-delete"));

    store.remove_deleted()?;
    store.restore_reserve()?;
    assert!(has("redrive-reserve"));
    assert!(!has("-delete"));
    store.close()?;

    let store = quiet(&disk).read_only().open(DIR)?;
    for refused in [store.release_reserve(), store.restore_reserve(), store.remove_deleted()] {
        assert!(matches!(refused, Err(StoreError::ReadOnly)));
    }
    Ok(())
}

#[test]
fn a_topic_that_another_program_has_written_to_since_its_deletion_began_is_kept() -> Outcome {
    let disk = CrashStorage::new(0);
    let stop_at_first_partition = |call, path: &Path| {
        fail_if(call == "rename" && path.ends_with("orders-2"), io::Error::other("stopped"))
    };

    let store = prepare(hooked(&disk, stop_at_first_partition).clock(clock()))?;
    assert!(delete(&store).is_err());
    kill(&disk, &store);

    // A broker opens every log, and so deletes this witness too.
    disk.remove_file(&Path::new(DIR).join(WITNESS))?;
    open_elsewhere(&disk, "orders", Some("kept"))?;

    let orders = quiet(&disk).open(DIR)?.get_topic("orders").ok_or("no topic")?;
    assert_eq!(values(&orders, 0), ["a", "b", "kept"]);
    Ok(())
}

#[test]
fn positions_that_cannot_be_deleted_stop_neither_the_store_nor_its_next_open() -> Outcome {
    let disk = CrashStorage::new(0);
    let reader = "r".repeat(1000);
    let store = prepare(quiet(&disk))?;
    let mut txn = store.producer("p")?.begin()?;
    txn.set_position(&reader, &store.get_topic("orders").ok_or("no topic")?, 0, 1)?;
    txn.commit()?;

    // The reader's tombstone no longer fits.
    store.topic("__consumer_offsets", TopicConfig::partitions(1).set("max.message.bytes", 512))?;
    delete(&store)?;
    store.close()?;

    let store = quiet(&disk).open(DIR)?;
    let orders = store.create_topic("orders", TopicConfig::partitions(1))?;
    assert_eq!(store.position(&reader, &orders, 0)?, None);
    Ok(())
}

#[test]
fn a_clean_shutdown_leaves_no_partition_of_a_deleted_topic() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = quiet(&disk).replicated().open(DIR)?;
    store.topic("orders", TopicConfig::partitions(1).set("preallocate", true).set("segment.bytes", 1000))?;

    delete(&store)?;
    assert_eq!(deleted_partitions(&disk), 1);

    store.close()?;
    assert_eq!(deleted_partitions(&disk), 0);
    assert_verifies(&disk, DIR)
}

/// Options under which the first `count` loads of the positions meet an I/O error.
fn failing_loads(disk: &CrashStorage, count: usize) -> StoreOptions {
    let calls = AtomicUsize::new(0);
    let fail = move |_, path: &Path| {
        // A load does without a checkpoint that it cannot read.
        let is_loading = std::thread::current().name() == Some("redrive-offsets")
            && !path.ends_with("redrive-offsets-checkpoint");
        fail_if(
            is_loading && calls.fetch_add(1, Ordering::Relaxed) < count,
            io::Error::from_raw_os_error(nix::libc::EIO),
        )
    };
    hooked(disk, fail).clock(clock())
}

#[test]
fn a_deletion_leaves_no_position_although_their_load_meets_an_io_error() -> Outcome {
    let disk = CrashStorage::new(0);
    prepare(quiet(&disk))?.close()?;

    // One fails before the deletion, and one in it.
    let store = failing_loads(&disk, 2).open(DIR)?;
    assert!(describe(&store).is_err());
    delete(&store)?;
    assert_eq!(describe(&store)?, DELETED);
    Ok(store.close()?)
}

#[test]
fn unreadable_positions_stop_no_open_and_are_deleted_once_they_can_be_read() -> Outcome {
    let disk = CrashStorage::new(0);
    prepare(quiet(&disk))?.close()?;

    let store = failing_loads(&disk, usize::MAX).open(DIR)?;
    delete(&store)?;
    store.close()?;

    failing_loads(&disk, usize::MAX).open(DIR)?.close()?;
    assert_eq!(settled(&disk, quiet)?, DELETED);
    Ok(())
}

#[test]
fn a_load_of_the_positions_that_meets_an_io_error_is_repeated() -> Outcome {
    let disk = CrashStorage::new(0);
    prepare(quiet(&disk))?.close()?;

    let clock = clock();
    let store = failing_loads(&disk, 1).clock(clock.clone()).open(DIR)?;
    let orders = store.get_topic("orders").ok_or("no topic")?;
    assert!(matches!(store.position("reader", &orders, 0), Err(StoreError::Unavailable(_))));

    clock.advance(10_000);
    assert_eq!(store.position("reader", &orders, 0)?, Some(2));
    Ok(())
}

#[test]
fn a_reconfiguration_does_not_recover_a_log_that_has_failed_in_a_swap() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = quiet(&disk).set("log.cleaner.threads", 0).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).compacted())?;
    for value in ["a", "b"] {
        orders.append(0, "key", value)?;
    }
    store.close()?;

    // The background cleaner's failure stops the store only at its next check, and the clock stands still.
    let failing = AtomicBool::new(true);
    let fail_swap = move |call, path: &Path| {
        let is_swap = call == "rename" && path.ends_with("orders-0/00000000000000000000.log.swap");
        fail_if(is_swap && failing.swap(false, Ordering::Relaxed), io::Error::other("an injected error"))
    };

    let store = hooked(&disk, fail_swap).clock(clock()).set("log.cleaner.threads", 1).open(DIR)?;
    let log = Arc::clone(store.broker().partition("orders", 0)?.log());
    log.roll(0)?;
    eventually(|| log.is_poisoned());

    drop(store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 5000)));
    assert!(disk.content(Path::new(DIR).join("orders-0/00000000000000000000.log.swap")).is_some());

    drop(store.close());
    assert_eq!(values_of(&quiet(&disk).open(DIR)?, "orders", 0)?, ["b"]);
    Ok(())
}

#[test]
fn a_deletion_after_the_journal_has_failed_does_not_hide_a_lost_compacted_segment() -> Outcome {
    let disk = CrashStorage::new(0);
    let is_journal_write = |call: &str, path: &Path| call == "write_at" && is_journal(path);
    let (options, is_full) = failing_on_demand(&disk, ErrorKind::StorageFull, is_journal_write);

    let store = prepare(options.clock(clock()))?;
    let table = store.topic("table", TopicConfig::partitions(1).compacted())?;
    let producer = store.producer("p")?;
    for value in ["a", "b"] {
        commit(&producer, &table, value)?;
        table.compact()?;
    }

    is_full.store(true, Ordering::Relaxed);
    assert!(matches!(commit(&producer, &table, "c"), Err(StoreError::DiskFull(_))));
    store.delete_topic("orders")?;
    kill(&disk, &store);
    let mut image = capture(&disk);

    // `verify` and `recover` know why the partitions are missing, as a store does.
    let whole = restore(&image);
    let status = LogDir::open(Arc::new(whole.clone()), Path::new(DIR))?.journal_status()?;
    assert!(matches!(status, JournalStatus::Complete), "{status:?}");
    assert!(quiet(&whole).open(DIR)?.get_topic("orders").is_none());

    let mut damaged = image.clone();
    damaged.insert("redrive-topic-change".into(), b"damaged".to_vec());
    let status = LogDir::open(Arc::new(restore(&damaged)), Path::new(DIR))?.journal_status()?;
    assert!(matches!(status, JournalStatus::Inconsistent(_)), "{status:?}");

    image.retain(|path, _| !path.to_string_lossy().starts_with("table-0/00000000000000000000."));
    let refused = quiet(&restore(&image)).open(DIR);
    assert!(matches!(&refused, Err(error) if error.to_string().contains("table-0")), "{refused:?}");
    Ok(())
}

#[test]
fn a_directory_that_a_deletion_has_to_leave_is_no_loss_after_a_kill() -> Outcome {
    let disk = CrashStorage::new(0);
    let is_mount_point = |call, path: &Path| {
        fail_if(
            ["rename", "remove_dir"].contains(&call) && path.ends_with("orders-1"),
            ErrorKind::ResourceBusy,
        )
    };
    let options = || hooked(&disk, is_mount_point).clock(clock());
    // The close checkpoints each recovery point.
    prepare(options())?.close()?;

    let store = options().open(DIR)?;
    store.delete_topic("orders")?;
    kill(&disk, &store);

    let store = options().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(3))?;
    assert_eq!(values(&orders, 1), [""; 0]);
    Ok(store.close()?)
}
