//! A store touches only its own files, and does not open a directory whose files are from different moments.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::{fs, io};

use redrive::NewRecord;
use redrive::batch::BatchBuilder;
use redrive::internals::{SalvageReport, mark_compacted_copy, salvage};
use redrive::io::Storage;
use redrive::log_dir::LogDir;
use redrive::testing::CrashStorage;
use redrive::{Offset, Store, StoreError, Topic, TopicConfig, block_on};
use redrive_tests::files::read_tree;
use redrive_tests::scale::{scaled, scratch_dir};

use super::hooked::{fail_if, hooked};
use super::image::{Image, capture, is_segment, kill, lose_power, restore, take_from};
use super::layout::WITNESS;
use super::support::{
    DIR, Outcome, START_MS, assert_verifies, clock, commit, eventually, quiet, values_of, with_orders,
};

fn topic(store: &Store, name: &str) -> Outcome<Topic> {
    Ok(store.get_topic(name).ok_or("no topic")?)
}

/// The directory after one more run of the store.
fn after_run(image: &Image, run: impl FnOnce(&Store) -> Outcome) -> Outcome<Image> {
    let disk = restore(image);
    let store = quiet(&disk).open(DIR)?;
    run(&store)?;
    store.close()?;
    Ok(capture(&disk))
}

/// A closed store with one commit in both partitions of `orders`.
fn closed() -> Outcome<Image> {
    after_run(&Image::new(), |store| {
        Ok(commit(&store.producer("p")?, &store.topic("orders", TopicConfig::partitions(2))?, "first")?)
    })
}

/// Returns the error of an open, which must change nothing.
fn refusal(image: &Image) -> Outcome<String> {
    let disk = restore(image);
    let error = quiet(&disk).open(DIR).err().ok_or("the directory opened")?;
    assert!(capture(&disk) == *image, "the refusal has changed a file: {error}");
    Ok(error.to_string())
}

#[test]
fn a_copy_that_began_before_a_commit_does_not_open_with_half_of_it() -> Outcome {
    let before = closed()?;
    // The coordinator of the earlier files does not know the second id.
    for id in ["p", "new"] {
        let after = after_run(&before, |store| {
            Ok(commit(&store.producer(id)?, &topic(store, "orders")?, "second")?)
        })?;

        for newer in [&["__transaction_state-0", "orders-0"][..], &["orders-0"], &["__transaction_state-0"]] {
            let mut copy = before.clone();
            newer.iter().for_each(|directory| take_from(&mut copy, &after, directory));
            let error = refusal(&copy).map_err(|error| format!("{id}, {newer:?}: {error}"))?;
            assert!(error.contains("does not match the rest of its directory"), "{error}");
        }
    }
    Ok(())
}

/// A store whose topic `events` has the values 0 to 9, and the same after the first five were deleted.
fn before_and_after_deletion() -> Outcome<(Image, Image)> {
    let disk = CrashStorage::new(0);
    let store = quiet(&disk).open("/source")?;
    let events = store.topic("events", TopicConfig::partitions(1))?;
    for number in 0..10 {
        events.append(0, "key", number.to_string())?;
    }

    store.backup(DIR)?;
    let backup = capture(&disk);
    let trimmed = after_run(&backup, |store| Ok(topic(store, "events")?.delete_records(0, 5).map(drop)?))?;
    Ok((backup, trimmed))
}

#[test]
fn a_topic_that_is_copied_in_by_hand_is_refused_until_it_has_its_log_start_offset() -> Outcome {
    let (_, source) = before_and_after_deletion()?;
    let after_deletion = after_run(&source, |store| Ok(store.delete_topic("events")?))?;
    for mut image in [closed()?, after_deletion] {
        take_from(&mut image, &source, "events-0");
        let error = refusal(&image)?;
        assert!(
            error.contains("add the line \"events 0 5\" to /data/store/log-start-offset-checkpoint"),
            "{error}"
        );

        image.insert("log-start-offset-checkpoint".into(), b"0\n1\nevents 0 5\n".to_vec());
        assert_eq!(values_of(&quiet(&restore(&image)).open(DIR)?, "events", 0)?.concat(), "56789");
    }
    Ok(())
}

