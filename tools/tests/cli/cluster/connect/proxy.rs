//! The token endpoint behind a mock proxy on loopback.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use super::{MIRROR, SASL};
use crate::cluster::issuer::{Issuer, response, token_response};
use crate::cluster::mock::Mock;
use crate::cluster::session::Session;

const LIBRDKAFKA: &str = "sasl.oauthbearer.client.id=a\nsasl.oauthbearer.client.secret=hunter2";
/// For `ops:hunter2@`.
const AUTHORIZATION: &str = "proxy-authorization: Basic b3BzOmh1bnRlcjJA\r\n";

fn address_of(issuer: &Issuer) -> String {
    issuer.url.split('/').nth(2).unwrap().to_owned()
}

/// Returns its address, and the first line of each request. It answers a POST itself, and tunnels only to `issuer`.
fn start_proxy(issuer: &Issuer) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = address_of(issuer);
    let (sender, requests) = mpsc::channel();
    let serve = move |mut client: TcpStream| -> io::Result<()> {
        let mut reader = BufReader::new(client.try_clone()?);
        let mut head = String::new();
        while reader.read_line(&mut head)? > "\r\n".len() {}
        sender.send(head.lines().next().unwrap().to_owned()).unwrap();
        if !head.contains(AUTHORIZATION) {
            client.write_all(response(407, "").as_bytes())?;
        } else if head.starts_with("POST") {
            client.write_all(token_response("hunter2", 3600).as_bytes())?;
        } else {
            let mut server = TcpStream::connect(&target)?;
            let mut from_server = server.try_clone()?;
            client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
            thread::spawn(move || io::copy(&mut from_server, &mut client));
            io::copy(&mut reader, &mut server)?;
        }
        reader.read_to_end(&mut Vec::new()).map(drop)
    };
    // A client may leave at any time.
    thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(serve(client))));
    (address, requests)
}

fn configure(session: &Session, issuer: &Issuer, client: &str) {
    let url = format!("sasl.oauthbearer.token.endpoint.url={}", issuer.url);
    session.configure(&[SASL, "sasl.mechanism=OAUTHBEARER", "https.ca.location=ca.pem", &url, client]);
}

#[test]
fn a_librdkafka_file_reaches_the_endpoint_through_the_proxy() {
    let (_mock, mut session) = Mock::start();
    session.create_certificates();
    for (scheme, variable) in [("http", "http_proxy"), ("https", "HTTPS_PROXY"), ("https", "all_proxy")] {
        let issuer = Issuer::start(scheme);
        let (proxy, requests) = start_proxy(&issuer);
        configure(&session, &issuer, LIBRDKAFKA);
        session.env = vec![(variable, format!("http://ops:hunter2%40@{proxy}"))];
        session.run(MIRROR).expect(0);
        let expected = match scheme {
            "http" => format!("POST {} HTTP/1.1", issuer.url),
            _ => format!("CONNECT {} HTTP/1.1", address_of(&issuer)),
        };
        assert_eq!(requests.try_iter().collect::<Vec<_>>(), [expected]);

        session.env = vec![(variable, format!("http://ops:hunter2@{proxy}"))];
        session.says(MIRROR, 3, "HTTP 407; check");
        session.env = vec![(variable, format!("socks5://ops:hunter2@{proxy}"))];
        session.says(MIRROR, 2, &format!("{variable} must be like http://"));
    }
}

#[test]
fn a_java_file_and_an_exempt_host_use_no_proxy() {
    let (_mock, mut session) = Mock::start();
    let issuer = Issuer::start("http");
    let (proxy, requests) = start_proxy(&issuer);
    let java = "sasl.jaas.config=M required clientId=a clientSecret=hunter2;";
    for (client, variable, exempt) in
        [(java, "http_proxy", ""), (LIBRDKAFKA, "http_proxy", "127.0.0.0/8"), (LIBRDKAFKA, "HTTP_PROXY", "")]
    {
        configure(&session, &issuer, client);
        session.env = vec![(variable, proxy.clone()), ("no_proxy", exempt.to_owned())];
        session.run(MIRROR).expect(0);
    }
    assert_eq!(requests.try_iter().count(), 0);
}
