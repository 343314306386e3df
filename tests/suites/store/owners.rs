//! A directory remembers who owns it, and with which settings. An open by anyone else is refused, and changes no file.

use std::path::Path;
use std::sync::Arc;

use redrive::batch::BatchBuilder;
use redrive::internals::GUARD;
use redrive::internals::inspect::Origin;
use redrive::io::Storage;
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::log_dir::LogDir;
use redrive::testing::CrashStorage;
use redrive::{Clock, Logs, LogsOptions, NewRecord, Offset, StoreOptions, SystemClock, TopicConfig};

use super::image::{Image, capture, restore, without_journal};
use super::support::{DAY_MS, DIR, Outcome, assert_verifies, quiet, values_of};

const META: &str = "meta.properties";
const SETTINGS: &str = "redrive-store.conf";
const BROKER_IDENTITY: &str = "version=1\nnode.id=2\ncluster.id=AAAAAAAAAAAAAAAAAAAAAQ\n";

fn kept() -> LogConfig {
    LogConfig { retention_ms: -1, ..LogConfig::default() }
}

fn for_days(days: i64) -> LogConfig {
    LogConfig { retention_ms: days * DAY_MS, ..kept() }
}

fn compacted() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..kept() }
}

fn text_of<'a>(image: &'a Image, name: &str) -> Option<&'a str> {
    str::from_utf8(image.get(Path::new(name))?).ok()
}

fn origin_of(image: &Image) -> Outcome<Origin> {
    Ok(Origin::try_of(&LogDir::open(Arc::new(restore(image)), Path::new(DIR))?)?)
}

/// A way to open a directory.
#[derive(Clone)]
enum Handle {
    Logs(Box<LogsOptions>),
    Store(fn(StoreOptions) -> StoreOptions),
}

const STORE: Handle = Handle::Store(|options| options);
const REPLICA: Handle = Handle::Store(StoreOptions::replicated);
const ADOPTING_STORE: Handle = Handle::Store(StoreOptions::adopt);

fn logs(options: impl Into<LogsOptions>) -> Handle {
    Handle::Logs(Box::new(options.into()))
}

fn adopting_logs(config: LogConfig) -> Handle {
    logs(LogsOptions::new(config).adopt())
}

impl Handle {
    fn open_and_close(&self, disk: &CrashStorage) -> Outcome {
        match self {
            Self::Logs(options) => {
                Logs::open(DIR, options.clone().storage(Arc::new(disk.clone())))?.close()?
            }
            Self::Store(change) => change(quiet(disk)).open(DIR)?.close()?,
        }
        Ok(())
    }

    /// The files after an open and a close.
    fn visit(&self, image: &Image) -> Outcome<Image> {
        let disk = restore(image);
        self.open_and_close(&disk)?;
        Ok(capture(&disk))
    }

    #[track_caller]
    fn assert_refused(&self, image: &Image, remedy: &str) {
        let disk = restore(image);
        let error = self.open_and_close(&disk).expect_err("a refusal").to_string();
        assert!(error.contains(remedy), "{error}");
        assert!(capture(&disk) == *image, "the refusal has changed a file: {error}");
    }
}

/// Opens `Logs` on these files, and appends a record to `orders-0` that is two days old.
fn with_order(image: &Image, options: impl Into<LogsOptions>) -> Outcome<Image> {
    let disk = restore(image);
    _ = disk.create_dir(Path::new("/data"));
    let logs = Logs::open(DIR, options.into().storage(Arc::new(disk.clone())))?;
    let log = logs.log("orders", 0)?;
    let now_ms = SystemClock.now_ms();
    let record =
        NewRecord { timestamp: now_ms - 2 * DAY_MS, key: Some(b"k"), value: Some(b"apples"), headers: &[] };
    log.append_batch(BatchBuilder::new(Offset(0)).push(&record)?, 0, now_ms)?;
    log.sync_and_publish()?;
    logs.close()?;
    Ok(capture(&disk))
}

fn of_logs(options: impl Into<LogsOptions>) -> Outcome<Image> {
    with_order(&Image::new(), options)
}

fn has_order(image: &Image) -> bool {
    image.values().any(|bytes| bytes.windows(6).any(|window| window == b"apples"))
}

fn of_store(change: fn(StoreOptions) -> StoreOptions) -> Outcome<Image> {
    let disk = CrashStorage::new(0);
    let store = change(quiet(&disk)).open(DIR)?;
    store.topic("orders", TopicConfig::partitions(1))?;
    store.close()?;
    Ok(capture(&disk))
}

