//! A store's topic moves to a real broker and back, by the commands in the guide.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use redrive::{Store, TopicConfig};

use crate::harness::{Driver, Run};
use crate::logs::{parse_served, strays};
use crate::shared;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const GUIDE: &str = include_str!("../../../docs/embedding/running.md");
const TOPIC: &str = "money";

/// Runs one of the blocks of commands in the guide's section about moves.
fn follow_guide(block: usize, run: &Run, store: &Path, log_dir: &Path) -> Outcome {
    let (_, section) = GUIDE.split_once("## Move topics to Kafka and back").ok_or("no section")?;
    let commands = section.split("```text").nth(block).and_then(|rest| rest.split("```").next());
    let mut shell = Command::new("sh");
    shell.args(["-e", "-c", commands.ok_or("no commands")?]).current_dir(run.dir.path());
    assert!(shell.env("STORE", store).env("LOG_DIR", log_dir).env("TOPIC", TOPIC).status()?.success());
    Ok(())
}

/// The offsets of the committed records in both partitions.
fn committed(store: &Store) -> Outcome<Vec<Vec<i64>>> {
    let topic = store.get_topic(TOPIC).ok_or("no topic")?;
    let read = |partition| topic.read_committed(partition, ..)?.map(|record| Ok(record?.offset())).collect();
    Ok((0..2).map(read).collect::<redrive::Result<_>>()?)
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_topic_that_moves_as_the_guide_says_is_served_whole_and_comes_back() -> Outcome {
    let run = Run::begin();
    let first = run.dir.path().join("first");
    let store = Store::open(&first)?;
    let topic = store.topic(TOPIC, TopicConfig::partitions(2).set("segment.bytes", 1000))?;
    let producer = store.producer("teller")?;
    for _ in 0..20 {
        let mut transaction = producer.begin()?;
        (0..2).try_for_each(|partition| transaction.send(&topic, partition, "key", "value"))?;
        transaction.commit()?;
    }
    let ours = committed(&store)?;
    store.close()?;

    let log_dir = shared::empty_topics(&run);
    follow_guide(1, &run, &first, &log_dir)?;
    let broker = run.kafka.start(run.dir.path(), "");
    // The second mode appends before it reads.
    let [served, resumed]: [Vec<Vec<i64>>; 2] = ["read", "resume"].map(|mode| {
        let served = parse_served(&run.kafka.drive_by(Driver::Store, &broker, mode, &[OsStr::new(TOPIC)]));
        let records = served.values().map(|found| found.records.iter().filter(|record| record.is_committed));
        records.map(|records| records.map(|record| record.offset).collect()).collect()
    });
    broker.stop();
    assert_eq!(strays(&log_dir), [""; 0]);
    assert_eq!(served, ours);
    assert_ne!(resumed, ours);

    let second = run.dir.path().join("second");
    follow_guide(2, &run, &second, &log_dir)?;
    assert_eq!(committed(&Store::open(&second)?)?, resumed);
    Ok(())
}
