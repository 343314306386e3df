//! Many concurrent waits, of which a wake-up polls only those that were woken.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use crate::store::error::Result;
use crate::sys::machine::sync::Mutex;

/// Numbered waits, each with its own waker.
pub(crate) struct WaitSet<F> {
    /// A wait is `None` once it has finished.
    waits: Vec<(Option<Pin<Box<F>>>, Waker)>,
    woken: Arc<Mutex<Woken>>,
}

/// The waits to poll next, and the task that polls them.
struct Woken {
    indexes: BTreeSet<usize>,
    task: Option<Waker>,
}

/// The waker of one wait. It notes the wait's index, and wakes the task.
struct WakeOne {
    index: usize,
    woken: Arc<Mutex<Woken>>,
}

impl<F: Future> WaitSet<F> {
    pub(crate) fn new(waits: Vec<F>) -> Self {
        // At first, every wait counts as woken, so that each is polled once.
        let woken = Arc::new(Mutex::new(Woken { indexes: (0..waits.len()).collect(), task: None }));
        let waker = |index| Waker::from(Arc::new(WakeOne { index, woken: Arc::clone(&woken) }));
        let waits = waits.into_iter().enumerate().map(|(index, wait)| (Some(Box::pin(wait)), waker(index)));
        Self { waits: waits.collect(), woken }
    }

    /// Gives the index of a finished wait to a new one.
    pub(crate) fn restart(&mut self, index: usize, wait: F) {
        self.waits[index].0 = Some(Box::pin(wait));
        self.woken.lock().indexes.insert(index);
    }

    /// Waits until any wait finishes, and returns the index and the result of each that has. The others go on.
    pub(crate) async fn finished(&mut self) -> Vec<(usize, F::Output)> {
        poll_fn(|context| {
            let finished = self.poll_woken(context.waker());
            if finished.is_empty() { Poll::Pending } else { Poll::Ready(finished) }
        })
        .await
    }

    fn poll_woken(&mut self, task: &Waker) -> Vec<(usize, F::Output)> {
        // Take the waits that were woken, and register the task for the next wake-up.
        let next = Woken { indexes: BTreeSet::new(), task: Some(task.clone()) };
        let Woken { indexes, .. } = std::mem::replace(&mut *self.woken.lock(), next);

        let mut finished = Vec::new();
        for index in indexes {
            let (slot, waker) = &mut self.waits[index];
            let Some(wait) = slot else { continue };
            if let Poll::Ready(result) = wait.as_mut().poll(&mut Context::from_waker(waker)) {
                *slot = None;
                finished.push((index, result));
            }
        }
        finished
    }
}

impl Wake for WakeOne {
    fn wake(self: Arc<Self>) {
        let mut woken = self.woken.lock();
        woken.indexes.insert(self.index);
        let task = woken.task.take();
        drop(woken);
        task.into_iter().for_each(Waker::wake);
    }
}

/// Returns the indexes of the waits that succeed first.
pub(crate) async fn first_ready(waits: Vec<impl Future<Output = Result<()>>>) -> Result<Vec<usize>> {
    let mut ready = Vec::new();
    let mut failure = None;
    for (index, result) in WaitSet::new(waits).finished().await {
        match result {
            Ok(()) => ready.push(index),
            Err(error) => failure = Some(error),
        }
    }

    // A stopped store stays readable, so its remaining records come before its error.
    match failure {
        Some(error) if ready.is_empty() => Err(error),
        _ => Ok(ready),
    }
}
