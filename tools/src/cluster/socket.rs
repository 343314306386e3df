//! The sockets of `redrive-security`, with this program's cancellation.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redrive::replay::Cancel;
use redrive_security::socket;
pub(crate) use redrive_security::socket::{CANCEL_INTERVAL, Wait};

pub(super) enum Socket {}

impl Socket {
    pub(super) fn connect(
        address: &str,
        timeout: Duration,
        cancel: Cancel,
        wait: Arc<Mutex<Wait>>,
    ) -> io::Result<socket::Socket> {
        socket::Socket::connect(address, timeout, cancel.flag().into(), wait)
    }
}