#[test]
fn a_topic_without_deleted_records_can_be_copied_in_by_hand() -> Outcome {
    let mut image = closed()?;
    let (source, _) = before_and_after_deletion()?;
    take_from(&mut image, &source, "events-0");
    assert_eq!(values_of(&quiet(&restore(&image)).open(DIR)?, "events", 0)?.concat(), "0123456789");
    Ok(())
}

#[test]
fn a_backup_that_is_copied_over_its_store_is_refused_and_loses_no_record_again() -> Outcome {
    let (backup, mut image) = before_and_after_deletion()?;
    image.extend(backup);
    let error = refusal(&image)?;
    assert!(error.contains("one copy of the store was written over another"), "{error}");

    let store = quiet(&restore(&image)).accept_data_loss().open(DIR)?;
    assert_eq!(values_of(&store, "events", 0)?.concat(), "0123456789");
    Ok(())
}

#[test]
fn a_newer_copy_over_an_older_one_does_not_revive_a_deleted_topic() -> Outcome {
    let mut image = closed()?;
    image.extend(after_run(&image, |store| Ok(store.delete_topic("orders")?))?);
    let error = refusal(&image)?;
    assert!(error.contains("one copy of the store was written over another"), "{error}");
    Ok(())
}

/// A directory is removed or emptied one entry at a time. So a store that has written may miss a segment before it misses
/// its journal, and then names the segment instead of the directory.
fn assert_misses_its_files(error: &StoreError) {
    let error = error.to_string();
    let causes = ["its files were deleted", "removed or replaced while its log was open"];
    assert!(causes.iter().any(|cause| error.contains(cause)), "{error}");
}

#[test]
fn a_store_whose_directory_is_replaced_stops_and_leaves_the_new_one_alone() -> Outcome {
    for is_moved in [false, true] {
        let parent = scratch_dir()?;
        let [path, aside, backup] = ["data", "aside", "backup"].map(|name| parent.path().join(name));
        let old = Store::open(&path)?;
        let orders = old.topic("orders", TopicConfig::partitions(1))?;
        orders.append(0, "key", "backed up")?;
        old.backup(&backup)?;
        orders.append(0, "key", "later")?;

        if is_moved { fs::rename(&path, &aside) } else { fs::remove_dir_all(&path) }?;
        fs::rename(&backup, &path)?;
        let restored = read_tree(&path);

        assert_misses_its_files(&old.close().err().ok_or("the close succeeded")?);
        assert!(read_tree(&path) == restored, "the old store has written to the new directory");

        assert_eq!(values_of(&Store::open(&path)?, "orders", 0)?, ["backed up"]);
        if is_moved {
            assert_eq!(values_of(&Store::open(&aside)?, "orders", 0)?, ["backed up", "later"]);
        }
    }
    Ok(())
}

/// Does what `rm -rf DIRECTORY/*` does to a mount point: the directory and its `.lock` stay.
fn empty(directory: &Path) -> io::Result<()> {
    // Renaming each entry away cannot fail if the store creates a file in it concurrently.
    let trash = tempfile::tempdir_in(directory.join(".."))?;
    move_visible_entries(directory, trash.path())
}

fn move_visible_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if name.as_encoded_bytes().starts_with(b".") {
            continue;
        }
        match fs::rename(from.join(&name), to.join(&name)) {
            // The store has renamed a temporary file.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            moved => moved?,
        }
    }
    Ok(())
}

#[test]
fn a_store_whose_volume_is_emptied_leaves_a_restored_backup_alone() -> Outcome {
    // Each sync switches to the journal's other file.
    for syncs in 0..3 {
        let parent = scratch_dir()?;
        let [volume, backup] = ["volume", "backup"].map(|name| parent.path().join(name));
        let old = Store::open(&volume)?;
        let orders = old.topic("orders", TopicConfig::partitions(1))?;
        orders.append(0, "key", "backed up")?;
        old.backup(&backup)?;

        for _ in 0..syncs {
            orders.append(0, "key", "later")?;
            old.sync()?;
        }
        old.check()?;

        empty(&volume)?;
        move_visible_entries(&backup, &volume)?;
        let restored = read_tree(&volume);

        assert_misses_its_files(&old.close().err().ok_or("the close succeeded")?);
        assert!(read_tree(&volume) == restored, "the old store has written to the backup");

        assert_eq!(values_of(&Store::open(&volume)?, "orders", 0)?, ["backed up"]);
    }
    Ok(())
}

