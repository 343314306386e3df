//! Requests that wait for their partition.
//!
//! Clients that are told to try again do so after 100 to 500 ms, however short the load was; one whose answer takes longer
//! notices nothing but that.
//!
//! This file is compiled a second time by a test that goes through the interleavings.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::{CoordinatorError, Durations, Mutex, Shard, catch_panic, has_passed};

type Answer = Result<Arc<Shard>, CoordinatorError>;
type Callback = Box<dyn FnOnce(Answer) + Send>;

/// The requests that wait. Whoever takes one out is the one who answers it.
pub(super) struct HoldQueue {
    hold_ms_max: u32,
    held_max: usize,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    next: u64,
    /// By partition, and in the order in which they came.
    slots: BTreeMap<Place, Arc<Slot>>,
    /// For how long those waited that were answered.
    waited: Durations,
}

type Place = (i32, u64);

/// Where a request gets its answer.
struct Slot {
    since: Instant,
    held_ms: i64,
    told: Mutex<Told>,
}

#[derive(Default)]
struct Told {
    answer: Option<Answer>,
    callback: Option<Callback>,
}

impl Slot {
    /// Gives the callback back if the answer is there.
    fn register(&self, callback: Callback) -> Result<(), (Answer, Callback)> {
        let mut told = self.told.lock();
        if let Some(answer) = &told.answer {
            return Err((answer.clone(), callback));
        }
        let before = told.callback.replace(callback);
        // What it owns goes where nothing is locked.
        drop(told);
        drop(before);
        Ok(())
    }

    fn tell(&self, answer: &Answer) {
        let mut told = self.told.lock();
        told.answer = Some(answer.clone());
        let callback = told.callback.take();
        drop(told);
        if let Some(callback) = callback {
            // The others are told all the same.
            catch_panic("HeldRequest::on_answer", || callback(answer.clone()));
        }
    }
}

/// Requests that are to be answered once nothing is locked any more.
#[must_use = "somebody waits for them"]
pub(super) struct Released(Vec<Arc<Slot>>);

impl Released {
    pub(super) fn tell(self, answer: &Answer) {
        self.0.iter().for_each(|slot| slot.tell(answer));
    }
}

impl HoldQueue {
    pub(super) fn new(hold_ms_max: u32, held_max: usize) -> Arc<Self> {
        Arc::new(Self { hold_ms_max, held_max, waiting: Mutex::default() })
    }

    /// A request for a partition that is being loaded. If too many wait it is told to come again.
    pub(super) fn hold(self: &Arc<Self>, partition: i32, now_ms: i64) -> HeldRequest {
        let mut waiting = self.waiting.lock();
        if waiting.slots.len() >= self.held_max {
            return HeldRequest::answered(Err(CoordinatorError::CoordinatorLoadInProgress));
        }
        let slot = Arc::new(Slot { since: Instant::now(), held_ms: now_ms, told: Mutex::default() });
        let place = (partition, waiting.next);
        waiting.next += 1;
        waiting.slots.insert(place, Arc::clone(&slot));
        HeldRequest(Held::Waiting { hold_queue: Arc::clone(self), place, slot })
    }

    /// All that wait for a partition.
    pub(super) fn release(&self, partition: i32) -> Released {
        self.take(|(of, _), _| *of == partition)
    }

    /// All that were held for as long as is allowed.
    pub(super) fn release_overdue(&self, now_ms: i64) -> Released {
        self.take(|_, slot| self.is_overdue(slot, now_ms))
    }

    fn is_overdue(&self, slot: &Slot, now_ms: i64) -> bool {
        has_passed(slot.held_ms, self.hold_ms_max.into(), now_ms)
    }

    fn take(&self, is_taken: impl Fn(&Place, &Slot) -> bool) -> Released {
        let Waiting { slots, waited, .. } = &mut *self.waiting.lock();
        let mut taken = Vec::new();
        slots.retain(|place, slot| {
            let stays = !is_taken(place, slot);
            if !stays {
                waited.record(slot.since.elapsed());
                taken.push(Arc::clone(slot));
            }
            stays
        });
        Released(taken)
    }

    /// How many wait.
    pub(super) fn count(&self) -> usize {
        self.waiting.lock().slots.len()
    }

    pub(super) fn waited(&self) -> Durations {
        self.waiting.lock().waited.clone()
    }
}

