//! *Salvage*: makes a damaged store usable again, for `redrive recover --accept-data-loss`.
//!
//! Kafka truncates a log at its first bad batch, because a replica has the rest. A store has no other copy, so a
//! salvage drops only the damaged batches. A range of offsets whose batches are lost is a *gap*. An empty batch and any
//! new transaction markers fill it, so that all other records keep their offsets, and consumers' positions stay valid.
//!
//! New files are first *staged*: written under names that no store or broker reads. The store's
//! [journal](crate::log::journal) is evidence of what the logs had, and is up to date while the
//! [witness file](crate::log_dir::journal_recovery) exists.
//!
//! | file | job |
//! |---|---|
//! | `salvage` | `redrive recover` for a store; the steps of a salvage, in an order that survives a crash |
//! | `small_files` | replaces the settings and other small files that are malformed |
//! | `scan` | finds the intact batches of a segment |
//! | `survey` | finds the offsets that a log has lost, and those that the journal still has |
//! | `transactions` | ends the transactions whose marker or coordinator record may be lost |
//! | `plan`, `staging` | the new contents of a log, and their files |

mod plan;
mod report;
mod salvage;
mod scan;
mod small_files;
mod staging;
mod survey;
mod transactions;

pub use report::{SalvageReport, SalvagedLog};
pub use salvage::{can_salvage, check_stored_partitions, recover_store, refuse_damaged, salvage};
