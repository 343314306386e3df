//! A real broker reports the positions that a `Store` committed.

use std::fs;

use redrive::internals::PartitionMetadata;
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::{Store, TopicConfig};

use crate::harness::{Driver, Run, wait_for};

const READERS: [&str; 4] = ["audit", "billing", "mail", "shipping"];

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn the_broker_reports_the_positions_that_a_store_committed() -> Result<(), Box<dyn std::error::Error>> {
    let run = Run::begin();
    let broker = run.kafka.start_with(&run.dir.path().join("broker"), &["offsets.topic.num.partitions=3"]);
    run.kafka.drive_by(Driver::Store, &broker, "topics", &["orders:2:retention.ms=-1".as_ref()]);
    let metadata = broker.log_dir().join("orders-0/partition.metadata");
    let id = wait_for("the topic id", std::time::Duration::from_secs(60), || {
        PartitionMetadata::parse(&fs::read(&metadata).ok()?).ok().map(|metadata| metadata.topic_id)
    });

    let data = run.dir.path().join("store");
    let store = Store::open(&data)?;
    let orders = store.topic("orders", TopicConfig::partitions(2).id(id))?;
    let offsets = store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(3))?;
    let producer = store.producer("p")?;
    // A position is 100 times its round plus the number of its reader.
    // Partition 0 keeps its position from before the compaction.
    for (round, partition) in [(1, 0), (2, 1), (3, 0), (4, 1), (5, 1)] {
        let mut txn = producer.begin()?;
        for (number, reader) in (0..).zip(READERS) {
            txn.set_position(reader, &orders, partition, round * 100 + number)?;
        }
        txn.commit()?;
        if round == 4 {
            offsets.compact()?;
        }
    }
    store.close()?;

    // The broker adopts the segments that it finds when the first request makes it create the topic.
    for name in (0..3).map(|partition| format!("{CONSUMER_OFFSETS_TOPIC}-{partition}")) {
        fs::create_dir(broker.log_dir().join(&name))?;
        for entry in fs::read_dir(data.join(&name))? {
            let entry = entry?;
            if entry.file_name() != "partition.metadata" {
                fs::copy(entry.path(), broker.log_dir().join(&name).join(entry.file_name()))?;
            }
        }
    }

    let address = format!("127.0.0.1:{}", broker.port);
    let mut arguments = vec!["--bootstrap-server", &address, "--describe", "--timeout", "60000"];
    arguments.extend(READERS.iter().flat_map(|reader| ["--group", reader]));
    let output = run.kafka.run_tool("consumer.group.ConsumerGroupCommand", &arguments);

    // The first columns are the group, topic, partition and position.
    let row = |line: &str| Vec::from_iter(line.split_whitespace().take(4)).join(" ");
    let mut rows = Vec::from_iter(output.lines().map(row).filter(|row| row.contains(" orders ")));
    rows.sort();
    let expected = [
        "audit orders 0 300",
        "audit orders 1 500",
        "billing orders 0 301",
        "billing orders 1 501",
        "mail orders 0 302",
        "mail orders 1 502",
        "shipping orders 0 303",
        "shipping orders 1 503",
    ];
    assert_eq!(rows, expected, "{output}");
    Ok(())
}
