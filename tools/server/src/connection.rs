//! A client connection. Like Kafka, it handles one request at a time, which keeps the responses in order.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kafka_protocol::messages::ApiKey;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::api::{self, Context};
use crate::transfer;

/// Kafka's `connections.max.idle.ms`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Longer than any wait in a handler, and than clients' default request timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn serve(context: Arc<Context>, stream: TcpStream, peer: SocketAddr) {
    let mut stream = BufReader::new(stream);
    let Err(error) = serve_requests(&context, peer.ip(), &mut stream).await else { return };
    let is_disconnect = matches!(
        error.kind(),
        ErrorKind::UnexpectedEof
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionAborted
            | ErrorKind::BrokenPipe
    );
    if !is_disconnect {
        context.metrics.connection_errors.fetch_add(1, Relaxed);
        tracing::warn!(%peer, %error, "closing the connection");
    }
}

async fn serve_requests(
    context: &Context,
    peer: IpAddr,
    stream: &mut BufReader<TcpStream>,
) -> io::Result<()> {
    stream.get_ref().set_nodelay(true)?;
    let mut stopped = pin!(context.stopped());
    // A node is cut off while it cannot catch up with a leader. Closing the connection sends the client elsewhere.
    let mut cut_off = pin!(context.node.cut_off());
    loop {
        let mut prefix = [0; 4];
        let read = tokio::select! {
            biased;
            () = &mut stopped => return Ok(()),
            () = &mut cut_off => return Ok(()),
            read = timeout(IDLE_TIMEOUT, stream.read_exact(&mut prefix)) => read,
        };
        match read {
            Ok(result) => result?,
            Err(_idle_too_long) => return Ok(()),
        };

        let size = redrive_wire::frame_size(prefix, context.config.limits.max_request_bytes as usize);
        serve_request(context, peer, stream, size.map_err(io::Error::other)?).await?;
    }
}

async fn serve_request(
    context: &Context,
    peer: IpAddr,
    stream: &mut BufReader<TcpStream>,
    size: usize,
) -> io::Result<()> {
    let transfer_timeout = Duration::from_millis(context.config.limits.transfer_timeout_ms.into());
    let (request, reservation) =
        within(transfer_timeout, "receiving a request", transfer::receive(context, stream, size)).await?;

    let is = |api: ApiKey| request.starts_with(&(api as i16).to_be_bytes());
    // A producer with acks=0 may disconnect as soon as it has sent its records, so a Produce is always finished.
    let is_produce = is(ApiKey::Produce);
    // A group's rebalance timeout bounds JoinGroup and SyncGroup.
    let limit = if is(ApiKey::JoinGroup) || is(ApiKey::SyncGroup) { Duration::MAX } else { REQUEST_TIMEOUT };
    let response = tokio::select! {
        biased;
        response = within(limit, "handling a request", api::respond(context, peer, request, reservation)) => response?,
        // If the client disconnects, stop handling its request.
        Ok([]) | Err(_) = stream.fill_buf(), if !is_produce => return Err(ErrorKind::UnexpectedEof.into()),
    };
    within(transfer_timeout, "sending a response", transfer::send(context, stream.get_mut(), &response)).await
}

async fn within<T>(
    limit: Duration,
    action: &str,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let timed_out = |_| io::Error::new(ErrorKind::TimedOut, format!("{action} took more than {limit:?}"));
    timeout(limit, future).await.map_err(timed_out)?
}
