//! Listening sockets.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The length of the queue of connections that are not yet accepted. It is long because all clients reconnect at once
/// after a failover, and a client that finds the queue full retries only after a second.
const BACKLOG: u32 = 4096;

/// Binds a listener. There is no authentication, so an address other than loopback needs `allow_remote`.
pub(crate) async fn bind(address: SocketAddr, allow_remote: bool) -> io::Result<TcpListener> {
    if !allow_remote && !address.ip().to_canonical().is_loopback() {
        return Err(io::Error::other(format!(
            "refusing to listen on {address}: there is no authentication; use a loopback address, or pass \
             --allow-remote on a trusted network"
        )));
    }
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let listen = |socket: TcpSocket| {
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    socket.and_then(listen).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot listen on {address}: {error}; choose another address"))
    })
}

/// Waits for a connection, and retries after errors such as running out of file descriptors.
pub(crate) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::warn!(%error, "cannot accept a connection"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
