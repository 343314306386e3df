//! The scenarios of `bench all`, one per file or directory. `updates` is a short example, and `replay` the main one.
//!
//! A module that is not in `registry!` is a helper that several scenarios share. To add a scenario, declare its module
//! and list it there.
//!
//! The scenarios share some idioms:
//!
//! | idiom | meaning |
//! |---|---|
//! | `.gib([a, b], [c, d])` | the GiB needed: of disk space at the default and full size, and then of memory |
//! | `b.size(a, b, c)` | a value for each size of run: smoke, default and full |
//! | `b.rounds_within(seconds)` | enough rounds for a confidence interval, and more while the time budget lasts |
//! | `b.speedup(..)`, `b.cost(..)` | a ratio to report, with `required` and `goal` as its targets |

mod append;
mod arrivals;
mod as_used;
mod binaries;
mod broker_size;
pub(crate) mod checkpoints;
mod cluster;
mod cold_get;
mod cold_scan;
mod commits;
pub(crate) mod committed;
pub(crate) mod compaction;
mod decided;
mod driver;
mod durable;
mod engines;
mod event_log;
mod every_id;
mod failover;
mod idle;
mod kafka_model;
mod krabka;
mod large_replay;
pub(crate) mod lived_in;
pub(crate) mod markers;
mod nodes;
mod noise;
mod offsets;
mod offsets_logs;
mod offsets_model;
#[cfg(feature = "peers")]
mod raft_engine_peer;
mod readme_model;
pub(crate) mod replay;
mod restart;
mod server;
mod sides;
mod skew;
mod small;
mod standby;
mod steady;
mod syncs;
mod table;
pub(crate) mod table_logs;
mod truncation;
mod updates;
mod ycsb;

/// The scenarios of `bench headlines`, from which the README's table of headlines comes.
pub const HEADLINES: &[crate::suite::Benchmark] =
    &[replay::BENCHMARK, restart::BENCHMARK, failover::BENCHMARK];

/// The scenarios that `bench all` runs by default: those that feed a figure in the README or the manual.
pub const PUBLISHED: &[&str] = &[
    "replay",
    "lived-in",
    "large-replay",
    "updates",
    "offsets",
    "skew",
    "checkpoints",
    "as-used",
    "append",
    "durable",
    "markers",
    "committed",
    "event-log",
    "broker-size",
    "truncation",
    "compaction",
    "commits",
    "ycsb",
    "table",
    "steady",
    "small",
    "cold-get",
    "cold-scan",
    "restart",
    "standby",
    "cluster",
    "failover",
    "server",
    "kafka-model",
    "readme-model",
    "offsets-model",
];

macro_rules! registry {
    ($($module:ident,)*) => {
        /// Every scenario, in the order of runs and reports.
        pub const ALL: &[crate::suite::Benchmark] = &[$($module::BENCHMARK),*];
    };
}

registry! {
    replay,
    lived_in,
    large_replay,
    updates,
    offsets,
    skew,
    checkpoints,
    as_used,
    append,
    durable,
    markers,
    committed,
    event_log,
    every_id,
    broker_size,
    truncation,
    compaction,
    commits,
    ycsb,
    table,
    steady,
    small,
    idle,
    cold_get,
    cold_scan,
    restart,
    standby,
    cluster,
    failover,
    server,
    krabka,
    kafka_model,
    readme_model,
    offsets_model,
    noise,
    binaries,
}
