//! The library inside other programs: on their threads and tasks, and under their system call filter.

use std::fs::{self, File};
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, fstatfs};
use rayon::ThreadPoolBuilder;
use rayon::prelude::*;
use redrive::internals::verify::Verify;
use redrive::io::{Cache, FileSystem};
use redrive::log_dir::LogDir;
use redrive::replay::{IoChoice, IoUsed, Replay};
use redrive::store::{Store, StoreError, TableOptions, Topic, TopicConfig};
use redrive::{TransactionFilter, block_on};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::isolation::ran_in_child;
use redrive_tests::kernel_probe::{require_eviction, require_uring};
use redrive_tests::scale::scratch_dir;
use redrive_tests::seccomp::{as_system_service, refuse_new_threads, without_ofd_locks};

use super::support::{DIR, Outcome, eventually, in_memory};

const TWO: NonZero<usize> = NonZero::new(2).unwrap();
const KEYS: usize = 1000;

/// Commits 4 MB, which a table scans on several threads.
fn commit_keys(store: &Store, topic: &Topic, byte: u8) -> Result<(), StoreError> {
    let mut txn = store.producer(topic.name())?.begin()?;
    for key in 0..KEYS {
        txn.send(topic, 0, key.to_string(), [byte; 4000])?;
    }
    txn.commit()
}

fn on_two_threads() -> TableOptions {
    TableOptions::default().threads(2)
}

/// Makes the calls of a store's whole life, and then reads its directory as the tools do.
fn use_everything(directory: &Path) -> Outcome {
    let path = directory.join("store");
    for life in 0..2 {
        let store = Store::open(&path)?;
        let stock = store.topic("stock", TopicConfig::partitions(2).compacted())?;
        let table = stock.table_with(on_two_threads())?;
        commit_keys(&store, &stock, life)?;
        assert_eq!(table.get("7")?.as_deref(), Some(&[life; 4000][..]));
        assert_eq!(table.len()?, KEYS);
        assert_eq!(table.iter()?.count(), KEYS);
        stock.compact()?;
        table.checkpoint()?;

        let queue = store.create_topic("queue", TopicConfig::partitions(1))?;
        assert_eq!(queue.append(0, "key", "first")?, 0);
        assert_eq!(block_on(queue.append_async(0, "key", "second"))?, 1);
        assert!(queue.wait(0, 1, Duration::MAX)?);

        let mut txn = store.producer("reader")?.begin()?;
        txn.set_position("reader", &queue, 0, 2)?;
        block_on(txn.commit_async())?;
        assert_eq!(store.position("reader", &queue, 0)?, Some(2));
        assert_eq!(queue.delete_records(0, 1)?, 1);
        assert_eq!(queue.read_committed(0, ..)?.count(), 1);

        assert!(store.broker().list_transactions(&TransactionFilter::default())?.missing.is_empty());
        store.metrics();
        store.sync()?;
        store.backup(directory.join(format!("backup-{life}")))?;
        store.delete_topic("queue")?;
        store.close()?;
    }

    assert_tools_read(&path)
}

/// Reads a closed store as the tools do.
fn assert_tools_read(path: &Path) -> Outcome {
    assert_eq!(redrive::replay(path)?.threads(TWO).run()?.maps().count(), 1);
    let report = Verify::open(Arc::new(FileSystem), [path])?.run(&AtomicBool::new(false), &mut |_| {})?;
    assert_eq!(report.errors(), 0);
    Ok(())
}

fn use_everything_in_a_new_directory() {
    use_everything(tempfile::tempdir().expect("a directory").path()).expect("every call succeeds");
}

/// The pool has one thread, so its other task can run early only inside a call.
#[test]
fn a_call_from_a_rayon_task_runs_no_other_task_of_its_pool() -> Outcome {
    let has_run = Arc::new(AtomicBool::new(false));
    let set_by_task = Arc::clone(&has_run);
    let has_run_early = ThreadPoolBuilder::new().num_threads(1).build()?.install(|| {
        rayon::spawn(move || set_by_task.store(true, Ordering::SeqCst));
        use_everything_in_a_new_directory();
        has_run.load(Ordering::SeqCst)
    });
    assert!(!has_run_early);
    Ok(())
}

#[test]
fn rayon_tasks_read_one_table_after_a_large_commit() -> Outcome {
    let store = in_memory().open(DIR)?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    let table = stock.table_with(on_two_threads())?;
    let pool = ThreadPoolBuilder::new().num_threads(4).build()?;

    commit_keys(&store, &stock, 1)?;
    let values = (0..KEYS).into_par_iter().map(|key| table.get(key.to_string()));
    assert_eq!(pool.install(|| values.filter(|value| matches!(value, Ok(Some(_)))).count()), KEYS);

    drop(table);
    commit_keys(&store, &stock, 2)?;
    let lengths = (0..16).into_par_iter().map(|_| stock.table_with(on_two_threads())?.len());
    assert_eq!(pool.install(|| lengths.collect::<Result<Vec<_>, _>>())?, [KEYS; 16]);
    Ok(())
}

