//! Reads the load windows that happened from brokers' `server.log` files: entries, then events, loads and windows.

mod cleaner;
mod early_answers;
mod events;
mod group_events;
mod group_loads;
mod lines;
mod loads;
mod read;
mod windows;

pub(crate) use cleaner::CleanerFaults;
pub(crate) use early_answers::EarlyAnswers;
pub(crate) use events::FAILURE;
pub(crate) use group_events::{GROUP_FAILURES, IGNORED_LOAD};
pub(crate) use loads::Outcome;
pub(crate) use read::{BrokerLog, read};
pub(crate) use windows::{Lockout, ObservedLoad, Size, Window, longest};
