//! Requests that are held while their partition loads.
//!
//! A client that gets a retriable error backs off for 100 to 500 ms, however short the load. Holding its request adds
//! only the load time to its latency.
//!
//! A held request is answered with an error, or with its partition's new shard.
//!
//! A loom test also compiles this file, with its own versions of the imports from `super`.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::{CoordinatorError, Durations, Mutex, Shard, bounded, catch_panic, has_passed};

type HoldResult = Result<Arc<Shard>, CoordinatorError>;
type Callback = Box<dyn FnOnce(HoldResult) + Send>;

/// The held requests. The thread that removes a request must answer it.
pub(super) struct HoldQueue {
    hold_ms_max: u32,
    held_max: usize,
    waiting: Mutex<WaitingRequests>,
}

#[derive(Default)]
struct WaitingRequests {
    /// The arrival number of the next request.
    next: u64,
    /// Ordered by partition, then by arrival.
    slots: BTreeMap<SlotKey, Arc<AnswerSlot>>,
    /// Wait times of the answered requests.
    waited: Durations,
}

/// A request's partition and arrival number.
type SlotKey = (i32, u64);

/// The state shared by a request and the thread that answers it.
struct AnswerSlot {
    /// The arrival by the monotonic clock, for metrics and for `wait`.
    arrived_at: Instant,
    /// The arrival by the coordinator's clock, for the timeout.
    arrived_ms: i64,
    delivery: Mutex<Delivery>,
}

#[derive(Default)]
struct Delivery {
    answer: Option<HoldResult>,
    callback: Option<Callback>,
}

impl AnswerSlot {
    /// Stores the callback. If the request is already answered, stores nothing, and returns the answer and the callback
    /// as the `Err`.
    fn register(&self, callback: Callback) -> Result<(), (HoldResult, Callback)> {
        let mut delivery = self.delivery.lock();
        if let Some(answer) = &delivery.answer {
            return Err((answer.clone(), callback));
        }
        let previous = delivery.callback.replace(callback);
        // Drop the previous callback outside the lock.
        drop(delivery);
        drop(previous);
        Ok(())
    }

    fn deliver(&self, answer: &HoldResult) {
        let mut delivery = self.delivery.lock();
        delivery.answer = Some(answer.clone());
        let callback = delivery.callback.take();
        drop(delivery);
        if let Some(callback) = callback {
            // A panic must not affect the other requests.
            catch_panic("HeldRequest::on_answer", || callback(answer.clone()));
        }
    }
}

/// Requests to answer after all locks are released.
#[must_use = "requests are waiting for these responses"]
pub(super) struct Released(Vec<Arc<AnswerSlot>>);

impl Released {
    pub(super) fn deliver(self, answer: &HoldResult) {
        self.0.iter().for_each(|slot| slot.deliver(answer));
    }
}

impl HoldQueue {
    pub(super) fn new(hold_ms_max: u32, held_max: usize) -> Arc<Self> {
        Arc::new(Self { hold_ms_max, held_max, waiting: Mutex::default() })
    }

    /// Holds a request, or fails it with a retriable error if the queue is full.
    pub(super) fn hold(self: &Arc<Self>, partition: i32, now_ms: i64) -> HeldRequest {
        let mut waiting = self.waiting.lock();
        if waiting.slots.len() >= self.held_max {
            return HeldRequest::answered(Err(CoordinatorError::CoordinatorLoadInProgress));
        }
        let slot = Arc::new(AnswerSlot {
            arrived_at: Instant::now(),
            arrived_ms: now_ms,
            delivery: Mutex::default(),
        });
        let key = (partition, waiting.next);
        waiting.next += 1;
        waiting.slots.insert(key, Arc::clone(&slot));
        HeldRequest(Held::Waiting { hold_queue: Arc::clone(self), key, slot })
    }

    /// Removes all requests for a partition.
    pub(super) fn release(&self, partition: i32) -> Released {
        self.remove_where(|(request_partition, _), _| *request_partition == partition)
    }

    /// Removes all requests that have timed out.
    pub(super) fn release_overdue(&self, now_ms: i64) -> Released {
        self.remove_where(|_, slot| self.is_overdue(slot, now_ms))
    }

    fn is_overdue(&self, slot: &AnswerSlot, now_ms: i64) -> bool {
        has_passed(slot.arrived_ms, self.hold_ms_max.into(), now_ms)
    }

    fn remove_where(&self, is_selected: impl Fn(&SlotKey, &AnswerSlot) -> bool) -> Released {
        let WaitingRequests { slots, waited, .. } = &mut *self.waiting.lock();
        let mut removed = Vec::new();
        slots.retain(|key, slot| {
            let is_removed = is_selected(key, slot);
            if is_removed {
                waited.record(slot.arrived_at.elapsed());
                removed.push(Arc::clone(slot));
            }
            !is_removed
        });
        Released(removed)
    }

