//! Combines the [`Ticket`]s of several appends, so that a caller can wait until all of them are durable.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::{NotDurable, Ticket};
use crate::sys::machine::sync::Mutex;

/// A group of tickets that completes when all of them have, for example for a transaction that ends on several
/// partitions. Like a [`Ticket`], it can be polled, waited on, awaited or given a callback. An empty group is
/// complete.
#[derive(Debug, Default)]
pub struct JoinedTicket {
    /// The tickets that may still be pending.
    tickets: Vec<Ticket>,
}

impl FromIterator<Ticket> for JoinedTicket {
    fn from_iter<T: IntoIterator<Item = Ticket>>(tickets: T) -> Self {
        Self { tickets: tickets.into_iter().collect() }
    }
}

impl JoinedTicket {
    /// Returns the first failure as soon as there is one, success once all tickets are complete, and otherwise
    /// `None`.
    #[must_use = "an append may have failed, or may not be durable yet"]
    pub fn status(&self) -> Option<Result<(), NotDurable>> {
        let mut is_done = true;
        for ticket in &self.tickets {
            match ticket.status() {
                Some(Ok(())) => {}
                Some(Err(failure)) => return Some(Err(failure)),
                None => is_done = false,
            }
        }
        is_done.then_some(Ok(()))
    }

    /// Waits until all are done, or one has failed.
    ///
    /// # Errors
    /// [`NotDurable`]: the failure of the first ticket in the group that has failed.
    pub fn wait(&self) -> Result<(), NotDurable> {
        self.tickets.iter().try_for_each(Ticket::wait)
    }

    /// Calls `callback` when all tickets are complete, with the first failure if any. See [`Ticket::on_done`].
    pub fn on_done(self, callback: impl FnOnce(Result<(), NotDurable>) + Send + 'static) {
        if self.tickets.is_empty() {
            return callback(Ok(()));
        }
        let countdown = Countdown { left: self.tickets.len(), result: Ok(()), callback };
        let shared = Arc::new(Mutex::new(Some(countdown)));
        for ticket in self.tickets {
            let shared = Arc::clone(&shared);
            ticket.on_done(move |result| {
                let mut waiting = shared.lock();
                if let Some(countdown) = waiting.as_mut() {
                    countdown.left -= 1;
                    countdown.result = countdown.result.clone().and(result);
                }
                let done = waiting.take_if(|countdown| countdown.left == 0);
                // The callback must run without the lock.
                drop(waiting);
                if let Some(Countdown { result, callback, .. }) = done {
                    callback(result);
                }
            });
        }
    }
}

/// The number of pending tickets, the result so far, and the callback.
struct Countdown<F> {
    left: usize,
    result: Result<(), NotDurable>,
    callback: F,
}

impl Future for JoinedTicket {
    type Output = Result<(), NotDurable>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut failure = None;
        self.tickets.retain_mut(|ticket| match Pin::new(ticket).poll(context) {
            Poll::Pending => true,
            Poll::Ready(result) => {
                if failure.is_none() {
                    failure = result.err();
                }
                false
            }
        });
        match failure {
            Some(failure) => Poll::Ready(Err(failure)),
            None if self.tickets.is_empty() => Poll::Ready(Ok(())),
            None => Poll::Pending,
        }
    }
}
