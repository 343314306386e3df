//! Reads a profile from AWS's shared `config` and `credentials` files.

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;

use crate::encoding::decode;
use crate::error::LoginError;
use crate::properties::read_file;

/// The settings of one profile. It is empty if neither file has it.
#[derive(Default)]
pub(super) struct Profile(BTreeMap<String, String>);

/// Reads an environment variable, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// The profile that the environment selects.
pub(super) fn selected_name() -> String {
    variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned())
}

impl Profile {
    pub(super) fn read(name: &str) -> Result<Self, LoginError> {
        let mut profile = Self::default();
        // The second file overrides the first.
        for (key, file) in [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")] {
            if let Some(path) = file_path(key, file).filter(|path| path.exists()) {
                let bytes = read_file(&path).map_err(LoginError::Fatal)?;
                profile.add(&decode(&bytes), name, file == "config");
            }
        }
        Ok(profile)
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the settings of the profile `name` from one file. `is_config` says whether that is the `config` file.
    pub(super) fn add(&mut self, text: &str, name: &str, is_config: bool) {
        let mut is_in_profile = false;
        // The indentation of the section's last setting, if it has one yet.
        let mut last_indentation: Option<usize> = None;
        for line in text.lines() {
            let content = line.trim();
            if let Some((section, _)) = content.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                is_in_profile = is_section_of(section.trim(), name, is_config);
                last_indentation = None;
                continue;
            }

            // A line that is indented further than the last setting continues that setting, as under `s3 =`.
            let indentation = line.len() - line.trim_start().len();
            let is_continuation = last_indentation.is_some_and(|last| indentation > last);
            if !is_in_profile || is_continuation || content.starts_with(['#', ';']) {
                continue;
            }
            if let Some((key, value)) = content.split_once('=') {
                let comment = [" #", " ;", "\t#", "\t;"].iter().filter_map(|start| value.find(start)).min();
                let value = &value[..comment.unwrap_or(value.len())];
                self.0.insert(key.trim().to_lowercase(), value.trim().to_owned());
                last_indentation = Some(indentation);
            }
        }
    }
}

/// Whether a section belongs to the profile `name`. In `config`, its header is `[profile NAME]` or `[default]`. In
/// `credentials`, it is `[NAME]`.
fn is_section_of(section: &str, name: &str, is_config: bool) -> bool {
    match section.strip_prefix("profile ") {
        Some(found) => is_config && found.trim() == name,
        None => section == name && (!is_config || name == "default"),
    }
}

/// The path in the environment variable `key`, or else that of `file` in `~/.aws`.
fn file_path(key: &str, file: &str) -> Option<PathBuf> {
    let path = variable(key).unwrap_or_else(|| format!("~/.aws/{file}"));
    match path.strip_prefix("~/") {
        Some(rest) => Some(env::home_dir()?.join(rest)),
        None => Some(path.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_section_and_its_own_settings_are_read() {
        let text = "[default]\nregion=a\n[ops]\nregion = b ; comment\n[profile  ops ] # comment\r\n# region=x\n\
                    Region = c#d\ns3 =\n  region = nested\n[profile other]\n  region=e\n";
        let region = |name, is_config| {
            let mut profile = Profile::default();
            profile.add(text, name, is_config);
            profile.get("region").map(str::to_owned)
        };
        assert_eq!(region("default", true).as_deref(), Some("a"));
        assert_eq!(region("ops", false).as_deref(), Some("b"));
        assert_eq!(region("ops", true).as_deref(), Some("c#d"));
        assert_eq!(region("other", true).as_deref(), Some("e"));
        assert_eq!(region("other", false), None);
    }
}