/// A request that waits until its partition can be asked, or until it is known that it cannot.
///
/// | answer | when |
/// |---|---|
/// | the partition | it is served |
/// | [`NotCoordinator`](CoordinatorError::NotCoordinator) | another broker leads it by now, or it is gone |
/// | [`CoordinatorNotAvailable`](CoordinatorError::CoordinatorNotAvailable) | it could not be loaded |
/// | [`CoordinatorLoadInProgress`](CoordinatorError::CoordinatorLoadInProgress) | it was [held](super::StateManagerConfig::hold_ms_max) long enough, or too many were |
///
/// Four ways to learn of it: [`answer`](Self::answer), [`wait`](Self::wait), [`on_answer`](Self::on_answer), and `.await`, as a
/// [`Future`] under any runtime. Who drops it withdraws the request: nothing is called after that, but for what another thread is
/// calling just then.
#[must_use = "dropping it withdraws the request"]
pub struct HeldRequest(Held);

enum Held {
    Answered(Answer),
    Waiting { hold_queue: Arc<HoldQueue>, place: Place, slot: Arc<Slot> },
}

impl fmt::Debug for HeldRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answer = match &self.0 {
            Held::Answered(answer) => Some(answer.clone()),
            Held::Waiting { slot, .. } => slot.told.lock().answer.clone(),
        };
        f.debug_struct("HeldRequest").field("answer", &answer).finish()
    }
}

impl HeldRequest {
    pub(crate) fn answered(answer: Answer) -> Self {
        Self(Held::Answered(answer))
    }

    /// The answer, if it is there by now.
    pub fn answer(&self, now_ms: i64) -> Option<Result<Arc<Shard>, CoordinatorError>> {
        match &self.0 {
            Held::Answered(answer) => Some(answer.clone()),
            Held::Waiting { hold_queue, slot, .. } => {
                if hold_queue.is_overdue(slot, now_ms) {
                    self.give_up();
                }
                slot.told.lock().answer.clone()
            }
        }
    }

    /// Waits for the answer, in real time not longer than a request may be held.
    ///
    /// # Errors
    /// See [`HeldRequest`].
    pub fn wait(mut self) -> Result<Arc<Shard>, CoordinatorError> {
        let (tell, told) = mpsc::sync_channel(1);
        self.on_answer(move |answer| drop(tell.send(answer)));
        let left = match &self.0 {
            Held::Answered(_) => Duration::ZERO,
            Held::Waiting { hold_queue, slot, .. } => {
                Duration::from_millis(hold_queue.hold_ms_max.into()).saturating_sub(slot.since.elapsed())
            }
        };
        told.recv_timeout(left).unwrap_or_else(|_| {
            self.give_up();
            // If another thread was quicker to answer, it is about to.
            told.recv().unwrap_or(Err(CoordinatorError::CoordinatorLoadInProgress))
        })
    }

    /// Calls this with the answer: now, in this thread, if it is there; else in the thread that ends the load, or that calls
    /// [`answer_overdue`](super::TransactionStateManager::answer_overdue), where others wait for their turn. It may use the
    /// manager. A second call takes the place of the first.
    pub fn on_answer(
        &mut self,
        callback: impl FnOnce(Result<Arc<Shard>, CoordinatorError>) + Send + 'static,
    ) {
        match &self.0 {
            Held::Answered(answer) => callback(answer.clone()),
            Held::Waiting { slot, .. } => {
                if let Err((answer, callback)) = slot.register(Box::new(callback)) {
                    callback(answer);
                }
            }
        }
    }

    /// Has the client come again, unless somebody has an answer.
    fn give_up(&self) {
        let Held::Waiting { hold_queue, place, slot } = &self.0 else { return };
        let mut waiting = hold_queue.waiting.lock();
        if waiting.slots.remove(place).is_some() {
            waiting.waited.record(slot.since.elapsed());
            drop(waiting);
            slot.tell(&Err(CoordinatorError::CoordinatorLoadInProgress));
        }
    }
}

impl Future for HeldRequest {
    type Output = Result<Arc<Shard>, CoordinatorError>;

    /// [`answer_overdue`](super::TransactionStateManager::answer_overdue) has to be called meanwhile.
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &self.0 {
            Held::Answered(answer) => Poll::Ready(answer.clone()),
            Held::Waiting { slot, .. } => {
                let waker = context.waker().clone();
                match slot.register(Box::new(move |_| waker.wake())) {
                    Ok(()) => Poll::Pending,
                    Err((answer, _)) => Poll::Ready(answer),
                }
            }
        }
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        if let Held::Waiting { hold_queue, place, slot } = &self.0 {
            let callback = slot.told.lock().callback.take();
            hold_queue.waiting.lock().slots.remove(place);
            drop(callback);
        }
    }
}
