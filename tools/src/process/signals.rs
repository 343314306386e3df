//! Handles SIGINT, SIGTERM and SIGHUP. It also turns SIGBUS into a message, with exit status 3.
//!
//! Each of the first three cancels the command's work, or ends a command that has nothing to cancel. The exit status is 130.
//!
//! A cancelled command may be blocked, for example on its output. A user can then press Ctrl-C again to force the exit.
//! SIGTERM and SIGHUP come from programs, which send them only once, or twice at the same time. So these two signals
//! force the exit after [`GRACE`].

use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use redrive::internals::{exit_on_bus_error, is_signal_ignored};
use redrive::replay::Cancel;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use crate::exit::exit_now;
use crate::failure::{Failure, Status};
use crate::restart;

/// The time that a cancelled command gets to end by itself. Docker sends SIGKILL after 10 s.
const GRACE: Duration = Duration::from_secs(5);
/// The signal thread's stack is small, because it counts towards the memory bound.
const STACK_BYTES: usize = 256 << 10;

/// When the process may end without waiting for the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForcedExit {
    /// At the first signal.
    AtOnce,
    /// At the second Ctrl-C, or [`GRACE`] after another signal.
    IfBlocked,
    /// At the second Ctrl-C. This is for a service, which saves its result when it is stopped.
    OnSecondInterrupt,
    Never,
}

struct SignalState {
    /// `None` until a command has begun its work.
    forced_exit: Option<ForcedExit>,
    /// The flags that a signal sets.
    cancels: Vec<Cancel>,
    /// Whether a signal has arrived.
    has_signal: bool,
    /// Whether a whole command line is running, and not a function that another program has called.
    is_command_line: bool,
    /// The handle of the thread that receives the signals, once it has started.
    listener: Option<Handle>,
}

static STATE: Mutex<SignalState> = Mutex::new(SignalState {
    forced_exit: None,
    cancels: Vec::new(),
    has_signal: false,
    is_command_line: false,
    listener: None,
});

/// Starts handling all these signals. It is called at the start of a command line, because the first process of a
/// container does not receive a signal for which it has no handler.
pub(crate) fn handle_all() -> Result<(), Failure> {
    exit_on_bus_error("redrive: ", Status::Unreadable.code()).map_err(no_signals)?;

    let mut state = STATE.lock();
    state.forced_exit = None;
    state.has_signal = false;
    state.is_command_line = true;
    state.listen(SIGTERM)?;
    if !is_signal_ignored(SIGHUP) {
        state.listen(SIGHUP)?;
    }
    state.listen(SIGINT)
}

/// Returns a flag that the signals set. If another program has called the command as a function, only SIGINT sets it.
pub(crate) fn cancel_on_signal(forced_exit: ForcedExit) -> Result<Cancel, Failure> {
    let mut state = STATE.lock();
    let cancel = Cancel::new();
    // An earlier phase of the command may have ended without noticing the signal.
    if state.has_signal && state.is_command_line {
        cancel.cancel();
    }
    state.cancels.push(cancel.clone());
    state.forced_exit = Some(forced_exit);
    state.listen(SIGINT)?;
    Ok(cancel)
}

/// Makes Ctrl-C exit immediately with status 130, for commands with nothing to clean up.
///
/// # Errors
/// The signal handler cannot be installed.
pub(crate) fn end_on_interrupt() -> Result<(), Failure> {
    cancel_on_signal(ForcedExit::AtOnce).map(drop)
}

/// The first Ctrl-C cancels the work, and the second exits immediately.
pub(crate) fn cancel_on_interrupt() -> Result<Cancel, Failure> {
    cancel_on_signal(ForcedExit::IfBlocked)
}

/// Ctrl-C cancels the work but never exits, for commands that must clean up.
pub(crate) fn clean_up_on_interrupt() -> Result<Cancel, Failure> {
    cancel_on_signal(ForcedExit::Never)
}

pub(crate) fn no_signals(source: io::Error) -> Failure {
    Failure::Input(format!("cannot install a signal handler: {source}"))
}

impl SignalState {
    /// Starts handling a signal. Adding a signal again has no effect.
    fn listen(&mut self, signal: i32) -> Result<(), Failure> {
        if let Some(listener) = &self.listener {
            return listener.add_signal(signal).map_err(no_signals);
        }
        let mut signals = Signals::new([signal]).map_err(no_signals)?;
        let listener = signals.handle();
        let thread = thread::Builder::new().name("redrive-signals".to_owned()).stack_size(STACK_BYTES);
        thread.spawn(move || signals.forever().for_each(respond)).map_err(no_signals)?;
        self.listener = Some(listener);
        Ok(())
    }
}

fn respond(signal: i32) {
    restart::interrupt();

    let status = Failure::Interrupted.code();
    let mut state = STATE.lock();
    // Without `forced_exit`, the command has not begun its work, and cannot begin it while the lock is held. So it is
    // safe to exit at once.
    let Some(forced_exit) = state.forced_exit else { exit_now(status, "redrive: interrupted\n") };
    let is_second_interrupt = signal == SIGINT && state.has_signal;
    let exits_now = match forced_exit {
        ForcedExit::AtOnce => true,
        ForcedExit::IfBlocked | ForcedExit::OnSecondInterrupt => is_second_interrupt,
        ForcedExit::Never => false,
    };
    if exits_now {
        exit_now(status, "");
    }

    state.has_signal = true;
    state.cancels.iter().for_each(Cancel::cancel);
    drop(state);
    if signal != SIGINT && forced_exit == ForcedExit::IfBlocked {
        thread::sleep(GRACE);
        exit_now(status, "");
    }
}
