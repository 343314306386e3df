//! Plays the controller and the followers of a replicated store.

use std::pin::pin;

use futures_util::FutureExt;
use redrive::{Partition, Store};

use super::support::{LOG_END, Outcome, eventually, eventually_some};

/// Makes the store the leader of all its partitions, and returns them.
pub(super) fn lead(store: &Store, epoch: i32) -> Outcome<Vec<Partition>> {
    let partitions = store.broker().partitions();
    for partition in &partitions {
        partition.become_leader(epoch)?;
    }
    Ok(partitions)
}

/// Acts as if the replicas had fetched the whole log.
pub(super) fn acknowledge(partition: &Partition) {
    partition.set_high_watermark(LOG_END).expect("a replicated store");
}

pub(super) fn acknowledge_all(store: &Store) {
    store.broker().partitions().iter().for_each(acknowledge);
}

/// Acknowledges everything while `work` runs.
pub(super) fn replicating<T: Send>(store: &Store, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(work);
        eventually(|| {
            acknowledge_all(store);
            thread.is_finished()
        });
        thread.join().expect("no panic")
    })
}

/// Acknowledges everything until the call has ended.
pub(super) fn replicated<F: Future>(store: &Store, call: F) -> F::Output {
    let mut call = pin!(call);
    eventually_some(|| {
        acknowledge_all(store);
        call.as_mut().now_or_never()
    })
}
