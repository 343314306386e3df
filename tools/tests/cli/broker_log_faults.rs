//! The faults in a broker log: each is named until its own broker logs the end. The messages are those of Kafka 4.4.

use redrive_tests::scale::scratch_dir;
use serde_json::Value;

use crate::common::{Run, assert_contains, assert_lacks, write_file};
use crate::profile_kafka::profile;

const CLEANER_START: &str = "[kafka-log-cleaner-thread-0]: Starting";
const DIED: &str = "[kafka-log-cleaner-thread-0]: Error due to";
const GIVEN_UP: &str =
    "[kafka-log-cleaner-thread-0]: Unexpected exception. Marking its partition (a-0) as uncleanable";
const FAILED_DISK: &str = "[ReplicaManager broker=1] Stopping serving replicas in dir /data/2 with uuid Optional[x] \
                           because the log directory has failed.";
const EXIT: &str = "Shutdown broker because all log dirs in /data have failed";
const LOCK_REFUSED: &str =
    "org.apache.kafka.common.KafkaException: Failed to acquire lock on file .lock in /data.";
const SHUTDOWN: &str = "[BrokerServer id=1] shut down completed";
const LOADING_LOGS: &str = "Loading logs from log dirs /data";
const RECOVERY: &str = "Recovering 900 logs from /data since no clean shutdown file was found";
const METADATA_RECOVERY: &str =
    "[LogLoader partition=__cluster_metadata-0, dir=/data] Recovering unflushed segment 0.";
const METADATA_LOADED: &str =
    "[RaftLog partition=__cluster_metadata-0] Initialized snapshots with IDs [] from /data";
const LOADED_LOGS: &str = "Loaded 900 logs in 5ms";

/// Each fault, with a part of its sentence and the level of the verdict.
const FAULTS: [(&str, &str, &str); 10] = [
    (DIED, "thread has died", "warning"),
    (GIVEN_UP, "a-0 as uncleanable", "warning"),
    (FAILED_DISK, "took /data/2 offline", "bad"),
    (EXIT, "exited after a fatal error", "bad"),
    (
        "Stopping the server as it failed to initialize topic-based RLMM resources",
        "exited after a fatal error",
        "bad",
    ),
    (
        "[TxnMarkerSenderThread-1]: Stopped due to fatal error with exit code 1",
        "exited after a fatal error",
        "bad",
    ),
    ("[BrokerServer id=1] Transition from STARTED to SHUTTING_DOWN", "Kafka shut down", "warning"),
    (SHUTDOWN, "Kafka shut down", "warning"),
    (RECOVERY, "recovering its logs", "warning"),
    ("java.lang.OutOfMemoryError: Java heap space", "OutOfMemoryError outside the loads", "warning"),
];

fn line(minute: u32, message: &str) -> String {
    format!("[2026-11-30 11:{minute:02}:00,000] INFO {message}\n")
}

/// A broker's startup, and a load of its group coordinator.
fn boot(minute: u32, broker: i32) -> String {
    let source = "loading of metadata from __consumer_offsets-0 with epoch 2";
    let result = "in 0ms where 0ms was spent in the scheduler. Loaded 2 records which total to 196 bytes.";
    let messages = ["Starting up.", &format!("Scheduling {source}"), &format!("Finished {source} {result}")];
    messages.map(|message| line(minute, &format!("[GroupCoordinator id={broker}] {message}"))).concat()
}

fn load(minute: u32, broker: i32) -> String {
    boot(minute, broker).split_inclusive('\n').skip(1).collect()
}

/// Profiles files, each given with its path and its text.
fn run(files: &[(&str, String)], options: &str) -> Run {
    let dir = scratch_dir().unwrap();
    let mut args = format!("--coordinator=group {options}").trim_end().to_owned();
    for (name, text) in files {
        write_file(dir.path().join(name), text);
        args += &format!(" --broker-log={name}");
    }
    profile(dir.path(), &args)
}

fn verdict(files: &[(&str, String)]) -> Value {
    let run = run(files, "--format=json");
    let verdict = run.json()["verdict"].take();
    run.expect((verdict["level"] == "bad").into());
    verdict
}

#[test]
fn a_fault_ends_with_a_restart_of_its_own_broker_and_of_no_other() {
    let restart = |broker| line(20, LOADING_LOGS) + &line(20, CLEANER_START) + &boot(21, broker);
    for (message, sentence, level) in FAULTS {
        let fault = line(10, message);
        for (restarted, is_named) in [(1, false), (2, true)] {
            let server_log = |id| boot(0, id) + &if id == restarted { restart(id) } else { String::new() };
            let beside_server_log = |[fault_path, first, second]: [&'static str; 3]| {
                vec![(fault_path, fault.clone()), (first, server_log(1)), (second, server_log(2))]
            };
            for (layout, files) in [
                ("directories", beside_server_log(["1/log-cleaner.log", "1/server.log", "2/server.log"])),
                ("prefixes", beside_server_log(["a-log-cleaner.log.1", "a-server.log", "b-server.log"])),
            ] {
                let verdict = verdict(&files);
                let case = format!("{message}, {layout}, restart of {restarted}: {verdict}");
                assert_eq!(verdict["detail"].as_str().unwrap().contains(sentence), is_named, "{case}");
                assert_eq!(verdict["level"], if is_named { level } else { "good" }, "{case}");
            }
        }
    }
}

