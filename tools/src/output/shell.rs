//! Builds commands that are printed for the user to paste into a shell. Their arguments are quoted, because paths and
//! ids may have any characters.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::text::is_hostile;

/// Quotes one shell word. Bytes that are unsafe for a terminal are escaped with the `$'…'` syntax.
pub(crate) fn shell_word(path: &OsStr) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+=:,@%".contains(c);
    match path.to_str().filter(|text| !text.contains(is_hostile)) {
        Some(text) if !text.is_empty() && text.chars().all(is_plain) => text.to_owned(),
        Some(text) => format!("'{}'", text.replace('\'', r"'\''")),
        None => {
            // Use only octal escapes, so that the word is harmless even in a shell that lacks this syntax.
            let escape = |&byte: &u8| match char::from(byte) {
                c if c.is_ascii() && is_plain(c) => c.to_string(),
                _ => format!("\\{byte:03o}"),
            };
            format!("$'{}'", path.as_bytes().iter().map(escape).collect::<String>())
        }
    }
}

/// Formats an option with its quoted value. A value that starts with a hyphen follows `=`, so that it is not taken for an option.
pub(crate) fn shell_option(name: &str, value: impl AsRef<OsStr>) -> String {
    let separator = if value.as_ref().as_bytes().starts_with(b"-") { '=' } else { ' ' };
    format!("{name}{separator}{}", shell_word(value.as_ref()))
}

/// A `redrive` command line with every argument quoted.
#[derive(Clone, Debug)]
pub(crate) struct CommandLine(String);

impl CommandLine {
    pub(crate) fn new(subcommand: &str) -> Self {
        Self(format!("redrive {subcommand}"))
    }

    pub(crate) fn arg(self, word: impl AsRef<OsStr>) -> Self {
        Self(self.0 + " " + &shell_word(word.as_ref()))
    }

    /// Appends an option. Its value may start with a hyphen.
    pub(crate) fn option(self, name: &str, value: impl AsRef<OsStr>) -> Self {
        Self(format!("{self} {}", shell_option(name, value)))
    }

    /// Appends a path, which may start with a hyphen.
    pub(crate) fn path(self, path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        if path.as_os_str().as_bytes().starts_with(b"-") {
            self.arg(Path::new(".").join(path))
        } else {
            self.arg(path)
        }
    }

    pub(crate) fn paths(self, paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        paths.into_iter().fold(self, Self::path)
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted() {
        let word = |text: &str| shell_word(OsStr::new(text));
        assert_eq!(word("/data/kafka-logs_1"), "/data/kafka-logs_1");
        assert_eq!(word("my logs; rm"), "'my logs; rm'");
        assert_eq!(word("it's"), r"'it'\''s'");
        assert_eq!(word(""), "''");
        assert_eq!(word("a\nb'"), r"$'a\012b\047'");
    }

    #[test]
    fn values_do_not_become_options() {
        let command =
            CommandLine::new("list").paths(["-d", "a b"]).option("--topic", "-t").option("--limit", "1");
        assert_eq!(command.to_string(), "redrive list ./-d 'a b' --topic=-t --limit 1");
    }
}
