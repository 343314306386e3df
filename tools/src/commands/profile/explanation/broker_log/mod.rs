//! Reads the load windows that happened from brokers' `server.log` files: entries, then events, loads and windows.

mod cleaner;
mod events;
mod group_events;
mod group_loads;
mod lines;
mod loads;
mod read;
mod windows;

pub(crate) use cleaner::CleanerFaults;
pub(crate) use events::FAILURE;
pub(crate) use group_events::GROUP_FAILURES;
pub(crate) use loads::Outcome;
pub(crate) use read::{BrokerLog, read};
pub(crate) use windows::{Lockout, ObservedLoad, Size, Window, longest};
