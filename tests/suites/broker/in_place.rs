//! A broker that does not run as root starts with all its data after each command that changes its log directory.

use std::ffi::OsString;
use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use redrive::types::TopicPartition;
use redrive_tests::corpus;
use redrive_tests::files::copy_tree;

use crate::harness::{Driver, Run};
use crate::logs::strays;
use crate::markers::{ENDS_AFTER_ABORT, ENDS_WHILE_HANGING, adopt, read};

/// Makes `start.sh` run the broker as another user, if the tests run as root.
fn give_to_broker(path: &Path) {
    if nix::unistd::geteuid().is_root() {
        assert!(Command::new("chown").args(["-R", "65534:65534"]).arg(path).status().unwrap().success());
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_non_root_broker_starts_after_each_command() {
    let run = Run::begin();
    let home = run.dir.path();
    let log_dir = home.join("data");
    let state = log_dir.join("__transaction_state-0");
    let hang = TopicPartition::new("hang", 0);

    let start = || run.kafka.start_with_old_transactions(home, &["transaction.state.log.num.partitions=1"]);
    let redrive = |line: &str, expected: u8| {
        let words =
            line.split(' ').map(|word| OsString::from(word.replace("DIR", log_dir.to_str().unwrap())));
        assert_eq!(redrive_tools::run(words), ExitCode::from(expected), "{line}");
    };
    // Starts a broker, which must load as many transactional ids as redrive. Returns it, the topic `hang` and that count.
    let serve = || {
        let ids = redrive::replay(&log_dir)
            .unwrap()
            .run()
            .unwrap()
            .maps()
            .map(|map| map.len().unwrap())
            .sum::<usize>();
        let broker = start();
        broker.await_lines(&format!("Finished loading {ids} transaction metadata"), 1);
        let found = read(&run, &broker, "hang");
        assert_eq!(strays(&log_dir), [""; 0]);
        (broker, found, ids)
    };

    // The broker creates the partitions, which then get the corpus's logs with a hanging transaction.
    give_to_broker(home);
    let broker = start();
    run.kafka.drive_by(Driver::Store, &broker, "topics", &["hang:2:cleanup.policy=delete".as_ref()]);
    run.kafka.drive_by(Driver::Store, &broker, "fence", &["any-id".as_ref()]);
    broker.stop();
    assert_ne!(fs::metadata(log_dir.join(".kafka_cleanshutdown")).unwrap().uid(), 0);
    for partition in ["hang-0", "hang-1", "__transaction_state-0"] {
        adopt(&corpus::case("data-hanging").data_dirs[0].join(partition), &log_dir);
    }
    give_to_broker(home);
    let (broker, original, ids) = serve();
    assert_eq!(original[&hang].ends, ENDS_WHILE_HANGING);
    broker.crash();

    // `recover` truncates the torn tails of a current log and a future log.
    // The broker promotes a future log in the directory that its partition is assigned to.
    let future = log_dir.join(format!("hang-1.{:a<32}-future", ""));
    copy_tree(&log_dir.join("hang-1"), &future).expect("a copy");
    fs::remove_dir_all(log_dir.join("hang-1")).unwrap();
    give_to_broker(&future);
    for torn in [&future, &log_dir.join("hang-0")] {
        let mut segment = fs::File::options().append(true).open(torn.join(format!("{:020}.log", 0))).unwrap();
        segment.write_all(&[0xff; 40]).unwrap();
    }
    redrive("redrive recover DIR --in-place", 1);
    let (broker, recovered, recovered_ids) = serve();
    assert_eq!((&recovered, recovered_ids), (&original, ids));
    broker.stop();

    redrive("redrive abort DIR hang-0 --producer-id 8 --in-place", 0);
    let (broker, aborted, _) = serve();
    assert_eq!((aborted[&hang].ends, &aborted[&hang].records), (ENDS_AFTER_ABORT, &original[&hang].records));
    broker.stop();

    redrive("redrive generate flink --ids 100 --tombstones 0 --into DIR --accept-data-loss", 0);
    let backup = home.join("data.redrive-backup.1");
    // A backup can also be inside a partition's directory, where it must not disturb the broker either.
    copy_tree(&backup, &state.join("redrive-backup.1")).expect("a copy");
    let (broker, generated, generated_ids) = serve();
    assert_eq!((&generated, generated_ids), (&aborted, 100));
    broker.stop();

    // Restores the backup as documented, then swaps in a compacted copy.
    let replace_state = |from: &Path| {
        fs::remove_dir_all(&state).unwrap();
        fs::rename(from.join("__transaction_state-0"), &state).unwrap();
    };
    replace_state(&backup);
    redrive("redrive recover DIR --in-place --accept-data-loss", 1);
    redrive("redrive compact DIR --out DIR.compacted", 0);
    replace_state(&home.join("data.compacted"));
    let (_broker, restored, restored_ids) = serve();
    assert_eq!((restored, restored_ids), (aborted, ids));
}