    /// The Unix time in ms at which the next request times out.
    pub(super) fn next_overdue_ms(&self) -> Option<i64> {
        let oldest_ms = self.waiting.lock().slots.values().map(|slot| slot.arrived_ms).min()?;
        Some(oldest_ms.saturating_add(self.hold_ms_max.into()))
    }

    pub(super) fn count(&self) -> usize {
        self.waiting.lock().slots.len()
    }

    pub(super) fn waited(&self) -> Durations {
        self.waiting.lock().waited.clone()
    }
}

/// A request that is held until its partition is loaded or is known to be unavailable.
///
/// | Result | Condition |
/// |---|---|
/// | the shard | the partition is served |
/// | [`NotCoordinator`](CoordinatorError::NotCoordinator) | another broker leads the partition, or it was deleted |
/// | [`CoordinatorNotAvailable`](CoordinatorError::CoordinatorNotAvailable) | the load failed |
/// | [`CoordinatorLoadInProgress`](CoordinatorError::CoordinatorLoadInProgress) | the request [timed out](super::StateManagerConfig::hold_ms_max), or too many are held |
///
/// Get the result with [`answer`](Self::answer), [`wait`](Self::wait), [`on_answer`](Self::on_answer), or `.await` on
/// any runtime. Dropping the request cancels it, although a callback that another thread is already invoking still
/// runs.
#[must_use = "dropping it withdraws the request"]
pub struct HeldRequest(Held);

enum Held {
    Answered(HoldResult),
    Waiting { hold_queue: Arc<HoldQueue>, key: SlotKey, slot: Arc<AnswerSlot> },
}

impl fmt::Debug for HeldRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answer = match &self.0 {
            Held::Answered(answer) => Some(answer.clone()),
            Held::Waiting { slot, .. } => slot.delivery.lock().answer.clone(),
        };
        f.debug_struct("HeldRequest").field("answer", &answer).finish()
    }
}

impl HeldRequest {
    pub(crate) fn answered(answer: HoldResult) -> Self {
        Self(Held::Answered(answer))
    }

    /// Whether the request was queued, and not answered at once.
    pub(crate) fn is_held(&self) -> bool {
        matches!(self.0, Held::Waiting { .. })
    }

    /// Returns the result without blocking, if it is available.
    #[must_use = "the request may have been refused"]
    pub fn answer(&self, now_ms: i64) -> Option<Result<Arc<Shard>, CoordinatorError>> {
        match &self.0 {
            Held::Answered(answer) => Some(answer.clone()),
            Held::Waiting { hold_queue, slot, .. } => {
                if hold_queue.is_overdue(slot, now_ms) {
                    self.time_out();
                }
                slot.delivery.lock().answer.clone()
            }
        }
    }

    /// Blocks for the result, for at most the hold time by the system clock.
    ///
    /// # Errors
    /// See [`HeldRequest`].
    pub fn wait(mut self) -> Result<Arc<Shard>, CoordinatorError> {
        let (sender, receiver) = bounded(1);
        self.on_answer(move |answer| drop(sender.send(answer)));
        let left = match &self.0 {
            Held::Answered(_) => Duration::ZERO,
            Held::Waiting { hold_queue, slot, .. } => {
                Duration::from_millis(hold_queue.hold_ms_max.into()).saturating_sub(slot.arrived_at.elapsed())
            }
        };
        receiver.recv_timeout(left).unwrap_or_else(|_| {
            self.time_out();
            // If another thread removed the request first, its answer is imminent.
            receiver.recv().unwrap_or(Err(CoordinatorError::CoordinatorLoadInProgress))
        })
    }

    /// Registers a callback, replacing any earlier one. The callback runs immediately if the result is available. If
    /// not, it runs on the thread that finishes the load or calls
    /// `answer_overdue`, where it delays the callbacks of other
    /// requests. The callback may use the manager.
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

    /// Times the request out, unless another thread is answering it.
    fn time_out(&self) {
        let Held::Waiting { hold_queue, key, slot } = &self.0 else { return };
        let mut waiting = hold_queue.waiting.lock();
        if waiting.slots.remove(key).is_some() {
            waiting.waited.record(slot.arrived_at.elapsed());
            drop(waiting);
            slot.deliver(&Err(CoordinatorError::CoordinatorLoadInProgress));
        }
    }
}

impl Future for HeldRequest {
    type Output = Result<Arc<Shard>, CoordinatorError>;

    /// The future times out only if `answer_overdue` is called
    /// regularly.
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
        if let Held::Waiting { hold_queue, key, slot } = &self.0 {
            let callback = slot.delivery.lock().callback.take();
            hold_queue.waiting.lock().slots.remove(key);
            drop(callback);
        }
    }
}
