//! The `lived-in` scenario. It fills two stores with transactions (a *history* each), and then times restarts of
//! `redrive-server` and of Kafka on them. This file has the sizes and the order of the measurements.

use super::history::{History, HistoryShape, WRITERS};
use super::kafka::Peer;
use super::launch::EMPTY;
use super::life::Life;
use super::{restarts, servers};
use crate::scenarios::server::serve;
use crate::suite::{Bench, Benchmark, Outcome};

pub(crate) const BENCHMARK: Benchmark = Benchmark::new(
    "lived-in",
    "Restart and failover of a store in use",
    "Two stores are filled through `Store`, so that they have producer state and committed offsets as well as ids. Each \
     time runs until a client has read a position and committed a record with the oldest id. A restart of the server or of \
     Kafka begins with the launch of its process, and both have the same client. A failover begins with the kill of the leader \
     of three servers. The cache is warm, except that the store's files are evicted before a cold restart. Its bytes are those \
     that the process has read from storage, and its requests those that the whole device has served.",
    run,
)
// Disk space and then memory, each at the default and at the full size.
.gib([5, 20], [5, 12])
.child(child);

fn run(b: &mut Bench) -> Outcome {
    // Each `size` picks the value for a smoke, a default or a full run.
    let flink_ids = b.size(200, 500_000, 2_000_000);
    let streams_groups = b.size(64, 30_000, 30_000);
    let streams_partitions = b.size(4, 100, 100);
    let flink = History::flink(flink_ids);
    let streams = History::streams(streams_groups, streams_partitions);
    b.note(format!(
        "In Flink's shape, each id commits once: a record to one of {} partitions, and a position. In that of Streams, {} \
         ids commit {} records at a time, and a group's positions in all {} partitions. The fills do not sync, and the \
         cleaner looks for work every second. Later, {WRITERS} writers commit durably until each kill. The heap is the \
         process's anonymous memory after the first commit, without mapped files. The servers get copies of the stores after \
         the last compaction, and have a 1 s election timeout. The replay uses all threads.",
        flink.partitions,
        History::STREAMS_IDS,
        History::STREAMS_RECORDS,
        streams.partitions
    ));

    let mut stores = Vec::new();
    for history in [flink, streams] {
        eprintln!("      {history}: fill and restarts");
        let filled = restarts::measure(b, history)?;
        if history.shape == HistoryShape::Flink {
            servers::empty_restarts(b, history)?;
        }
        eprintln!("      {history}: servers");
        servers::restarts(b, &filled)?;
        servers::failovers(b, &filled)?;
        if history.shape == HistoryShape::Streams {
            servers::first_fetches(b, &filled)?;
        }
        stores.push(filled);
    }

    let Some(kafka) = b.kafka() else { return Ok(()) };
    b.note(
        "Kafka gets the same copies. It is one broker with a separate controller, a 3 s session timeout, no cleaner and \
         no fsync. After a kill, its clock starts once the controller has fenced it. Its heap \
         is the live objects beyond those of an empty broker.",
    );

    let mut peer = Peer::start(b, &kafka)?;
    eprintln!("      {EMPTY}: Kafka");
    peer.measure_empty(b, flink)?;
    for filled in &stores {
        eprintln!("      {}: Kafka", filled.history);
        peer.measure(b, filled)?;
    }
    Ok(())
}

/// The body of a child process. It runs either a [`Life`] (one process of a store), which it gets as JSON, or a server
/// with the given flags.
fn child(arguments: &[String]) -> Outcome {
    match arguments {
        [life] => serde_json::from_str::<Life>(life)?.run(),
        flags => serve(flags),
    }
}
