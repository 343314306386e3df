//! Waiting for several appends at once.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;

use super::{NotDurable, Ticket};

/// Done once all of its tickets are: a transaction that ends on several partitions, for instance. Like a [`Ticket`] it can be
/// asked, waited on, awaited, or given a callback. One without tickets is done.
#[derive(Debug, Default)]
pub struct JoinedTicket {
    /// Those that are not known to be done.
    tickets: Vec<Ticket>,
}

impl FromIterator<Ticket> for JoinedTicket {
    fn from_iter<T: IntoIterator<Item = Ticket>>(tickets: T) -> Self {
        Self { tickets: tickets.into_iter().collect() }
    }
}

impl JoinedTicket {
    /// Whether all are done, and how that ended: the first failure if there is one, also while others are waited for. `None`
    /// while some are not done.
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
    /// [`NotDurable`]: the first failure by the order of the tickets.
    pub fn wait(&self) -> Result<(), NotDurable> {
        self.tickets.iter().try_for_each(Ticket::wait)
    }

    /// Calls this once all are done, with the first failure if there was one: as [`Ticket::on_done`].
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
                // Nobody's code runs while it is locked.
                drop(waiting);
                if let Some(Countdown { result, callback, .. }) = done {
                    callback(result);
                }
            });
        }
    }
}

/// How many are waited for, how it went so far, and who is to be told.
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
                failure = failure.take().or(result.err());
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