#[test]
fn a_store_that_only_appends_notices_that_its_directory_is_gone_or_emptied() -> Outcome {
    for is_moved in [true, false] {
        let parent = scratch_dir()?;
        let path = parent.path().join("data");
        let store = Store::open(&path)?;
        let orders = store.topic("orders", TopicConfig::partitions(1))?;

        if is_moved { fs::rename(&path, parent.path().join("aside")) } else { empty(&path) }?;
        eventually(|| orders.append(0, "key", "value").is_err());
        assert_misses_its_files(&block_on(store.failed()));
        assert_eq!(path.exists(), !is_moved);
    }
    Ok(())
}

#[test]
fn a_store_that_only_appends_notices_that_one_partition_was_removed() -> Outcome {
    for is_replicated in [false, true] {
        let dir = scratch_dir()?;
        let options = if is_replicated { Store::options().replicated() } else { Store::options() };
        let store = options.open(&dir)?;
        let partition = store.topic("orders", TopicConfig::partitions(2))?.partition(1)?;
        if is_replicated {
            partition.become_leader(1)?;
        }
        let append = || {
            let mut batch = BatchBuilder::new(Offset(0));
            batch.push(&NewRecord { value: Some(b"apples"), ..NewRecord::default() }).expect("a record");
            partition.append(&mut batch.build().expect("a batch"), None).map(drop)
        };
        append()?;

        fs::remove_dir_all(dir.path().join("orders-1"))?;

        eventually(|| append().is_err());
        let error = append().unwrap_err().to_string();
        assert!(error.contains("removed or replaced while its log was open"), "{error}");
    }
    Ok(())
}

#[test]
fn a_replicated_store_whose_volume_is_emptied_fails_its_check() -> Outcome {
    let parent = scratch_dir()?;
    let volume = parent.path().join("volume");
    let store = Store::options().replicated().open(&volume)?;
    store.check()?;

    empty(&volume)?;
    let error = store.check().err().ok_or("the check passed")?;
    assert!(error.to_string().contains("its files were deleted"), "{error}");
    Ok(())
}

#[test]
fn a_directory_that_is_only_named_like_a_partition_is_left_alone() -> Outcome {
    let disk = restore(&closed()?);
    let [empty, full] = ["backup-20260101", "exports-2026"].map(|name| Path::new(DIR).join(name));
    disk.create_dir(&empty)?;
    disk.create_dir(&full)?;
    disk.create_file(&full.join("report.csv"))?;

    let store = quiet(&disk).open(DIR)?;
    let names = Vec::from_iter(store.topics().iter().map(|topic| topic.name().to_owned()));
    assert_eq!(names, ["__transaction_state", "orders"]);

    kill(&disk, &store);
    quiet(&disk).open(DIR)?.close()?;
    assert_eq!([disk.list(&empty)?.len(), disk.list(&full)?.len()], [0, 1]);
    assert_verifies(&disk, DIR)?;

    // The removal of such a directory is no loss, even after a crash.
    kill(&disk, &quiet(&disk).open(DIR)?);
    disk.remove_dir(&empty)?;
    assert_eq!(values_of(&quiet(&disk).open(DIR)?, "orders", 1)?, ["first"]);
    Ok(())
}

#[test]
fn an_unreadable_directory_a_dangling_link_and_a_lone_topic_id_are_no_partitions() -> Outcome {
    let dir = scratch_dir()?;
    Store::open(&dir)?.close()?;
    fs::create_dir(dir.path().join("exports-2026"))?;
    std::os::unix::fs::symlink("nowhere", dir.path().join("backup-20260101"))?;
    fs::create_dir(dir.path().join("lone-0"))?;
    fs::write(dir.path().join("lone-0/partition.metadata"), "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAg")?;

    let is_private = |_, path: &Path| fail_if(path.ends_with("exports-2026"), ErrorKind::PermissionDenied);
    let storage = redrive_tests::harness::hooked::hooked(Arc::new(redrive::io::FileSystem), is_private);
    let store = Store::options().storage(storage).open(&dir)?;
    assert_eq!(store.topics().len(), 1, "only __transaction_state");
    Ok(store.close()?)
}

