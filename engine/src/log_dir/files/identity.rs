//! The small text files that identify a log directory or partition and record a clean shutdown: `meta.properties`
//! (Kafka's MetaProperties), `partition.metadata` (PartitionMetadataFile) and `.kafka_cleanshutdown`
//! (CleanShutdownFileHandler).

use crate::log::leader_epoch_file::lines;
use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};

/// Why one of these files cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// Invalid UTF-8 at this byte position.
    #[error("invalid UTF-8 at byte {0}")]
    NotText(usize),
    /// A line or key is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// A label or key has an invalid value.
    #[error("invalid {name}: {text:?}")]
    Invalid {
        /// The label or key.
        name: &'static str,
        /// The value, truncated to 100 characters.
        text: String,
    },
}

impl IdentityError {
    fn invalid(name: &'static str, text: &str) -> Self {
        Self::Invalid { name, text: text.chars().take(100).collect() }
    }
}

/// Kafka's Uuid: 16 bytes, written as 22 characters of URL-safe base64 without padding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Uuid(
    /// Most significant byte first.
    pub [u8; 16],
);

const BASE64_URL: GeneralPurpose =
    GeneralPurpose::new(&URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&BASE64_URL.encode(self.0))
    }
}

/// A string is not a valid [`Uuid`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an id of 22 characters of URL-safe base64")]
pub struct NotAUuid;

impl FromStr for Uuid {
    type Err = NotAUuid;

    /// 22 characters. The four surplus bits of the last one are ignored, as Java ignores them.
    fn from_str(text: &str) -> Result<Self, NotAUuid> {
        let bytes = BASE64_URL.decode(text).map_err(|_| NotAUuid)?;
        bytes.try_into().map(Self).map_err(|_| NotAUuid)
    }
}

/// Content of a partition's `partition.metadata`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionMetadata {
    /// Currently 0. Any non-negative version is accepted.
    pub version: i32,
    /// Id of the partition's topic, not all zero.
    pub topic_id: Uuid,
}

impl PartitionMetadata {
    /// Parses the first two lines of the file. Unlike Kafka, checks their labels.
    ///
    /// # Errors
    /// An [`IdentityError`]; the topic id is then unknown.
    pub fn parse(file: &[u8]) -> Result<Self, IdentityError> {
        let text = str::from_utf8(file).map_err(|fault| IdentityError::NotText(fault.valid_up_to()))?;
        let mut lines = lines(text);
        let version = labelled(lines.next(), "version")?;
        let version = match version.parse() {
            Ok(version @ 0..) => version,
            _ => return Err(IdentityError::invalid("version", version)),
        };
        let topic_id = labelled(lines.next(), "topic_id")?;
        match topic_id.parse() {
            Ok(id) if id != Uuid([0; 16]) => Ok(Self { version, topic_id: id }),
            _ => Err(IdentityError::invalid("topic_id", topic_id)),
        }
    }

    /// The file as Kafka writes it.
    pub fn encode(&self) -> String {
        format!("version: {}\ntopic_id: {}", self.version, self.topic_id)
    }
}

/// Returns the text after `label`, a colon and at least one blank.
fn labelled<'a>(line: Option<&'a str>, label: &'static str) -> Result<&'a str, IdentityError> {
    let line = line.ok_or(IdentityError::Missing(label))?;
    let rest = line.strip_prefix(label).and_then(|rest| rest.strip_prefix(':'));
    let text =
        rest.filter(|rest| rest.starts_with([' ', '\t'])).ok_or(IdentityError::invalid(label, line))?;
    Ok(text.trim_start_matches([' ', '\t']))
}

/// The content of `.kafka_cleanshutdown`. The file's existence marks a clean shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CleanShutdown {
    /// The broker epoch at shutdown. `None` if unreadable, as in the empty file of Kafka 3.6 and earlier.
    pub broker_epoch: Option<i64>,
}

impl CleanShutdown {
    /// Parses the file. Unreadable content gives an unknown epoch.
    pub fn parse(file: &[u8]) -> Self {
        let content = serde_json::from_slice::<serde_json::Value>(file).unwrap_or_default();
        Self { broker_epoch: content["brokerEpoch"].as_i64() }
    }

    /// The file as Kafka writes it since 3.7.
    pub fn encode(broker_epoch: i64) -> String {
        format!("{{\"version\":0,\"brokerEpoch\":{broker_epoch}}}")
    }
}

/// The content of `meta.properties`. It has no encoder, because rewriting the file would lose unknown keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaProperties {
    /// 0 or 1.
    pub version: i32,
    /// Id of the node (`node.id`, in version 0 `broker.id`); version 1 always has it.
    pub node_id: Option<i32>,
    /// Id of the cluster; version 1 always has it.
    pub cluster_id: Option<String>,
    /// Id of this log directory.
    pub directory_id: Option<Uuid>,
}

