//! A store's topic moves to a real broker and back, by the commands in the guide. A whole directory does not.

use std::fs;
use std::path::Path;
use std::process::Command;

use redrive::log::LogConfig;
use redrive::{Logs, Store, TopicConfig};
use redrive_tests::files::read_tree;

use crate::harness::Run;
use crate::journal::{committed, serve};
use crate::logs::strays;
use crate::shared;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const GUIDE: &str = include_str!("../../../docs/embedding/running.md");
/// The topic that [`committed`] and [`serve`] read.
const TOPIC: &str = "money";

// The numbers of the blocks of commands in the guide's section.
const TO_KAFKA: usize = 1;
const BACK_TO_STORE: usize = 2;

/// Runs one of the blocks of commands in the guide's section about moves, and returns whether it has succeeded.
fn follow_guide(block: usize, work: &Path, store: &Path, log_dir: &Path) -> Outcome<bool> {
    let (_, section) = GUIDE.split_once("## Move topics to Kafka and back").ok_or("no section")?;
    let commands = section.split("```text").nth(block).and_then(|rest| rest.split("```").next());
    let mut shell = Command::new("sh");
    shell.args(["-c", commands.ok_or("no commands")?]).current_dir(work);
    shell.env("STORE", store).env("LOG_DIR", log_dir).env("TOPIC", TOPIC).env("PARTITIONS", "2");
    Ok(shell.output()?.status.success())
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
    assert!(follow_guide(TO_KAFKA, run.dir.path(), &first, &log_dir)?);
    let [served, resumed] = serve(&run, run.dir.path());
    assert_eq!(strays(&log_dir), [""; 0]);
    assert_eq!(served, ours);
    assert_ne!(resumed, ours);

    let second = run.dir.path().join("second");
    assert!(follow_guide(BACK_TO_STORE, run.dir.path(), &second, &log_dir)?);
    assert_eq!(committed(&Store::open(&second)?)?, resumed);
    Ok(())
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn kafka_neither_formats_a_directory_of_redrive_nor_starts_on_it() -> Outcome {
    const SENTENCE: &str = "This directory belongs to redrive";
    let work = redrive_tests::scale::scratch_dir()?;
    let [of_store, of_logs] = ["store", "logs"].map(|name| work.path().join(name));
    Store::open(of_store.join("data"))?.topic(TOPIC, TopicConfig::partitions(1))?;
    fs::create_dir(&of_logs)?;
    Logs::open(of_logs.join("data"), LogConfig::default())?.log(TOPIC, 0)?;

    let kafka = redrive_kafka::Kafka::for_test();
    for node in [of_store, of_logs] {
        let before = read_tree(&node.join("data"));

        assert!(kafka.start(&node, &[]).is_err());
        assert!(fs::read_to_string(node.join("broker.log"))?.contains(SENTENCE));

        let mut format = kafka.java(&[]);
        format.args([
            "kafka.tools.StorageTool",
            "format",
            "--ignore-formatted",
            "--cluster-id",
            "AAAAAAAAAAAAAAAAAAAAAQ",
        ]);
        let output = format.arg("--config").arg(node.join("server.properties")).output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        assert!(!output.status.success() && printed.contains(SENTENCE), "{printed}");

        assert!(read_tree(&node.join("data")) == before);
    }
    Ok(())
}

#[test]
fn a_move_touches_neither_records_nor_directories_with_similar_names() -> Outcome {
    let work = redrive_tests::scale::scratch_dir()?;
    let [store, log_dir, back] = ["store", "logs", "back"].map(|name| work.path().join(name));
    for name in ["money-0", "money-1", "money-2024-0", "money-0.1-stray"] {
        for (root, records) in [(&store, "ours"), (&log_dir, "")] {
            fs::create_dir_all(root.join(name))?;
            fs::write(root.join(name).join("0.log"), records)?;
            fs::write(root.join(name).join("partition.metadata"), "")?;
        }
    }
    fs::write(log_dir.join("log-start-offset-checkpoint"), "")?;
    let records = |name: &str| fs::read_to_string(log_dir.join(name).join("0.log"));

    // If one of the broker's partitions has records, none is replaced.
    fs::write(log_dir.join("money-1/0.log"), "live")?;
    assert!(!follow_guide(TO_KAFKA, work.path(), &store, &log_dir)?);
    assert_eq!([records("money-0")?, records("money-1")?], ["", "live"]);

    fs::write(log_dir.join("money-1/0.log"), "")?;
    assert!(follow_guide(TO_KAFKA, work.path(), &store, &log_dir)?);
    assert_eq!(
        [records("money-1")?, records("money-2024-0")?, records("money-0.1-stray")?],
        ["ours", "", ""]
    );

    assert!(follow_guide(BACK_TO_STORE, work.path(), &back, &log_dir)?);
    assert_eq!(fs::read_dir(&back)?.count(), 3, "two partitions and the checkpoint");
    Ok(())
}
