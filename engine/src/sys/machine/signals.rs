//! Signal handling that redrive's programs share. The engine itself installs no handler.
#![expect(unsafe_code, reason = "a signal handler has no safe form")]

use std::ffi::{c_int, c_void};
use std::os::fd::BorrowedFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, mem, ptr};

use nix::fcntl::{OFlag, open};
use nix::libc;
use nix::sys::stat::Mode;
use nix::unistd::{read, write};

/// Holds a line of `/proc/self/maps` with any usual path. A longer line is truncated.
const LINE_BYTES: usize = 1024;

/// The prefix of the message about SIGBUS, and the exit status.
static BUS_ERROR_EXIT: OnceLock<(&str, u8)> = OnceLock::new();
/// Set by the first thread that gets SIGBUS.
static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// Whether this process ignores a signal, as it does SIGHUP if `nohup` has started it.
///
/// A program must ask before it installs a handler, and also before it blocks a signal to wait for it: the kernel
/// queues a blocked signal even if it is ignored.
pub fn is_signal_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);

    // The lowest bit stands for signal 1.
    (1..=64).contains(&signal) && mask & (1 << (signal - 1)) != 0
}

/// Makes SIGBUS end the process with `status`, after a message on standard error that starts with `prefix` and names
/// the file. A read of a mapped file raises that signal if the file was truncated, or if its disk fails.
///
/// No destructor runs, so the process leaves its files as after `kill -9`.
///
/// # Errors
/// The handler cannot be installed.
pub fn exit_on_bus_error(prefix: &'static str, status: u8) -> io::Result<()> {
    BUS_ERROR_EXIT.get_or_init(|| (prefix, status));

    // SAFETY: All zeros are a valid `sigaction`, with an empty mask.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    action.sa_sigaction = report_bus_error as *const () as usize;
    action.sa_flags = libc::SA_SIGINFO;
    // SAFETY: The handler has the signature that `SA_SIGINFO` selects, and makes only async-signal-safe calls.
    let result = unsafe { libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The handler of SIGBUS. The interrupted thread may hold any lock, so this must not allocate or use `std::io`.
extern "C" fn report_bus_error(_signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    // Several threads may be reading the same file. The first ends the process, and the others wait for that.
    while IS_EXITING.swap(true, Ordering::Relaxed) {
        // SAFETY: The call has no precondition.
        unsafe { libc::pause() };
    }

    // SAFETY: With `SA_SIGINFO`, the kernel passes a valid `siginfo_t`. The address is only compared.
    let address = unsafe { (*info).si_addr() }.addr();
    let mut line = [0; LINE_BYTES];
    let file = mapped_file(address, &mut line).unwrap_or("a mapped file");
    let (prefix, status) = BUS_ERROR_EXIT.get().copied().unwrap_or(("", 1));
    let cause = " (SIGBUS): another process has truncated it, or its disk has failed. Any output is incomplete; check \
                 the kernel's log for I/O errors, and try again\n";

    // SAFETY: Rust's runtime keeps standard error open.
    let stderr = unsafe { BorrowedFd::borrow_raw(libc::STDERR_FILENO) };
    for part in [prefix, "cannot read ", file, cause] {
        // There is nowhere to report an error.
        let _ = write(stderr, part.as_bytes());
    }
    // SAFETY: The call has no precondition.
    unsafe { libc::_exit(status.into()) }
}

/// The path of the file that is mapped at `address`, with `?` for each byte that is not printable ASCII.
fn mapped_file(address: usize, line: &mut [u8; LINE_BYTES]) -> Option<&str> {
    let maps = open(c"/proc/self/maps", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
    let mut chunk = [0; LINE_BYTES];
    let mut len = 0;
    loop {
        let count = read(&maps, &mut chunk).ok().filter(|count| *count > 0)?;
        for &byte in &chunk[..count] {
            if byte != b'\n' {
                if let Some(slot) = line.get_mut(len) {
                    *slot = if byte == b' ' || byte.is_ascii_graphic() { byte } else { b'?' };
                    len += 1;
                }
            } else if is_mapping_of(address, &line[..len]) == Some(true) {
                let text = str::from_utf8(&line[..len]).ok()?;
                return Some(&text[text.find('/')?..]);
            } else {
                len = 0;
            }
        }
    }
}

/// Whether a line of `/proc/self/maps`, which starts like `7f00-7f80 r--s`, has `address` in its range.
fn is_mapping_of(address: usize, line: &[u8]) -> Option<bool> {
    let (range, _) = str::from_utf8(line).ok()?.split_once(' ')?;
    let (start, end) = range.split_once('-')?;
    let start = usize::from_str_radix(start, 16).ok()?;
    let end = usize::from_str_radix(end, 16).ok()?;
    Some((start..end).contains(&address))
}
