//! Answers to those who asked.

use std::future::Future;
use std::panic::{AssertUnwindSafe, RefUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use crate::coordinator::state_machine::{CoordinatorError, ProducerIdAndEpoch};
use crate::error::panic_message;

/// Is told the answer to a request, once: at once where nothing has to be written, else when it is acknowledged.
pub type Reply = Box<dyn FnOnce(Answer) + Send>;

/// What a client gets.
pub type Answer = Result<ProducerIdAndEpoch, CoordinatorError>;

/// An answer that is waited for: blocking, or awaited under any runtime.
#[derive(Debug)]
#[must_use = "somebody waits for it"]
pub struct PendingAnswer(Arc<Waited>);

#[derive(Debug, Default)]
struct Waited {
    answer: OnceLock<Answer>,
    waker: Mutex<Option<Waker>>,
}

impl RefUnwindSafe for Waited {}

/// Answers with NotCoordinator if it is dropped: whoever had the request is gone.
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
    /// What to give to a request, and what to wait for.
    pub fn new() -> (Reply, Self) {
        let waited = Arc::<Waited>::default();
        let answerer = Answerer(Arc::clone(&waited));
        (Box::new(move |answer| answerer.answer(answer)), Self(waited))
    }

    /// The answer, if it is there.
    pub fn answer(&self) -> Option<Answer> {
        self.0.answer.get().copied()
    }

    /// Waits for the answer.
    ///
    /// # Errors
    /// What the request was refused with.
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

/// Answers that are due once nothing is locked any more.
#[derive(Default)]
#[must_use = "somebody waits for them"]
pub(super) struct Replies(Vec<(Reply, Answer)>);

impl Replies {
    pub(super) fn push(&mut self, reply: Option<Reply>, answer: Answer) {
        self.0.extend(reply.map(|reply| (reply, answer)));
    }

    /// Answers all. One that panics does not keep the others from it; the panic goes on afterwards.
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
