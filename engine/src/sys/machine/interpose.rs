//! Redirects a thread's calls for blocking, time and randomness from the C library to a [`Kernel`].
//!
//! This file is not part of the library. Only the test binary of the simulation includes it. That test runs the
//! engine's own threads one at a time, in an order that a seed decides, and on a simulated clock. The linker prefers
//! the functions below to the C library's. On a thread without a `Kernel`, each of them calls the original.
//!
//! The standard library, `parking_lot`, `crossbeam` and `rayon` all block through the `futex` system call, so no
//! function of `pthread_mutex` or `pthread_cond` needs to be replaced.

#![allow(unsafe_code, reason = "it defines functions of the C library")]
#![cfg_attr(thread_sanitizer, allow(dead_code, reason = "ThreadSanitizer replaces the same functions"))]

use std::cell::Cell;
use std::ffi::{CStr, c_int, c_long, c_uint, c_void};
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};
use std::time::Duration;

use nix::libc::{self, clockid_t, cpu_set_t, pid_t, pthread_attr_t, pthread_t, timespec};

/// One thread's view of a simulated kernel. If one of these methods calls the C library, that call is not redirected.
pub(crate) trait Kernel: Send + Sync {
    /// Blocks until [`wake`](Self::wake) is called for `address`. Returns false if `timeout` came first.
    fn wait(&self, address: usize, timeout: Option<Timeout>) -> bool;

    /// Wakes up to `count` threads that wait for `address`, and returns their number.
    fn wake(&self, address: usize, count: usize) -> usize;

    fn sleep(&self, timeout: Timeout);

    fn yield_now(&self);

    fn monotonic_time(&self) -> Duration;

    fn unix_time(&self) -> Duration;

    fn fill_random(&self, bytes: &mut [u8]);

    /// Registers a new thread. It calls [`enter`](Self::enter) before its own code, and [`exit`](Self::exit) after it.
    fn spawn(&self) -> Arc<dyn Kernel>;

    /// Gives a new thread the handle by which it is joined.
    fn set_handle(&self, handle: pthread_t);

    /// Blocks a new thread until its first turn to run.
    fn enter(&self);

    /// Ends the thread: wakes any thread that joins it, and lets another thread run.
    fn exit(&self);

    /// Blocks until the thread with this handle has exited.
    fn join(&self, handle: pthread_t);
}

/// The end of a wait, on the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Timeout {
    After(Duration),
    At(Duration),
}

thread_local! {
    /// This thread's simulated kernel. It has no destructor, because the C library's functions are also called while
    /// thread-locals are destroyed.
    static KERNEL: Cell<Option<ManuallyDrop<Arc<dyn Kernel>>>> = const { Cell::new(None) };
}

/// Runs `body` on this thread under `kernel`, which the threads that it starts inherit. `body` must not unwind.
pub(crate) fn run_under<T>(kernel: Arc<dyn Kernel>, body: impl FnOnce() -> T) -> T {
    kernel.enter();
    KERNEL.set(Some(ManuallyDrop::new(Arc::clone(&kernel))));
    let result = body();
    drop(KERNEL.take().map(ManuallyDrop::into_inner));
    kernel.exit();
    result
}

/// Calls `call` with this thread's kernel, if it has one. During the call the thread uses the real kernel.
pub(crate) fn with_kernel<T>(call: impl FnOnce(&dyn Kernel) -> T) -> Option<T> {
    let kernel = KERNEL.take()?;
    let result = call(&**kernel);
    KERNEL.set(Some(kernel));
    Some(result)
}

fn has_kernel() -> bool {
    with_kernel(|_| ()).is_some()
}

