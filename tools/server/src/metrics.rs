//! Counters and the Prometheus endpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{fmt, io};

use kafka_protocol::messages::ApiKey;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use crate::listener::accept;
use crate::replication::Node;

const SCRAPES_MAX: usize = 8;
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_BYTES_MAX: u64 = 16 << 10;

#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) connections: AtomicU64,
    pub(crate) connections_refused: AtomicU64,
    pub(crate) connection_errors: AtomicU64,
    /// The requests of each API, by its numeric key.
    requests: Mutex<BTreeMap<i16, RequestTotals>>,
}

struct RequestTotals {
    api: ApiKey,
    count: u64,
    duration: Duration,
}

impl Metrics {
    pub(crate) fn record_request(&self, api: ApiKey, duration: Duration) {
        let mut requests = self.requests.lock();
        let zero = RequestTotals { api, count: 0, duration: Duration::ZERO };
        let totals = requests.entry(api as i16).or_insert(zero);
        totals.count += 1;
        totals.duration += duration;
    }
}

/// Displays all metrics in Prometheus's text format.
struct Page(Node, Arc<Metrics>);

impl fmt::Display for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(node, metrics) = self;
        for (name, kind, value) in [
            ("leader", "gauge", node.is_leader().into()),
            ("leader_epoch", "gauge", node.view().epoch.max(0) as u64),
            ("connections", "gauge", metrics.connections.load(Relaxed)),
            ("connections_refused_total", "counter", metrics.connections_refused.load(Relaxed)),
            ("connection_errors_total", "counter", metrics.connection_errors.load(Relaxed)),
        ] {
            writeln!(f, "# TYPE redrive_server_{name} {kind}\nredrive_server_{name} {value}")?;
        }
        writeln!(f, "# TYPE redrive_server_request_seconds summary")?;
        for RequestTotals { api, count, duration } in metrics.requests.lock().values() {
            let seconds = duration.as_secs_f64();
            writeln!(f, "redrive_server_request_seconds_count{{api=\"{api:?}\"}} {count}")?;
            writeln!(f, "redrive_server_request_seconds_sum{{api=\"{api:?}\"}} {seconds}")?;
        }
        write!(f, "{}", node.store().metrics())
    }
}

pub(crate) async fn serve(listener: Option<TcpListener>, node: &Node, metrics: &Arc<Metrics>) -> ! {
    let listener = match listener {
        Some(listener) => listener,
        None => std::future::pending().await,
    };
    let mut scrapes = JoinSet::new();
    loop {
        if scrapes.len() == SCRAPES_MAX {
            scrapes.join_next().await;
        }
        let (stream, _) = accept(&listener).await;
        scrapes.spawn(timeout(SCRAPE_TIMEOUT, scrape(stream, Page(node.clone(), Arc::clone(metrics)))));
    }
}

async fn scrape(mut stream: TcpStream, page: Page) -> io::Result<()> {
    let mut lines = BufReader::new((&mut stream).take(HEADER_BYTES_MAX)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    // Skip the headers, which end with an empty line.
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}

    let (status, body) = if request.split([' ', '?']).take(2).eq(["GET", "/metrics"]) {
        ("200 OK", spawn_blocking(move || page.to_string()).await?)
    } else {
        ("404 Not Found", "use GET /metrics\n".to_owned())
    };
    let headers = format!(
        "Content-Type: text/plain; version=0.0.4\r\nContent-Length: {}\r\nConnection: close",
        body.len()
    );
    stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").as_bytes()).await
}