#[test]
fn a_fault_of_an_unknown_broker_ends_only_if_every_candidate_in_its_file_restarts() {
    let both = boot(0, 1) + &boot(0, 2);
    let fault = line(10, GIVEN_UP);
    let starting = |id| line(9, &format!("[BrokerServer id={id}] Transition from SHUTDOWN to STARTING"));
    let recovery = line(10, RECOVERY) + &line(11, LOADED_LOGS) + &boot(11, 2);
    for (case, files, level) in [
        (
            "a file apart",
            vec![("a/log-cleaner.log", fault.clone()), ("b/server.log", boot(20, 2))],
            "warning",
        ),
        ("one of two restarts", vec![("all", both.clone() + &fault + &boot(20, 2))], "warning"),
        ("both restart", vec![("all", both.clone() + &fault + &boot(20, 2) + &boot(20, 1))], "good"),
        ("the only recovery has ended", vec![("all", both.clone() + &starting(2) + &recovery)], "good"),
        ("no start names its broker", vec![("all", both.clone() + &recovery)], "warning"),
        ("and both brokers come up", vec![("all", both.clone() + &recovery + &boot(12, 1))], "good"),
        (
            "one of two has ended",
            vec![("all", both.clone() + &starting(1) + &starting(2) + &recovery)],
            "warning",
        ),
    ] {
        assert_eq!(verdict(&files)["level"], level, "{case}");
    }
}

#[test]
fn without_a_restart_a_fault_ends_only_as_kafka_ends_it() {
    let deleted =
        |name| format!("Log for partition {name} is renamed to /data/x-delete and is scheduled for deletion");
    for (case, fault, next, level) in [
        ("new threads replace a dead one", DIED, CLEANER_START, "good"),
        ("new threads still skip the partition", GIVEN_UP, CLEANER_START, "warning"),
        ("its topic is deleted", GIVEN_UP, &deleted("a-0"), "good"),
        ("another topic is deleted", GIVEN_UP, &deleted("b-0"), "warning"),
        ("a second process starts", FAILED_DISK, "Registered kafka:type=kafka.Log4jController MBean", "bad"),
        ("the recovery ends", RECOVERY, LOADED_LOGS, "good"),
        ("the next process is still loading its logs", EXIT, LOADING_LOGS, "warning"),
        ("the logs are loaded", LOADING_LOGS, LOADED_LOGS, "good"),
        ("the metadata log is being recovered", LOADED_LOGS, METADATA_RECOVERY, "warning"),
        ("the metadata log has been recovered", METADATA_RECOVERY, METADATA_LOADED, "good"),
        ("that ends no other recovery", RECOVERY, METADATA_LOADED, "warning"),
    ] {
        let log = boot(0, 1) + &line(10, fault) + &line(11, next);
        assert_eq!(verdict(&[("server.log", log)])["level"], level, "{case}");
    }
}

#[test]
fn a_log_that_ends_between_two_steps_of_a_startup_is_not_good() {
    let start = boot(0, 1) + &line(9, "[BrokerServer id=1] Transition from SHUTDOWN to STARTING");
    for (step, its_end) in [("", ""), (METADATA_RECOVERY, METADATA_LOADED), (LOADING_LOGS, LOADED_LOGS)] {
        let log = start.clone() + &line(10, step) + &line(11, its_end);
        assert_eq!(verdict(&[("server.log", log.clone())])["level"], "warning", "{step}");
        assert_eq!(verdict(&[("server.log", log + &boot(12, 1))])["level"], "good", "{step}");
    }
}

#[test]
fn a_fault_during_a_startup_outlasts_the_start_of_the_coordinators() {
    for fault in [GIVEN_UP, FAILED_DISK] {
        let log = line(0, LOADING_LOGS) + &line(1, fault) + &boot(1, 1);
        assert_ne!(verdict(&[("server.log", log)])["level"], "good", "{fault}");
    }
}

#[test]
fn an_outage_before_any_load_is_the_verdict_and_asks_for_no_other_log() {
    let start = line(10, "[BrokerServer id=1] Transition from SHUTDOWN to STARTING");
    for (fault, code, headline) in [
        (EXIT, 1, "A broker has exited"),
        (FAILED_DISK, 1, "A log directory has failed"),
        (LOCK_REFUSED, 1, "A broker has exited"),
        (RECOVERY, 0, "A broker is still recovering its logs"),
        (LOADING_LOGS, 0, "A broker is still recovering its logs"),
        (METADATA_RECOVERY, 0, "A broker is still recovering its logs"),
    ] {
        let files = [("1/server.log", start.clone() + &line(11, fault))];
        let alone = run(&files, "").expect(code);
        alone.prints(headline);
        assert_lacks(alone.text(), "pass ");
        assert_eq!(alone.stderr, "");
        run(&files, "--max-window=1h").expect(1);

        let with_healthy_broker = verdict(&[files[0].clone(), ("2/server.log", boot(0, 2))]);
        assert_eq!(with_healthy_broker["headline"], headline);
        assert!(!with_healthy_broker["detail"].as_str().unwrap().contains("pass "), "{with_healthy_broker}");
    }
}

