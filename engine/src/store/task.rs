//! Runs futures without an async runtime, and has the small tools for waiting that the store's futures use.

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use crate::runtime::durability::Unpark;
use crate::sys::machine::sync::{Event, Mutex, OnceLock};

pub(crate) type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

thread_local! {
    static IS_IN_BLOCK_ON: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is waiting in [`block_on`], and so has nothing else to do.
pub(super) fn is_in_block_on() -> bool {
    IS_IN_BLOCK_ON.get()
}

/// Restores the earlier value of `IS_IN_BLOCK_ON`, also after a panic.
struct BlockOnScope {
    was_in_block_on: bool,
}

impl Drop for BlockOnScope {
    fn drop(&mut self) {
        IS_IN_BLOCK_ON.set(self.was_in_block_on);
    }
}

/// Blocks the calling thread until a future of this crate is ready. That thread also makes the syncs which a
/// [`Broker`](crate::Broker)'s future would otherwise leave to the store's threads.
pub fn block_on<F: IntoFuture>(future: F) -> F::Output {
    block_for(future, Duration::MAX).expect("an unlimited wait does not time out")
}

/// Like [`block_on`], but returns `None` after `timeout`.
pub(crate) fn block_for<F: IntoFuture>(future: F, timeout: Duration) -> Option<F::Output> {
    let _scope = BlockOnScope { was_in_block_on: IS_IN_BLOCK_ON.replace(true) };
    let deadline = Instant::now().checked_add(timeout);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future.into_future());
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        match deadline {
            Some(deadline) => {
                let time_left = deadline.checked_duration_since(Instant::now())?;
                thread::park_timeout(time_left);
            }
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
        // After registering a listener, check once more before waiting, so that no notification is missed in between.
        match listener.take() {
            None => listener = Some(event.listen()),
            Some(listener) => listener.await,
        }
    }
}

/// Returns the result of `work`, or `None` if `interruption` is ready first.
pub(crate) async fn unless<T>(interruption: impl Future, work: impl Future<Output = T>) -> Option<T> {
    let mut interruption = pin!(interruption);
    let mut work = pin!(work);
    std::future::poll_fn(|context| match interruption.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => work.as_mut().poll(context).map(Some),
    })
    .await
}

/// Lets the other tasks of an executor run.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// The sending half of [`oneshot`]. Dropping it wakes the receiver. `send` consumes it, and so wakes the receiver too.
#[derive(Debug)]
pub(crate) struct Sender<T>(Arc<OneshotState<T>>);

#[derive(Debug)]
struct OneshotState<T> {
    value: Mutex<Option<T>>,
    sender_dropped: Promise<()>,
}

/// Passes one value to a future, which returns `None` if the sender is dropped instead.
pub(crate) fn oneshot<T>() -> (Sender<T>, impl Future<Output = Option<T>>) {
    let shared = Arc::new(OneshotState { value: Mutex::new(None), sender_dropped: Promise::new() });
    let sender = Sender(Arc::clone(&shared));
    let receiver = async move {
        shared.sender_dropped.wait().await;
        shared.value.lock().take()
    };
    (sender, receiver)
}

impl<T> Sender<T> {
    pub(crate) fn send(self, value: T) {
        *self.0.value.lock() = Some(value);
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.sender_dropped.set(());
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
