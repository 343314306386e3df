//! The order of the engine's locks, which debug builds check.
//!
//! Two threads that take two locks in opposite orders can wait for each other for ever. [`CHAINS`] says which lock comes
//! first. An [`Ordered`] lock has a kind, and each thread counts the locks of each kind that it holds. A thread that
//! breaks the order panics, even if no other thread is running, so any test that reaches the code finds the mistake.
//!
//! Without debug assertions nothing is counted, and an `Ordered` lock compiles to the plain one. The check adds no
//! [preemption point](crate::sys::machine::sync) to the simulation.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::sync::{LockResult, PoisonError};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, MutexGuard, ReentrantMutexGuard, RwLockReadGuard, RwLockWriteGuard};

use crate::sys::machine::sync::{Mutex, PoisoningMutex, ReentrantMutex, RwLock};

/// A type that names a kind of lock, so that a field's type can show its place in the order.
pub(crate) trait Kind {
    const LOCK: Lock;
}

macro_rules! locks {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The kinds of locks that have a place in the order.
        #[derive(Clone, Copy, Debug)]
        pub(crate) enum Lock {
            $($(#[$doc])* $name,)*
        }

        const ALL: &[Lock] = &[$(Lock::$name,)*];

        $(
            $(#[$doc])*
            pub(crate) enum $name {}

            impl Kind for $name {
                const LOCK: Lock = Lock::$name;
            }
        )*
    };
}

locks! {
    /// The catalog's `changing`.
    TopicChange,
    /// A topic's `table_files`.
    TableFiles,
    /// A partition's `following`.
    Replication,
    /// The catalog's `directory`.
    StoreDirectory,
    /// The catalog's `topics`, and a topic's `config` and `partitions`.
    Topics,
    /// The marker channels' `state`.
    MarkerDeliveries,
    /// The catalog's `deleted`.
    DeletedTopics,
    /// The commit queue's `running`.
    RunningBatch,
    /// The `state` of a partition of `__consumer_offsets`.
    CommittedOffsets,
    /// The store's `roles`.
    Roles,
    /// A partition's `pending_markers`.
    UnansweredMarkers,
    /// A table's `shared_keys`.
    TableSharedKeys,
    /// A table partition's `maintaining`.
    TableMaintenance,
    /// A table partition's `progress`.
    TableProgress,
    /// A table partition's `unstable`.
    TableUnstableKeys,
    /// The id offsets' `writer`.
    IdOffsetsFile,
    /// The id offsets' `progress`.
    IdOffsetsState,
    /// The journal's `spare`.
    JournalSpare,
    /// A log's compaction gate.
    Compaction,
    /// A log's `segment_files`.
    SegmentFiles,
    /// A log's `writer`.
    LogWriter,
    /// A log's `deferred_snapshot`.
    LogSnapshot,
    /// A log's `syncing`.
    LogSync,
    /// A log's `written_checkpoint`.
    LogCheckpoint,
    /// The journal's `writer`.
    JournalWriter,
    /// The journal's `queue`.
    JournalQueue,
}

/// In each chain, a lock is taken before those that follow it, and before all that follow those in other chains.
const CHAINS: &[&[Lock]] = {
    use Lock::*;
    &[
        // A log, and the journal around it.
        &[
            JournalSpare,
            Compaction,
            SegmentFiles,
            LogWriter,
            LogSnapshot,
            LogSync,
            JournalWriter,
            JournalQueue,
        ],
        &[LogSnapshot, LogCheckpoint, JournalWriter],
        // Topics and partitions.
        &[TopicChange, StoreDirectory, Roles, Compaction],
        &[Replication, StoreDirectory, Topics],
        &[TableFiles, StoreDirectory, DeletedTopics],
        // Commits and markers.
        &[RunningBatch, Roles],
        &[CommittedOffsets, Roles, UnansweredMarkers, Compaction],
        &[MarkerDeliveries, DeletedTopics],
        // Tables. The check of a transaction's reads catches a table up while it holds `roles`.
        &[Roles, TableProgress],
        &[TableSharedKeys, TableProgress],
        &[TableFiles, TableMaintenance, TableProgress],
        &[TableUnstableKeys, Compaction],
        // The coordinator's id offsets.
        &[IdOffsetsFile, IdOffsetsState, Compaction],
    ]
};

/// The locks under which a log's files and offsets change.
pub(crate) const LOG_LOCKS: &[Lock] =
    &[Lock::SegmentFiles, Lock::LogWriter, Lock::LogSnapshot, Lock::LogSync, Lock::LogCheckpoint];

/// For each lock, the set of those that come after it.
const LATER: [u32; ALL.len()] = later_locks();

const fn bit(lock: Lock) -> u32 {
    1 << lock as u32
}

/// Computes the transitive closure of `CHAINS`. A cycle fails the compilation.
const fn later_locks() -> [u32; ALL.len()] {
    let mut later = [0; ALL.len()];
    // Each round extends the known paths by at least one lock, and no path has more locks than there are.
    let mut round = 0;
    while round < ALL.len() {
        let mut number = 0;
        while number < CHAINS.len() {
            let mut chain = CHAINS[number];
            while let [first, rest @ ..] = chain
                && let [second, ..] = rest
            {
                later[*first as usize] |= bit(*second) | later[*second as usize];
                assert!(later[*first as usize] & bit(*first) == 0, "the order of the locks has a cycle");
                chain = rest;
            }
            number += 1;
        }
        round += 1;
    }
    later
}

thread_local! {
    /// How many locks of each kind this thread holds.
    static HELD: [Cell<u32>; ALL.len()] = const { [const { Cell::new(0) }; ALL.len()] };
}

/// Returns a lock that this thread holds, of those that `is_wanted` selects.
fn find_held(is_wanted: impl Fn(Lock) -> bool) -> Option<Lock> {
    HELD.with(|held| ALL.iter().copied().find(|lock| held[*lock as usize].get() > 0 && is_wanted(*lock)))
}

/// Asserts that this thread may wait for `lock`, for a caller that takes it only now and then.
#[inline]
#[cfg_attr(debug_assertions, track_caller)]
pub(crate) fn debug_assert_may_take(lock: Lock) {
    if cfg!(debug_assertions)
        && let Some(held) = find_held(|held| LATER[lock as usize] & bit(held) != 0)
    {
        panic!("wrong order of locks: {lock:?} is taken while {held:?} is held");
    }
}

/// Asserts that this thread holds a lock of this kind.
#[inline]
#[cfg_attr(debug_assertions, track_caller)]
pub(crate) fn debug_assert_held(lock: Lock) {
    if cfg!(debug_assertions) && HELD.with(|held| held[lock as usize].get() == 0) {
        panic!("the caller must hold {lock:?}");
    }
}

/// Asserts that this thread holds no lock of these kinds.
#[inline]
#[cfg_attr(debug_assertions, track_caller)]
pub(crate) fn debug_assert_released(locks: &[Lock]) {
    if cfg!(debug_assertions)
        && let Some(held) = find_held(|held| locks.iter().any(|lock| bit(*lock) == bit(held)))
    {
        panic!("the caller must not hold {held:?}");
    }
}

/// Runs a user's callback, or a test's hook, as if this thread held no lock. The callback may call another store, whose locks are of the
/// same kinds as those held here, but unrelated to them.
#[inline]
pub fn call_user<T>(callback: impl FnOnce() -> T) -> T {
    /// Restores the counts, also after a panic.
    struct Restore([u32; ALL.len()]);

    impl Drop for Restore {
        fn drop(&mut self) {
            HELD.with(|held| held.iter().zip(self.0).for_each(|(held, count)| held.set(count)));
        }
    }

    let _restore = cfg!(debug_assertions).then(|| Restore(HELD.with(|held| held.each_ref().map(Cell::take))));
    callback()
}

/// Counts a lock as held until it is dropped. The guards beside it are not `Send`, so that happens on the same thread.
struct Counted(#[cfg(debug_assertions)] Lock);

impl Counted {
    #[inline(always)]
    fn new(lock: Lock) -> Self {
        if cfg!(debug_assertions) {
            HELD.with(|held| held[lock as usize].update(|count| count + 1));
        }
        Self(
            #[cfg(debug_assertions)]
            lock,
        )
    }
}

#[cfg(debug_assertions)]
impl Drop for Counted {
    fn drop(&mut self) {
        HELD.with(|held| held[self.0 as usize].update(|count| count - 1));
    }
}

/// The guard `G` of an [`Ordered`] lock.
#[must_use = "dropping it releases the lock"]
pub(crate) struct Held<G> {
    guard: G,
    counted: Counted,
}

pub(crate) type OrderedGuard<'a, T> = Held<MutexGuard<'a, T>>;
pub(crate) type MappedOrderedGuard<'a, T> = Held<MappedMutexGuard<'a, T>>;

impl<G: Deref> Deref for Held<G> {
    type Target = G::Target;

    #[inline(always)]
    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Held<G> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

impl<'a, T> OrderedGuard<'a, T> {
    /// Like [`MutexGuard::map`].
    pub(crate) fn map<U>(this: Self, part: impl FnOnce(&mut T) -> &mut U) -> MappedOrderedGuard<'a, U> {
        Held { guard: MutexGuard::map(this.guard, part), counted: this.counted }
    }

    /// Like [`MutexGuard::try_map`].
    pub(crate) fn try_map<U>(
        this: Self,
        part: impl FnOnce(&mut T) -> Option<&mut U>,
    ) -> Result<MappedOrderedGuard<'a, U>, Self> {
        match MutexGuard::try_map(this.guard, part) {
            Ok(guard) => Ok(Held { guard, counted: this.counted }),
            Err(guard) => Err(Held { guard, counted: this.counted }),
        }
    }
}

/// A lock `L` of the kind `K`. A call that cannot wait for ever, such as `try_lock`, may ignore the order.
pub(crate) struct Ordered<K, L> {
    lock: L,
    kind: PhantomData<K>,
}

pub(crate) type OrderedMutex<K, T> = Ordered<K, Mutex<T>>;
pub(crate) type OrderedRwLock<K, T> = Ordered<K, RwLock<T>>;

impl<K, L: Default> Default for Ordered<K, L> {
    fn default() -> Self {
        L::default().into()
    }
}

impl<K, L> From<L> for Ordered<K, L> {
    fn from(lock: L) -> Self {
        Self { lock, kind: PhantomData }
    }
}

impl<K, L: fmt::Debug> fmt::Debug for Ordered<K, L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock.fmt(f)
    }
}