#[test]
fn a_new_store_adopts_no_empty_directory() -> Outcome {
    let disk = CrashStorage::new(0);
    for path in ["/data", DIR, "/data/store/exports-2026"] {
        disk.create_dir(Path::new(path))?;
    }
    assert!(quiet(&disk).open(DIR)?.get_topic("exports").is_none());
    assert_eq!(disk.list(Path::new("/data/store/exports-2026"))?, []);
    Ok(())
}

#[test]
fn a_topic_does_not_take_over_a_directory_with_other_files() -> Outcome {
    let mut image = closed()?;
    image.insert("exports-1/report.csv".into(), b"mine".to_vec());
    let store = quiet(&restore(&image)).open(DIR)?;

    let refused = store.topic("exports", TopicConfig::partitions(2));
    assert!(
        matches!(&refused, Err(StoreError::InvalidConfig(text)) if text.contains("exports-1")),
        "{refused:?}"
    );
    Ok(store.check()?)
}

#[test]
fn a_copy_opens_beside_a_running_program() -> Outcome {
    let parent = scratch_dir()?;
    let [original, copy] = ["original", "copy"].map(|name| parent.path().join(name));
    Store::open(&original)?.close()?;
    assert!(Command::new("cp").arg("-r").arg(&original).arg(&copy).status()?.success());

    // A program that is running cannot be opened for writing.
    fs::write(copy.join("program"), "")?;
    let is_busy = |call, path: &Path| {
        fail_if(call == "open_writable" && path.ends_with("program"), ErrorKind::ExecutableFileBusy)
    };

    let storage = redrive_tests::harness::hooked::hooked(Arc::new(redrive::io::FileSystem), is_busy);
    Ok(Store::options().storage(storage).open(&copy)?.close()?)
}

#[test]
fn a_read_only_store_is_backed_up_without_a_change() -> Outcome {
    let disk = CrashStorage::new(0);
    let (store, orders) = with_orders(quiet(&disk))?;
    commit(&store.producer("p")?, &orders, "first")?;
    lose_power(&disk, &store, 1);
    let image = capture(&disk);

    quiet(&disk).read_only().open(DIR)?.backup("/backup")?;
    assert!(capture(&disk) == image);
    assert_verifies(&disk, "/backup")?;
    let copy = quiet(&disk).open("/backup")?;
    assert_eq!(values_of(&copy, "orders", 1)?, ["first"]);
    assert_eq!(copy.properties()?.get("log.cleaner.threads"), None);
    Ok(())
}

#[test]
fn a_store_whose_disk_fills_up_at_any_write_is_backed_up_with_whole_commits_and_topics() -> Outcome {
    for writes in (0..).step_by(scaled(3, 1)) {
        let disk = CrashStorage::new(0);
        let is_filling = Arc::new(AtomicBool::new(false));
        let has_begun = Arc::clone(&is_filling);
        let count = AtomicUsize::new(0);
        let fill = move |call, path: &Path| {
            let needs_space = call == "write_at" && path.starts_with(DIR) && has_begun.load(Ordering::SeqCst);
            fail_if(needs_space && count.fetch_add(1, Ordering::SeqCst) >= writes, ErrorKind::StorageFull)
        };

        let (store, orders) = with_orders(hooked(&disk, fill).clock(clock()))?;
        let producer = store.producer("p")?;
        commit(&producer, &orders, "first")?;

        is_filling.store(true, Ordering::SeqCst);
        let is_committed = commit(&producer, &orders, "second").is_ok();
        let is_created = store.topic("added", TopicConfig::partitions(3)).is_ok();

        store.backup("/backup").map_err(|error| format!("after {writes} writes: {error}"))?;
        assert_verifies(&disk, "/backup")?;
        let copy = quiet(&disk).open("/backup")?;

        let copied = values_of(&copy, "orders", 0)?;
        assert_eq!(copied, values_of(&copy, "orders", 1)?, "after {writes} writes");
        assert!(
            copied == ["first", "second"] || copied == ["first"] && !is_committed,
            "{writes}: {copied:?}"
        );

        let added = copy.get_topic("added").map(|added| added.partition_count());
        assert!(added == Some(3) || added.is_none() && !is_created, "{writes}: {added:?}");
        if is_created {
            assert!(writes > 9, "only {writes} writes were tried");
            break;
        }
    }
    Ok(())
}