fn of_kafka() -> Outcome<Image> {
    let mut image = of_logs(kept())?;
    image.retain(|path, _| !path.to_string_lossy().contains("redrive-"));
    image.insert(META.into(), BROKER_IDENTITY.into());
    Ok(image)
}

#[test]
fn each_owner_and_a_backup_leave_the_guard_and_pass_verify() -> Outcome {
    for (image, origin) in [
        (of_logs(kept())?, Origin::Logs),
        (of_store(|options| options)?, Origin::Store),
        (of_store(StoreOptions::replicated)?, Origin::Store),
    ] {
        assert_eq!(text_of(&image, META), Some(GUARD));
        assert_eq!(origin_of(&image)?, origin);
        assert_verifies(&restore(&image), DIR)?;
    }

    let disk = CrashStorage::new(0);
    quiet(&disk).open("/original")?.backup(DIR)?;
    assert_eq!(text_of(&capture(&disk), META), Some(GUARD));
    Ok(())
}

#[test]
fn kafkas_directory_is_refused_and_can_still_be_read() -> Outcome {
    for identity in [BROKER_IDENTITY, "version=2\n", "damaged", ""] {
        let mut image = of_kafka()?;
        image.insert(META.into(), identity.into());

        STORE.assert_refused(&image, "StoreOptions::adopt");
        REPLICA.assert_refused(&image, "StoreOptions::adopt");
        logs(kept()).assert_refused(&image, "LogsOptions::adopt");

        let disk = restore(&image);
        assert_eq!(values_of(&quiet(&disk).read_only().open(DIR)?, "orders", 0)?, ["apples"]);
        assert!(capture(&disk) == image);
    }
    Ok(())
}

#[test]
fn an_adoption_keeps_kafkas_identity_and_is_needed_only_once() -> Outcome {
    let adopting_replica = Handle::Store(|options| options.replicated().adopt());
    for (first, later) in
        [(ADOPTING_STORE, STORE), (adopting_replica, REPLICA), (adopting_logs(kept()), logs(kept()))]
    {
        let adopted = first.visit(&of_kafka()?)?;

        for image in [later.visit(&adopted)?, first.visit(&adopted)?] {
            assert_eq!(text_of(&image, META), Some(GUARD));
            assert_eq!(text_of(&image, "redrive-adopted-identity"), Some(BROKER_IDENTITY));
            assert!(has_order(&image));
        }
    }
    Ok(())
}

#[test]
fn a_brokers_directory_that_an_earlier_release_has_used_opens_and_keeps_its_identity() -> Outcome {
    let mut of_old_logs = of_logs(kept())?;
    of_old_logs.remove(Path::new(SETTINGS));

    for (mut image, handle) in [(of_old_logs, logs(kept())), (of_store(|options| options)?, STORE)] {
        image.insert(META.into(), BROKER_IDENTITY.into());
        assert_eq!(text_of(&handle.visit(&image)?, META), Some(BROKER_IDENTITY));
    }
    Ok(())
}

#[test]
fn old_logs_that_have_applied_the_journal_of_a_visiting_store_are_not_taken_for_a_replica() -> Outcome {
    let mut image = without_journal(STORE.visit(&of_logs(kept())?)?);
    image.remove(Path::new(META));
    image.insert(
        SETTINGS.into(),
        "version=1\n\n[__transaction_state]\npartitions=1\ncleanup.policy=compact\n".into(),
    );

    for handle in [logs(kept()), STORE] {
        assert!(has_order(&handle.visit(&image)?));
    }
    Ok(())
}

#[test]
fn logs_whose_partition_a_broker_has_set_aside_are_refused() -> Outcome {
    let set_aside = |path: &Path| path.to_string_lossy().replace("orders-0/", "orders-0.1f2e-stray/").into();
    let mut image: Image =
        of_logs(kept())?.into_iter().map(|(path, bytes)| (set_aside(&path), bytes)).collect();
    image.retain(|path, _| !path.to_string_lossy().ends_with("offset-checkpoint"));
    image.insert(META.into(), BROKER_IDENTITY.into());

    logs(kept()).assert_refused(&image, "rename that and any other -stray directory back");
    Ok(())
}