#[test]
fn an_exit_of_an_unknown_broker_is_only_a_warning_once_some_candidate_has_restarted() {
    let exit = boot(0, 1) + &boot(0, 2) + &line(10, EXIT);
    for (case, next, level, sentence) in [
        ("no restart", String::new(), "bad", "has not loaded its logs since"),
        ("the other broker takes over", load(11, 2), "bad", "has not loaded its logs since"),
        ("one restart", boot(20, 1), "warning", "pass one file per broker"),
        ("both restart", boot(20, 1) + &boot(20, 2), "good", ""),
    ] {
        let verdict = verdict(&[("all", exit.clone() + &next)]);
        assert_eq!(verdict["level"], level, "{case}");
        assert_contains(verdict["detail"].as_str().unwrap(), sentence);
    }
}

#[test]
fn a_fatal_fault_of_a_controller_ends_when_that_node_has_started() {
    let started = |minute, id| line(minute, &format!("[KafkaRaftServer nodeId={id}] Kafka Server started"));
    let fault = started(0, 9) + &line(10, "Encountered fatal fault: exception while renouncing leadership");
    let apart = |next: String| vec![("9/server.log", fault.clone() + &next), ("1/server.log", boot(20, 1))];
    let merged = |next: String| vec![("all", boot(0, 1) + &fault + &next)];
    for (case, files, level) in [
        ("no start", apart(String::new()), "bad"),
        ("the end of the same startup", apart(started(10, 9)), "bad"),
        ("its own start", apart(started(20, 9)), "good"),
        ("its own start, or that of the wrong node", merged(started(20, 9)), "warning"),
        ("only the broker's start", merged(boot(20, 1)), "warning"),
        ("the start of both", merged(started(20, 9) + &boot(20, 1)), "good"),
    ] {
        assert_eq!(verdict(&files)["level"], level, "{case}");
    }
}

#[test]
fn the_exit_of_a_process_that_is_refused_the_lock_is_a_warning_and_ends_no_fault() {
    let exiting = |minute| line(minute, "Exiting Kafka due to fatal exception");
    let refused = format!("{}{LOCK_REFUSED}\n", exiting(10));
    let broker_error = line(10, "[BrokerServer id=1] Fatal error during broker startup. Prepare to shutdown");
    let with_shutdown = format!("{broker_error}{LOCK_REFUSED}\n{}{refused}", line(10, SHUTDOWN));
    for (case, lines, level) in [
        ("the refusal is in the stack trace", refused.clone(), "warning"),
        ("the refusal comes first", line(10, LOCK_REFUSED) + &exiting(10), "warning"),
        ("the second process shuts down", with_shutdown.clone(), "warning"),
        ("the broker then loads a partition", with_shutdown + &load(11, 1), "good"),
        (
            "the broker shuts down between two refusals",
            refused.clone() + &line(10, SHUTDOWN) + &refused,
            "warning",
        ),
        (
            "another broker fails to start",
            broker_error.replace("id=1", "id=2") + &broker_error + LOCK_REFUSED,
            "bad",
        ),
        ("the broker is recovering", line(9, RECOVERY) + &refused, "warning"),
        ("the broker then shuts down", refused.clone() + &line(11, SHUTDOWN), "warning"),
        ("the broker has just exited", line(10, EXIT) + &refused, "bad"),
        ("a later startup fails", refused.clone() + &exiting(11), "bad"),
    ] {
        assert_eq!(verdict(&[("server.log", boot(0, 1) + &lines)])["level"], level, "{case}");
    }
}

#[test]
fn a_phrase_in_the_id_of_a_client_neither_begins_nor_ends_a_fault() {
    for prefix in [
        "[GroupCoordinator id=1 topic=__consumer_offsets partition=0]",
        "[GroupCoordinator 1]:",
        "[TransactionCoordinator id=1]",
    ] {
        for (before, id, level) in [
            (LOADED_LOGS, "Encountered fatal fault", "good"),
            (FAILED_DISK, LOADING_LOGS, "bad"),
            (LOADED_LOGS, "a due to java.lang.OutOfMemoryError", "warning"),
        ] {
            let log = boot(0, 1) + &line(10, before) + &line(11, &format!("{prefix} Cannot serve {id}"));
            assert_eq!(verdict(&[("server.log", log)])["level"], level, "{prefix} {id}");
        }
    }
}