/// Makes the allocator reuse memory across threads instead of returning it, which spares short runs most page faults.
pub(crate) fn keep_freed_memory() {
    for (parameter, value) in
        [(libc::M_ARENA_MAX, 1), (libc::M_TRIM_THRESHOLD, 1 << 30), (libc::M_MMAP_THRESHOLD, 16 << 20)]
    {
        // SAFETY: It takes no pointers, and these parameters affect only where later allocations are placed.
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Finds the C library's function of this name. It takes no lock, because locks call `syscall`.
fn find_original(name: &CStr, cache: &AtomicPtr<c_void>) -> *mut c_void {
    let mut function = cache.load(Ordering::Relaxed);
    if function.is_null() {
        // SAFETY: The name is a C string.
        function = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
        assert!(!function.is_null(), "the simulation needs a dynamically linked C library with {name:?}");
        cache.store(function, Ordering::Relaxed);
    }
    function
}

/// The C library's function with this name and type.
macro_rules! original {
    ($name:literal, $type:ty) => {{
        static CACHE: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
        std::mem::transmute::<*mut c_void, $type>(find_original($name, &CACHE))
    }};
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

/// Simulates `futex` and forwards every other system call. The original is variadic. On x86-64 and AArch64 Linux,
/// variadic integer arguments are passed in the same way as these fixed ones.
#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    // SAFETY: The caller's arguments are valid for the system call, and the type is that of the C function.
    unsafe {
        if number == libc::SYS_futex
            && let Some(result) = with_kernel(|kernel| futex(kernel, a, b as c_int, c as u32, d))
        {
            return result;
        }
        original!(c"syscall", unsafe extern "C" fn(c_long, ...) -> c_long)(number, a, b, c, d, e, f)
    }
}

/// Simulates a `futex` call, and returns its result. For a wake, `value` is the maximum number of threads to wake. For
/// a wait, it is the value that the word at `address` must still have.
///
/// # Safety
/// For a wait, `address` is that of a live 32-bit atomic, and `timeout` is null or that of a `timespec`.
unsafe fn futex(kernel: &dyn Kernel, address: usize, operation: c_int, value: u32, timeout: usize) -> c_long {
    let to_timeout = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => return kernel.wake(address, value as usize) as c_long,
        libc::FUTEX_WAIT => Timeout::After,
        libc::FUTEX_WAIT_BITSET => Timeout::At,
        other => panic!("futex operation {other} is not simulated"),
    };
    // SAFETY: The caller guarantees it.
    let word = unsafe { &*std::ptr::with_exposed_provenance::<AtomicU32>(address) };
    // SAFETY: The caller guarantees it.
    let timeout = unsafe { std::ptr::with_exposed_provenance::<timespec>(timeout).as_ref() };
    // No other simulated thread runs between this comparison and the wait.
    if word.load(Ordering::SeqCst) != value {
        nix::errno::Errno::EAGAIN.set();
        return -1;
    }
    let was_woken = kernel.wait(address, timeout.map(duration).map(to_timeout));
    if !was_woken {
        nix::errno::Errno::ETIMEDOUT.set();
        return -1;
    }
    0
}

#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let now = with_kernel(|kernel| match clock {
        libc::CLOCK_REALTIME => kernel.unix_time(),
        _ => kernel.monotonic_time(),
    });
    // SAFETY: The caller passes a writable `timespec`, and the type is that of the C function.
    unsafe {
        let Some(now) = now else {
            return original!(c"clock_gettime", unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int)(
                clock, time,
            );
        };
        time.write(timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() });
    }
    0
}

#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    type Original = unsafe extern "C" fn(clockid_t, c_int, *const timespec, *mut timespec) -> c_int;
    let to_timeout = if flags & libc::TIMER_ABSTIME == 0 { Timeout::After } else { Timeout::At };
    // SAFETY: The caller passes a readable `timespec`, and the type is that of the C function.
    unsafe {
        match with_kernel(|kernel| kernel.sleep(to_timeout(duration(&*time)))) {
            Some(()) => 0,
            None => original!(c"clock_nanosleep", Original)(clock, flags, time, left),
        }
    }
}

