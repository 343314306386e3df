//! Bytes as requests to one running server. It must answer each or call it invalid, and keep accepting writes.
#![no_main]

use std::io::ErrorKind;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use kafka_protocol::messages::{ApiKey, MetadataRequest, ProduceRequest};
use libfuzzer_sys::fuzz_target;
use redrive::Store;
use redrive_server::{Config, Server};
use tokio::runtime::Runtime;
use tokio::time::timeout;

#[path = "../../../tools/server/tests/server/requests.rs"]
mod requests;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

static SERVER: LazyLock<Server> = LazyLock::new(|| {
    let log_dir = format!("--log-dir={}", tempfile::tempdir().unwrap().keep().display());
    let config = Config::parse_from(["fuzz", &log_dir, "--listen=127.0.0.1:0", "--max-partitions=16"]);
    let server = RUNTIME.block_on(Server::start(config, Store::options())).unwrap();
    for request in requests::samples() {
        RUNTIME.block_on(server.respond(request)).unwrap();
    }
    server
});

/// Whether a request may delete the topic that the other requests use.
async fn deletes_orders(server: &Server, request: &[u8]) -> bool {
    if !request.starts_with(&(ApiKey::DeleteTopics as i16).to_be_bytes()) {
        return false;
    }
    let frame =
        server.respond(requests::frame(&requests::metadata(&["orders"]), 12).slice(4..)).await.unwrap();
    let metadata = redrive_wire::decode_response::<MetadataRequest>(frame.slice(4..), 12, 3, 1000).unwrap();
    let names = [&b"orders"[..], metadata.topics[0].topic_id.as_bytes()];
    names.iter().any(|name| request.windows(name.len()).any(|bytes| bytes == *name))
}

async fn check(server: &Server, request: &[u8]) {
    if deletes_orders(server, request).await {
        return;
    }
    // The timeout ends long polls.
    match timeout(Duration::from_millis(10), server.respond(Bytes::copy_from_slice(request))).await {
        Ok(Ok(response)) => assert!(response.is_empty() || response[4..8] == request[4..8]),
        Ok(Err(error)) => assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}"),
        Err(_) => {}
    }
    // A write takes a sync, so try one after only some inputs.
    if crc32c::crc32c(request).is_multiple_of(256) {
        let write = requests::frame(&requests::produce(None, b""), 12).slice(4..);
        let frame = server.respond(write).await.unwrap().slice(4..);
        let response = redrive_wire::decode_response::<ProduceRequest>(frame, 12, 0, 100).unwrap();
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }
}

fuzz_target!(|request: &[u8]| RUNTIME.block_on(check(&SERVER, request)));
