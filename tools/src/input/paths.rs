//! Resolves `LOG_DIR` arguments to log directories and partition directories.
//!
//! | argument | result |
//! |---|---|
//! | a log directory or a partition directory | itself |
//! | `a,b`, unless a file has that name | both |
//! | `server.properties` | its `log.dirs` or `log.dir` |
//! | a file of a partition or log directory | that directory |
//! | a directory with log directories below it | those directories |
//! | a segment on its own | itself, for the commands that can read one |
//! | an archive, or anything else | an error with advice |

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use redrive::internals::{ColdSort, DirectoryName, SegmentFileName, java_properties, read_small};
use redrive::io::FileSystem;
use redrive::log_dir::files::layout::{CLEAN_SHUTDOWN, LEADER_EPOCHS, META_PROPERTIES, PARTITION_METADATA};

use crate::failure::Failure;
use crate::input::journal::warn_about_unapplied;
use crate::input::manifest::check_complete;
use crate::output::console::{Console, Style};
use crate::output::shell::{CommandLine, shell_word};
use crate::output::text::first_few;

/// The number of levels below an argument that are searched for log directories.
const DEPTH_MAX: usize = 8;
/// The number of directories that a search may visit.
const VISITS_MAX: usize = 20_000;
const PROPERTIES_BYTES_MAX: usize = 1 << 20;
/// Archive suffixes, and the commands that unpack them.
const ARCHIVES: [(&[&str], &str); 7] = [
    (&[".tar", ".tgz", ".tar.gz", ".tar.bz2", ".tar.xz", ".tar.zst"], "tar -xf"),
    (&[".zip"], "unzip"),
    (&[".gz"], "gunzip -k"),
    (&[".bz2"], "bunzip2 -k"),
    (&[".xz"], "unxz -k"),
    (&[".zst"], "unzstd"),
    (&[".7z"], "7z x"),
];

/// A command's use of its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Reads records, so a segment on its own is useful input.
    Records,
    /// Reads whole partitions.
    Partitions,
    /// Modifies its input. If the user did not name the directory exactly, it is only suggested, and never used.
    Write,
}

/// Resolves arguments, without duplicates. Reports on standard error when it substitutes a path.
pub(crate) fn resolve(
    arguments: &[PathBuf],
    access: Access,
    console: &mut Console,
) -> Result<Vec<PathBuf>, Failure> {
    let mut resolved = Vec::new();
    for path in arguments.iter().flat_map(|argument| split(argument)) {
        let configured = configured_dirs(&path)?;
        let candidates = if configured.is_empty() { vec![path] } else { configured };
        for candidate in candidates {
            let found = locate(&candidate, access)?;
            if found != [candidate.as_path()] {
                report_substitution(&candidate, &found, access, console)?;
            }
            resolved.extend(found);
        }
    }

    let mut seen = HashSet::new();
    resolved.retain(|path| seen.insert(canonical(path)));
    // Refuse a mirror that has not been fully copied.
    resolved.iter().try_for_each(|path| check_complete(&canonical(path)))?;

    tracing::debug!(?arguments, ?resolved, "resolved the input paths");
    if access != Access::Write {
        warn_about_unapplied(&resolved, console);
    }
    Ok(resolved)
}

/// Tells the user that the directories `found` are read in place of `path`. For a command that writes, this fails.
fn report_substitution(
    path: &Path,
    found: &[PathBuf],
    access: Access,
    console: &mut Console,
) -> Result<(), Failure> {
    let path = path.display();
    let found = listed(found);
    if access == Access::Write {
        return Err(Failure::Usage(format!(
            "{path} is not a log directory, and nothing was changed; name the directory itself: {found}"
        )));
    }
    console.say(Style::Dim, format!("{path} is not a log directory; reading {found}"));
    Ok(())
}

/// Resolves the arguments of `dump`: a file is itself, and a directory or `server.properties` is all its segments.
pub(crate) fn resolve_files(arguments: &[PathBuf], console: &mut Console) -> Result<Vec<PathBuf>, Failure> {
    let paths = Vec::from_iter(arguments.iter().flat_map(|argument| split(argument)));

    let mut files = Vec::new();
    for path in &paths {
        if path.is_dir() || is_broker_config(file_name(path)) {
            files.extend(segments_of(path, console)?);
            continue;
        }
        // An archive is refused only if it is the single argument. Among several, `dump` reports and skips it.
        if paths.len() == 1
            && let Some(failure) = unpack_advice(path)
        {
            return Err(failure);
        }
        files.push(path.clone());
    }
    Ok(files)
}

