//! Runs futures without an async runtime.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam::channel;

use crate::durability::Unpark;
use crate::machine::sync::{Event, Mutex, OnceLock, RwLock};

pub(crate) type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Blocks the calling thread until a future of this crate is ready.
pub fn block_on<F: IntoFuture>(future: F) -> F::Output {
    block_for(future, Duration::MAX).expect("an unlimited wait does not time out")
}

/// Like [`block_on`], but returns `None` after `timeout`.
pub(crate) fn block_for<F: IntoFuture>(future: F, timeout: Duration) -> Option<F::Output> {
    let deadline = Instant::now().checked_add(timeout);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future.into_future());
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        match deadline {
            Some(deadline) => thread::park_timeout(deadline.checked_duration_since(Instant::now())?),
            None => thread::park(),
        }
    }
}

/// Waits until `check` returns a value. It runs again after each notification of `event`.
pub(crate) async fn until<T>(event: &Event, mut check: impl FnMut() -> Option<T>) -> T {
    let mut listener = None;
    loop {
        if let Some(value) = check() {
            return value;
        }
        match listener.take() {
            None => listener = Some(event.listen()),
            Some(listener) => listener.await,
        }
    }
}

/// Lets the other tasks of an executor run.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// The sending half of [`oneshot`].
#[derive(Debug)]
pub(crate) struct Sender<T>(Arc<(Mutex<Option<T>>, Promise<()>)>);

/// Passes one value to a future, which returns `None` if the sender is dropped instead.
pub(crate) fn oneshot<T>() -> (Sender<T>, impl Future<Output = Option<T>>) {
    let shared = Arc::new((Mutex::new(None), Promise::new()));
    (Sender(Arc::clone(&shared)), async move {
        shared.1.wait().await;
        shared.0.lock().take()
    })
}

impl<T> Sender<T> {
    pub(crate) fn send(self, value: T) {
        *self.0.0.lock() = Some(value);
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.1.set(());
    }
}

/// A value that is set once and can be awaited.
#[derive(Debug)]
pub(crate) struct Promise<T> {
    value: OnceLock<T>,
    event: Event,
}

impl<T: Clone> Promise<T> {
    pub(crate) fn new() -> Self {
        Self { value: OnceLock::new(), event: Event::new() }
    }

    /// Only the first call has an effect.
    pub(crate) fn set(&self, value: T) {
        let _ = self.value.set(value);
        self.event.notify(usize::MAX);
    }

    pub(crate) fn get(&self) -> Option<T> {
        self.value.get().cloned()
    }

    pub(crate) async fn wait(&self) -> T {
        until(&self.event, || self.get()).await
    }
}

/// Runs futures to completion on one thread, so that they do not depend on a caller polling them.
pub(crate) struct Executor(RwLock<Option<channel::Sender<Arc<Task>>>>);

struct Task {
    future: Mutex<Option<BoxFuture<()>>>,
    queue: channel::Sender<Arc<Task>>,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let _ = self.queue.send(Arc::clone(&self));
    }
}

impl Executor {
    /// Also returns the thread's loop, which ends after [`close`](Self::close) when no task is left. After a panic,
    /// the loop can be run again.
    pub(crate) fn new() -> (Self, impl Fn() + Send + 'static) {
        let (queue, woken) = channel::unbounded::<Arc<Task>>();
        let run = move || {
            for task in &woken {
                let waker = Waker::from(Arc::clone(&task));
                let mut slot = task.future.lock();
                if let Some(mut future) = slot.take()
                    && future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
                {
                    *slot = Some(future);
                }
            }
        };
        (Self(RwLock::new(Some(queue))), run)
    }

    /// Drops the future and returns false if the executor is closed.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> bool {
        let Some(queue) = self.0.read().clone() else { return false };
        Arc::new(Task { future: Mutex::new(Some(Box::pin(future))), queue }).wake();
        true
    }

    pub(crate) fn close(&self) {
        self.0.write().take();
    }
}
