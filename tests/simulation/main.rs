//! A deterministic simulation of a whole `Store`: its own threads, locks and timers, on a simulated disk with faults.
//!
//! One seed decides the settings, the operations, the faults and the order in which threads run.
//!
//! A [history](history::History) is a list of steps, each with a few concurrent operations and perhaps a fault. The
//! operations record their writes in a [model]. After each step, the runner reads the whole store and checks it against
//! that model. Read `history`, `runner`, `model` and `rules` first.
//!
//! | file | job |
//! |---|---|
//! | `history`, `generator`, `faults` | describe and generate the steps |
//! | `runner`, `operations/`, `offline` | run them, with the state in `world` and `process` |
//! | `model`, `rules`, `observe`, `tables`, `lookups`, `producers` | check what the store shows |
//! | `overdue`, `jobs`, `events` | check and count its background work |
//! | `damage`, `routes` | damage copies of its directory, and compare an open of one with `recover` and a salvage |
//! | `power_losses` | open other crash states of its disk, also in `PageCache` mode |
//! | `lost_segments` | remove or shorten its sealed segments, which must be detected |
//! | `scheduler`, `preemption`, `disk` | replace the kernel |
//! | `cluster/` | three stores that replicate each other, with spread leaders |
//! | `logs/` | histories of a directory of `Logs` |
//! | `pairs/` | each operation inside each storage call of each other one, also on bare logs |
//! | `races/` | a denser workload that checks every concurrent read, also on the real kernel |
//! | `serializable/` | transactions that read, and a checker that searches for their serial order |
//! | `history_search`, `planted`, `public_api` | the tests |
//!
//! This is a binary of its own, because it replaces functions of the C library. A process can run only one simulation at
//! a time, so each test runs in a child.

#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![allow(unexpected_cfgs, reason = "`.ci/deep` sets `thread_sanitizer`")]

use std::sync::atomic::{AtomicBool, Ordering};

mod cluster;
mod damage;
mod disk;
mod events;
mod faults;
mod generator;
mod history;
mod history_search;
#[path = "../../engine/src/sys/machine/interpose.rs"]
mod interpose;
mod jobs;
mod logs;
mod lookups;
mod lost_segments;
mod model;
mod observe;
mod offline;
mod operations;
mod overdue;
mod pairs;
mod planted;
mod power_losses;
mod preemption;
mod process;
mod producers;
mod public_api;
mod races;
mod routes;
mod rules;
mod runner;
mod scheduler;
mod serializable;
mod tables;
mod world;

static IS_TRACING: AtomicBool = AtomicBool::new(false);

/// Whether a single history is being rerun.
fn is_tracing() -> bool {
    IS_TRACING.load(Ordering::Relaxed)
}

/// Prints a line, but only in a rerun. `line` must not call the engine, whose locks and atomics would change the schedule.
fn trace(line: impl FnOnce() -> String) {
    if is_tracing() {
        println!("{}", line());
    }
}