/// Returns the `.log` files that a directory or a broker's configuration file stands for. Fails if there are none.
fn segments_of(path: &Path, console: &mut Console) -> Result<Vec<PathBuf>, Failure> {
    let list = |dir: &Path| children(dir).map_err(|error| unreadable(dir, &error));
    let is_segment = |file: &PathBuf| file_name(file).ends_with(".log") && is_partition_file(file_name(file));
    let has_segments = path.is_dir() && list(path)?.iter().any(is_segment);
    let dirs = if has_segments {
        vec![path.to_owned()]
    } else {
        resolve(&[path.to_owned()], Access::Partitions, console)?
    };

    // Each of `dirs` holds either segments, or partition directories with segments.
    let mut segments = Vec::new();
    for dir in dirs {
        for entry in list(&dir)? {
            let files =
                if entry.is_dir() && has_partition_name(&entry) { list(&entry)? } else { vec![entry] };
            segments.extend(files.into_iter().filter(is_segment));
        }
    }
    if segments.is_empty() {
        return Err(Failure::Input(format!(
            "found no segments in {}; name the files to dump",
            path.display()
        )));
    }
    Ok(segments)
}

/// Resolves the argument of a command that works on one directory.
pub(crate) fn resolve_one(
    argument: &Path,
    access: Access,
    console: &mut Console,
) -> Result<PathBuf, Failure> {
    only(resolve(&[argument.to_owned()], access, console)?)
}

/// Returns the only directory of a list.
pub(crate) fn only(mut paths: Vec<PathBuf>) -> Result<PathBuf, Failure> {
    match paths.len() {
        1 => Ok(paths.remove(0)),
        _ => Err(Failure::Usage(format!(
            "this command takes one log directory at a time; name one of {}",
            listed(&paths)
        ))),
    }
}

/// Whether a path is a file that cannot be a `LOG_DIR` argument, because it is neither one of Kafka's files nor a
/// configuration file that names log directories.
///
/// A broker's application log is recognized by its name. It also contains a `log.dirs` line, and would otherwise pass
/// for a configuration file.
pub(crate) fn is_other_file(path: &Path) -> bool {
    let name = file_name(path);
    let is_kafka_file = is_root_file(name) || is_partition_file(name) || name.ends_with(".properties");
    let is_application_log = name.contains(".log") || name.contains(".out");
    if !path.is_file() || is_kafka_file {
        return false;
    }
    is_application_log || configured_dirs(path).is_ok_and(|dirs| dirs.is_empty())
}

fn listed(paths: &[PathBuf]) -> String {
    const SHOWN: usize = 10;
    first_few(paths.iter().map(|path| shell_word(path.as_os_str())), SHOWN)
}

pub(crate) fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

/// Splits a comma-separated list, unless a file has that name.
pub(crate) fn split(argument: &Path) -> Vec<PathBuf> {
    let parts = argument.as_os_str().as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    let parts: Vec<_> =
        parts.filter(|part| !part.is_empty()).map(|part| OsStr::from_bytes(part).into()).collect();
    if parts.is_empty() || argument.symlink_metadata().is_ok() { vec![argument.to_owned()] } else { parts }
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => "run as the broker's user, or work on a copy",
        _ => "pass an entry of the broker's log.dirs, or a copy of one",
    };
    Failure::Input(format!("cannot open {}: {error}; {advice}", path.display()))
}

