//! Reads the load windows that happened from brokers' `server.log` files, or from a log service's export of them.
//!
//! `read` drives these steps, which are also the order in which to read the files:
//!
//! 1. `lines` splits a file. `json` and `csv` pass the fields of an export to `records`, which finds the broker's lines in them.
//! 2. `entries` keeps the lines that `events`, `group_events` and `cleaner` recognize, and sorts them by time.
//! 3. `loads` and `group_loads` pair the events of each broker into loads, and `windows` joins the loads that overlap.
//! 4. `coverage` decides what those loads prove, and `incidents` finds a fencing before them or a full heap during them.
//!
//! `--broker-log` reads both coordinators' INFO messages of Kafka 3.x and 4.x, up to 5,000,000 for each coordinator.
//! The flag is optional for a text file with dates. Files, and the lines in them, may be in any order. The layout needs
//! a date with a year, or a Unix time in JSON; without one, windows are undated and omit the time to install the map.
//! Times are shown in the log's own zone, and whole seconds make a window accurate to one second. Overlapping loads of
//! one broker form a window.
//!
//! A log service's export can be JSON (up to 64 levels deep) or CSV, oldest or newest first. One with broken JSON, or
//! with lines about loads without a time, is refused.

mod cleaner;
mod coverage;
mod csv;
mod early_answers;
mod entries;
mod events;
mod group_events;
mod group_loads;
mod incidents;
mod json;
mod lines;
mod loads;
mod pages;
mod read;
mod records;
mod ties;
mod time;
mod timeline;
mod windows;

pub(crate) use cleaner::CleanerFaults;
pub(crate) use coverage::{CoveredBroker, Gap, LogCoverage};
pub(crate) use early_answers::EarlyAnswers;
pub(crate) use events::FAILURE;
pub(crate) use group_events::{GROUP_FAILURES, IGNORED_LOAD};
pub(crate) use incidents::OutOfMemory;
pub(crate) use loads::Outcome;
pub(crate) use read::{BrokerLog, is_broker_log, read};
pub(crate) use windows::{Lockout, ObservedLoad, Size, Window, longest};
