//! Broker runs that several tests share. The first test to ask runs the broker; each gets a copy of its log directory.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::OnceLock;

use crate::harness::{Broker, Driver, Run, STATE_PARTITIONS};
use crate::logs::TOPICS;

/// A broker's answers, in the drivers' formats.
pub(crate) struct Answers {
    /// DescribeTransactions for every transactional id.
    pub(crate) described: String,
    /// Offsets, producers and records of the data topics.
    pub(crate) served: String,
}

/// Returns the log directory of a broker that created the data topics and shut down cleanly.
pub(crate) fn empty_topics(run: &Run) -> PathBuf {
    static RUN: OnceLock<(Vec<u8>, ())> = OnceLock::new();
    share(&RUN, run, |broker| make_topics(run, broker)).0
}

/// Returns the log directory of a broker that ran the transaction scenario, wrote to the data topics and shut down cleanly.
pub(crate) fn workload(run: &Run) -> (PathBuf, &'static Answers) {
    /// Transactional ids that write to the data topics.
    const STORE_IDS: usize = 4;
    static RUN: OnceLock<(Vec<u8>, Answers)> = OnceLock::new();
    share(&RUN, run, |broker| {
        let ids = run.kafka.drive(broker, "scenario").lines().count() + STORE_IDS;
        make_topics(run, broker);
        run.kafka.drive_by(Driver::Store, broker, "write", &arguments(&written_topics()));
        Answers {
            described: run.kafka.drive_with(
                broker,
                "all",
                &arguments(&[&STATE_PARTITIONS.to_string(), &ids.to_string()]),
            ),
            served: run.kafka.drive_by(Driver::Store, broker, "read", &all_topics()),
        }
    })
}

/// Runs `work` on a broker once, and keeps the result in `cell` with a tar archive of the log directory. Each call unpacks
/// that archive into the directory of `run`.
fn share<T>(
    cell: &'static OnceLock<(Vec<u8>, T)>,
    run: &Run,
    work: impl FnOnce(&Broker) -> T,
) -> (PathBuf, &'static T) {
    let (archive, answer) = cell.get_or_init(|| {
        let broker = run.kafka.start(&run.dir.path().join("shared"));
        let log_dir = broker.log_dir();
        let answer = work(&broker);
        broker.stop();

        let mut archive = tar::Builder::new(Vec::new());
        archive.append_dir_all("data", log_dir).expect("a readable log directory");
        (archive.into_inner().expect("an archive in memory"), answer)
    });

    tar::Archive::new(&archive[..]).unpack(run.dir.path()).expect("a copy");
    (run.dir.path().join("data"), answer)
}

pub(crate) fn make_topics(run: &Run, broker: &Broker) {
    let specs = TOPICS.map(|topic| topic.spec());
    let specs: Vec<&OsStr> = specs.iter().map(OsStr::new).collect();
    run.kafka.drive_by(Driver::Store, broker, "topics", &specs);
}

pub(crate) fn arguments<'a>(names: &[&'a str]) -> Vec<&'a OsStr> {
    names.iter().map(|name| OsStr::new(*name)).collect()
}

pub(crate) fn all_topics() -> Vec<&'static OsStr> {
    arguments(&TOPICS.map(|topic| topic.name))
}

/// The topics that the broker's clients write to.
pub(crate) fn written_topics() -> Vec<&'static str> {
    TOPICS.iter().filter(|topic| topic.is_broker_written).map(|topic| topic.name).collect()
}