#[test]
fn a_partition_that_a_broker_has_set_aside_is_named_and_not_given_up() -> Outcome {
    let mut whole = closed()?;
    whole.remove(Path::new(WITNESS));
    let set_aside = |path: PathBuf| {
        let suffix = ".0123456789abcdef0123456789abcdef-stray/";
        PathBuf::from(path.to_string_lossy().replace('/', suffix))
    };
    let image = Image::from_iter(whole.clone().into_iter().map(|(path, bytes)| (set_aside(path), bytes)));

    let error = refusal(&image)?;
    assert!(error.contains("__transaction_state-0.0123456789abcdef0123456789abcdef-stray"), "{error}");
    assert!(!error.contains("accept"), "{error}");
    assert!(quiet(&restore(&image)).accept_data_loss().open(DIR).is_err());
    assert_eq!(values_of(&quiet(&restore(&whole)).open(DIR)?, "orders", 0)?, ["first"]);
    Ok(())
}

#[test]
fn a_salvage_reports_the_stray_producer_that_it_gives_up_and_a_second_changes_nothing() -> Outcome {
    let before = closed()?;
    let after =
        after_run(&before, |store| Ok(commit(&store.producer("p")?, &topic(store, "orders")?, "second")?))?;
    // No batch is damaged, but the coordinator's log lacks the producer's last epoch.
    let mut mixed = before;
    take_from(&mut mixed, &after, "orders-0");

    let disk = restore(&mixed);
    let storage: Arc<dyn Storage> = Arc::new(disk.clone());
    assert!(salvage(&storage, Path::new(DIR))?.has_loss());

    let salvaged = capture(&disk);
    assert_eq!(salvage(&storage, Path::new(DIR))?, SalvageReport::default());
    assert!(capture(&disk) == salvaged, "the second salvage has changed a file");
    assert_eq!(values_of(&quiet(&disk).open(DIR)?, "orders", 0)?, ["first", "second"]);
    Ok(())
}

#[test]
fn a_compacted_copy_of_many_segments_swaps_in_unless_it_lacks_one() -> Outcome {
    let options = |disk| quiet(disk).set("log.cleaner.threads", 0);
    let disk = CrashStorage::new(0);
    let store = options(&disk).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).compacted().set("segment.bytes", 200))?;
    // Each segment has two records, and compaction removes the second from all but the last segment.
    for key in ["a", "x", "b", "x", "c", "x", "d", "x"] {
        orders.append(0, key, key)?;
    }
    orders.partition(0)?.log().roll(START_MS)?;
    store.close()?;
    let original = capture(&disk);

    // The store refuses a partition that was compacted in a copy, until that copy is marked.
    let copy = restore(&original);
    let store = options(&copy).open(DIR)?;
    topic(&store, "orders")?.compact()?;
    store.close()?;

    let swapped_in = |copy: &CrashStorage| {
        let mut image = original.clone();
        take_from(&mut image, &capture(copy), "orders-0");
        image
    };
    refusal(&swapped_in(&copy))?;

    let dir = LogDir::open(Arc::new(copy.clone()), Path::new(DIR))?;
    let partition = dir.partitions().iter().find(|one| one.topic_partition.topic == "orders");
    mark_compacted_copy(&dir, partition.ok_or("no partition")?, Offset(8))?;
    let whole = swapped_in(&copy);
    assert_eq!(whole.keys().filter(|path| path.starts_with("orders-0") && is_segment(path)).count(), 5);
    let disk = restore(&whole);
    let store = options(&disk).open(DIR)?;
    assert_eq!(values_of(&store, "orders", 0)?, ["a", "b", "c", "d", "x"]);
    store.close()?;
    assert_verifies(&disk, DIR)?;

    // The mark does not excuse a lost segment.
    for lost_base in [0, 2, 6] {
        let mut damaged = whole.clone();
        let stem = format!("orders-0/{lost_base:020}");
        damaged.retain(|path, _| path.with_extension("") != Path::new(&stem));
        refusal(&damaged).map_err(|error| format!("without {stem}: {error}"))?;
    }
    Ok(())
}