#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    type Original = unsafe extern "C" fn(*const timespec, *mut timespec) -> c_int;
    // SAFETY: The caller passes a readable `timespec`, and the type is that of the C function.
    unsafe {
        match with_kernel(|kernel| kernel.sleep(Timeout::After(duration(&*time)))) {
            Some(()) => 0,
            None => original!(c"nanosleep", Original)(time, left),
        }
    }
}

#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn sched_yield() -> c_int {
    match with_kernel(|kernel| kernel.yield_now()) {
        Some(()) => 0,
        // SAFETY: The type is that of the C function.
        None => unsafe { original!(c"sched_yield", unsafe extern "C" fn() -> c_int)() },
    }
}

/// A simulated machine has one CPU, so that the sizes of thread pools do not depend on the host.
#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn sched_getaffinity(pid: pid_t, size: usize, cpus: *mut cpu_set_t) -> c_int {
    type Original = unsafe extern "C" fn(pid_t, usize, *mut cpu_set_t) -> c_int;
    // SAFETY: The caller passes `size` writable bytes, and the type is that of the C function.
    unsafe {
        if size == 0 || !has_kernel() {
            return original!(c"sched_getaffinity", Original)(pid, size, cpus);
        }
        // Clear the set, and add CPU 0.
        cpus.cast::<u8>().write_bytes(0, size);
        cpus.cast::<u8>().write(1);
    }
    0
}

/// The source of `RandomState`, and so of hash orders, topic ids and the journal's salt.
#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
    type Original = unsafe extern "C" fn(*mut u8, usize, c_uint) -> isize;
    // SAFETY: The caller passes `len` writable bytes, which are initialised before they are borrowed. The type is that
    // of the C function.
    unsafe {
        if len == 0 || !has_kernel() {
            return original!(c"getrandom", Original)(buffer, len, flags);
        }
        buffer.write_bytes(0, len);
        with_kernel(|kernel| kernel.fill_random(std::slice::from_raw_parts_mut(buffer, len)));
    }
    len as isize
}

type StartRoutine = extern "C" fn(*mut c_void) -> *mut c_void;

struct ThreadStart {
    kernel: Arc<dyn Kernel>,
    routine: StartRoutine,
    argument: *mut c_void,
}

extern "C" fn start_thread(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` below has leaked this box for this thread alone.
    let start = unsafe { Box::from_raw(start.cast::<ThreadStart>()) };
    let ThreadStart { kernel, routine, argument } = *start;
    run_under(kernel, || routine(argument))
}

#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn pthread_create(
    handle: *mut pthread_t,
    attributes: *const pthread_attr_t,
    routine: StartRoutine,
    argument: *mut c_void,
) -> c_int {
    type Original =
        unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, StartRoutine, *mut c_void) -> c_int;
    // SAFETY: The caller's arguments are valid for the C function, and the type is that of the C function. It has
    // written the handle if it returns 0.
    unsafe {
        let create = original!(c"pthread_create", Original);
        let Some(kernel) = with_kernel(|kernel| kernel.spawn()) else {
            return create(handle, attributes, routine, argument);
        };
        let start = Box::new(ThreadStart { kernel: Arc::clone(&kernel), routine, argument });
        let code = create(handle, attributes, start_thread, Box::into_raw(start).cast());
        assert_eq!(code, 0, "the host cannot start another thread");
        // `with_kernel` only turns off the redirection here. The handle goes to the new thread's kernel.
        with_kernel(|_| kernel.set_handle(*handle));
    }
    0
}

#[cfg_attr(not(thread_sanitizer), unsafe(no_mangle))]
unsafe extern "C" fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
    type Original = unsafe extern "C" fn(pthread_t, *mut *mut c_void) -> c_int;
    with_kernel(|kernel| kernel.join(handle));
    // SAFETY: The caller's arguments are valid for the C function, and the type is that of the C function.
    unsafe { original!(c"pthread_join", Original)(handle, result) }
}
