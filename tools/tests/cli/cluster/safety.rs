//! Two rules for every command: nothing is destroyed without consent and a copy, and output goes where it does no harm.
//!
//! The commands run beside mock brokers and `data`, a copy of a real broker's directory.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use redrive_tests::corpus;
use redrive_tests::files::copy_tree;

use super::mock::Mock;
use super::session::Session;
use crate::common::{batches, edit_file, files, listing, write_topic};

const SEGMENT: &str = "data/hang-0/00000000000000000000.log";
const STATE_SEGMENT: &str = "data/__transaction_state-0/00000000000000000000.log";

/// What a command line does with files. `OUT` stands for its output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Reads,
    /// Writes output that is derived from a log or a cluster.
    WritesPrivate,
    /// Writes output that has no id or record, and is meant for other users too.
    WritesPublic,
    /// Changes the partition of this segment.
    Changes(&'static str),
}
use Effect::{Changes, Reads, WritesPrivate, WritesPublic};

const COMMANDS: [(&str, Effect); 25] = [
    ("abort data hang-0 --producer-id 8 --dry-run", Reads),
    ("abort data hang-0 --producer-id 8 --in-place --accept-data-loss", Changes(SEGMENT)),
    ("checkpoint data --out OUT", WritesPrivate),
    ("compact data --dry-run", Reads),
    ("compact data --out OUT", WritesPrivate),
    ("completions bash", Reads),
    ("describe data late", Reads),
    ("describe-producers data hang-0", Reads),
    ("dump data", Reads),
    ("find-hanging data", Reads),
    ("generate flink --ids 10 --into data --accept-data-loss", Changes(STATE_SEGMENT)),
    ("generate flink --ids 10 --partitions 1 --out OUT", WritesPublic),
    ("list data", Reads),
    ("man --out OUT", WritesPublic),
    ("mirror @ --out OUT", WritesPrivate),
    ("offsets data", Reads),
    ("probe @ --duration 50ms --out OUT", WritesPrivate),
    ("profile data --runs 0 --metrics-file OUT.prom", WritesPublic),
    ("profile data --runs 0 --out OUT", WritesPrivate),
    ("read data hang-0", Reads),
    ("read data hang-0 --latest", Reads),
    ("recover data --dry-run --accept-data-loss", Reads),
    ("recover data --in-place", Changes(SEGMENT)),
    ("replay data", Reads),
    ("verify data", Reads),
];

fn start() -> (Mock, Session) {
    let (mock, session) = Mock::start();
    copy_tree(&corpus::case("data-hanging").data_dirs[0], &session.path("data")).unwrap();
    (mock, session)
}

fn lines_that(is_wanted: fn(Effect) -> bool) -> impl Iterator<Item = &'static str> {
    COMMANDS.into_iter().filter(move |(_, effect)| is_wanted(*effect)).map(|(line, _)| line)
}

/// Changes a byte in the records of a segment's first batch, and makes recovery scan that segment.
fn corrupt(segment: &Path) {
    edit_file(segment, |bytes| bytes[65] ^= 1);
    fs::remove_file(segment.with_extension("index")).unwrap();
}

fn is_stored(session: &Session, bytes: &[u8]) -> bool {
    files(&session.path("")).values().any(|file| file.starts_with(bytes))
}

#[test]
fn every_command_and_every_option_that_writes_has_a_row() {
    let session = Session::without_cluster();
    session.run("man --out pages").expect(0);
    for (page, ..) in listing(&session.path("pages")) {
        let Some(name) = page.file_stem().unwrap().to_str().unwrap().strip_prefix("redrive-") else {
            continue;
        };
        let rows = Vec::from_iter(lines_that(|_| true).filter(|line| line.split(' ').next() == Some(name)));
        assert!(!rows.is_empty(), "{name} has no row");

        let help = session.run(&format!("{name} --help")).expect(0);
        for option in ["--out", "--metrics-file", "--in-place", "--into"] {
            let has_option = help.text().lines().any(|line| line.split_whitespace().next() == Some(option));
            assert!(!has_option || rows.iter().any(|row| row.contains(option)), "{name} {option} has no row");
        }
    }
}

#[test]
fn only_the_commands_that_change_a_log_directory_touch_it() {
    let (_mock, session) = start();
    corrupt(&session.path(SEGMENT));
    let before = (files(&session.path("data")), listing(&session.path("data")));
    for (number, line) in lines_that(|effect| !matches!(effect, Changes(_))).enumerate() {
        let run = session.run(&line.replace("OUT", &format!("out{number}")));
        assert!(matches!(run.code, Some(0 | 1 | 3)), "{line}: {}", run.stderr);
        assert!(before == (files(&session.path("data")), listing(&session.path("data"))), "{line}");
    }
}

