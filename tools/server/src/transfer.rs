//! Receives requests and sends responses in such a way that a stalled client cannot hold memory that others need.
//!
//! A large request is received in two stages. First its buffer grows in *parts*, each reserved from the budget for
//! partial requests, so that a client's memory grows only with the bytes that it has sent. Then the request reserves
//! all the memory that it needs from the budget for whole requests, and releases the parts. A stalled transfer fails as
//! soon as another request or response waits for its memory.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use redrive::io::Region;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};

use crate::api::{Context, decoded_bytes_max};
use crate::budget::{Budget, Reservation, SHARE_DIVISOR, SMALL_FRAME_BYTES};
use crate::response::{Response, run_by_size};

/// While others wait for the memory that it holds, a transfer must move `STEP_BYTES` in each `STEP_TIME`.
const STEP_BYTES: usize = 64 << 10;
const STEP_TIME: Duration = Duration::from_millis(500);

/// Receives a request of `size` bytes, and returns it with its reservation in the budget for requests.
pub(crate) async fn receive<'a>(
    context: &'a Context,
    stream: &mut BufReader<TcpStream>,
    size: usize,
) -> io::Result<(Bytes, Reservation<'a>)> {
    if size <= SMALL_FRAME_BYTES {
        let mut frame = vec![0; size];
        stream.read_exact(&mut frame).await?;
        return Ok((frame.into(), None));
    }

    // Receive growing parts for as long as the budget for partial requests has enough to spare.
    let Context { receiving, requests, .. } = context;
    let mut frame = Vec::new();
    let mut parts = Vec::new();
    while frame.len() < size {
        // Each part makes the buffer up to four times as large.
        let part_bytes = (frame.len() * 3).max(STEP_BYTES).min(size - frame.len());
        // Half of the budget is kept for first parts. By default, that is enough for one from each connection.
        let spare = receiving.available().saturating_sub(receiving.total() / 2);
        let is_first_part = frame.is_empty();
        if !is_first_part && part_bytes > spare / SHARE_DIVISOR {
            break;
        }
        // Never wait for a part. Partial requests that each hold some parts could wait for each other forever.
        let Some(part) = receiving.try_reserve(part_bytes) else { break };
        parts.push(part);
        read(stream, &mut frame, part_bytes, receiving).await?;
    }

    // Reserve the memory for the whole request, and then receive the rest.
    let rest = size - frame.len();
    let reservation = if rest == 0 {
        requests.reserve(size, decoded_bytes_max(size)).await
    } else {
        // This request was refused a part. That alone does not prove a shortage, because the largest requests are
        // refused one even by an unused budget. If memory is short, count as a waiter, which ends stalled transfers.
        let is_short = receiving.available() < receiving.total() / 4 * 3;
        let _waiter = if is_short { Some(receiving.waiter()) } else { None };
        requests.reserve_low_priority(size, decoded_bytes_max(size)).await
    };
    drop(parts);
    read(stream, &mut frame, rest, requests).await?;
    Ok((frame.into(), reservation))
}

/// Appends `left` bytes to `frame`. `budget` is the budget in which their memory is reserved.
async fn read(
    stream: &mut BufReader<TcpStream>,
    frame: &mut Vec<u8>,
    mut left: usize,
    budget: &Budget,
) -> io::Result<()> {
    frame.reserve_exact(left);
    let mut deadline = TransferDeadline::new(budget);
    while left > 0 {
        left -= deadline.step(stream.read_buf(&mut (&mut *frame).limit(left))).await?;
    }
    Ok(())
}

pub(crate) async fn send(
    context: &Context,
    socket: &mut TcpStream,
    response: &Response<'_>,
) -> io::Result<()> {
    if response.records.is_empty() && response.encoded.len() <= SMALL_FRAME_BYTES {
        return socket.write_all(&response.encoded).await;
    }

    // Without the cork, the few bytes before and after each partition's records would get packets of their own.
    let is_corked = !response.records.is_empty();
    if is_corked {
        SockRef::from(&*socket).set_tcp_cork(true)?;
    }
    let mut unsent = UnsentParts::new(response.parts());
    let mut deadline = TransferDeadline::new(&context.responses);
    while unsent.bytes > 0 {
        deadline.step(unsent.send_some(socket)).await?;
    }
    if is_corked {
        SockRef::from(&*socket).set_tcp_cork(false)?;
    }
    Ok(())
}

/// The rest of a frame that is being sent.
struct UnsentParts {
    parts: VecDeque<Region>,
    /// The bytes of the first part that are already sent.
    sent_of_first: usize,
    /// The bytes that are still to be sent.
    bytes: usize,
}

impl UnsentParts {
    fn new(parts: Vec<Region>) -> Self {
        let bytes = parts.iter().map(|part| part.len()).sum();
        Self { parts: parts.into(), sent_of_first: 0, bytes }
    }

    /// Waits until the socket has taken some bytes, and returns their number.
    async fn send_some(&mut self, socket: &TcpStream) -> io::Result<usize> {
        let bytes_before = self.bytes;
        while self.bytes == bytes_before {
            socket.writable().await?;
            let sent =
                socket.try_io(Interest::WRITABLE, || run_by_size(self.bytes, || self.send_all(socket)));
            match sent {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                other => other?,
            }
        }
        Ok(bytes_before - self.bytes)
    }

    /// Sends the parts, and fails with `WouldBlock` once the socket is full. No segment's descriptor is held between
    /// calls, so a slow client takes none from the store.
    fn send_all(&mut self, socket: &TcpStream) -> io::Result<()> {
        while let Some(part) = self.parts.front() {
            let sent = part.send_to(socket, self.sent_of_first)?;
            if sent == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            self.bytes -= sent;
            self.sent_of_first += sent;
            if self.sent_of_first == part.len() {
                self.parts.pop_front();
                self.sent_of_first = 0;
            }
        }
        Ok(())
    }
}

/// Fails a transfer that is too slow, but only while another frame waits for memory from `budget`.
struct TransferDeadline<'a> {
    budget: &'a Budget,
    deadline: Instant,
    /// The bytes since the deadline was set.
    moved: usize,
}

impl<'a> TransferDeadline<'a> {
    fn new(budget: &'a Budget) -> Self {
        Self { budget, deadline: Instant::now() + STEP_TIME, moved: 0 }
    }

    /// Runs one read or write, and returns its number of bytes. Each `STEP_BYTES` of progress renew the deadline.
    async fn step(&mut self, transfer: impl Future<Output = io::Result<usize>>) -> io::Result<usize> {
        let blocks_others = async {
            sleep_until(self.deadline).await;
            self.budget.exhausted().await;
        };
        let moved = tokio::select! {
            biased;
            moved = transfer => moved?,
            () = blocks_others => {
                let reason = "the transfer stalled while other clients wait for memory; see --max-in-flight-bytes";
                return Err(io::Error::new(ErrorKind::TimedOut, reason));
            }
        };
        self.moved += moved;
        if self.moved >= STEP_BYTES {
            *self = Self::new(self.budget);
        }
        if moved == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(moved) }
    }
}