impl<K: Kind, L> Ordered<K, L> {
    #[inline(always)]
    fn held<G>(guard: G) -> Held<G> {
        Held { guard, counted: Counted::new(K::LOCK) }
    }
}

// The methods pass on their caller's location, by which the simulation tells its preemption points apart.

impl<K: Kind, T> OrderedMutex<K, T> {
    pub(crate) fn new(value: T) -> Self {
        Mutex::new(value).into()
    }

    #[inline(always)]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn lock(&self) -> OrderedGuard<'_, T> {
        debug_assert_may_take(K::LOCK);
        Self::held(self.lock.lock())
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn try_lock(&self) -> Option<OrderedGuard<'_, T>> {
        self.lock.try_lock().map(Self::held)
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn try_lock_for(&self, timeout: Duration) -> Option<OrderedGuard<'_, T>> {
        self.lock.try_lock_for(timeout).map(Self::held)
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn is_locked(&self) -> bool {
        self.lock.is_locked()
    }
}

impl<K: Kind, T> OrderedRwLock<K, T> {
    pub(crate) fn new(value: T) -> Self {
        RwLock::new(value).into()
    }

    #[inline(always)]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn read(&self) -> Held<RwLockReadGuard<'_, T>> {
        debug_assert_may_take(K::LOCK);
        Self::held(self.lock.read())
    }

    #[inline(always)]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn write(&self) -> Held<RwLockWriteGuard<'_, T>> {
        debug_assert_may_take(K::LOCK);
        Self::held(self.lock.write())
    }
}