#[test]
fn calls_leave_no_thread_and_never_start_the_global_rayon_pool() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let threads = || fs::read_dir("/proc/self/task").expect("procfs").count();
    let before = threads();
    use_everything_in_a_new_directory();
    eventually(|| threads() == before);
    // This fails if the pool was started.
    ThreadPoolBuilder::new().num_threads(1).build_global()?;
    Ok(())
}

#[test]
fn every_parallel_step_runs_on_the_calling_thread_if_no_thread_can_start() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    let path = directory.path().join("store");
    let store = Store::open(&path)?;

    refuse_new_threads();
    let stock = store.topic("stock", TopicConfig::partitions(2).compacted())?;
    let table = stock.table_with(on_two_threads())?;
    for byte in 0..2 {
        commit_keys(&store, &stock, byte)?;
        assert_eq!(table.get("7")?.as_deref(), Some(&[byte; 4000][..]));
    }

    stock.compact()?;
    table.checkpoint()?;
    assert_eq!(stock.table_with(on_two_threads().checkpoints(false))?.len()?, KEYS);
    store.backup(directory.path().join("backup"))?;
    store.close()?;

    assert_tools_read(&path)
}

#[test]
fn blocking_calls_work_in_a_tokio_task_with_no_other_thread() -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    Ok(runtime.block_on(runtime.spawn(async { use_everything_in_a_new_directory() }))?)
}

#[test]
fn tokio_tasks_await_the_futures_of_one_store() -> Outcome {
    let store = in_memory().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build()?;

    let mut tasks = Vec::new();
    for number in 0..16 {
        let store = store.clone();
        let orders = orders.clone();
        tasks.push(runtime.spawn(async move {
            let name = number.to_string();
            let offset = orders.append_async(0, &name, "appended").await?;
            orders.wait_async(0, offset).await?;
            let mut txn = store.producer_async(&name).await?.begin()?;
            txn.set_position(&name, &orders, 0, number)?;
            txn.commit_async().await?;
            store.position_async(&name, &orders, 0).await
        }));
    }

    for (number, task) in (0..).zip(tasks) {
        assert_eq!(runtime.block_on(task)??, Some(number));
    }
    Ok(())
}

#[test]
fn scoped_threads_share_the_handles_of_one_store() -> Outcome {
    let store = in_memory().open(DIR)?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    let table = stock.table()?;
    let producer = store.producer("shared")?;
    let write_and_read = |key: &str| {
        let mut txn = producer.begin()?;
        txn.send(&stock, 0, key, key)?;
        txn.commit()?;
        table.get(key)
    };

    thread::scope(|scope| {
        for key in ["a", "b", "c", "d"] {
            scope.spawn(move || assert_eq!(write_and_read(key).unwrap().as_deref(), Some(key.as_bytes())));
        }
    });
    assert_eq!(table.len()?, 4);
    Ok(())
}

#[test]
fn the_library_runs_under_the_system_call_filter_of_a_service() {
    if !ran_in_child() {
        as_system_service(use_everything_in_a_new_directory);
    }
}

/// A closed store whose transaction log has one record.
fn closed_store() -> Outcome<tempfile::TempDir> {
    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory)?;
    store.producer("p")?;
    store.close()?;
    Ok(directory)
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn every_io_mode_runs_under_the_system_call_filter_of_a_service() -> Outcome {
    require_uring();
    if ran_in_child() {
        return Ok(());
    }

    let directory = closed_store()?;
    let load = |io| as_system_service(|| redrive::replay(directory.path())?.io(io).run());
    assert_eq!(load(IoChoice::Pread)?.io, IoUsed::Pread);
    assert_eq!(load(IoChoice::Mmap)?.io, IoUsed::Mmap);
    assert_eq!(load(IoChoice::Uring)?.io, IoUsed::Uring);
    Ok(())
}

