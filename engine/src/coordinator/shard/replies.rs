//! Delivers the results of requests. A request takes a callback, and [`PendingAnswer`] turns that into a future.

use std::future::Future;
use std::panic::{AssertUnwindSafe, RefUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::coordinator::state_machine::{CoordinatorError, ProducerIdAndEpoch};
use crate::format::error::panic_message;
use crate::sys::machine::sync::{Mutex, OnceLock};

/// A callback that receives a request's result once. It runs immediately if the request writes no record, and when the
/// record is acknowledged if it does.
pub type Reply = Box<dyn FnOnce(Answer) + Send>;

/// The result of a request.
pub type Answer = Result<ProducerIdAndEpoch, CoordinatorError>;

/// A request's eventual result. Block on it, or await it on any runtime.
#[derive(Debug)]
#[must_use = "the request's result is lost unless it is awaited"]
pub struct PendingAnswer(Arc<Waited>);

/// The state that a [`PendingAnswer`] shares with its callback.
#[derive(Debug, Default)]
struct Waited {
    answer: OnceLock<Answer>,
    waker: Mutex<Option<Waker>>,
}

impl RefUnwindSafe for Waited {}

/// Responds with NotCoordinator if it is dropped unanswered.
struct Answerer(Arc<Waited>);

impl Answerer {
    fn answer(&self, answer: Answer) {
        let _ = self.0.answer.set(answer);
        let waker = self.0.waker.lock().take();
        waker.into_iter().for_each(Waker::wake);
    }
}

impl Drop for Answerer {
    fn drop(&mut self) {
        self.answer(Err(CoordinatorError::NotCoordinator));
    }
}

impl PendingAnswer {
    /// Returns a callback to pass with the request, and the handle that receives its result.
    pub fn new() -> (Reply, Self) {
        let waited = Arc::<Waited>::default();
        let answerer = Answerer(Arc::clone(&waited));
        (Box::new(move |answer| answerer.answer(answer)), Self(waited))
    }

    /// Returns the result without blocking, if it is available.
    pub fn answer(&self) -> Option<Answer> {
        self.0.answer.get().copied()
    }

    /// Blocks until the result is available.
    ///
    /// # Errors
    /// The request's error.
    pub fn wait(self) -> Answer {
        *self.0.answer.wait()
    }
}

impl Future for PendingAnswer {
    type Output = Answer;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Answer> {
        // Register first, so that a concurrent answer either is seen or finds the waker.
        *self.0.waker.lock() = Some(context.waker().clone());
        self.answer().map_or(Poll::Pending, Poll::Ready)
    }
}

/// Responses to send after all locks are released.
#[derive(Default)]
#[must_use = "requests are waiting for these responses"]
pub(super) struct Replies(Vec<(Reply, Answer)>);

impl Replies {
    pub(super) fn push(&mut self, reply: Option<Reply>, answer: Answer) {
        self.0.extend(reply.map(|reply| (reply, answer)));
    }

    /// Runs every callback, then propagates the first panic, if any.
    pub(super) fn send(self) {
        let mut panic = None;
        for (reply, answer) in self.0 {
            if let Err(payload) = catch_unwind(AssertUnwindSafe(|| reply(answer))) {
                tracing::error!(panic = panic_message(&*payload), "reply callback panicked");
                panic.get_or_insert(payload);
            }
        }
        if let Some(payload) = panic {
            resume_unwind(payload);
        }
    }
}
