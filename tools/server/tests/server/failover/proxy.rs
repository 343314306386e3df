//! A loopback proxy for the requests of one node to another.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

/// A batch header alone is larger than any request that carries no entry.
const BATCH_HEADER_BYTES: u32 = 61;
/// The first byte after the size prefix of an AppendEntries request.
const APPEND_ENTRIES: u8 = 0;

const SLOW_APPEND_DELAY: Duration = Duration::from_millis(700);

/// The treatment that a proxy gives to requests. A test can change it at any time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Link {
    Open,
    /// Requests vanish, as in a real partition. A connection that lost one closes once the link is open again.
    Cut,
    /// Forwards this many requests with batches, and is cut by the next.
    CutAfter(usize),
    /// Delays each AppendEntries request with batches, but not for long enough to time out.
    Slow,
    /// Delays every request by this many ms.
    DelayMs(u64),
}

pub(super) struct Proxy {
    pub address: SocketAddr,
    pub link: Arc<Mutex<Link>>,
}

impl Proxy {
    pub(super) fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self { address: listener.local_addr().unwrap(), link: Arc::new(Mutex::new(Link::Open)) };

        let link = proxy.link.clone();
        thread::spawn(move || {
            for caller in listener.incoming().flatten() {
                let link = link.clone();
                thread::spawn(move || relay(&caller, target, &link));
            }
        });
        proxy
    }
}

/// Serves one connection. Only requests are subject to the link's faults, and responses are copied unchanged.
fn relay(caller: &TcpStream, target: SocketAddr, link: &Mutex<Link>) -> io::Result<()> {
    let callee = &TcpStream::connect(target)?;
    caller.set_nodelay(true).and(callee.set_nodelay(true))?;

    thread::scope(|scope| {
        scope.spawn(|| io::copy(&mut &*callee, &mut &*caller).and(caller.shutdown(Shutdown::Both)));
        forward(caller, callee, link).and(callee.shutdown(Shutdown::Both))
    })
}

/// Copies requests until the connection fails or the link loses one.
fn forward(mut caller: &TcpStream, mut callee: &TcpStream, link: &Mutex<Link>) -> io::Result<()> {
    loop {
        let mut prefix = [0; 4];
        caller.read_exact(&mut prefix)?;
        let size = u32::from_be_bytes(prefix);
        let mut frame = prefix.to_vec();
        caller.take(size.into()).read_to_end(&mut frame)?;

        let has_batches = size >= BATCH_HEADER_BYTES;
        if !admit(&mut link.lock(), has_batches) {
            // The connection stays open and silent, so the caller notices the loss only by a timeout.
            while *link.lock() == Link::Cut {
                thread::sleep(Duration::from_millis(50));
            }
            return Ok(());
        }

        if *link.lock() == Link::Slow && has_batches && frame[prefix.len()] == APPEND_ENTRIES {
            thread::sleep(SLOW_APPEND_DELAY);
        }
        let link = *link.lock();
        if let Link::DelayMs(ms) = link {
            thread::sleep(Duration::from_millis(ms));
        }
        callee.write_all(&frame)?;
    }
}

/// Counts a request with batches against [`Link::CutAfter`], and returns whether it may pass.
fn admit(link: &mut Link, has_batches: bool) -> bool {
    if let Link::CutAfter(left) = *link
        && has_batches
    {
        *link = left.checked_sub(1).map_or(Link::Cut, Link::CutAfter);
    }
    *link != Link::Cut
}
