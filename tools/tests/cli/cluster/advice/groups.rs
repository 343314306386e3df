//! The actions for `__consumer_offsets`.

use std::fs;
use std::time::UNIX_EPOCH;

use redrive_kafka::Kafka;
use redrive_tests::files::files_in;
use redrive_wire::Client;

use super::{DIRECTORY, HoursAgo, LIVE, Pace, Session, TIMERS, Trial, UNTUNED};
use crate::cluster::kafka::commit_offsets;
use crate::offsets_log::{HOUR_MS, OffsetsLog};

/// Starts a broker on one partition, which `fill` begins `hours` ago.
fn start(
    settings: &[&str],
    input: &str,
    HoursAgo(hours): HoursAgo,
    fill: impl FnOnce(&mut OffsetsLog),
) -> Trial {
    let kafka = Kafka::for_test();
    let mut session = Session::without_cluster();
    let mut log = OffsetsLog::at(UNIX_EPOCH.elapsed().unwrap().as_millis() as i64 - hours * HOUR_MS);
    fill(&mut log);
    log.write(&session.path("log"), 0);

    let partitions = ["offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1"];
    let settings =
        |_| TIMERS.iter().chain(settings).chain(&partitions).map(|line| line.to_string()).collect();
    let cluster = session.start_cluster(&kafka, ".", 1, settings);

    Client::new(&[session.bootstrap.parse().unwrap()]).create_topic("orders", 10, 1, &[]).unwrap();
    cluster.create_transaction_log(None).unwrap();
    cluster.create_offsets_log(Some(&session.path("log"))).unwrap();
    let arguments = format!("{input} --coordinator group --kafka-version 4");
    Trial { cluster, kafka, session, brokers: 1, has_groups: true, arguments }
}

/// 100,000 commits of 100 groups, at the usual interval.
fn steady(log: &mut OffsetsLog) {
    for offset in 0..100 {
        for n in 0..100 {
            log.commit(&format!("app-{n}"), 10, offset);
        }
        log.now_ms += 5000;
    }
}

/// The commits of [`steady`] in a closed segment, which the cleaner may compact.
fn closed(log: &mut OffsetsLog) {
    steady(log);
    log.roll().commit("app-0", 10, 1);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_lagging_cleaner_catches_up() {
    let trial = start(&[UNTUNED], DIRECTORY, HoursAgo(1), closed);
    trial.follow("cleanerLagging", Pace::AsPrinted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_stalled_cleaner_runs_again() {
    for input in [DIRECTORY, LIVE] {
        let settings = ["log.cleaner.enable=false", "offsets.topic.segment.bytes=2000000"];
        let trial = start(&settings, input, HoursAgo(5), closed);
        trial.follow("cleanerStalled", Pace::AsPrinted);
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn active_segments_shrink() {
    let trial = start(&[], LIVE, HoursAgo(9), steady);
    trial.follow("activeSegment", Pace::AsPrinted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn tombstones_and_markers_are_removed() {
    let fill = |log: &mut OffsetsLog| {
        for n in 0..10_000 {
            log.delete(&format!("gone-{n}"), 5);
            log.producer_id = Some(7);
            log.commit("app", 1, n).end_transaction();
        }
    };
    let trial = start(&[], LIVE, HoursAgo(9), fill);
    trial.follow("tombstones", Pace::Accelerated);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_cleaner_continues_once_the_hanging_transaction_is_aborted() {
    let fill = |log: &mut OffsetsLog| {
        log.producer_id = Some(7007);
        log.commit("stuck", 1, 1);
        log.producer_id = None;
        closed(log);
    };
    let mut trial = start(&["log.cleaner.enable=false"], DIRECTORY, HoursAgo(9), fill);
    commit_offsets(&trial.cluster, "a", &[1]);

    // A broker reads the producers of a planted log only after a crash.
    let broker = trial.cluster.broker(1);
    broker.kill();
    for snapshot in files_in(&broker.log_dir().join("__consumer_offsets-0"), "snapshot") {
        fs::remove_file(snapshot).unwrap();
    }
    broker.command().arg("log.cleaner.enable=true");
    broker.restart().unwrap();

    commit_offsets(&trial.cluster, "a", &[1]);
    trial.follow("cleanerBlocked", Pace::AsPrinted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn frequent_commits_are_removed_when_their_group_commits_less() {
    let trial = start(&[], LIVE, HoursAgo(9), |log| _ = log.commit_often("it's busy", 10_000, 100));
    trial.follow("frequentCommits", Pace::AsPrinted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn abandoned_groups_are_deleted_and_can_be_restored() {
    let fill = |log: &mut OffsetsLog| {
        for n in 0..4000 {
            log.commit(&format!("console-consumer-{n}"), 10, 0);
        }
        log.commit(r"CORP\app", 10, 0).commit("console-consumer-8", 1, -1);
        log.commit("it's \"odd\", too", 10, 0);
        log.now_ms += 40 * HOUR_MS;
        log.commit("recent", 10, 0);
    };
    let mut trial = start(&[], LIVE, HoursAgo(48), fill);
    let predicted = trial.apply("abandonedGroups", Pace::Accelerated);
    trial.assert_reaches(predicted);
    // `Trial::commit` has created the group `a`.
    assert_eq!(trial.session.run("offsets @ --list-groups").expect(0).text(), "a\nrecent\n");

    // The steps have saved the deleted offsets in abandoned.csv.
    trial.shell(
        r#"kafka-consumer-groups.sh --bootstrap-server HOST:PORT --reset-offsets --from-file abandoned.csv --execute \
           --group "it's \"odd\", too" --group console-consumer-7"#,
    );
    let groups = trial.session.run("offsets @ --list-groups").expect(0);
    assert_eq!(groups.text(), "a\nconsole-consumer-7\nit's \"odd\", too\nrecent\n");
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_advised_heap_holds_every_offset() {
    let fill = |log: &mut OffsetsLog| (0..40_000).for_each(|n| _ = log.commit(&format!("app-{n}"), 10, 0));
    let mut trial = start(&[], "broker-1/data --broker-heap 260M", HoursAgo(0), fill);
    let predicted = trial.apply("heap", Pace::AsPrinted);
    trial.arguments = trial.arguments.replace("260M", "1G");
    trial.assert_reaches(predicted);
    let log = trial.cluster.broker(1).log().unwrap();
    assert!(log.contains("-Xmx1g") && log.contains("Loaded 400000 records"));
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_records_of_rebalances_are_removed_when_their_group_is_stable() {
    let trial = start(&[], LIVE, HoursAgo(9), |log| {
        _ = log.rebalance_often("it's unstable", 3000).leave("it's unstable")
    });
    trial.follow("frequentRebalances", Pace::AsPrinted);
}
