//! Reads the load windows that happened from brokers' `server.log` files, or from a log service's export of them.
//!
//! `read` drives these steps, which are also the order in which to read the files:
//!
//! 1. `lines` splits a file. `json` and `csv` pass the fields of an export to `records`, which finds the broker's lines in them.
//! 2. `entries` keeps the lines that `events`, `group_events` and `fault_events` recognize, and sorts them by time.
//! 3. `loads` and `group_loads` pair the events of each broker into loads, and `windows` joins the loads that overlap.
//! 4. `coverage` decides what those loads prove, and `incidents` finds a fencing before them or a full heap during them.
//! 5. `fault_log` decides which `faults` are still in effect.
//!
//! `--broker-log` reads both coordinators' INFO messages of Kafka 3.x and 4.x, up to 5,000,000 for each coordinator.
//! The flag is optional for a text file with dates. Files, and the lines in them, may be in any order. The layout needs
//! a date with a year, or a Unix time in JSON; without one, windows are undated and omit the time to install the map.
//! Times are shown in the log's own zone, and whole seconds make a window accurate to one second. Overlapping loads of
//! one broker form a window.
//!
//! A log service's export can be JSON (up to 64 levels deep) or CSV, oldest or newest first. One with broken JSON, or
//! with lines about loads without a time, is refused.
//!
//! | the log shows | result |
//! |---|---|
//! | a resignation, new election or shutdown during a load | the load counts until then, as `interrupted` |
//! | a crash or the end of the log during a load, or no sign of its length | the load is `unfinished` and its time a lower bound; `--max-window` fails |
//! | a line about a load that cannot be parsed | the line is counted and the first one named; `--max-window` fails |
//! | a group coordinator that answered before its load | the load is `ignored`; the verdict names the partitions and the period, and the exit status is 1 |
//! | the end of a cleaner thread, or an uncleanable partition | always named, for any topic and also without a load; for a coordinator's log, `cleanerStalled` is the first cause; if your version writes a `log-cleaner.log`, pass that too |
//! | a failed log directory, a fatal exit, a running recovery or a shutdown | named until that broker has started; the first two give exit status 1, and a recovery fails `--max-window` |
//! | a fatal exit in a file of several nodes, of which only some have restarted | a warning that asks for one file per node; `--max-window` fails |
//! | the exit of a second process that could not lock a log directory | ignored |
//! | an `OutOfMemoryError` of any thread during a load | the error and its remedy come first, and no time left is given |
//! | a fencing after a session timeout, which the active controller logs | it is named as the cause of that broker's next load, and of other brokers' loads within 10 s |
//! | an error during a load | the load is `failed`: Kafka then serves the ids that it had read so far; for groups, the window lasts until that broker loads or removes the replica |

mod coverage;
mod csv;
mod early_answers;
mod entries;
mod events;
mod fault_events;
mod fault_log;
mod faults;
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

pub(crate) use coverage::{CoveredBroker, Gap, LogCoverage};
pub(crate) use early_answers::EarlyAnswers;
pub(crate) use events::FAILURE;
pub(crate) use faults::{Fault, Faults};
pub(crate) use group_events::{GROUP_FAILURES, IGNORED_LOAD};
pub(crate) use incidents::OutOfMemory;
pub(crate) use loads::Outcome;
pub(crate) use read::{BrokerLog, is_broker_log, read};
pub(crate) use windows::{Lockout, ObservedLoad, Size, Window, longest};
