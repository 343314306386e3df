//! Startup, the accept loop and shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use redrive::store::StoreOptions;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::api::{self, Context};
use crate::config::Config;
use crate::listener::{accept, bind};
use crate::replication::Node;
use crate::{connection, descriptors, metrics};

/// How long a shutdown waits for the requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// One node. It needs a multi-threaded tokio runtime.
pub struct Server {
    context: Arc<Context>,
    address: SocketAddr,
    listener: TcpListener,
    metrics_listener: Option<TcpListener>,
    /// The task that runs the consumer groups' timeouts. It starts before `run`, because a caller that only uses
    /// [`respond`](Self::respond) needs the timeouts too.
    timers: JoinSet<()>,
}

impl Server {
    /// Binds the listeners, opens the log directory and joins the cluster. `store` supplies the options that have no
    /// flag, such as the clock.
    ///
    /// # Errors
    /// An address or setting is not usable, or the log directory cannot be opened.
    pub async fn start(config: Config, store: StoreOptions) -> io::Result<Self> {
        boxed::start(config, store).await
    }

    async fn open(mut config: Config, store: StoreOptions) -> io::Result<Self> {
        if config.allow_remote && config.listen.ip().is_unspecified() && config.advertise.is_none() {
            return Err(io::Error::other(format!(
                "clients cannot connect to {}; add --advertise HOST:PORT",
                config.listen
            )));
        }

        let listener = bind(config.listen, config.allow_remote).await?;
        let metrics_listener = match config.metrics_listen {
            Some(address) => Some(bind(address, config.allow_remote).await?),
            None => None,
        };
        let address = listener.local_addr()?;

        let advertised = config.advertise.clone().unwrap_or((address.ip().to_string(), address.port()));
        let store =
            config.properties.iter().fold(store, |store, (property, value)| store.set(property, value));
        let node = Node::start(&config.replication, &config.log_dir, store, advertised, config.allow_remote);
        let node = node.await.map_err(io::Error::other)?;
        // The store also keeps the properties that earlier runs have set, so read back all that are in effect.
        config.properties = node.store().properties().map_err(io::Error::other)?.into_iter().collect();
        config.limits.max_connections = descriptors::max_connections(&config)?;

        let context = Arc::new(Context::new(config, node));
        let mut timers = JoinSet::new();
        let shared = Arc::clone(&context);
        timers.spawn(async move { shared.groups.run().await });
        Ok(Self { context, address, listener, metrics_listener, timers })
    }

    /// The address for Kafka clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address of the Prometheus endpoint, if there is one.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_listener.as_ref()?.local_addr().ok()
    }

    /// Handles one request without a socket. `request` excludes the size prefix, and the response includes it. The
    /// response to a Produce with `acks=0` is empty.
    ///
    /// # Errors
    /// Any error for which the server would close a connection. [`io::ErrorKind::InvalidData`] means that the request
    /// is at fault.
    pub async fn respond(&self, request: Bytes) -> io::Result<Bytes> {
        boxed::respond(self, request).await
    }

    /// Serves clients until `stop` completes, then finishes the requests in flight and closes the store.
    ///
    /// # Errors
    /// Storage or replication failed.
    pub async fn run(self, stop: impl Future<Output = ()>) -> io::Result<()> {
        // Dropping `running` completes `stopped`, which starts the shutdown.
        let (running, stopped) = oneshot::channel();
        let mut serving = boxed::serve(self, stopped);
        tokio::select! {
            outcome = &mut serving => return outcome,
            () = stop => drop(running),
        }
        serving.await
    }

    async fn serve(self, stopped: oneshot::Receiver<()>) -> io::Result<()> {
        let Self { context, listener, metrics_listener, mut timers, .. } = self;
        let mut connections = JoinSet::new();
        let outcome = tokio::select! {
            _ = stopped => Ok(()),
            error = context.node.failed() => Err(error),
            never = accept_clients(listener, &context, &mut connections) => never,
            Some(Err(panic)) = timers.join_next() => std::panic::resume_unwind(panic.into_panic()),
            never = metrics::serve(metrics_listener, &context.node, &context.metrics) => never,
        };

        tracing::info!("shutting down");
        context.stop();
        let _ = timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
        connections.shutdown().await;
        timers.shutdown().await;
        outcome.and(context.node.shutdown().await).map_err(io::Error::other)
    }
}

/// Boxes the server's futures. An `async fn` is compiled in every crate that awaits it, but a boxed future is compiled
/// only once, in this crate.
mod boxed {
    use futures_util::future::BoxFuture;

    use super::{Bytes, Config, Server, StoreOptions, api, io, oneshot};

    pub(super) fn start(config: Config, store: StoreOptions) -> BoxFuture<'static, io::Result<Server>> {
        Box::pin(Server::open(config, store))
    }

    pub(super) fn respond(server: &Server, request: Bytes) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async {
            let peer = server.address.ip();
            let no_reservation = None;
            Ok(api::respond(&server.context, peer, request, no_reservation).await?.into_frame())
        })
    }

    pub(super) fn serve(
        server: Server,
        stopped: oneshot::Receiver<()>,
    ) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(server.serve(stopped))
    }
}

async fn accept_clients(listener: TcpListener, context: &Arc<Context>, connections: &mut JoinSet<()>) -> ! {
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {}
            (stream, peer) = accept(&listener) => {
                if connections.len() < context.config.limits.max_connections as usize {
                    connections.spawn(connection::serve(Arc::clone(context), stream, peer));
                } else {
                    context.metrics.connections_refused.fetch_add(1, Relaxed);
                    tracing::warn!(%peer, "too many connections; raise --max-connections and `ulimit -n`");
                }
            }
        }
        context.metrics.connections.store(connections.len() as u64, Relaxed);
    }
}
