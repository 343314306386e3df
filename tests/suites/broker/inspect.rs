//! The read-only commands under a busy broker, and the remedies that `verify` prints.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;
use std::time::Duration;

use redrive_tests::files::files_in;
use redrive_tools::internals::run_into;
use serde_json::Value;

use crate::harness::{Broker, Driver, Run, say, wait_for};

/// Runs a command, and returns its exit status and both of its output streams.
fn redrive(command: &str, dirs: &[&Path], format: &str) -> (u8, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let stream = || file.as_file().try_clone().unwrap();

    let words = ["redrive", command, "--format", format].map(OsString::from);
    let status = run_into(words.into_iter().chain(dirs.iter().map(OsString::from)), stream(), stream());
    (status, fs::read_to_string(file.path()).unwrap())
}

fn drive(run: &Run, broker: &Broker, mode: &str, args: &[&str]) -> String {
    run.kafka.drive_by(Driver::Store, broker, mode, &args.iter().map(OsStr::new).collect::<Vec<_>>())
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn no_false_alarms_under_a_busy_broker() {
    no_false_alarms("log.preallocate=false");
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn no_false_alarms_with_preallocation() {
    no_false_alarms("log.preallocate=true");
}

fn no_false_alarms(preallocate: &str) {
    let run = Run::begin();
    // The broker rolls, compacts, deletes and checkpoints all the time, so that files change under the commands.
    let settings = [
        preallocate,
        "transaction.state.log.num.partitions=2",
        "log.roll.ms=700",
        "log.index.size.max.bytes=65536",
        "log.cleaner.min.cleanable.ratio=0.01",
        "log.cleaner.backoff.ms=200",
        "log.cleaner.dedupe.buffer.size=4194304",
        "log.segment.delete.delay.ms=500",
        "log.retention.check.interval.ms=500",
        "log.initial.task.delay.ms=0",
        "log.flush.offset.checkpoint.interval.ms=500",
    ];
    let broker = run.kafka.start_with(run.dir.path(), &settings);

    let topics =
        ["money:1:retention.ms=2000", "compact-money:1:cleanup.policy=compact,delete.retention.ms=1000"];
    drive(&run, &broker, "topics", &topics);
    let warm = run.dir.path().join("warm");
    let topics = ["money", "compact-money"].map(OsStr::new);
    let _load = run.kafka.spawn_driver(Driver::Store, &broker, "storm", &warm, &topics);
    wait_for("the producers", Duration::from_secs(120), || warm.exists().then_some(()));

    let events = || {
        let log = fs::read_to_string(broker.log_file()).unwrap();
        ["Rolled new log segment", "Swapping in cleaned", "log retention time"]
            .map(|event| log.matches(event).count())
    };
    let before = events();
    let mut alarms = 0;
    for command in ["verify", "replay", "list", "find-hanging"].iter().cycle().take(1000) {
        let (status, output) = redrive(command, &[&broker.log_dir()], "text");
        if status != 0 || output.contains("torn") {
            let lines = output.lines().filter(|line| !line.starts_with("note") || line.contains("torn"));
            say(&format!("{command} exited with {status}: {:#?}", lines.take(5).collect::<Vec<_>>()));
            alarms += 1;
        }
        // Spreads the runs over many rolls, even on a fast machine.
        std::thread::sleep(Duration::from_millis(10));
    }

    let during: Vec<_> = events().iter().zip(before).map(|(after, before)| after - before).collect();
    say(&format!("{preallocate}: {alarms} false alarms during {during:?} rolls, swaps and deletions"));
    assert!(alarms == 0 && during.iter().all(|count| *count >= 5));
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Changes a byte in the first record of a partition, so that the CRC of its batch is wrong.
fn corrupt_first_batch(partition: &Path) {
    const BATCH_HEADER_BYTES: usize = 61;
    edit(&files_in(partition, "log")[0], |bytes| bytes[BATCH_HEADER_BYTES + 1] ^= 1);
}

/// Checks that `verify` reports these space-separated kinds of findings, and runs the commands that it prints.
/// `variables` are the shell variables that an operator would set for them.
fn apply_remedies(dirs: &[&Path], kinds: &str, variables: &[(&str, &str)]) {
    // Skip the commands that only print something, and those that need a backup unless there is one.
    let has_backup = variables.iter().any(|(name, _)| *name == "BACKUP");
    let is_applied = |command: &&&str| {
        !command.starts_with("kafka-")
            && !command.starts_with("redrive dump")
            && (has_backup || !command.contains("BACKUP"))
    };

    let (status, output) = redrive("verify", dirs, "ndjson");
    assert!(status == 1 && !output.contains("hanging-transaction"), "{output}");
    let findings: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for kind in kinds.split(' ') {
        assert!(findings.iter().any(|finding| finding["kind"] == kind), "no {kind} in {output}");
    }

    let steps = findings.iter().filter_map(|finding| finding["remedy"].as_array()).flatten();
    let commands: BTreeSet<_> = steps.filter_map(|step| step["command"].as_str()).collect();
    for command in commands.iter().filter(is_applied) {
        let status =
            std::process::Command::new("sh").args(["-c", command]).envs(variables.iter().copied()).status();
        assert!(status.unwrap().success(), "{command}");
    }
}

fn assert_healthy(dir: &Path) {
    let (status, output) = redrive("verify", &[dir], "text");
    assert!(status == 0 && output.contains("  a broker will start with all its data\n"), "{output}");
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn epochs_that_retention_left_outdated_are_explained_by_the_brokers_log() {
    let run = Run::begin();
    let broker = run.kafka.start(run.dir.path());
    let dir = broker.log_dir();
    drive(&run, &broker, "topics", &["money:1:internal.segment.bytes=8192"]);
    drive(&run, &broker, "write", &["money"]);
    broker.stop();

    let partition = dir.join("money-0");
    let epochs = partition.join("leader-epoch-checkpoint");

    // Runs a broker whose retention deletes the first segment, and returns its application log.
    let delete_first_segment = || {
        let kept = files_in(&partition, "log").split_off(1);
        let bytes: u64 = kept.iter().map(|path| path.metadata().unwrap().len()).sum();
        let start: i64 = kept[0].file_stem().unwrap().to_str().unwrap().parse().unwrap();
        let limit = format!("log.retention.bytes={bytes}");
        let settings = [&limit, "log.retention.check.interval.ms=200", "log.initial.task.delay.ms=0"];
        let broker = run.kafka.start_with(run.dir.path(), &settings);
        wait_for("the rewritten epochs", Duration::from_secs(60), || {
            fs::read_to_string(&epochs).unwrap().contains(&format!("\n0 {start}\n")).then_some(())
        });
        let log = broker.log_file();
        broker.stop();
        fs::read_to_string(log).unwrap()
    };

    // The broker stops before it rewrites the epochs, and its next startup removes the `.deleted` files.
    let outdated = fs::read(&epochs).unwrap();
    let log = delete_first_segment();
    fs::write(&epochs, outdated).unwrap();
    run.kafka.start(run.dir.path()).stop();

    let (status, output) = redrive("verify", &[&dir], "text");
    assert!(status == 1 && output.contains("[missing-records]"), "{output}");
    let (_, advice) = output.split_once("search the broker's logs for \"").expect(&output);
    let (wanted, _) = advice.split_once('"').unwrap();
    assert!(log.lines().any(|line| line.contains("money-0") && line.contains(wanted)), "{wanted}");

    delete_first_segment();
    assert_healthy(&dir);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn remedies_restore_what_a_broker_serves() {
    let run = Run::begin();
    let broker = run.kafka.start(run.dir.path());
    let dir = broker.log_dir();
    drive(&run, &broker, "topics", &["money:18:internal.segment.bytes=8192,index.interval.bytes=200"]);
    drive(&run, &broker, "write", &["money"]);
    let served = |broker: &Broker| -> BTreeSet<String> {
        drive(&run, broker, "read", &["money"]).lines().map(str::to_owned).collect()
    };
    let before = served(&broker);
    broker.stop();
    assert_healthy(&dir);

    restore_from_backup(&dir, &run.dir.path().join("backup"));
    remove_stale_copy(&dir, &run.dir.path().join("second"));

    let directory_id = directory_id(&dir);
    damage_each_partition(&dir);
    damage_top_level_files(&dir);
    let topic = fs::read_to_string(dir.join("money-0/partition.metadata")).unwrap();
    apply_remedies(
        &[&dir],
        "epoch-mismatch epochs-not-rising checkpoint index-entry-false time-entry-false padding index-size \
         missing-transaction-index transaction-index-version aborted-transaction-false open-transaction-missing \
         snapshot longer-than-data misleading-name missing-file identity missing-indexes leftover foreign-name",
        &[
            ("NODE_ID", "1"),
            ("CLUSTER_ID", "AAAAAAAAAAAAAAAAAAAAAQ"),
            ("DIRECTORY_ID", &directory_id),
            ("TOPIC_ID", topic.rsplit(' ').next().unwrap()),
        ],
    );

    let broker = run.kafka.start(run.dir.path());
    assert!(fs::read_to_string(dir.join("meta.properties")).unwrap().contains(&directory_id));
    let after = served(&broker);
    broker.stop();
    let differences: Vec<_> = before.symmetric_difference(&after).take(20).collect();
    assert!(before.len() > 1000 && differences.is_empty(), "{differences:#?}");
    assert_healthy(&dir);

    // After the version and the count, each repaired file says that epoch 0 starts at offset 0.
    for number in 0..3 {
        let epochs = fs::read_to_string(dir.join(format!("money-{number}/leader-epoch-checkpoint"))).unwrap();
        assert_eq!(epochs.lines().nth(2), Some("0 0"));
    }
}

fn copy_with_attributes(from: &Path, to: &Path) {
    redrive_kafka::output(std::process::Command::new("cp").arg("-a").arg(from).arg(to)).unwrap();
}

fn directory_id(dir: &Path) -> String {
    let properties = fs::read_to_string(dir.join("meta.properties")).unwrap();
    properties.lines().find_map(|line| line.strip_prefix("directory.id=")).unwrap().to_owned()
}

/// Corrupts the only replica of a partition, and later removes it. Both remedies restore it from `backup`.
fn restore_from_backup(dir: &Path, backup: &Path) {
    let partition = dir.join("money-0");
    copy_with_attributes(&partition, backup);
    let variables = [("BACKUP", backup.to_str().unwrap())];

    corrupt_first_batch(&partition);
    apply_remedies(&[dir], "crc", &variables);

    fs::remove_dir_all(&partition).unwrap();
    apply_remedies(&[dir], "missing-records", &variables);
}

/// Copies a partition to a second log directory, and applies the remedy for that.
fn remove_stale_copy(dir: &Path, second: &Path) {
    fs::create_dir(second).unwrap();
    copy_with_attributes(&dir.join("money-1"), second);
    // Each disk of a node has its own directory id.
    let properties = fs::read_to_string(dir.join("meta.properties")).unwrap();
    let properties = properties.replace(&directory_id(dir), "c2Vjb25kLWRpcmVjdG9yeQ");
    fs::write(second.join("meta.properties"), properties).unwrap();

    let stale = second.join("money-1");
    apply_remedies(&[dir, second], "duplicate-partition", &[("STALE", stale.to_str().unwrap())]);
    assert_eq!(redrive("verify", &[dir, second], "text").0, 0);
}

/// Gives each of the 18 partitions of `money` its own kind of damage.
fn damage_each_partition(dir: &Path) {
    let partition = |number: usize| dir.join(format!("money-{number}"));
    let first = |number, extension| files_in(&partition(number), extension).remove(0);
    let last = |number, extension| files_in(&partition(number), extension).pop().unwrap();
    let epochs = |number| partition(number).join("leader-epoch-checkpoint");
    let identity = |number| partition(number).join("partition.metadata");

    // Leader epochs: one that no batch has, the same one twice, and an unreadable file.
    fs::write(epochs(0), "0\n1\n7 3\n").unwrap();
    fs::write(epochs(1), "0\n2\n0 0\n0 2\n").unwrap();
    fs::write(epochs(2), "garbage").unwrap();

    // Indexes: a wrong position, a wrong timestamp, two entries of padding, and a partial entry.
    edit(&first(3, "index"), |bytes| bytes[7] ^= 1);
    edit(&first(4, "timeindex"), |bytes| bytes[3] ^= 1);
    edit(&last(5, "timeindex"), |bytes| bytes.extend([0; 24]));
    edit(&first(6, "index"), |bytes| bytes.push(1));

    // Transaction indexes: a missing file, an unknown version, and a wrong producer id.
    fs::remove_file(first(7, "txnindex")).unwrap();
    edit(&last(8, "txnindex"), |bytes| bytes[1] = 1);
    edit(&first(9, "txnindex"), |bytes| bytes[8] ^= 1);

    // Producer snapshots: outdated content, and a changed byte.
    fs::copy(first(10, "snapshot"), last(10, "snapshot")).unwrap();
    edit(&last(11, "snapshot"), |bytes| bytes[20] ^= 1);

    // Zeros after the last batch, and files that are surplus, missing or empty.
    edit(&last(12, "log"), |bytes| bytes.extend([0; 100]));
    fs::write(partition(13).join("copy.log"), "x").unwrap();
    fs::remove_file(identity(14)).unwrap();
    fs::write(identity(15), "").unwrap();
    fs::remove_file(first(16, "index")).unwrap();
    fs::write(first(17, "log").with_extension("log.cleaned"), "x").unwrap();
}

fn damage_top_level_files(dir: &Path) {
    fs::create_dir(dir.join("lost+found")).unwrap();
    // Each checkpoint announces nine entries, and has none.
    for name in ["recovery-point", "log-start", "replication", "cleaner"] {
        fs::write(dir.join(format!("{name}-offset-checkpoint")), "0\n9\n").unwrap();
    }
    fs::write(dir.join("meta.properties"), "").unwrap();
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn remedies_replace_a_damaged_replica() {
    let run = Run::begin();
    let leader = run.kafka.start(&run.dir.path().join("leader"));
    let start_follower = || {
        let listeners = format!("listeners=PLAINTEXT://127.0.0.1:{}", redrive_kafka::free_port().unwrap());
        let voters = format!("controller.quorum.voters=1@127.0.0.1:{}", leader.port + 1);
        let settings =
            ["process.roles=broker", "node.id=2", &voters, &listeners, &format!("advertised.{listeners}")];
        run.kafka.start_with(&run.dir.path().join("follower"), &settings)
    };
    let follower = start_follower();
    let dir = follower.log_dir();

    let create = format!(
        "--bootstrap-server 127.0.0.1:{} --create --topic plain-money --replica-assignment 1:2,1:2,1:2 \
         --config internal.segment.bytes=16384",
        leader.port
    );
    run.kafka.run_tool("TopicCommand", &create.split(' ').collect::<Vec<_>>());
    drive(&run, &leader, "write", &["plain-money"]);
    follower.stop();

    for name in ["plain-money-0", "__cluster_metadata-0"] {
        corrupt_first_batch(&dir.join(name));
    }
    fs::remove_file(&files_in(&dir.join("plain-money-1"), "log")[1]).unwrap();
    fs::remove_dir_all(dir.join("plain-money-2")).unwrap();
    apply_remedies(&[&dir], "crc missing-records", &[]);

    let follower = start_follower();
    for name in ["plain-money-0", "plain-money-1", "plain-money-2"] {
        let log = |root: &Path| {
            files_in(&root.join(name), "log").iter().flat_map(fs::read).collect::<Vec<_>>().concat()
        };
        wait_for("the follower to catch up", Duration::from_secs(60), || {
            (dir.join(name).exists() && log(&dir) == log(&leader.log_dir())).then_some(())
        });
    }
    follower.stop();

    // A follower that fetches many transactions at once writes wrong last stable offsets.
    apply_remedies(&[&dir], "stable-offset-too-large", &[]);
    start_follower().stop();
    assert_healthy(&dir);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_partition_that_a_store_added_is_predicted_to_become_stray() {
    let run = Run::begin();
    let dir = crate::shared::empty_topics(&run);
    assert_healthy(&dir);

    let store = redrive::Store::options().adopt().open(&dir).unwrap();
    store.topic("added", redrive::TopicConfig::partitions(1)).unwrap();
    store.close().unwrap();
    crate::journal::return_to_kafka(&dir).unwrap();
    assert!(redrive("verify", &[&dir], "text").1.contains("a redrive Store has written to"));

    // The cluster metadata shows the same without the store's own file.
    fs::remove_file(dir.join("redrive-store.conf")).unwrap();
    let (_, output) = redrive("verify", &[&dir], "text");
    assert!(
        output.contains("broker 1 will rename partitions that are not assigned to it to -stray"),
        "{output}"
    );

    run.kafka.start(run.dir.path()).stop();
    let names: Vec<_> =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert!(names.iter().any(|name| name.starts_with("added-0.") && name.ends_with("-stray")), "{names:?}");
}
