//! `redrive find-hanging`: open transactions that nobody will end.
//!
//! | module | gives |
//! |---|---|
//! | `survey` | the open transactions of all partitions, each from its best copy |
//! | `coordinators` | what the transaction log knows of their producer ids |
//! | `evidence` | the same for several directories, and up to when it is known |
//! | `judge` | which of them hang, are late, or cannot be decided |

mod command;
mod coordinators;
mod evidence;
mod json;
mod judge;
mod survey;
mod text;

pub use command::{FindHangingArgs, run};
pub(crate) use coordinators::{Coordinators, Known, Scope, Wanted};
pub(crate) use evidence::Evidence;
pub(crate) use judge::{Finding, Judge, Kind, Outlook, state_of};
pub(crate) use survey::{Ended, Kept, Replica, Survey, TRANSACTION_STATE};
