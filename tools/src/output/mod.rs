//! Output shared by the commands. Ids and paths come from untrusted files, so everything here escapes them.
//!
//! - For people: `console` has the streams, `text` formats values, `wrap` breaks lines, `shell` quotes commands, and
//!   `html` builds reports.
//! - For programs: `json`, `row` (the state of one id), `metrics` and `hlog` (histograms).
//! - `markers` shows the markers of a prepared transaction in both forms.
//! - For files: `destination` has the rules for their place and permissions, `staging` creates the directory of an `--out`
//!   option, and `backup` keeps the logs that a command replaces.

pub(crate) mod backup;
pub(crate) mod console;
pub(crate) mod destination;
pub(crate) mod hlog;
pub mod html;
pub(crate) mod json;
pub(crate) mod markers;
pub(crate) mod metrics;
pub(crate) mod row;
pub(crate) mod shell;
pub(crate) mod staging;
pub mod text;
pub(crate) mod wrap;
