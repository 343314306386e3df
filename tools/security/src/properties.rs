//! Reads a client's settings from Kafka's `client.properties`, or from librdkafka's file of the same purpose.
//!
//! Each part of this crate *takes* the settings that it understands, so that the caller can warn about those that
//! remain. Any value may be a secret, so messages name only keys and file paths.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::Read;
use std::path::Path;

use encoding_rs::mem::decode_latin1;

use crate::encoding::decode;
use crate::text::counted;

const FILE_BYTES_MAX: u64 = 4 << 20;
/// Prefixes of settings that only librdkafka has.
const LIBRDKAFKA_KEYS: [&str; 13] = [
    "https.ca.",
    "sasl.oauthbearer.client.id",
    "sasl.oauthbearer.client.secret",
    "sasl.oauthbearer.extensions",
    "sasl.oauthbearer.grant.type",
    "sasl.oauthbearer.method",
    "sasl.mechanisms",
    "sasl.username",
    "sasl.password",
    "ssl.ca.",
    "ssl.certificate.",
    "ssl.key.location",
    "ssl.key.pem",
];
/// Prefixes of settings that only the Java client has.
const JAVA_KEYS: [&str; 5] =
    ["sasl.jaas.config", "sasl.login.", "ssl.truststore.", "ssl.keystore.type", "ssl.keystore.key"];
/// The prefixes of the known JAAS options whose names have no dot.
const JAAS_PREFIXES: [&str; 7] = ["aws", "client", "extension_", "password", "scope", "unsecured", "user"];

/// The settings that have not been used yet.
#[derive(Default)]
pub struct Properties {
    values: BTreeMap<String, String>,
    /// The file is in librdkafka's format: UTF-8 lines of `key=value`, without escapes.
    pub is_librdkafka: bool,
    /// The names of the options in `sasl.jaas.config` that the login has not used.
    pub(crate) unused_jaas: Vec<String>,
    /// Sentences about settings that may not do what the user intends. The caller should show them.
    pub warnings: Vec<String>,
}

impl Properties {
    /// Parses a file in either format. `java_properties` parses the syntax of `java.util.Properties`, and gives U+FFFD
    /// for a malformed escape.
    pub fn parse(
        bytes: &[u8],
        java_properties: fn(&[u8]) -> HashMap<String, String>,
    ) -> Result<Self, String> {
        if bytes.contains(&0) {
            return Err("this is a binary or UTF-16 file; pass client properties in ASCII".to_owned());
        }
        let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        let mut values: BTreeMap<_, _> = java_properties(bytes).into_iter().collect();

        let has = |keys: &[&str]| values.keys().any(|key| keys.iter().any(|known| key.starts_with(known)));
        let is_librdkafka = has(&LIBRDKAFKA_KEYS) && !has(&JAVA_KEYS);
        if is_librdkafka {
            let text = decode(bytes);
            values = parse_librdkafka(&text)?;
            check_keys(&values, &text)?;
        } else {
            check_keys(&values, &decode_latin1(bytes))?;
            check_escapes(&values)?;
        }

        // As in Kafka's tools, the command line overrides the servers.
        values.retain(|key, _| !["bootstrap.servers", "metadata.broker.list"].contains(&key.as_str()));

        Ok(Self { values, is_librdkafka, ..Self::default() })
    }

    /// Fails if one of these is set. Ignoring them would change the credentials or weaken the connection.
    pub fn refuse(&mut self, keys: &[&str]) -> Result<(), String> {
        for key in keys {
            let value = self.take(key);
            if value.is_some() {
                return Err(format!("{key} is not supported; connect with settings that do not need it"));
            }
        }
        Ok(())
    }

    /// Removes a setting and returns its value, unless that is empty.
    pub fn take(&mut self, key: &str) -> Option<String> {
        self.values.remove(key).map(|value| trim(&value).to_owned()).filter(|value| !value.is_empty())
    }

    /// Removes a setting and returns its value as it is.
    pub(crate) fn take_raw(&mut self, key: &str) -> Option<String> {
        self.values.remove(key)
    }

    /// Removes the settings with a prefix, and returns them without it.
    pub(crate) fn take_prefixed(&mut self, prefix: &str) -> Vec<(String, String)> {
        let mut taken = Vec::new();
        self.values.retain(|key, value| {
            let Some(name) = key.strip_prefix(prefix) else { return true };
            taken.push((name.to_owned(), value.clone()));
            false
        });
        taken
    }