/// Returns the settings in a broker configuration file, and nothing for any other path. Fails if the file's encoding
/// hides one of the `used` settings.
pub(crate) fn broker_settings(path: &Path, used: &[&str]) -> Result<HashMap<String, String>, Failure> {
    if !path.is_file() || is_partition_file(file_name(path)) || unpack_advice(path).is_some() {
        return Ok(HashMap::new());
    }
    fs::File::open(path).map_err(|error| unreadable(path, &error))?;
    let bytes = match read_small(&FileSystem, path, PROPERTIES_BYTES_MAX) {
        Err(error) if is_broker_config(file_name(path)) => {
            let message = format!("cannot read {}: {error}; pass its log.dirs instead", path.display());
            return Err(Failure::Input(message));
        }
        // Any other file that cannot be read, or is too large, only has no settings.
        read => read.unwrap_or_default(),
    };
    let settings = java_properties(&bytes);
    if !is_broker_config(file_name(path)) {
        return Ok(settings);
    }
    match encoding_fault(&bytes, &settings, used) {
        Some(fault) => Err(Failure::Input(format!(
            "{} {fault}, which Kafka misreads too; save it in the encoding ASCII or ISO 8859-1, with plain spaces",
            path.display()
        ))),
        None => Ok(settings),
    }
}

/// Describes an encoding that hides one of the `used` settings, in words that follow the file's name, such as "is in
/// UTF-16".
///
/// Java reads each byte of the file as one character. A byte order mark or a no-break space therefore becomes part of a
/// key or a value.
fn encoding_fault(bytes: &[u8], settings: &HashMap<String, String>, used: &[&str]) -> Option<String> {
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Some("is in UTF-16".to_owned());
    }
    let hidden = settings.iter().filter_map(|(key, value)| {
        let name = key.trim_matches(|c: char| !c.is_ascii());
        let is_garbled = name != key || value.contains('\u{a0}');
        (is_garbled && used.contains(&name)).then_some(name)
    });
    hidden.min().map(|name| format!("has a byte order mark or a no-break space in the line of {name}"))
}

/// The entries of `log.dirs`, or else of `log.dir`.
pub(crate) fn log_dirs(settings: &HashMap<String, String>) -> Vec<PathBuf> {
    let list = settings.get("log.dirs").or(settings.get("log.dir")).map_or("", String::as_str);
    list.split(',').map(str::trim).filter(|dir| !dir.is_empty()).map(Into::into).collect()
}

/// Returns the log directories of a broker configuration file, and nothing for any other path.
fn configured_dirs(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    let dirs = log_dirs(&broker_settings(path, &["log.dirs", "log.dir"])?);
    match dirs.iter().find(|dir| matches!(dir.try_exists(), Ok(false))) {
        None => Ok(dirs),
        Some(missing) => Err(Failure::Input(format!(
            "{} names the log directory {}, which does not exist here; pass the directory or its copy instead",
            path.display(),
            missing.display()
        ))),
    }
}

/// Returns an error that says how to unpack `path`, if it is named like an archive.
pub(crate) fn unpack_advice(path: &Path) -> Option<Failure> {
    let name = file_name(path).to_ascii_lowercase();
    let (_, command) =
        ARCHIVES.iter().find(|(suffixes, _)| suffixes.iter().any(|suffix| name.ends_with(suffix)))?;
    let word = shell_word(Path::new(".").join(path).as_os_str());
    Some(Failure::Input(format!("{} is an archive; unpack it first: {command} {word}", path.display())))
}

/// Returns the log directories or partition directories that `path` stands for, or a segment file itself.
fn locate(path: &Path, access: Access) -> Result<Vec<PathBuf>, Failure> {
    let metadata = path.metadata().map_err(|error| unreadable(path, &error))?;
    if metadata.is_dir() {
        return search(path);
    }
    let name = if metadata.is_file() { file_name(path) } else { "" };
    let parent = path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
    if is_root_file(name) || (is_partition_file(name) && has_partition_name(parent)) {
        return Ok(vec![parent.to_owned()]);
    }

    // From here on, a partition's file is outside its partition directory. A segment can still be read on its own.
    let extension = name.rsplit('.').next();
    if extension == Some("log") && is_partition_file(name) && access == Access::Records {
        return Ok(vec![path.to_owned()]);
    }
    let advice = if extension == Some("properties") {
        "it sets neither log.dirs nor log.dir, so pass the directory itself".to_owned()
    } else if is_partition_file(name) {
        format!(
            "move it into a directory named after its partition, such as orders-0, or run: {}",
            CommandLine::new("dump").path(path)
        )
    } else if extension == Some("log") {
        "if it is a segment, restore its original name, such as 00000000000000000000.log".to_owned()
    } else {
        "pass an entry of the broker's log.dirs, a partition directory or server.properties".to_owned()
    };
    Err(unpack_advice(path).unwrap_or_else(|| not_a_log_dir(path, &advice)))
}

