//! Expands the options that take a list, before clap parses the command line.

use std::ffi::OsString;

use crate::input::paths::is_other_file;
use crate::input::values::{partition_numbers, topic_partitions};

/// Rewrites lists of partitions or files as repeated options: `--partition 0-1` becomes `--partition=0 --partition=1`.
/// A clap value parser cannot do that, because it yields only one value. An invalid list is left for clap to report.
pub(super) fn expand_lists(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter().peekable();
    let mut expanded = Vec::new();
    while let Some(arg) = args.next_if(|arg| arg != "--") {
        let text = arg.to_str().unwrap_or_default();
        let next = args.peek().and_then(|next| next.to_str()).filter(|next| !next.starts_with('-'));
        // An option's value is the text after `=`, or else the next argument.
        let (name, list) = text.split_once('=').unwrap_or((text, next.unwrap_or_default()));
        let is_value_separate = !text.contains('=');

        if name == "--broker-log" {
            expanded.push(arg);
            if is_value_separate {
                expanded.extend(args.next());
            }

            // A shell glob gives several files. The option cannot simply take several values, because LOG_DIR may
            // follow it. So repeat the option for each further file that cannot be a LOG_DIR, which is what
            // `is_other_file` tests. For example, `server.log.1` is taken, and `server.properties` is not.
            while let Some(file) = args.next_if(|next| is_other_file(next.as_ref())) {
                expanded.push(OsString::from_iter(["--broker-log=".into(), file]));
            }
            continue;
        }

        let values = match name {
            "--partition" => {
                partition_numbers(list).map(|numbers| numbers.iter().map(i32::to_string).collect())
            }
            "--topic-partition" => topic_partitions(list),
            _ => None,
        };
        match values {
            None => expanded.push(arg),
            Some(values) => {
                expanded.extend(values.iter().map(|value| format!("{name}={value}").into()));
                if is_value_separate {
                    // Skip the list, which has just been expanded.
                    args.next();
                }
            }
        }
    }
    expanded.extend(args);
    expanded
}