#[test]
fn a_replica_is_refused_by_other_owners_until_a_store_adopts_it() -> Outcome {
    // A replica without topics is refused too, and so is one that has been a single store.
    let former_store = REPLICA.visit(&of_store(|options| options)?)?;
    for image in [of_store(StoreOptions::replicated)?, REPLICA.visit(&Image::new())?, former_store] {
        STORE.assert_refused(&image, "StoreOptions::replicated");
        logs(kept()).assert_refused(&image, "StoreOptions::replicated");
        adopting_logs(kept()).assert_refused(&image, "StoreOptions::replicated");
        REPLICA.visit(&image)?;

        STORE.visit(&ADOPTING_STORE.visit(&image)?)?;
    }
    Ok(())
}

#[test]
fn the_backup_of_a_read_only_replica_is_a_single_store() -> Outcome {
    let disk = restore(&of_store(StoreOptions::replicated)?);

    quiet(&disk).read_only().open(DIR)?.backup("/backup")?;

    assert!(quiet(&disk).open("/backup")?.get_topic("orders").is_some());
    Ok(())
}

#[test]
fn general_settings_that_remove_more_are_refused() -> Outcome {
    let by_size = |retention_bytes| LogConfig { retention_bytes, ..kept() };
    let with_lag = LogConfig { min_compaction_lag_ms: DAY_MS, ..compacted() };
    let short_tombstones = LogConfig { delete_retention_ms: 1, ..compacted() };
    let unused_limit = LogConfig { retention_ms: 1, ..compacted() };
    let both = LogConfig { cleanup_policy: CleanupPolicy::COMPACT_AND_DELETE, ..unused_limit.clone() };

    for (case, stored, general, is_refused) in [
        ("a first time limit", kept(), for_days(30), true),
        ("a lower time limit", for_days(30), for_days(29), true),
        ("a first size limit", kept(), by_size(1 << 30), true),
        ("a lower size limit", by_size(1 << 30), by_size(1 << 29), true),
        ("compaction starts", kept(), compacted(), true),
        ("retention replaces compaction", compacted(), for_days(30), true),
        ("a limit starts to apply", unused_limit.clone(), both, true),
        ("compaction starts earlier", with_lag.clone(), compacted(), true),
        ("tombstones expire earlier", compacted(), short_tombstones, true),
        ("the same settings", for_days(30), for_days(30), false),
        ("a higher limit", for_days(30), for_days(31), false),
        ("no limit", by_size(1 << 30), kept(), false),
        ("compaction ends", with_lag, kept(), false),
        ("a limit that does not apply", compacted(), unused_limit, false),
    ] {
        println!("{case}");
        let image = of_logs(stored)?;
        if is_refused {
            logs(general).assert_refused(&image, "the topic \"orders\"");
        } else {
            assert_eq!(text_of(&logs(general).visit(&image)?, SETTINGS), text_of(&image, SETTINGS));
        }
    }
    Ok(())
}

#[test]
fn a_forgotten_topic_keeps_its_records_until_it_is_named_or_adopted() -> Outcome {
    let image = of_logs(LogsOptions::new(for_days(1)).topic("orders", kept()))?;
    logs(for_days(1)).assert_refused(&image, "LogsOptions::topic");

    for accepting in [logs(LogsOptions::new(kept()).topic("orders", for_days(1))), adopting_logs(for_days(1))]
    {
        let changed = accepting.visit(&image)?;
        assert!(!has_order(&changed));
        logs(for_days(1)).visit(&changed)?;
    }

    // A topic that is named with milder settings keeps those too.
    let milder = logs(LogsOptions::new(kept()).topic("orders", kept())).visit(&of_logs(for_days(30))?)?;
    logs(for_days(30)).assert_refused(&milder, "LogsOptions::topic");
    Ok(())
}

#[test]
fn a_deleted_topic_takes_its_policy_with_it() -> Outcome {
    let after_deletion = |stored: LogConfig, is_recreated: bool| -> Outcome<Image> {
        let disk = restore(&of_logs(stored)?);
        let logs = Logs::open(DIR, LogsOptions::new(kept()).storage(Arc::new(disk.clone())))?;
        logs.delete("orders", 0)?;
        if is_recreated {
            logs.log("orders", 0)?;
        }
        logs.close()?;
        Ok(capture(&disk))
    };

    let is_recreated = false;
    let deleted = logs(for_days(1)).visit(&after_deletion(kept(), is_recreated)?)?;
    assert_eq!(text_of(&deleted, SETTINGS), Some("version=2\nowner=logs\n"));

    let is_recreated = true;
    logs(for_days(30)).assert_refused(&after_deletion(for_days(30), is_recreated)?, "LogsOptions::topic");
    Ok(())
}

