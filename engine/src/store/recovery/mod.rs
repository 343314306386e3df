//! Opening a directory: the checks that refuse it, and the work that a crash left unfinished.
//!
//! Start with `recovery`, which has the steps. The store's [journal](crate::log::journal) shows how far each log must reach.
//! The comparison with the journal is in [`journal_recovery`](crate::log_dir::journal_recovery), which also explains
//! the witness file. Recovery may use `coordinator` and what is below it.
//!
//! | file | job |
//! |---|---|
//! | `recovery` | checks the directory and recovers its logs |
//! | `interrupted`, `topics` | undo or complete topic changes, and match the logs with the settings file |
//! | `consistency`, `copied`, `log_start` | check logs that the journal does not cover, and sync a copied directory |
//! | `salvaging` | refuses a directory whose salvage was interrupted |
//! | `new_journal` | starts the next journal |
//! | `transactions` | ends the unfinished transactions, once the store runs |
//! | `offline` | closes the directory instead of running a store |
//! | `leftovers`, `phases` | keep an open fast, and time it |

pub(super) mod consistency;
mod copied;
mod interrupted;
mod leftovers;
mod log_start;
pub(super) mod new_journal;
mod offline;
mod phases;
mod recovery;
pub(crate) mod salvaging;
mod topics;
mod transactions;

pub(crate) use interrupted::{Interrupted, topic_id};
pub(super) use leftovers::Leftovers;
pub(crate) use offline::recover_and_close;
pub use offline::{RecoveredLog, StoreRecovery, check_store_recovery};
pub(super) use phases::Phases;
pub use recovery::RecoverOptions;
pub(crate) use recovery::{Purpose, Recovered, RepairReasons, create_directory, open_root};
pub(crate) use topics::{missing_partition_error, missing_partitions, refuse_strays};
pub(super) use transactions::{finish_transactions, unfinished};
