//! Reads a client's settings from Kafka's `client.properties`, or from librdkafka's file of the same purpose.
//!
//! Each part of this crate *takes* the settings that it understands, so that the caller can warn about those that
//! remain. Any value may be a secret, so messages name only keys and file paths.
//!
//! Text that was pasted from a web page may have *odd spaces*: no-break or invisible characters that look like a plain
//! space, or like nothing. Kafka's clients take them for part of a key or value. This module removes them where that is
//! safe, and otherwise warns or fails.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::encoding::{decode, latin1, plain_spaces, trim_odd_spaces};
use crate::text::counted;

const FILE_BYTES_MAX: u64 = 4 << 20;
/// The setting that can turn off the check of the server's host name.
pub(crate) const NAME_CHECK: &str = "ssl.endpoint.identification.algorithm";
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

        // Parse the file twice: as it is written, which is what Kafka's clients see, and with the odd spaces in its
        // keys replaced.
        let as_written = java_properties(bytes);
        let has_odd_spaces = has_odd_space(&decode(bytes));
        let cleaned = with_plain_keys(bytes);
        let mut values: BTreeMap<_, _> = java_properties(&cleaned).into_iter().collect();

        let has = |keys: &[&str]| values.keys().any(|key| keys.iter().any(|known| key.starts_with(known)));
        let is_librdkafka = has(&LIBRDKAFKA_KEYS) && !has(&JAVA_KEYS);
        if is_librdkafka {
            values = parse_librdkafka(&decode(&cleaned))?;
        } else {
            check_escapes(&values)?;
        }

        // As in Kafka's tools, the command line overrides the servers.
        values.retain(|key, _| !["bootstrap.servers", "metadata.broker.list"].contains(&key.as_str()));

        let mut warnings = trim_values(&mut values);
        if has_odd_spaces {
            refuse_unclear_name_check(&values, &as_written)?;
            if as_written.iter().any(|(key, value)| is_read_differently(key, value)) {
                let warning = "Kafka's clients may read this file differently: it has no-break spaces";
                warnings.push(warning.to_owned());
            }
        }

        Ok(Self { values, is_librdkafka, warnings, ..Self::default() })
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
        let choice = choices.iter().find(|choice| choice.eq_ignore_ascii_case(value.trim()));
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

/// Removes odd spaces from both ends of each value, and returns warnings. A secret is not changed, because the space
/// may really belong to it. It gets a warning instead.
fn trim_values(values: &mut BTreeMap<String, String>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, value) in values {
        if !is_secret(key) {
            *value = trim_odd_spaces(value).to_owned();
        } else if is_name(key) && trim_odd_spaces(value) != value.as_str() {
            warnings.push(format!(
                "{key} starts or ends with a no-break or invisible space, which counts as part of it"
            ));
        }
    }
    warnings
}

/// Fails if the host name check is turned off by a line with an odd space. The user's own client may not understand
/// that line, and may keep the check. Turning the check off here would then weaken the connection.
///
/// `values` has the settings without odd spaces, and `as_written` has them as Kafka's clients see them.
fn refuse_unclear_name_check(
    values: &BTreeMap<String, String>,
    as_written: &HashMap<String, String>,
) -> Result<(), String> {
    let is_turned_off =
        values.get(NAME_CHECK).is_some_and(|value| !trim(value).eq_ignore_ascii_case("https"));
    // If the key has an odd space, `as_written` does not have the setting at all.
    let is_line_plain = as_written.get(NAME_CHECK).is_some_and(|value| !has_odd_space(value));
    if is_turned_off && !is_line_plain {
        return Err(format!("{NAME_CHECK} has a no-break or invisible space; type its line again"));
    }
    Ok(())
}

/// Whether an odd space may make this module read a setting differently from Kafka's clients. The value of a secret is
/// never changed, so only its key matters.
fn is_read_differently(key: &str, value: &str) -> bool {
    if has_odd_space(key) {
        return true;
    }
    !is_secret(key) && has_odd_space(value)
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
        values.insert(trim(key).to_owned(), value.to_owned());
    }
    Ok(values)
}

/// Replaces the no-break and invisible spaces before each line's value with plain spaces. With such a space, a key like
/// `security.protocol` would go unrecognised, which would turn TLS off.
fn with_plain_keys(file: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(file.len());
    for line in file.split_inclusive(|byte| b"\r\n".contains(byte)) {
        let key_len = line.iter().position(|byte| b"=:\"'".contains(byte)).unwrap_or(line.len());
        let (key, rest) = line.split_at(key_len);
        let plain_key = plain_spaces(&latin1(key));
        // If the result is still not ASCII, the text is not a key. What looked like a space may then be part of another
        // character, so keep the original bytes.
        plain.extend_from_slice(if plain_key.is_ascii() { plain_key.as_bytes() } else { key });
        plain.extend_from_slice(rest);
    }
    plain
}

/// Whether the text has a no-break or invisible space.
fn has_odd_space(text: &str) -> bool {
    plain_spaces(text) != text
}

fn is_secret(key: &str) -> bool {
    key.ends_with(".password") || key.ends_with(".secret")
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
