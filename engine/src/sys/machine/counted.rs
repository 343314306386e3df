//! A reference-counted pointer like `Arc`, whose references can be taken many at a time.
//!
//! Each record that a reader returns keeps its mapped segment alive. With an `Arc`, that takes two atomic instructions
//! per record, one for the clone and one for the drop. A [`CloneSource`] saves the first of them: it raises the
//! count once for many records, and then hands out those references.
#![expect(unsafe_code, reason = "`Arc` cannot raise its count by more than one")]

use std::marker::PhantomData;
use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::Arc;
// The simulation need not switch threads at these atomics, as it does not at those of an `Arc`.
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::{fmt, process};

/// The number of references that a [`CloneSource`] takes at a time.
const REFERENCES_AT_ONCE: usize = 64;
/// Only leaked references can exceed this count. It is so far from an overflow that no number of threads can reach one
/// before they abort.
const COUNT_MAX: usize = isize::MAX as usize;

/// A shared, immutable value that is dropped with its last reference.
pub(crate) struct Counted<T> {
    /// This comes from a `Box`, and is valid because this value owns one of the references in its count.
    inner: NonNull<CountedValue<T>>,
    /// Tells the compiler that this owns a `T` as an `Arc` does.
    owned: PhantomData<Arc<T>>,
}

struct CountedValue<T> {
    /// One for each [`Counted`], plus the spare references of each [`CloneSource`].
    count: AtomicUsize,
    value: T,
}

// SAFETY: as for `Arc`. Any thread with a reference may borrow the value, which needs `Sync`, or drop it, which needs
// `Send`.
unsafe impl<T: Send + Sync> Send for Counted<T> {}
// SAFETY: a thread that borrows a `Counted` can clone it, so the same holds.
unsafe impl<T: Send + Sync> Sync for Counted<T> {}

impl<T> Counted<T> {
    pub(crate) fn new(value: T) -> Self {
        let inner = Box::new(CountedValue { count: AtomicUsize::new(1), value });
        Self { inner: NonNull::from(Box::leak(inner)), owned: PhantomData }
    }

    #[inline]
    fn inner(&self) -> &CountedValue<T> {
        // SAFETY: `self` owns a reference, so the value has not been freed.
        unsafe { self.inner.as_ref() }
    }

    /// Raises the count. As in `Arc`, this needs no ordering, because the caller's own reference keeps the value alive.
    #[inline]
    fn add_references(&self, count: usize) {
        if self.inner().count.fetch_add(count, Ordering::Relaxed) > COUNT_MAX {
            process::abort();
        }
    }

    /// Frees the value after its last reference was given up.
    #[inline(never)]
    fn free(&mut self) {
        // This pairs with the release in `drop`, so that other threads' uses of the value come before its end.
        fence(Ordering::Acquire);
        // SAFETY: the pointer comes from a `Box`, and no other reference is left.
        drop(unsafe { Box::from_raw(self.inner.as_ptr()) });
    }
}

impl<T> Clone for Counted<T> {
    #[inline]
    fn clone(&self) -> Self {
        self.add_references(1);
        Self { inner: self.inner, owned: PhantomData }
    }
}

impl<T> Drop for Counted<T> {
    #[inline]
    fn drop(&mut self) {
        // Only the count is borrowed, because another thread may free the value as soon as the count has fallen.
        // SAFETY: `self` still owns a reference.
        let count = unsafe { &(*self.inner.as_ptr()).count };
        if count.fetch_sub(1, Ordering::Release) == 1 {
            self.free();
        }
    }
}

impl<T> Deref for Counted<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.inner().value
    }
}

impl<T: fmt::Debug> fmt::Debug for Counted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// Makes clones of a [`Counted`], most of them without an atomic instruction.
#[derive(Debug)]
pub(crate) struct CloneSource<T> {
    original: Counted<T>,
    /// The references that are in the count, and that no clone owns yet.
    spare: usize,
}

impl<T> CloneSource<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { original: Counted::new(value), spare: 0 }
    }

    pub(crate) fn value(&self) -> &T {
        &self.original
    }

    #[inline]
    pub(crate) fn next_clone(&mut self) -> Counted<T> {
        if self.spare == 0 {
            self.original.add_references(REFERENCES_AT_ONCE);
            self.spare = REFERENCES_AT_ONCE;
        }
        // The clone owns one of the spare references from here on.
        self.spare -= 1;
        Counted { inner: self.original.inner, owned: PhantomData }
    }
}

impl<T> Drop for CloneSource<T> {
    fn drop(&mut self) {
        // This cannot be the last reference, because `original` is dropped afterwards, with the necessary ordering.
        self.original.inner().count.fetch_sub(self.spare, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn the_value_lives_exactly_as_long_as_its_source_or_any_clone() {
        for clone_count in [0, 1, REFERENCES_AT_ONCE, REFERENCES_AT_ONCE + 1] {
            for is_source_last in [true, false] {
                let value = Arc::new(7);
                let is_alive = Arc::downgrade(&value);
                let mut source = CloneSource::new(value);
                let mut clones = Vec::from_iter((0..clone_count).map(|_| source.next_clone()));
                clones.push(source.next_clone().clone());

                let source = is_source_last.then_some(source);
                while let Some(clone) = clones.pop() {
                    assert_eq!((is_alive.strong_count(), **clone), (1, 7));
                }
                assert_eq!(is_alive.strong_count(), usize::from(is_source_last));
                drop(source);
                assert_eq!(is_alive.strong_count(), 0);
            }
        }
    }

    #[test]
    fn clones_that_other_threads_drop_free_the_value_once() {
        let value = Arc::new(7);
        let mut source = CloneSource::new(Arc::clone(&value));
        thread::scope(|scope| {
            for _ in 0..3 {
                let clones = Vec::from_iter((0..30).map(|_| source.next_clone()));
                scope.spawn(move || clones.into_iter().for_each(|clone| assert_eq!(**clone, 7)));
            }
            drop(source);
        });
        assert_eq!(Arc::strong_count(&value), 1);
    }
}
