//! A proxy between a real client and a server, with which a test can restart the server during a chosen request.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;

use kafka_protocol::messages::ApiKey;
use parking_lot::Mutex;

/// A proxy that can hand a request, with its connection, to the test. The client cannot tell that the server changed.
#[derive(Clone)]
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    routes: Arc<Mutex<Routes>>,
}

#[derive(Default)]
struct Routes {
    /// The current server.
    target: Option<SocketAddr>,
    /// The API whose next request is for the test.
    held: Option<(ApiKey, mpsc::Sender<Held>)>,
}

/// A client's connection, and the request for which it waits.
pub(super) struct Held {
    client: TcpStream,
    pub(super) request: Vec<u8>,
}

impl Relay {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Self { address: listener.local_addr().unwrap(), routes: Arc::default() };
        let accepting = relay.clone();
        thread::spawn(move || listener.incoming().flatten().for_each(|client| accepting.serve(client)));
        relay
    }

    pub(super) fn route_to(&self, server: SocketAddr) {
        self.routes.lock().target = Some(server);
    }

    /// Hands the next request of this API to the test instead of the server.
    pub(super) fn hold_next(&self, api: ApiKey) -> mpsc::Receiver<Held> {
        let (sender, receiver) = mpsc::channel();
        self.routes.lock().held = Some((api, sender));
        receiver
    }

    /// Gives the client the response to its held request, and relays its connection again.
    pub(super) fn answer(&self, mut held: Held, response: &[u8]) {
        write_frame(&mut held.client, response).unwrap();
        self.serve(held.client);
    }

    fn serve(&self, client: TcpStream) {
        let relay = self.clone();
        thread::spawn(move || relay.forward(client));
    }

    fn forward(&self, mut client: TcpStream) -> io::Result<()> {
        loop {
            let request = read_frame(&mut client)?;
            let key = i16::from_be_bytes([request[0], request[1]]);

            let mut routes = self.routes.lock();
            if let Some((_, test)) = routes.held.take_if(|(api, _)| *api as i16 == key) {
                return test.send(Held { client, request }).map_err(io::Error::other);
            }
            let target = routes.target.ok_or(io::ErrorKind::NotConnected)?;
            drop(routes);

            // Each request gets a new connection, because the server may have restarted.
            let mut server = TcpStream::connect(target)?;
            write_frame(&mut server, &request)?;
            write_frame(&mut client, &read_frame(&mut server)?)?;
        }
    }
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut prefix = [0; 4];
    stream.read_exact(&mut prefix)?;
    let mut frame = vec![0; u32::from_be_bytes(prefix) as usize];
    stream.read_exact(&mut frame)?;
    Ok(frame)
}

fn write_frame(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat())
}
