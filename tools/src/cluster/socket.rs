//! A TCP stream whose reads can be cancelled.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use redrive::replay::Cancel;
use redrive_wire::connect_tcp;

use crate::output::text::duration;

/// How often a blocked thread checks for cancellation.
pub(super) const CANCEL_INTERVAL: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Socket {
    stream: TcpStream,
    /// The longest wait for the next byte.
    timeout: Duration,
    cancel: Cancel,
}

impl Socket {
    pub(super) fn connect(address: &str, timeout: Duration, cancel: Cancel) -> io::Result<Self> {
        if cancel.is_cancelled() {
            return Err(io::Error::other("interrupted"));
        }
        let stream = connect_tcp(address, timeout.min(CONNECT_TIMEOUT))?;
        stream.set_read_timeout(Some(CANCEL_INTERVAL))?;
        Ok(Self { stream, timeout, cancel })
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let started = Instant::now();
        while !self.cancel.is_cancelled() {
            match self.stream.read(buffer) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                result => return result,
            }
            if started.elapsed() >= self.timeout {
                return Err(io::Error::other(format!(
                    "no response in {} (request.timeout.ms)",
                    duration(self.timeout)
                )));
            }
        }
        Err(io::Error::other("interrupted"))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}
