//! The Prometheus endpoint: a minimal HTTP server with a thread for each connection.
//!
//! A request may have 16 KiB and take 10 s, and a 33rd connection closes the oldest.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::cluster::Client;
use crate::failure::Failure;

/// Beyond this many connections, a new one closes the oldest, so that slow clients cannot lock a scraper out.
const CONNECTIONS_MAX: usize = 32;
/// The limit for a whole request and its response.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_BYTES_MAX: u64 = 16 << 10;
const ACCEPT_INTERVAL: Duration = Duration::from_millis(20);

/// Writes the current metrics.
type Render<'a> = &'a (dyn Fn(&mut dyn Write) -> io::Result<()> + Sync);

/// A connection that a thread is serving. It closes when that thread drops the stream.
struct OpenConnection {
    since: Instant,
    stream: Weak<TcpStream>,
}

/// Parses `IP:PORT`, or a port on loopback.
pub(super) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let port = text.strip_prefix("localhost:").unwrap_or(text).parse::<u16>();
    port.map(|port| (Ipv4Addr::LOCALHOST, port).into())
        .or_else(|_| text.parse())
        .map_err(|_| "write a port on loopback, like 9464, or an IP and port, like 0.0.0.0:9464".to_owned())
}

/// Returns the listener and its address.
pub(super) fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), Failure> {
    let bound = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        listener.local_addr().map(|address| (listener, address))
    });
    bound.map_err(|error| {
        Failure::Input(format!("cannot listen on {address}: {error}; choose another --metrics-listen"))
    })
}

/// Serves `GET /metrics` until the client is cancelled.
pub(super) fn serve(listener: &TcpListener, client: &Client, render: Render<'_>) {
    thread::scope(|scope| {
        // Oldest first.
        let mut open = VecDeque::<OpenConnection>::new();
        while !client.cancel.is_cancelled() {
            match listener.accept() {
                Ok((stream, _)) => {
                    let stream = Arc::new(stream);
                    open.push_back(OpenConnection { since: Instant::now(), stream: Arc::downgrade(&stream) });
                    let spawned = thread::Builder::new().spawn_scoped(scope, move || scrape(&stream, render));
                    if let Err(error) = spawned {
                        tracing::debug!(?error, "cannot serve a scrape");
                    }
                }
                Err(_) => client.sleep(ACCEPT_INTERVAL),
            }
            open.retain(|connection| connection.stream.strong_count() > 0);

            // Close the connections that have timed out, and the oldest ones beyond the limit.
            let expired =
                open.iter().take_while(|connection| connection.since.elapsed() >= SCRAPE_TIMEOUT).count();
            let excess = open.len().saturating_sub(CONNECTIONS_MAX);
            open.drain(..expired.max(excess)).for_each(close);
        }
        open.into_iter().for_each(close);
    });
}

/// Wakes the connection's thread from a read or write.
fn close(connection: OpenConnection) {
    // This fails only if the peer has already closed the connection.
    let _ = connection.stream.upgrade().map(|stream| stream.shutdown(Shutdown::Both));
}

/// Reads one request and answers it.
fn scrape(mut stream: &TcpStream, render: Render<'_>) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    let mut lines = BufReader::new(stream.take(HEADER_BYTES_MAX)).lines().map_while(Result::ok);
    let request = lines.next().unwrap_or_default();
    // The headers are skipped. A request is complete only with the empty line after them.
    let is_complete = lines.any(|header| header.is_empty());
    if !is_complete {
        return Ok(());
    }

    let is_for_metrics = request.split([' ', '?']).take(2).eq(["GET", "/metrics"]);
    let mut body = Vec::new();
    let status = if is_for_metrics {
        render(&mut body)?;
        "200 OK"
    } else {
        writeln!(body, "use GET /metrics")?;
        "404 Not Found"
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.into_bytes(), body].concat())
}
