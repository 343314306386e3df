//! The fuzz targets. Each takes any bytes, and panics if it finds a bug. None opens a connection, runs a command, or
//! reads a file that its input names.

use std::collections::HashMap;

use encoding_rs::mem::decode_latin1;

use crate::properties::Properties;
use crate::{keystore, sasl, tls};

/// Returns the target of this name.
pub fn target(name: &str) -> Option<fn(&[u8])> {
    Some(match name {
        "aws" => sasl::fuzz::aws,
        "certificate" => tls::fuzz::certificate,
        "http" => sasl::fuzz::http,
        "jaas" => sasl::fuzz::jaas,
        "keystore" => |bytes| keystore::fuzz::keys(bytes).iter().for_each(tls::fuzz::key),
        "properties" => properties,
        "proxy" => sasl::fuzz::proxy,
        "scram" => sasl::fuzz::scram,
        "token" => sasl::fuzz::token,
        _ => return None,
    })
}

fn properties(bytes: &[u8]) {
    let message = match Properties::parse(bytes, split_lines) {
        Ok(properties) => properties.unused().unwrap_or_default(),
        Err(error) => error,
    };
    // The fuzz tests use "hunter2" as their secret.
    assert!(!message.contains("hunter2"), "a secret is quoted: {message}");
}

/// Stands in for the engine's parser of Java's syntax, which has a target of its own.
fn split_lines(bytes: &[u8]) -> HashMap<String, String> {
    let text = decode_latin1(bytes);
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}
