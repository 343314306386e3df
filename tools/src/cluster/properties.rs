//! Kafka's `client.properties`. Any value may be a secret, so messages name only keys and file paths.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use redrive::log_dir::checkpoint::java_properties;

use crate::output::text::counted;

const FILE_BYTES_MAX: u64 = 4 << 20;
/// Ignoring these would change the credentials or weaken the connection.
const REFUSED: [&str; 7] = [
    "config.providers",
    "sasl.client.callback.handler.class",
    "sasl.login.callback.handler.class",
    "sasl.login.class",
    "security.providers",
    "ssl.cipher.suites",
    "ssl.engine.factory.class",
];

/// The settings that have not been used yet.
#[derive(Default)]
pub(super) struct Properties(BTreeMap<String, String>);

impl Properties {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let bytes = read_file(path)?;
        let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
        // As in Kafka's tools, the command line overrides the servers.
        Ok(Self(java_properties(text).into_iter().filter(|(key, _)| key != "bootstrap.servers").collect()))
    }

    pub(super) fn check_supported(&mut self) -> Result<(), String> {
        match REFUSED.into_iter().find(|key| self.take(key).is_some()) {
            Some(key) => Err(format!("{key} is not supported; use TLS, PLAIN or SCRAM settings without it")),
            None => Ok(()),
        }
    }

    /// Removes a setting and returns its value, unless that is empty.
    pub(super) fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// Removes a setting that must be one of `choices`. The first is the default.
    pub(super) fn take_choice(
        &mut self,
        key: &str,
        choices: &[&'static str],
    ) -> Result<&'static str, String> {
        let Some(value) = self.0.remove(key) else { return Ok(choices[0]) };
        let choice = choices.iter().find(|choice| choice.eq_ignore_ascii_case(value.trim()));
        choice
            .copied()
            .ok_or_else(|| format!("this value of {key} is not supported; choose from {choices:?}"))
    }

    /// Names the remaining settings. Other lines are only counted, because they may be part of a wrapped secret.
    pub(super) fn unused(&self) -> Option<String> {
        let is_name =
            |key: &str| key.contains('.') && key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'.'));
        let named =
            self.0.iter().filter(|(key, value)| (is_name(key) || *key == "acks") && !value.is_empty());
        let mut names: Vec<_> = named.map(|(key, _)| key.clone()).collect();
        if names.len() < self.0.len() {
            names.push(counted((self.0.len() - names.len()) as u64, "unrecognised line"));
        }
        (!names.is_empty()).then(|| names.join(", "))
    }
}

/// Reads a file of settings, certificates or keys.
pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(len) if len as u64 <= FILE_BYTES_MAX => Ok(bytes),
        Ok(_) => Err(format!("{} is larger than 4 MiB; check the path", path.display())),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}