    /// Removes a setting that must be one of `choices`. The first is the default.
    pub fn take_choice(&mut self, key: &str, choices: &[&'static str]) -> Result<&'static str, String> {
        let Some(value) = self.values.remove(key) else { return Ok(choices[0]) };
        let choice = choices.iter().find(|choice| choice.eq_ignore_ascii_case(trim(&value)));
        choice
            .copied()
            .ok_or_else(|| format!("this value of {key} is not supported; choose from {choices:?}"))
    }

    /// Lists the settings that nothing has taken, for a warning. A line that does not look like a setting is only
    /// counted, because it may be part of a secret that was wrapped over several lines.
    pub fn unused(&self) -> Option<String> {
        // `acks` is a setting too, although it lacks the dot that `is_name` requires.
        let named =
            self.values.iter().filter(|(key, value)| (is_name(key) || *key == "acks") && !value.is_empty());
        let mut names: Vec<_> = named.map(|(key, _)| key.clone()).collect();
        if names.len() < self.values.len() {
            names.push(counted(self.values.len() - names.len(), "unrecognised line"));
        }

        let (options, others): (Vec<_>, Vec<_>) =
            self.unused_jaas.iter().partition(|name| is_jaas_name(name));
        names.extend(options.iter().map(|name| format!("{name} in sasl.jaas.config")));
        if !others.is_empty() {
            names.push(counted(others.len(), "unrecognised JAAS option"));
        }
        (!names.is_empty()).then(|| names.join(", "))
    }

    pub(crate) fn into_keys(self) -> impl Iterator<Item = String> {
        self.values.into_keys()
    }
}

impl FromIterator<(String, String)> for Properties {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(settings: I) -> Self {
        Self { values: settings.into_iter().collect(), ..Self::default() }
    }
}

/// Fails if a value has U+FFFD, which the parser of Java's syntax gives for an escape that it cannot decode.
fn check_escapes(values: &BTreeMap<String, String>) -> Result<(), String> {
    match values.iter().find(|(key, value)| is_name(key) && value.contains('\u{fffd}')) {
        Some((key, _)) => {
            Err(format!("{key} has a malformed \\u escape, or a surrogate pair, which is not supported"))
        }
        None => Ok(()),
    }
}

/// Fails if a key is not ASCII. A line that was pasted from a web page can have a no-break or invisible space, and ignoring
/// such a line with `security.protocol` would turn TLS off. `text` is the file, decoded as the keys were.
fn check_keys(values: &BTreeMap<String, String>, text: &str) -> Result<(), String> {
    let Some(key) = values.keys().find(|key| !key.is_ascii()) else { return Ok(()) };

    // Such a space can also stand between the key and a secret, so only the first part may be quoted.
    let first_part = key.split(|c: char| !c.is_ascii()).find(|part| !part.is_empty());
    let name = first_part.filter(|part| is_name(part)).unwrap_or("a key");
    // A key with an escape is not found.
    let line = text.lines().position(|line| trim(line).starts_with(key));
    let place = line.map_or_else(String::new, |index| format!(" in line {}", index + 1));
    Err(format!(
        "{name}{place} has a character that is not ASCII, such as a no-break space; type its line again"
    ))
}

/// Parses librdkafka's format: lines of `key=value`, without escapes.
fn parse_librdkafka(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut values = BTreeMap::new();
    let lines = text.lines().map(trim).zip(1..);
    for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
        // Refuse a malformed line. Ignoring one such as "security.protocol: SSL" would weaken the connection.
        let pair = line.split_once('=').filter(|(key, _)| !trim(key).contains([':', ' ', '\t']));
        let (key, value) = pair.ok_or_else(|| {
            format!("line {number} is not key=value, which a file with librdkafka's settings needs")
        })?;
        if line.contains(char::REPLACEMENT_CHARACTER) {
            return Err(format!(
                "line {number} is not in UTF-8, which a file with librdkafka's settings needs"
            ));
        }
        values.insert(trim(key).to_owned(), value.to_owned());
    }
    Ok(values)
}

/// Whether a key looks like the name of a setting, and so is safe to quote in a message.
fn is_name(key: &str) -> bool {
    key.contains('.') && key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'.'))
}

/// Whether a JAAS option's name is safe to quote. Any other text may be part of a secret that lacks its quotes.
fn is_jaas_name(name: &str) -> bool {
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    let has_known_prefix = JAAS_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    is_name(name) || (is_word && has_known_prefix)
}

/// Java's `trim`, which keeps a no-break space.
fn trim(text: &str) -> &str {
    text.trim_matches(|c| c <= ' ')
}

/// Reads a file of settings, certificates or keys.
pub fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(len) if len as u64 <= FILE_BYTES_MAX => Ok(bytes),
        Ok(_) => Err(format!("{} is larger than 4 MiB; check the path", path.display())),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}
