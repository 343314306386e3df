//! A mock OAuth token endpoint on loopback.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;

use super::session::SECRET;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tls");

pub(super) struct Issuer {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
}

struct State {
    /// Takes the number of the request, from 1.
    respond: Box<dyn Fn(usize) -> String + Send>,
    requests: Vec<String>,
}

impl Issuer {
    /// Issues the opaque tokens `hunter2-1`, `hunter2-2` and so on, for an hour. Its certificate is `node`.
    pub(super) fn start(scheme: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("{scheme}://{}/realms/kafka/token", listener.local_addr().unwrap());
        let respond = Box::new(|number| token_response(&format!("{SECRET}-{number}"), 3600));
        let state = Arc::new(Mutex::new(State { respond, requests: Vec::new() }));
        let shared = Arc::clone(&state);
        let tls = (scheme == "https").then(tls_config);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client may leave at any time.
                let _ = match tls.clone() {
                    Some(tls) => {
                        serve(&shared, StreamOwned::new(ServerConnection::new(tls).unwrap(), stream))
                    }
                    None => serve(&shared, stream),
                };
            }
        });
        Self { url, state }
    }

    /// Sets the bytes of later responses.
    pub(super) fn respond_with(&self, respond: impl Fn(usize) -> String + Send + 'static) {
        self.state.lock().respond = Box::new(respond);
    }

    /// The decoded Basic credentials of each request, a space, and its body.
    pub(super) fn requests(&self) -> Vec<String> {
        self.state.lock().requests.clone()
    }
}

pub(super) fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} Status\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
}

pub(super) fn token_response(token: &str, seconds: u64) -> String {
    response(200, &json!({"access_token": token, "token_type": "Bearer", "expires_in": seconds}).to_string())
}

#[allow(deprecated, reason = "ring is the only crypto provider in this build")]
fn tls_config() -> Arc<ServerConfig> {
    let certificate = CertificateDer::from_pem_file(format!("{FIXTURES}/node.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(format!("{FIXTURES}/node.key")).unwrap();
    Arc::new(ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate], key).unwrap())
}

fn serve(state: &Mutex<State>, stream: impl Read + Write) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Ok(());
        }
    }
    let header = |wanted: &str| {
        let mut headers = head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value)
    };
    assert!(head.starts_with("POST /realms/kafka/token HTTP/1.1\r\n"), "{head}");
    assert_eq!(header("content-type"), Some("application/x-www-form-urlencoded"));
    assert_eq!(header("proxy-authorization"), None);
    let mut body = vec![0; header("content-length").unwrap().parse().unwrap()];
    stream.read_exact(&mut body)?;
    let basic =
        header("authorization").map(|value| STANDARD.decode(value.strip_prefix("Basic ").unwrap()).unwrap());
    let request = [basic.unwrap_or_default(), body].join(&b' ');

    let mut state = state.lock();
    state.requests.push(String::from_utf8(request).unwrap());
    let response = (state.respond)(state.requests.len());
    drop(state);
    stream.get_mut().write_all(response.as_bytes())?;
    stream.get_mut().flush()
}
