//! A TCP stream whose reads can be cancelled, and that measures how long its peer has been silent.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redrive_wire::connect_tcp;

use crate::cancel::Cancel;
use crate::text::duration;

/// How often a blocked thread checks for cancellation.
pub const CANCEL_INTERVAL: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most time that one read can add to the peer's silence. A read times out after `CANCEL_INTERVAL`, so if it took
/// much longer, this process was paused or starved, which is not the peer's fault.
const READ_TIME_MAX: Duration = Duration::from_millis(250);

/// How long a request has waited for the broker. Another thread can read it while the request blocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wait {
    /// Whether the request is the first on its connection, so that the wait includes the handshakes.
    pub is_connecting: bool,
    /// The time in which the broker sent nothing, without pauses of this process.
    pub silence: Duration,
    /// When the broker was last found silent.
    pub silent_at: Option<Instant>,
}

/// A TCP connection.
pub struct Socket {
    stream: TcpStream,
    /// The longest wait for the next byte.
    timeout: Duration,
    cancel: Cancel,
    wait: Arc<Mutex<Wait>>,
}

impl Wait {
    /// Adds the time since `started`, up to `max`, and returns it.
    fn add_silence(&mut self, started: Instant, max: Duration) -> Duration {
        let time = started.elapsed().min(max);
        self.silence += time;
        self.silent_at = Some(started + time);
        time
    }
}

impl Socket {
    /// Connects to `host:port`. `timeout` is the longest wait for the next byte, and `wait` sums up the silence.
    pub fn connect(
        address: &str,
        timeout: Duration,
        cancel: Cancel,
        wait: Arc<Mutex<Wait>>,
    ) -> io::Result<Self> {
        if cancel.is_cancelled() {
            return Err(io::Error::other("interrupted"));
        }

        let started = Instant::now();
        let limit = timeout.min(CONNECT_TIMEOUT);
        let stream = connect_tcp(address, limit).inspect_err(|error| {
            if error.kind() != ErrorKind::ConnectionRefused {
                wait.lock().add_silence(started, limit);
            }
        })?;
        stream.set_read_timeout(Some(CANCEL_INTERVAL))?;
        Ok(Self { stream, timeout, cancel, wait })
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut silence = Duration::ZERO;
        while !self.cancel.is_cancelled() {
            let started = Instant::now();
            match self.stream.read(buffer) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    silence += self.wait.lock().add_silence(started, READ_TIME_MAX);
                }
                result => return result,
            }
            if silence >= self.timeout {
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
