//! The fuzz targets for the parsers that a login uses: those of its settings, and those of the responses from brokers
//! and token endpoints.

use std::io::{self, Read, Write};
use std::time::Duration;

use sha2::Sha256;

pub(crate) use super::aws::fuzz::aws;
use super::http::{Server, exchange};
use super::password::{Password, Scram};
use super::proxy::Proxy;
use super::token::bearer_message;
use crate::encoding::decode;
use crate::properties::Properties;
use crate::tls::Peer;

pub(crate) fn jaas(bytes: &[u8]) {
    let text = decode(bytes);
    let _ = super::jaas::options(&text);
    let escaped = text.replace('\\', r"\\").replace('\'', r"\'").replace('\n', r"\n").replace('\r', r"\r");
    let options = super::jaas::options(&format!("M required password='{escaped}';"));
    assert_eq!(options.expect("a valid entry")["password"], text);
}

pub(crate) fn token(bytes: &[u8]) {
    if let Some(lease) = super::token::parse(bytes) {
        let message = bearer_message(&lease.value, &[]);
        // The byte 1 is the separator. A message without extensions has it three times, and so has four parts.
        assert_eq!(message.split(|byte| *byte == 1).count(), 4, "the token added a field");
    }
}

pub(crate) fn scram(bytes: &[u8]) {
    let settings = ["sasl.username", "sasl.password"].map(|key| (key.to_owned(), "hunter2".to_owned()));
    let password = Password::new(&mut Properties::from_iter(settings)).expect("valid settings");
    let mut scram = Scram::new(&password).expect("random bytes");
    scram.nonce = "nonce".to_owned();
    if let Ok(proof) = scram.prove::<Sha256>(bytes) {
        assert!(bytes.starts_with(b"r=nonce") && proof.verify_broker(bytes).is_err());
    }
}

/// The lines of the input are the host, `no_proxy` and the proxy's URL.
pub(crate) fn proxy(bytes: &[u8]) {
    let text = decode(bytes);
    let [host, exempt, url] = text.splitn(3, '\n').collect::<Vec<_>>()[..] else { return };
    let read = |name: &str| Some(if name.eq_ignore_ascii_case("no_proxy") { exempt } else { url }.to_owned());
    let is_https = true;
    if let Ok(Some(proxy)) = Proxy::for_host(host, is_https, &read) {
        assert!(!proxy.host.contains('@'));
    }
}

pub(crate) fn http(bytes: &[u8]) {
    // Nothing connects to this server. It only encodes a request, so it needs no timeout and no proxy.
    let uses_proxy = false;
    let mut tls = Properties::default();
    let server = Server::new("http://localhost/", &mut tls, Peer::BROKER, Duration::ZERO, uses_proxy);
    let authorization = None;
    let (request, call) = server.expect("a valid URL").encode(authorization, "a=b").expect("a valid request");
    if let Ok(response) = exchange(Recorded(bytes), &request, call) {
        assert!(response.body.len() < bytes.len());
    }
}

/// A stream that returns a response in small parts.
struct Recorded<'a>(&'a [u8]);

impl Read for Recorded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.0).take(23).read(buffer)
    }
}

impl Write for Recorded<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
