//! Implements `--memory`, which bounds the anonymous memory of the process. The bound keeps a command from taking the
//! memory of a broker on the same machine.
//!
//! The kernel enforces the bound, so it holds whatever a command allocates. The other functions here help a command to
//! stay below it, by choosing its threads and budgets. If their estimates are too low, the command [restarts](crate::restart)
//! on one thread, or stops with an error.
//!
//! To stay within the bound, every command but `probe` works on fewer partitions or leaders at a time, with at most one
//! thread for each 24 MiB. If several threads still run out of memory, the command says so and starts again on one
//! thread. With `--bootstrap-server`, that repeats the copy. It cannot start again after it has printed a result, if it
//! reads a pipe, or if it is `generate`, `mirror` or `recover --in-place`. Then only the current load is repeated on
//! one thread, and `--threads 1` can still fit more, because ended threads keep their memory reserved. Under a bound,
//! `abort` uses one thread.

use std::fmt::Display;
use std::num::NonZero;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, panic};

use nix::errno::Errno;
use redrive::Error;
use redrive::internals::{
    bound_memory, free_container_memory, memory_headroom, memory_limit, refuse_if_bounded,
};

use crate::exit::exit_now;
use crate::failure::{Failure, Status};
use crate::output::text::size;
use crate::restart;

/// The memory that a process may use in addition to `--memory`.
const ALLOWANCE: u64 = 32 << 20;
/// The stack and the buffers of a worker thread.
const THREAD_BYTES: u64 = 6 << 20;
/// The threads' stacks and buffers get at most the bound divided by this.
const THREADS_DIVISOR: u64 = 4;
/// If less memory than this is left, a panic is assumed to come from a failure to start a thread or to set up a codec.
const EXHAUSTED_BYTES: u64 = 4 << 20;
/// A part of the message of [`Error::Memory`].
const MAP_TOO_LARGE: &str = " bytes for its map with ";

#[derive(Debug)]
struct Bound {
    /// The bound, including [`ALLOWANCE`].
    bytes: u64,
    /// Names the limit, and says what to do about it.
    advice: String,
    /// The whole message. It is formatted in advance, while there is memory.
    refusal: String,
}

static BOUND: OnceLock<Bound> = OnceLock::new();
/// Whether the command has gone on without some partition that did not fit.
static HAS_SKIPPED_DATA: AtomicBool = AtomicBool::new(false);

/// Bounds the memory of this process by `option`, the value of `--memory`. If that is not given and `has_default` is
/// true, the bound is the container's free memory. Outside a container there is then no bound.
///
/// `aftermath` is added to the advice that is printed when memory runs out.
pub(crate) fn enforce(option: Option<u64>, has_default: bool, aftermath: &str) -> Result<(), Failure> {
    let chosen = match option {
        Some(limit) => Some(bound_from_option(limit)),
        None if has_default => bound_from_container(),
        None => None,
    };
    let Some((bytes, advice)) = chosen else { return Ok(()) };

    let advice = advice + aftermath;
    let refusal = format!("redrive: out of memory; any output is incomplete: {advice}\n");
    BOUND.get_or_init(|| Bound { bytes, advice, refusal });
    bound_memory(bytes, refuse)
        .map_err(|error| Failure::Input(format!("cannot limit the memory of this process: {error}")))?;

    // Some libraries panic when an allocation fails. Report that as a lack of memory.
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if memory_headroom().is_some_and(|headroom| headroom < EXHAUSTED_BYTES) {
            // This ends the process through `refuse`.
            refuse_if_bounded();
        }
        previous_hook(panic);
    }));
    Ok(())
}

/// Returns the bound in bytes for a value of `--memory`, and the advice to print if it is exceeded.
fn bound_from_option(limit: u64) -> (u64, String) {
    let advice = format!("--memory is {}; raise it, or select fewer partitions", size(limit));
    (limit.saturating_add(ALLOWANCE), advice)
}

/// Like `bound_from_option`, for the container's free memory. Returns `None` outside a container.
fn bound_from_container() -> Option<(u64, String)> {
    let free = free_container_memory()?;
    // This is the free memory minus a reserve for a broker, not the container's own limit.
    let limit = memory_limit()?;
    let advice = format!(
        "the container has {} free, and a broker in it needs a reserve; run this elsewhere, select fewer partitions, \
         or choose another limit with --memory",
        size(free)
    );
    Some((container_bound(limit, free), advice))
}

