//! Keeps a replica from opening with a hole in a log.
//!
//! A follower fetches only from its log end. So it gets a lost end back, but no segment that was lost before the end. It
//! would count as in sync without those records, and as a leader pass a log start after them to its followers.
//!
//! The cure is to delete the segments after the loss. They may be the last copy of their records, so the operator decides.

use crate::error::{Error, MissingRecords};
use crate::log_dir::files::layout::LEADER_EPOCHS;
use crate::log_dir::{LogDir, OpenPlan, PartitionDir};
use crate::pool::map_on_threads;

const REMEDY: &str = "restore the missing segments, or take this replica out of the ISR. Then replace its directory, or open it \
                      once with `accept_data_loss`, which deletes the later segments so that it fetches them again";

/// Refuses a replica with a hole, unless it `accepts_loss`. Returns the offsets at which its logs must end. It only reads.
pub(super) fn check(
    dir: &LogDir,
    partitions: &[PartitionDir],
    accepts_loss: bool,
    threads: usize,
) -> Result<OpenPlan, Error> {
    let checks_end = false;
    let results =
        map_on_threads(partitions, threads, |partition| dir.examine_before_open(partition, checks_end));

    let mut plan = OpenPlan::default();
    for (partition, result) in partitions.iter().zip(results) {
        let examined = match result {
            Ok(examined) => examined,
            Err(error @ Error::Io { .. }) => return Err(error),
            // Recovery repairs or reports any other damage.
            Err(_) => continue,
        };
        plan.suspected_losses.extend(examined.gap);
        // Without a manifest, a leader epoch before the first segment proves nothing: Kafka's retention can leave one.
        let is_guess = |loss: &MissingRecords| {
            !examined.is_exact
                && loss.evidence.ends_with(LEADER_EPOCHS)
                && examined.last_base > Some(loss.offsets.start)
        };
        let (guesses, losses): (Vec<_>, Vec<_>) = examined.losses.into_iter().partition(is_guess);
        plan.suspected_losses.extend(guesses);
        let Some(loss) = losses.into_iter().min_by_key(|loss| loss.offsets.start) else { continue };

        let is_hole = examined.last_base > Some(loss.offsets.start);
        // Without a manifest or a recovery point, every loss after a crash would look unflushed.
        let knows_flushed =
            examined.is_exact || dir.recovery_points.get(&partition.topic_partition).is_some();
        let is_from_power_loss = knows_flushed && loss.may_be_unflushed;
        if is_hole && !is_from_power_loss && !accepts_loss {
            return Err(Error::MissingRecords(Box::new(MissingRecords { remedy: REMEDY, ..loss })));
        }
        plan.accepted_losses.insert(partition.topic_partition.clone(), loss.offsets.start);
    }
    Ok(plan)
}
