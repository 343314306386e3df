//! The scenarios of `bench run`: TOML files that say which log to generate and which configurations to measure. The
//! files in `scenarios/` are compiled into the program.

use std::fmt;
use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use crate::data::{Data, Named};
use crate::error::BenchError;
pub use crate::job::{IdentityName, IoName};
pub use crate::page_cache::Cache;

/// The scenarios that come with the program, by name.
const SHIPPED: [(&str, &str); 4] = [
    ("load/distinct", include_str!("../../scenarios/load/distinct.toml")),
    ("load/one-partition", include_str!("../../scenarios/load/one-partition.toml")),
    ("load/smoke", include_str!("../../scenarios/load/smoke.toml")),
    ("load/update-heavy", include_str!("../../scenarios/load/update-heavy.toml")),
];

/// A scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The file name without its extension.
    #[serde(default)]
    pub name: String,
    /// A one-sentence description.
    pub about: String,
    /// The expected [digest](crate::answer), if known.
    #[serde(default)]
    pub answer: Option<String>,
    /// The log directory.
    pub data: Data,
    /// The configurations to measure.
    pub measure: Measure,
}

/// The configurations to measure: every combination of the lists.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Measure {
    /// Number of rounds.
    pub repeats: NonZero<u32>,
    /// Threads to load with.
    #[serde(default = "one_and_two")]
    pub threads: Vec<NonZero<usize>>,
    /// The id comparison mode.
    #[serde(default = "identities")]
    pub identities: Vec<IdentityName>,
    /// State of the page cache.
    #[serde(default = "warm")]
    pub caches: Vec<Cache>,
    /// I/O modes for warm loads. A cold load selects its own.
    #[serde(default = "mapped")]
    pub io: Vec<IoName>,
    /// Baselines measured in the same run.
    #[serde(default = "against")]
    pub against: Vec<Against>,
}

fn one_and_two() -> Vec<NonZero<usize>> {
    [1, 2].into_iter().filter_map(NonZero::new).collect()
}

fn identities() -> Vec<IdentityName> {
    vec![IdentityName::Exact, IdentityName::Hash]
}

fn warm() -> Vec<Cache> {
    vec![Cache::Warm]
}

fn mapped() -> Vec<IoName> {
    vec![IoName::Mmap]
}

fn against() -> Vec<Against> {
    vec![Against::Read, Against::Naive]
}

/// A baseline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Against {
    /// Read bandwidth: mapped for a warm cache, direct I/O for a cold one.
    Read,
    /// The naive loader.
    Naive,
    /// A real broker of this version.
    Broker(String),
}

impl FromStr for Against {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name.split_once(':') {
            None if name == "read" => Ok(Self::Read),
            None if name == "naive" => Ok(Self::Naive),
            Some(("broker", version)) if !version.is_empty() => Ok(Self::Broker(version.to_owned())),
            _ => Err(format!("unknown value {name:?}; use one of read, naive, broker:VERSION")),
        }
    }
}

impl fmt::Display for Against {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read => f.write_str("read"),
            Self::Naive => f.write_str("naive"),
            Self::Broker(version) => write!(f, "broker:{version}"),
        }
    }
}

impl Serialize for Against {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Against {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl Scenario {
    /// The scenarios that come with the program.
    ///
    /// # Errors
    /// [`BenchError::Content`].
    pub fn shipped() -> Result<Vec<Self>, BenchError> {
        SHIPPED.into_iter().map(|(name, text)| Self::parse(name, text)).collect()
    }

    /// A scenario by the name of a shipped one, or by the path of a file. An existing file takes precedence.
    ///
    /// # Errors
    /// [`BenchError::Io`], [`BenchError::Content`].
    pub fn find(name_or_path: &str) -> Result<Self, BenchError> {
        let name = name_or_path.strip_suffix(".toml").unwrap_or(name_or_path);
        let path = Path::new(name_or_path);
        if let Some((name, text)) = SHIPPED.iter().find(|(shipped, _)| *shipped == name)
            && !path.is_file()
        {
            return Self::parse(name, text);
        }
        let text = fs::read_to_string(path).map_err(BenchError::io("read", path))?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        Self::parse(&name, &text)
    }

    fn parse(name: &str, text: &str) -> Result<Self, BenchError> {
        let scenario: Self = toml::from_str(text).map_err(BenchError::content(name))?;
        Ok(Self { name: name.to_owned(), ..scenario })
    }
}

#[cfg(test)]
mod tests {
    use redrive_tools::generate::IdShape;

    use super::*;

    #[test]
    fn every_scenario_file_is_compiled_in_under_its_name() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios/load");
        let names = fs::read_dir(dir).expect("the directory").map(|entry| {
            let path = entry.expect("an entry").path();
            format!("load/{}", path.file_stem().expect("a name").to_string_lossy())
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        let shipped = Scenario::shipped().expect("they parse");
        assert_eq!(shipped.iter().map(|s| s.name.clone()).collect::<Vec<_>>(), names);
        let found = Scenario::find("load/smoke.toml").expect("by the name of its file");
        assert_eq!(found.name, "load/smoke");
        assert_eq!(found.data.id_shape, Named(IdShape::Prefix));
    }

    #[test]
    fn an_unknown_key_or_value_is_refused() {
        let text = include_str!("../../scenarios/load/smoke.toml");
        assert!(Scenario::parse("x", text).is_ok());
        for (old, new) in [("update-heavy", "heavy"), ("repeats = 2", "repeats = 0"), ("ids", "idz")] {
            let refused = Scenario::parse("x", &text.replace(old, new));
            assert!(refused.is_err(), "{new}");
        }
        for against in ["broker", "broker:", "kafka", "read:1"] {
            assert!(against.parse::<Against>().is_err(), "{against}");
        }
    }

    #[test]
    fn a_scenario_round_trips_through_json() {
        let mut scenario = Scenario::find("load/smoke").expect("shipped");
        scenario.measure.against.push(Against::Broker("4.4.0".to_owned()));
        let json = serde_json::to_string(&scenario).expect("JSON");
        assert_eq!(serde_json::from_str::<Scenario>(&json).expect("read again"), scenario);
    }
}