#[test]
#[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
fn under_a_system_call_filter_a_load_tells_warm_from_cold_or_says_mixed() -> Outcome {
    require_eviction();
    if ran_in_child() {
        return Ok(());
    }

    let directory = closed_store()?;
    let load = || as_system_service(|| redrive::replay(directory.path())?.run());
    let segment = File::open(directory.path().join("__transaction_state-0/00000000000000000000.log"))?;
    assert_eq!(load()?.cache, Cache::Warm);

    let mut after_eviction = Cache::Warm;
    // The probe itself starts to read the page, and finds it if its thread is delayed for that long.
    for _ in 0..50 {
        posix_fadvise(&segment, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        after_eviction = load()?.cache;
        if after_eviction != Cache::Warm {
            break;
        }
    }

    // Some other file systems, such as overlayfs, refuse reads that may not wait.
    let is_ext4 = fstatfs(&segment)?.filesystem_type() == EXT4_SUPER_MAGIC;
    assert!(
        after_eviction == Cache::Cold || !is_ext4 && after_eviction == Cache::Mixed,
        "{after_eviction:?}"
    );
    Ok(())
}

#[test]
fn under_a_system_call_filter_a_log_in_the_page_cache_is_mapped() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    // The temporary directory is on overlayfs in a container, and the scratch directory is on tmpfs elsewhere. Both
    // refuse reads that may not wait.
    for directory in [tempfile::tempdir()?, scratch_dir()?] {
        let store = Store::open(&directory)?;
        store.producer("writer")?;
        store.close()?;
        let load = |io| redrive::replay(directory.path())?.io(io).run();
        // A mapping fills the page cache even where reads and writes bypass it, as on ZFS.
        assert!(load(IoChoice::Mmap)?.is_complete());

        let loaded = as_system_service(|| load(IoChoice::Auto))?;
        assert!(loaded.get("writer")?.is_some());
        assert_eq!(loaded.cache, Cache::Warm, "{directory:?}");
        assert_eq!(loaded.io, IoUsed::Mmap, "{directory:?}");
    }
    Ok(())
}

#[test]
fn a_kernel_without_open_file_description_locks_is_named_in_the_error() -> Outcome {
    let directory = closed_store()?;
    let open = without_ofd_locks(|| Store::open(&directory)).err().ok_or("the store opened")?;
    let load =
        without_ofd_locks(|| redrive::replay(directory.path())?.run()).err().ok_or("the log loaded")?;

    for error in [open.to_string(), load.to_string()] {
        assert!(error.contains("has no open file description locks"), "{error}");
    }
    Ok(())
}

#[test]
fn a_replay_fails_while_a_store_is_being_opened_and_works_once_it_runs() -> Outcome {
    let directory = closed_store()?;
    let path = directory.path().to_owned();
    let replay = move || redrive::replay(&path)?.run().map(drop);
    // After a crash, the journal may have records that the segments lack.
    fs::remove_file(directory.path().join(".kafka_cleanshutdown"))?;

    // The first segment that the open touches comes after its lock, and before the end of its recovery.
    let during_open = Arc::new(OnceLock::new());
    let storage = hooked(Arc::new(FileSystem), {
        let replay = replay.clone();
        let during_open = Arc::clone(&during_open);
        move |_, file| {
            if file.extension().is_some_and(|extension| extension == "log") {
                during_open.get_or_init(&replay);
            }
            Ok(())
        }
    });
    let store = Store::options().storage(storage).open(&directory)?;

    let error =
        during_open.get().and_then(|result| result.as_ref().err()).ok_or("the replay has succeeded")?;
    assert!(error.to_string().contains("it is being opened"), "{error}");
    replay()?;
    Ok(store.close()?)
}

#[test]
fn a_replay_fails_if_a_crashed_store_is_opened_and_closed_after_its_listing() -> Outcome {
    let directory = closed_store()?;
    let path = directory.path().to_owned();
    fs::remove_file(path.join(".kafka_cleanshutdown"))?;

    // The replay lists its segments, and then looks for a store's settings before it reads the journal.
    let has_listed = AtomicBool::new(false);
    let visit = OnceLock::new();
    let storage = hooked(Arc::new(FileSystem), move |_, file| {
        has_listed.fetch_or(file.extension().is_some_and(|extension| extension == "log"), Ordering::Relaxed);
        if has_listed.load(Ordering::Relaxed) && file.ends_with("redrive-store.conf") {
            visit
                .get_or_init(|| Store::open(&path).and_then(|store| store.close()).expect("a healthy store"));
        }
        Ok(())
    });

    let replayed = Replay::open(storage, [directory.path()])?.run();
    let error = replayed.err().ok_or("the replay has succeeded")?;
    assert!(error.to_string().contains("it is being opened"), "{error}");
    Ok(())
}

#[test]
fn a_store_whose_lock_file_was_removed_still_excludes_others() -> Outcome {
    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory)?;
    fs::remove_file(directory.path().join(".lock"))?;

    assert!(LogDir::open(Arc::new(FileSystem), directory.path())?.is_held());
    for _ in 0..2 {
        assert!(matches!(Store::open(&directory), Err(StoreError::Locked(_))));
    }

    store.close()?;
    Ok(Store::open(&directory)?.close()?)
}