#[test]
fn a_loss_needs_consent_and_leaves_a_copy() {
    // The line, a part of its refusal, and the exit status with consent.
    for (line, loss, code) in [
        ("recover data --in-place", "bytes of hang-0, from offset 0", 1),
        ("abort data hang-0 --producer-id 8 --in-place", "has other replicas", 0),
        ("compact data --topic keyed --out copy", "the settings of keyed", 0),
        ("generate flink --ids 10 --into data", "of __transaction_state in data", 0),
    ] {
        let (_mock, session) = start();
        write_topic(&session.path("data"), "keyed-0", &batches(&[(b"a", None)]));
        if line.starts_with("recover") {
            corrupt(&session.path(SEGMENT));
        }
        let before = files(&session.path(""));
        let refused = session.run(line);
        assert!(refused.code == Some(3) && before == files(&session.path("")), "{line}");
        refused.warns(loss);
        refused.warns("--accept-data-loss");

        session.run(&format!("{line} --accept-data-loss")).expect(code);
        for segment in [SEGMENT, STATE_SEGMENT] {
            assert!(is_stored(&session, &before[&session.path(segment)]), "{line}: {segment}");
        }
    }
}

#[test]
fn a_file_that_another_process_has_open_is_refused_without_a_lock() {
    let (_mock, session) = start();
    session.run("mirror @ --out copy").expect(0);
    let before = files(&session.path(""));
    let refuse = |line: &str, segment: &str, is_writing: bool| {
        let _open = File::options().read(true).write(is_writing).open(session.path(segment)).unwrap();
        session.says(line, 3, &format!("{segment}: another process has it open"));
        assert!(before == files(&session.path("")), "{line}");
    };

    for (line, effect) in COMMANDS {
        if let Changes(segment) = effect {
            refuse(line, segment, false);
        }
    }

    // These commands do not disturb a reader.
    for (line, segment) in [
        ("recover data --dry-run", SEGMENT),
        ("compact data --out compacted", STATE_SEGMENT),
        ("mirror @ --out copy", "copy/__transaction_state-0/00000000000000000000.log"),
    ] {
        refuse(line, segment, true);
    }
    let _reader = File::open(session.path("copy/__transaction_state-0/00000000000000000000.log")).unwrap();
    session.run("mirror @ --out copy").expect(0);
}

#[test]
fn output_is_never_inside_a_log_directory() {
    let (_mock, session) = start();
    // A second disk of the broker, a store, and a partition that is linked from elsewhere.
    for file in ["disk/meta.properties", "store/redrive-store.conf", "moved/partition.metadata"] {
        session.write(file, "");
    }
    symlink("disk", session.path("link")).unwrap();

    let before = listing(&session.path(""));
    for line in lines_that(|effect| matches!(effect, WritesPrivate | WritesPublic)) {
        for out in [
            "data/out",
            "data/hang-0/out",
            "disk/out",
            "store/out",
            "moved/out",
            "link/out",
            "new/../disk/out",
        ] {
            let run = session.run(&line.replace("OUT", out));
            let is_refused =
                ["inside the log directory", "does not exist"].iter().any(|part| run.stderr.contains(part));
            assert!(run.code == Some(2) && is_refused, "{line}, {out}: {}", run.stderr);
        }
        assert_eq!(listing(&session.path("")), before, "{line}");
    }
}

#[test]
fn metrics_may_lie_beside_the_log_directories_of_a_volume() {
    let (_mock, session) = start();
    session.run("profile . --runs 0 --metrics-file beside.prom");
    assert!(session.path("beside.prom").exists());
}

/// The files below `out` that a user can read who is not their owner.
fn exposed(out: &Path) -> Vec<PathBuf> {
    let allows = |path: &Path, bits: u32| fs::metadata(path).unwrap().mode() & bits != 0;
    let is_reachable = |file: &Path| {
        file.ancestors().skip(1).take_while(|above| above.starts_with(out)).all(|above| allows(above, 0o011))
    };
    files(out).into_keys().filter(|file| allows(file, 0o044) && is_reachable(file)).collect()
}

#[test]
fn output_is_private_and_a_private_directory_stays_so() {
    let (_mock, session) = start();
    let writers = COMMANDS.into_iter().filter(|(line, _)| line.ends_with("OUT"));
    for (number, (line, effect)) in writers.enumerate() {
        let modes: &[_] =
            if effect == WritesPrivate { &[None, Some(0o755), Some(0o700)] } else { &[Some(0o700)] };
        for mode in modes {
            let name = format!("out{number}.{}", mode.unwrap_or(0));
            let out = session.path(&name);
            if let Some(mode) = mode {
                fs::create_dir(&out).unwrap();
                fs::set_permissions(&out, Permissions::from_mode(*mode)).unwrap();
            }
            let run = session.run(&line.replace("OUT", &name));
            assert!(!files(&out).is_empty(), "{line}: {}", run.stderr);
            assert_eq!(exposed(&out), Vec::<PathBuf>::new(), "{line}, {mode:?}");
        }
    }
}

#[test]
fn an_update_closes_an_old_mirror_to_other_users_but_not_to_a_chosen_group() {
    let (_mock, session) = Mock::start();
    session.run("mirror @ --out copy").expect(0);
    for (before, after) in [(0o755, 0o700), (0o750, 0o750)] {
        fs::set_permissions(session.path("copy"), Permissions::from_mode(before)).unwrap();
        session.run("mirror @ --out copy").expect(0);
        assert_eq!(fs::metadata(session.path("copy")).unwrap().mode() & 0o777, after);
    }
}
