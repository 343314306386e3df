//! Opening a directory: the checks that refuse it, and the work that a crash left unfinished.
//!
//! Start with `recovery`, which has the steps. The store's [journal](crate::log::journal) shows how far each log must reach.
//! The comparison with the journal is in [`journal_recovery`](crate::log_dir::journal_recovery), which also explains
//! the witness file.
//!
//! | file | job |
//! |---|---|
//! | `recovery` | checks the directory and recovers its logs |
//! | `interrupted`, `topics` | undo or complete topic changes, and match the logs with the settings file |
//! | `consistency`, `copied`, `log_start` | check logs that the journal does not cover, and sync a copied directory |
//! | `new_journal`, `policies` | start the next journal |
//! | `transactions` | ends the unfinished transactions, once the store runs |
//! | `offline`, `read_only` | close the directory instead of running a store, or recover it in memory |
//! | `leftovers`, `reserve`, `phases` | keep an open fast and possible on a full disk, and time it |

pub(super) mod consistency;
mod copied;
mod interrupted;
mod leftovers;
mod log_start;
pub(super) mod new_journal;
mod offline;
mod phases;
pub(super) mod policies;
pub(super) mod read_only;
mod recovery;
pub(super) mod reserve;
pub(crate) mod salvaging;
mod topics;
mod transactions;

pub(super) use interrupted::{Interrupted, topic_id};
pub(super) use leftovers::Leftovers;
pub(super) use offline::recover_and_close;
pub use offline::{RecoveredLog, StoreRecovery, check_store_recovery};
pub(super) use phases::Phases;
pub use recovery::RecoverOptions;
pub(super) use recovery::{Purpose, Recovered, RepairReasons, create_directory, open_root};
pub(super) use topics::{missing_partition_error, missing_partitions, refuse_strays};
pub(super) use transactions::{finish_transactions, unfinished};