#[test]
fn an_illegal_name_is_not_stored() -> Outcome {
    let image = of_logs(kept())?;
    let disk = restore(&image);
    let logs = Logs::open(DIR, LogsOptions::new(kept()).storage(Arc::new(disk.clone())))?;

    assert!(logs.log("two\n[lines]", 0).is_err() && logs.log("negative", -1).is_err());

    assert_eq!(text_of(&capture(&disk), SETTINGS), text_of(&image, SETTINGS));
    Ok(())
}

#[test]
fn a_store_visits_logs_without_changing_their_owner_or_applying_their_policies() -> Outcome {
    let mut image = of_logs(for_days(30))?;
    let settings = text_of(&image, SETTINGS).ok_or("no settings")?.replace(&(30 * DAY_MS).to_string(), "1");
    image.insert(SETTINGS.into(), settings.clone().into());

    let visited = STORE.visit(&image)?;
    assert!(has_order(&visited));
    assert_eq!(origin_of(&visited)?, Origin::Logs);
    assert!(text_of(&visited, SETTINGS).is_some_and(|text| text.starts_with(&settings)));

    // A change of the policies leaves the store's part of the file as it is.
    let changed = adopting_logs(kept()).visit(&visited)?;
    assert!(text_of(&changed, SETTINGS).is_some_and(|text| text.contains("\n[__transaction_state]\n")));
    logs(for_days(30)).assert_refused(&STORE.visit(&changed)?, "LogsOptions::topic");
    Ok(())
}

#[test]
fn logs_write_the_documented_file_and_refuse_a_damaged_one() -> Outcome {
    let mut image = of_logs(for_days(3))?;
    let written = "version=2\nowner=logs\ntopic=orders cleanup.policy=delete retention.ms=259200000 retention.bytes=-1 \
                   delete.retention.ms=86400000 min.compaction.lag.ms=0\n";
    assert_eq!(text_of(&image, SETTINGS), Some(written));

    for (old, new) in [
        ("version=2", "version=3"),
        ("owner=logs", "owner=lgos"),
        ("topic=", "topiq="),
        ("=delete", "=delte"),
        ("bytes=-1", "bytes="),
        ("lag.ms=0\n", "lag.ms=0"),
        ("lag.ms=0\n", "lag.ms=0 more=1\n"),
    ] {
        image.insert(SETTINGS.into(), written.replace(old, new).into());
        logs(kept()).assert_refused(&image, SETTINGS);
        STORE.assert_refused(&image, SETTINGS);
    }
    Ok(())
}

#[test]
fn an_open_with_unchanged_settings_writes_neither_them_nor_the_guard() -> Outcome {
    for (image, handle) in [(of_logs(kept())?, logs(kept())), (of_store(StoreOptions::replicated)?, REPLICA)]
    {
        let disk = restore(&image);
        let ids = || [META, SETTINGS].map(|name| disk.file_id(&Path::new(DIR).join(name)).ok());
        let before = ids();

        handle.open_and_close(&disk)?;

        assert!(before.iter().all(Option::is_some) && ids() == before);
    }
    Ok(())
}

#[test]
fn logs_need_adopt_for_the_topics_that_a_store_has_adopted_from_kafka() -> Outcome {
    let adopted = ADOPTING_STORE.visit(&of_kafka()?)?;
    logs(for_days(1)).assert_refused(&adopted, "LogsOptions::adopt");

    let taken_over = adopting_logs(kept()).visit(&adopted)?;
    assert!(has_order(&logs(kept()).visit(&taken_over)?));
    Ok(())
}

#[test]
fn asking_for_a_refused_log_keeps_the_policy_of_its_topic() -> Outcome {
    let mut image = of_logs(for_days(3))?;
    image.get_mut(Path::new("orders-0/00000000000000000000.log")).ok_or("no segment")?.clear();
    let disk = restore(&image);

    let logs = Logs::open(DIR, LogsOptions::new(kept()).skip_refused().storage(Arc::new(disk.clone())))?;
    assert!(logs.log("orders", 0).is_err());
    logs.close()?;
    assert_eq!(text_of(&capture(&disk), SETTINGS), text_of(&image, SETTINGS));
    Ok(())
}