/// Adds the allowance to `limit`, which is the container's `free` memory minus a reserve for a broker. In an almost
/// full container, the allowance would take that whole reserve, so an eighth of the free memory is always left.
fn container_bound(limit: u64, free: u64) -> u64 {
    limit.saturating_add(ALLOWANCE).min(free - free / 8)
}

/// Ends the process when an allocation would exceed the bound.
fn refuse() -> ! {
    restart::try_on_one_thread();
    exit_now(Status::Unreadable.code(), BOUND.get().map_or("", |bound| &bound.refusal))
}

/// The size of the bound, if the process has one.
pub(crate) fn bound_bytes() -> Option<u64> {
    BOUND.get().map(|bound| bound.bytes)
}

/// Names the limit and says what to do about it, if the process has one.
pub(crate) fn advice() -> Option<&'static str> {
    BOUND.get().map(|bound| &*bound.advice)
}

/// Whether a failure can come from the bound: an anonymous mapping or a thread's stack did not fit.
pub(crate) fn is_cause_of(failure: &Failure) -> bool {
    matches!(failure, Failure::Engine(Error::Threads { .. } | Error::Memory { .. }))
        || is_cause_in(&failure.to_string())
}

/// Tries a [restart](crate::restart) if the bound may have caused one of these errors. Without a restart, the command
/// ends with [`closing_advice`].
pub(crate) fn restart_if_cause_of(errors: impl IntoIterator<Item: Display>) {
    if errors.into_iter().any(|error| is_cause_in(&error.to_string())) {
        restart::try_on_one_thread();
        HAS_SKIPPED_DATA.store(true, Ordering::Relaxed);
    }
}

/// The [`advice`] for a command that has run to its end, if some data did not fit.
pub(crate) fn closing_advice() -> Option<&'static str> {
    advice().filter(|_| HAS_SKIPPED_DATA.load(Ordering::Relaxed))
}

/// Whether a message reports a lack of memory. Many errors carry their cause only as text.
pub(crate) fn is_cause_in(message: &str) -> bool {
    message.contains(&io::Error::from(Errno::ENOMEM).to_string()) || message.contains(MAP_TOO_LARGE)
}

/// Reduces a number of threads, so that their stacks and buffers leave most of the bound to the data.
pub(crate) fn cap_threads(threads: NonZero<usize>) -> NonZero<usize> {
    let Some(bound) = BOUND.get() else { return threads };
    restart::choose_threads(at_most(threads, bound.bytes / THREADS_DIVISOR / THREAD_BYTES))
}

/// Reduces a number of threads, so that each can hold `bytes` in the memory that is left now.
pub(crate) fn threads_holding(bytes: u64, threads: NonZero<usize>) -> NonZero<usize> {
    let Some(headroom) = memory_headroom() else { return threads };
    at_most(threads, headroom / bytes.saturating_add(THREAD_BYTES))
}

/// The memory that is left now for the data of each of `threads` new threads.
pub(crate) fn share(threads: NonZero<usize>) -> u64 {
    let Some(headroom) = memory_headroom() else { return u64::MAX };
    (headroom / threads.get() as u64).saturating_sub(THREAD_BYTES)
}

/// The budget for the maps of a load on `threads` threads, given the value of `--memory`.
pub(crate) fn map_budget(option: Option<u64>, threads: NonZero<usize>) -> Option<u64> {
    let Some(headroom) = memory_headroom() else { return option.or_else(memory_limit) };
    // Leave at least half to the maps. Under a small bound the log is small too, and then so are the buffers.
    let buffers = (threads.get() as u64 * THREAD_BYTES).min(headroom / 2);
    Some((headroom - buffers).min(option.unwrap_or(u64::MAX)))
}

/// Limits `threads` to `max`, but never to less than one.
fn at_most(threads: NonZero<usize>, max: u64) -> NonZero<usize> {
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    threads.min(NonZero::new(max).unwrap_or(NonZero::<usize>::MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_never_takes_a_containers_last_memory() {
        let bound_mib =
            |limit_mib: u64, free_mib: u64| container_bound(limit_mib << 20, free_mib << 20) >> 20;
        assert_eq!(bound_mib(32, 64), 56);
        assert_eq!(bound_mib(384, 512), 416);
        assert_eq!(bound_mib(7168, 8192), 7168);
    }
}