impl MetaProperties {
    /// Parses the file. Unknown keys are ignored, and the last of a repeated key wins.
    ///
    /// # Errors
    /// An [`IdentityError`] for a version other than 0 or 1, a missing required key, or an invalid value.
    pub fn parse(file: &[u8]) -> Result<Self, IdentityError> {
        let properties = java_properties(file);
        let get = |key| properties.get(key).map(String::as_str);
        let integer = |key: &'static str| match get(key) {
            Some(text) => text.parse::<i32>().map(Some).map_err(|_| IdentityError::invalid(key, text)),
            None => Ok(None),
        };

        let version = match integer("version")?.unwrap_or(0) {
            version @ 0..=1 => version,
            other => return Err(IdentityError::invalid("version", &other.to_string())),
        };
        let node_id_key = if version == 0 { "broker.id" } else { "node.id" };
        let directory_id = match get("directory.id") {
            Some(text) => Some(text.parse().map_err(|_| IdentityError::invalid("directory.id", text))?),
            None => None,
        };
        let read = Self {
            version,
            node_id: integer(node_id_key)?,
            cluster_id: get("cluster.id").map(str::to_owned),
            directory_id,
        };

        if version == 1 && read.node_id.is_none() {
            return Err(IdentityError::Missing("node.id"));
        }
        if version == 1 && read.cluster_id.is_none() {
            return Err(IdentityError::Missing("cluster.id"));
        }
        Ok(read)
    }
}

/// Reads Java properties: Latin-1 text, comments, escapes, and lines that go on after a backslash.
pub fn java_properties(file: &[u8]) -> HashMap<String, String> {
    const BLANKS: [char; 3] = [' ', '\t', '\x0c'];
    let text: String = file.iter().map(|&byte| char::from(byte)).collect();
    let mut properties = HashMap::new();
    let mut lines = lines(&text);
    while let Some(line) = lines.next() {
        let line = line.trim_start_matches(BLANKS);
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let mut logical = line.to_owned();
        // A line continues if it ends in an unescaped backslash, that is, in an odd number of them.
        while logical.bytes().rev().take_while(|&byte| byte == b'\\').count() % 2 == 1 {
            logical.pop();
            logical.push_str(lines.next().unwrap_or_default().trim_start_matches(BLANKS));
        }

        // The key ends at the first unescaped separator or blank.
        let mut escaped = false;
        let key_bytes = logical.find(|c| {
            let ends = !escaped && (c == '=' || c == ':' || BLANKS.contains(&c));
            escaped = c == '\\' && !escaped;
            ends
        });
        let (key, value) = logical.split_at(key_bytes.unwrap_or(logical.len()));
        let value = value.trim_start_matches(BLANKS);
        let value = value.strip_prefix(['=', ':']).unwrap_or(value).trim_start_matches(BLANKS);
        properties.insert(unescaped(key), unescaped(value));
    }
    properties
}

