//! Reads the load windows that happened from brokers' `server.log` files: entries, then events, loads and windows.

mod cleaner;
mod events;
mod group_events;
mod group_loads;
mod lines;
mod loads;
mod read;
mod windows;

pub(super) use cleaner::CleanerFaults;
pub(super) use events::FAILURE;
pub(super) use group_events::GROUP_FAILURES;
pub(super) use loads::Outcome;
pub(super) use read::{BrokerLog, read};
pub(super) use windows::{Lockout, ObservedLoad, Size, Window, longest};