impl<K: Kind, T> Ordered<K, PoisoningMutex<T>> {
    #[inline(always)]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn lock(&self) -> LockResult<Held<std::sync::MutexGuard<'_, T>>> {
        debug_assert_may_take(K::LOCK);
        self.lock.lock().map(Self::held).map_err(|error| PoisonError::new(Self::held(error.into_inner())))
    }

    /// Returns `None` if the lock is held or poisoned.
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn try_lock(&self) -> Option<Held<std::sync::MutexGuard<'_, T>>> {
        self.lock.try_lock().ok().map(Self::held)
    }
}

impl<K: Kind, T> Ordered<K, ReentrantMutex<T>> {
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn lock(&self) -> Held<ReentrantMutexGuard<'_, T>> {
        // A thread that has the lock already does not wait for it.
        if cfg!(debug_assertions) && !self.lock.0.is_owned_by_current_thread() {
            debug_assert_may_take(K::LOCK);
        }
        Self::held(self.lock.lock())
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn try_lock(&self) -> Option<Held<ReentrantMutexGuard<'_, T>>> {
        self.lock.try_lock().map(Self::held)
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn is_locked(&self) -> bool {
        self.lock.is_locked()
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Locks {
        roles: OrderedRwLock<Roles, ()>,
        sync: OrderedMutex<LogSync, ()>,
        queue: OrderedMutex<JournalQueue, Option<u8>>,
    }

    #[test]
    fn locks_may_be_taken_in_their_order_and_released_in_any() {
        let locks = Locks::default();
        let roles = locks.roles.read();
        let sync = locks.sync.lock();
        drop(roles);
        debug_assert_held(Lock::LogSync);
        debug_assert_released(&[Lock::Roles]);

        drop(sync);
        drop(locks.roles.write());
    }

    #[test]
    #[should_panic(expected = "wrong order of locks: LogSync is taken while JournalQueue is held")]
    fn a_wrong_order_is_caught_also_with_a_mapped_guard() {
        let locks = Locks::default();
        let _queue = OrderedGuard::map(locks.queue.lock(), |queue| queue.insert(1));
        drop(locks.sync.lock());
    }

    #[test]
    #[should_panic(expected = "wrong order of locks: Roles is taken while LogSync is held")]
    fn a_wrong_order_is_caught_across_chains_and_after_a_callback() {
        let locks = Locks::default();
        let _sync = locks.sync.lock();
        call_user(|| ());
        drop(locks.roles.read());
    }

    #[test]
    fn an_attempt_and_a_callback_may_ignore_the_order() {
        let locks = Locks::default();
        let _queue = locks.queue.lock();
        assert!(locks.sync.try_lock().is_some());
        call_user(|| drop(locks.sync.lock()));
    }

    #[test]
    #[should_panic(expected = "the caller must hold LogSync")]
    fn a_lock_that_was_released_does_not_count_as_held() {
        drop(Locks::default().sync.lock());
        debug_assert_held(Lock::LogSync);
    }
}