fn unescaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(c) = characters.next() {
        if c != '\\' {
            out.push(c);
            continue;
        }
        match characters.next() {
            Some('t') => out.push('\t'),
            Some('n') => out.push('\n'),
            Some('r') => out.push('\r'),
            Some('f') => out.push('\x0c'),
            Some('u') => {
                let digits = characters.as_str().get(..4).and_then(|hex| u32::from_str_radix(hex, 16).ok());
                out.push(digits.and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER));
                characters.by_ref().take(4).for_each(drop);
            }
            Some(other) => out.push(other),
            None => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "AAAAAAAAAAEAAAAAAAAAAg";

    #[test]
    fn uuids_round_trip() {
        let id: Uuid = ID.parse().unwrap();
        assert_eq!(id, Uuid([0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]));
        assert_eq!(id.to_string(), ID);
        let text = "wR8Dva9ErDYsgOQ4GGYaaQ";
        assert_eq!(text.parse::<Uuid>().unwrap().to_string(), text);
        assert_eq!(Uuid([0xff; 16]).to_string(), "_____________________w");
        assert_eq!("_____________________w".parse(), Ok(Uuid([0xff; 16])));
        for wrong in [
            "",
            "short",
            "AAAAAAAAAAEAAAAAAAAAA",
            "AAAAAAAAAAEAAAAAAAAAAgg",
            "AAAAAAAAAA+AAAAAAAAAAg",
            "éAAAAAAAAAAAAAAAAAAAg",
        ] {
            assert_eq!(wrong.parse::<Uuid>(), Err(NotAUuid), "{wrong}");
        }
    }

    #[test]
    fn valid_partition_metadata_is_parsed() {
        let text = format!("version: 0\ntopic_id: {ID}");
        let read = PartitionMetadata::parse(text.as_bytes()).unwrap();
        assert_eq!(read.encode(), text);
        for more in ["\n", "\nextra", "\r\n"] {
            assert_eq!(PartitionMetadata::parse(format!("{text}{more}").as_bytes()), Ok(read));
        }
        let other = PartitionMetadata::parse(format!("version:  3\r\ntopic_id:\t{ID}").as_bytes()).unwrap();
        assert_eq!((other.version, other.topic_id), (3, read.topic_id));
    }

    #[test]
    fn malformed_partition_metadata_is_refused() {
        let parse = |text: &str| PartitionMetadata::parse(text.as_bytes());
        assert_eq!(parse(""), Err(IdentityError::Missing("version")));
        assert_eq!(parse("version: 0"), Err(IdentityError::Missing("topic_id")));
        for text in ["version:0", "Version: 0", "version : 0", "version: -1", "version: x", "version: 0 "] {
            let fault = parse(&format!("{text}\ntopic_id: {ID}"));
            assert!(matches!(fault, Err(IdentityError::Invalid { name: "version", .. })), "{text}");
        }
        for text in [
            "topic_id:",
            "bar: AAAAAAAAAAEAAAAAAAAAAg",
            "topic_id: short",
            "topic_id: AAAAAAAAAAAAAAAAAAAAAA",
        ] {
            let fault = parse(&format!("version: 0\n{text}"));
            assert!(matches!(fault, Err(IdentityError::Invalid { name: "topic_id", .. })), "{text}");
        }
        assert_eq!(PartitionMetadata::parse(b"v\xff"), Err(IdentityError::NotText(1)));
    }

    #[test]
    fn a_clean_shutdown_marker_yields_its_broker_epoch() {
        for (text, epoch) in [
            ("{\"version\":0,\"brokerEpoch\":12}", Some(12)),
            (" { \"brokerEpoch\" : -9223372036854775808 , \"version\" : 0 } \n", Some(i64::MIN)),
            ("{\"x\":{\"brokerEpoch\":1,\"y\":[\"}\",{}]},\"z\":\"a\\\"b,}\",\"brokerEpoch\":7}", Some(7)),
            ("{\"version\":0}", None),
            ("{}", None),
            ("", None),
            ("garbage", None),
            ("{\"brokerEpoch\":12", None),
            ("{\"brokerEpoch\":12}}", None),
            ("{\"brokerEpoch\":\"12\"}", None),
            ("{\"brokerEpoch\":1.5}", None),
            ("{\"brokerEpoch\":9223372036854775808}", None),
            ("{\"brokerEpoch", None),
            ("{\"é\\", None),
            ("{\"a\":]}", None),
        ] {
            assert_eq!(CleanShutdown::parse(text.as_bytes()).broker_epoch, epoch, "{text}");
        }
        assert_eq!(CleanShutdown::parse(b"\xff").broker_epoch, None);
        assert_eq!(CleanShutdown::encode(12), "{\"version\":0,\"brokerEpoch\":12}");
    }

    #[test]
    fn meta_properties_of_both_versions_are_parsed() {
        let text = "#\n#Mon Nov 30 19:34:32 UTC 2026\nnode.id=1\ndirectory.id=wR8Dva9ErDYsgOQ4GGYaaQ\nversion=1\n\
                    cluster.id=AAAAAAAAAAAAAAAAAAAAAQ\n";
        let read = MetaProperties::parse(text.as_bytes()).unwrap();
        assert_eq!((read.version, read.node_id), (1, Some(1)));
        assert_eq!(read.cluster_id.as_deref(), Some("AAAAAAAAAAAAAAAAAAAAAQ"));
        assert_eq!(read.directory_id.unwrap().to_string(), "wR8Dva9ErDYsgOQ4GGYaaQ");

        let read = MetaProperties::parse(b"broker.id=7\nnode.id=9\n").unwrap();
        let expected = MetaProperties { version: 0, node_id: Some(7), cluster_id: None, directory_id: None };
        assert_eq!(read, expected);
        assert_eq!(MetaProperties::parse(b"").unwrap().node_id, None);
    }

    #[test]
    fn malformed_meta_properties_are_refused() {
        let parse = |text: &str| MetaProperties::parse(text.as_bytes()).unwrap_err();
        assert_eq!(parse("version=2"), IdentityError::invalid("version", "2"));
        assert_eq!(parse("version=x"), IdentityError::invalid("version", "x"));
        assert_eq!(parse("version=1\ncluster.id=a"), IdentityError::Missing("node.id"));
        assert_eq!(parse("version=1\nnode.id=1"), IdentityError::Missing("cluster.id"));
        assert_eq!(parse("broker.id=4294967296"), IdentityError::invalid("broker.id", "4294967296"));
        assert_eq!(parse("directory.id=x").to_string(), "invalid directory.id: \"x\"");
    }

    #[test]
    fn properties_are_parsed_as_in_java() {
        let text = b"! note\n  a : b\\:c \\\n   d\nk\\ ey=\\u00e9\\t\\\\\nplain\nlast=1\nlast=2\nx=\\u00\nlatin=\xe9\nend\\";
        let properties = java_properties(text);
        let expected = [
            ("a", "b:c d"),
            ("k ey", "é\t\\"),
            ("plain", ""),
            ("last", "2"),
            ("x", "\u{fffd}"),
            ("latin", "é"),
            ("end", ""),
        ];
        assert_eq!(properties.len(), expected.len());
        for (key, value) in expected {
            assert_eq!(properties.get(key).map(String::as_str), Some(value), "{key}");
        }
    }
}
