//! A real broker and a `Store` take turns on a directory that has a journal.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::internals::verify::{Finding, Severity, Verify};
use redrive::io::FileSystem;
use redrive::{Clock, Store, SystemClock, TopicConfig};
use redrive_tests::files::copy_tree;

use crate::harness::{Driver, Run};
use crate::logs::parse_served;
use crate::shared;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Returns the offsets of the committed records in both partitions of `money`.
pub(crate) fn committed(store: &Store) -> Outcome<Vec<Vec<i64>>> {
    let money = store.get_topic("money").ok_or("a topic")?;
    let read = |partition| money.read_committed(partition, ..)?.map(|record| Ok(record?.offset())).collect();
    Ok((0..2).map(read).collect::<redrive::Result<_>>()?)
}

/// Replaces the guard of an adopted directory with the broker's own `meta.properties`.
pub(crate) fn return_to_kafka(log_dir: &Path) -> std::io::Result<()> {
    std::fs::rename(log_dir.join("redrive-adopted-identity"), log_dir.join("meta.properties"))
}

/// Lets a broker read and then append to `money`, and returns the committed offsets before and after.
pub(crate) fn serve(run: &Run, dir: &Path) -> [Vec<Vec<i64>>; 2] {
    let broker = run.kafka.start(dir);
    // The second mode appends before it reads.
    let offsets = ["read", "resume"].map(|mode| {
        let served = parse_served(&run.kafka.drive_by(Driver::Store, &broker, mode, &[OsStr::new("money")]));
        let offsets = served.values().map(|found| found.records.iter().filter(|record| record.is_committed));
        offsets.map(|records| records.map(|record| record.offset).collect()).collect()
    });
    broker.stop();
    offsets
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_broker_serves_the_commits_of_a_closed_and_of_a_killed_store() -> Outcome {
    let run = Run::begin();
    let log_dir = shared::empty_topics(&run);
    let store = Store::options().adopt().open(&log_dir)?;
    let money = store.get_topic("money").ok_or("a topic")?;
    let producer = store.producer("teller")?;
    for size in [10, 200_000, 10, 10] {
        let mut txn = producer.begin()?;
        (0..2).try_for_each(|partition| txn.send(&money, partition, "key", vec![7; size]))?;
        txn.commit()?;
        money.append(0, "key", "plain")?;
    }
    let ours = committed(&store)?;

    // A copy of an idle store is what SIGKILL leaves.
    let killed = run.dir.path().join("killed");
    std::fs::create_dir(&killed)?;
    copy_tree(&log_dir, &killed.join("data")).expect("a copy");
    store.close()?;

    for dir in [run.dir.path(), &killed] {
        return_to_kafka(&dir.join("data"))?;
        let [served, resumed] = serve(&run, dir);
        assert_eq!(served, ours);
        assert_ne!(resumed, ours);
        assert_eq!(committed(&Store::open(dir.join("data"))?)?, resumed);
    }
    Ok(())
}

/// Fails for an error, and for any file that the journal would replace.
fn assert_no_alarm(log_dir: &Path) -> Outcome {
    let report = Verify::open(Arc::new(FileSystem), [log_dir])?.run(&AtomicBool::new(false), &mut |_| {})?;
    let is_alarm =
        |finding: &&Finding| finding.severity == Severity::Error || finding.kind.name() == "journal";
    assert_eq!(report.all_findings().find(is_alarm), None);
    Ok(())
}

/// Lets a broker delete `money-0` below offset 12, and compact `compacted-0`.
fn trim_and_compact(run: &Run, dir: &Path) -> Outcome {
    let settings = ["log.cleaner.backoff.ms=100", "log.cleaner.min.cleanable.ratio=0"];
    let broker = run.kafka.start_with(dir, &settings);
    let request = dir.join("delete.json");
    std::fs::write(&request, r#"{"version":1,"partitions":[{"topic":"money","partition":0,"offset":12}]}"#)?;
    let address = format!("127.0.0.1:{}", broker.port);
    let arguments = ["--bootstrap-server", &address, "--offset-json-file", &request.to_string_lossy()];
    run.kafka.run_tool("DeleteRecordsCommand", &arguments);
    broker.await_lines("cleaned log compacted-0 ", 1);
    broker.stop();
    Ok(())
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_log_that_a_broker_has_trimmed_and_compacted_is_not_taken_for_damage() -> Outcome {
    let run = Run::begin();
    let broker = run.kafka.start(run.dir.path());
    let log_dir = broker.log_dir();
    shared::make_topics(&run, &broker);
    // This creates `__transaction_state`. A broker sets aside a topic that its cluster does not know.
    run.kafka.drive_by(Driver::Store, &broker, "fence", &[OsStr::new("first")]);
    broker.stop();

    let store = Store::options().adopt().set("log.cleaner.threads", 0).open(&log_dir)?;
    let money = store.get_topic("money").ok_or("a topic")?;
    let compacted = store.topic("compacted", TopicConfig::partitions(1).compacted())?;
    let producer = store.producer("teller")?;
    // Each record is followed by its marker. So the records are at the even offsets up to 14, and both logs end at 16.
    for number in 0..8 {
        let mut txn = producer.begin()?;
        txn.send(&money, 0, "key", "value")?;
        txn.send(&compacted, 0, "key", number.to_string())?;
        txn.commit()?;
        // The journal gets offsets that the broker is going to outdate.
        if number == 2 {
            money.delete_records(0, 2)?;
            compacted.compact()?;
        }
    }
    compacted.partition(0)?.log().roll(SystemClock.now_ms())?;
    store.sync()?;

    let killed = run.dir.path().join("killed");
    std::fs::create_dir(&killed)?;
    copy_tree(&log_dir, &killed.join("data")).expect("a copy");
    store.close()?;

    for dir in [run.dir.path(), &killed] {
        let log_dir = dir.join("data");
        return_to_kafka(&log_dir)?;
        trim_and_compact(&run, dir)?;
        // The second open finds the journal of the first.
        for _ in 0..2 {
            assert_no_alarm(&log_dir)?;
            let store = Store::open(&log_dir)?;
            assert_eq!(committed(&store)?, [vec![12, 14], vec![]]);
            let records = store.get_topic("compacted").ok_or("a topic")?.read_committed(0, ..)?;
            let offsets = records.map(|record| Ok(record?.offset())).collect::<redrive::Result<Vec<_>>>()?;
            assert_eq!(offsets, [14]);
            store.close()?;
            assert!(
                std::fs::read_to_string(log_dir.join("cleaner-offset-checkpoint"))?
                    .contains("compacted 0 16\n")
            );
        }
    }
    Ok(())
}