fn not_a_log_dir(path: &Path, advice: &str) -> Failure {
    Failure::Input(format!("{} is not a Kafka log directory: {advice}", path.display()))
}

/// Whether this is the name of a file that Kafka keeps at the top of a log directory.
fn is_root_file(name: &str) -> bool {
    [META_PROPERTIES, CLEAN_SHUTDOWN].contains(&name) || name.ends_with("-offset-checkpoint")
}

/// Whether this is the name of a broker's configuration file, such as `server.properties` but not `meta.properties`.
fn is_broker_config(name: &str) -> bool {
    name.ends_with(".properties") && !is_root_file(name)
}

/// Whether this is the name of a file that Kafka keeps in a partition directory.
fn is_partition_file(name: &str) -> bool {
    [PARTITION_METADATA, LEADER_EPOCHS].contains(&name) || SegmentFileName::parse(name).is_some()
}

fn has_partition_name(path: &Path) -> bool {
    [path, &canonical(path)].iter().any(|path| DirectoryName::parse(file_name(path)).is_some())
}

fn children(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut children = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    children.cold_sort();
    Ok(children)
}

fn holds(entries: &[PathBuf], is_wanted: fn(&str) -> bool) -> bool {
    entries.iter().any(|entry| is_wanted(file_name(entry)))
}

/// Whether these are the entries of a log directory. The names of its subdirectories cannot decide that, because a
/// name such as `broker-1` looks like a partition. So the contents of those subdirectories are checked too.
fn is_log_dir(entries: &[PathBuf]) -> bool {
    if holds(entries, |name| name == META_PROPERTIES) {
        return true;
    }
    let mut has_evidence = holds(entries, is_root_file);
    for entry in entries.iter().filter(|entry| DirectoryName::parse(file_name(entry)).is_some()) {
        let inner = children(entry).unwrap_or_default();
        if holds(&inner, is_partition_file) {
            has_evidence = true;
        } else if holds(&inner, is_root_file) || inner.iter().any(|path| path.is_dir()) {
            // This subdirectory is no partition. It is a log directory itself, or may have some below it.
            return false;
        }
    }
    has_evidence
}

/// Returns the outermost log directories and partition directories at or below `top`.
fn search(top: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    let mut seen = HashSet::new();
    // The most helpful error, in case nothing is found.
    let mut hint = None;
    let mut queue = VecDeque::from([(top.to_owned(), 0)]);
    while let Some((path, depth)) = queue.pop_front() {
        // Skipping an unreadable directory could hide a broker.
        let entries = children(&path).map_err(|error| unreadable(&path, &error))?;
        let has_segments = holds(&entries, is_partition_file);
        let is_in_log_dir = || canonical(&path).with_file_name(META_PROPERTIES).exists();
        if is_log_dir(&entries) || (has_partition_name(&path) && (has_segments || is_in_log_dir())) {
            found.push(path);
            continue;
        }
        if has_segments {
            let advice = "it holds segments, so name it after their partition, such as __transaction_state-0";
            hint.get_or_insert(not_a_log_dir(&path, advice));
        }

        for entry in entries {
            if !entry.is_dir() {
                // An archive directly in `top` may be what the user meant.
                if depth == 0 && hint.is_none() {
                    hint = unpack_advice(&entry);
                }
                continue;
            }
            // Hidden directories and backups are skipped, because they can hold old copies of the same logs, as file
            // system snapshots do.
            let name = file_name(&entry);
            let is_skipped =
                name == "lost+found" || name.starts_with('.') || name.contains(".redrive-backup.");
            if depth >= DEPTH_MAX || is_skipped {
                continue;
            }
            let is_new = seen.insert(canonical(&entry));
            if is_new {
                queue.push_back((entry, depth + 1));
            }
        }
        if seen.len() > VISITS_MAX {
            return Err(not_a_log_dir(
                top,
                "it is too large to search; pass an entry of the broker's log.dirs",
            ));
        }
    }

    if found.is_empty() {
        let advice = "found no segments, checkpoint files or meta.properties in or below it; pass an entry of the \
                      broker's log.dirs";
        return Err(hint.unwrap_or_else(|| not_a_log_dir(top, advice)));
    }
    Ok(found)
}
