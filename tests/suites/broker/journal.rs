//! A real broker and a `Store` take turns on a directory that has a journal.

use std::ffi::OsStr;
use std::path::Path;

use redrive::Store;

use crate::harness::{Driver, Run};
use crate::logs::{copy, parse_served};
use crate::shared;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Returns the offsets of the committed records in both partitions of `money`.
fn committed(store: &Store) -> Outcome<Vec<Vec<i64>>> {
    let money = store.get_topic("money").ok_or("a topic")?;
    let read = |partition| money.read_committed(partition, ..)?.map(|record| Ok(record?.offset())).collect();
    Ok((0..2).map(read).collect::<redrive::Result<_>>()?)
}

/// Lets a broker read and then append to `money`, and returns the committed offsets before and after.
fn serve(run: &Run, dir: &Path) -> [Vec<Vec<i64>>; 2] {
    let broker = run.kafka.start(dir, "");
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
    let (log_dir, killed) = (shared::empty_topics(&run), run.dir.path().join("killed"));
    let store = Store::open(&log_dir)?;
    let (money, producer) = (store.get_topic("money").ok_or("a topic")?, store.producer("teller")?);
    for size in [10, 200_000, 10, 10] {
        let mut txn = producer.begin()?;
        (0..2).try_for_each(|partition| txn.send(&money, partition, "key", vec![7; size]))?;
        txn.commit()?;
        money.append(0, "key", "plain")?;
    }
    let ours = committed(&store)?;
    // A copy of an idle store is what SIGKILL leaves.
    std::fs::create_dir(&killed)?;
    copy(&log_dir, &killed.join("data"));
    store.close()?;
    for dir in [run.dir.path(), &killed] {
        let [served, resumed] = serve(&run, dir);
        assert_eq!(served, ours);
        assert_ne!(resumed, ours);
        assert_eq!(committed(&Store::open(dir.join("data"))?)?, resumed);
    }
    Ok(())
}
