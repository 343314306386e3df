//! Three rules that hold for every command.
//!
//! - Exit status 0 means that the answer is whole and current.
//! - A default reads what a careful consumer would, and no cell of a CSV is a formula.
//! - SIGBUS becomes a message.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::num::NonZero;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::Signal;
use redrive::offsets_log::{OffsetCommit, OffsetKey};
use redrive::transaction_log::partition_for;
use redrive_tests::files::copy_tree;
use redrive_tests::logs::BatchSpec;
use redrive_tests::scale::scratch_dir;
use tempfile::TempDir;

use crate::common::{
    ABORT, EMPTY, assert_contains, batches, command, edit_file, handles_interrupt, hold, redrive, redrive_in,
    send_signal, value, wait_for, write_file, write_log, write_topic,
};
use crate::offsets_log::OffsetsLog;
use crate::read_latest::batch;
use crate::recover::copy_of_journal_fixture;
use crate::verify_advice::raft_state;

/// An id in partition 0 of 3, and one in partition 1. Each names both a transactional id and a group.
const IDS: [&str; 2] = ["c", "a"];

/// The exit statuses on the four directories of [`inputs`].
type Statuses = [i32; 4];

/// Each command, with its statuses if it answers from the records in a directory. `@` is a cluster that never answers.
const COMMANDS: [(&str, Option<Statuses>); 27] = [
    // These describe one broker, or the files that they are given, so a share of the partitions is whole for them.
    ("replay data", Some([0, 0, 3, 3])),
    ("profile data --runs=0", Some([0, 0, 3, 3])),
    ("verify data --transaction-partitions=3", Some([0, 0, 1, 3])),
    ("checkpoint data --out=out", Some([0, 0, 3, 3])),
    ("compact data --dry-run", Some([0, 0, 3, 3])),
    ("dump data", Some([0, 0, 3, 3])),
    // These answer for whole topics.
    ("list data", Some([0, 3, 3, 3])),
    ("offsets data", Some([0, 3, 0, 3])),
    ("read data --topic=orders --latest", Some([0, 3, 3, 3])),
    ("find-hanging data", Some([0, 3, 3, 3])),
    // These need only some partitions.
    ("list data --partition=0", Some([0, 0, 3, 3])),
    ("describe data c", Some([0, 0, 3, 3])),
    ("describe data a", Some([0, 3, 3, 3])),
    ("offsets data --partition=0", Some([0, 0, 0, 3])),
    ("offsets data --group=c", Some([0, 0, 0, 3])),
    ("offsets data --group=a", Some([0, 3, 0, 3])),
    ("offsets data --group=a --history", Some([0, 3, 0, 3])),
    ("read data orders-0", Some([0, 0, 3, 3])),
    ("describe-producers data orders-0", Some([0, 0, 3, 3])),
    ("find-hanging data --topic=orders --partition=0", Some([0, 0, 3, 3])),
    // These change a directory, or read none.
    ("abort data orders-0 --start-offset=0 --dry-run", None),
    ("recover data --dry-run", None),
    ("generate distinct --ids=1 --partitions=1 --out=out", None),
    ("mirror @ --out=out", None),
    ("probe @ --wait-for=serving", None),
    ("completions bash", None),
    ("man", None),
];

/// Writes three partitions of `__consumer_offsets` into a log directory.
fn write_groups(root: &Path) {
    for (id, number) in IDS.into_iter().zip(0..) {
        assert_eq!(partition_for(id.as_bytes(), NonZero::new(3).unwrap()), number);
        OffsetsLog::at(1000).commit(id, 1, 0).write(root, number);
    }
    OffsetsLog::at(1000).write(root, 2);
}

/// A directory whose `data` has three partitions of `orders` and of each coordinator's topic.
fn whole() -> TempDir {
    let dir = scratch_dir().unwrap();
    let root = dir.path().join("data");
    write_groups(&root);
    for number in 0..3 {
        let id = IDS.get(number as usize).map(|id| (id.as_bytes(), Some(value(EMPTY))));
        write_log(&root, number, &batches(id.as_slice()));
        write_topic(&root, &format!("orders-{number}"), &[batch(0, None, &format!("key-{number}=1"))]);
    }
    dir
}

/// A whole directory, a broker's share without partition 1 of any topic, a crashed store, and a crashed server. The
/// store's journal has records of `orders` and of the transaction log, but no offset commit.
fn inputs() -> [(&'static str, TempDir); 4] {
    let share = whole();
    for topic in ["orders", "__transaction_state", "__consumer_offsets"] {
        fs::remove_dir_all(share.path().join(format!("data/{topic}-1"))).unwrap();
    }

    let store = scratch_dir().unwrap();
    let fixture = copy_of_journal_fixture(&["__transaction_state-0", "orders-0", "orders-1"]);
    copy_tree(fixture.path(), &store.path().join("data")).unwrap();
    write_groups(&store.path().join("data"));

    let server = whole();
    let is_clean = false;
    write_file(server.path().join("data/redrive-raft-state"), raft_state(1, is_clean));

    [
        ("a whole directory", whole()),
        ("a share", share),
        ("a crashed store", store),
        ("a crashed server", server),
    ]
}

fn name_of(line: &str) -> &str {
    line.split(' ').next().unwrap()
}

/// The commands that the help lists.
pub(crate) fn command_names() -> BTreeSet<String> {
    let help = redrive(["-h"]).expect(0);
    let lines = help
        .text()
        .lines()
        .skip_while(|line| *line != "Commands:")
        .skip(1)
        .take_while(|line| !line.is_empty());
    // The continuation of a long description has an empty name.
    let names = lines.map(|line| name_of(&line[2..])).filter(|name| !["", "help"].contains(name));
    names.map(str::to_owned).collect()
}

#[test]
fn every_command_has_a_row() {
    assert_eq!(command_names(), BTreeSet::from(COMMANDS.map(|(line, _)| name_of(line).to_owned())));
}

#[test]
fn a_command_succeeds_only_if_the_input_lacks_nothing_that_it_needs() {
    let mut wrong = Vec::new();
    for (column, (input, dir)) in inputs().iter().enumerate() {
        for (line, statuses) in COMMANDS {
            let Some(statuses) = statuses else { continue };
            let run = redrive_in(dir, line);

            // A partial answer has what is known, and says what is not. The store's logs are still empty.
            let has_answer =
                !run.stdout.is_empty() || *input == "a crashed store" || line == "describe data a";
            let is_explained = run.code == Some(0) || !run.stderr.is_empty();
            if run.code != Some(statuses[column]) || !has_answer || !is_explained {
                wrong.push(format!("{line} on {input}: {:?}\n{}{}", run.code, run.text(), run.stderr));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_corrupt_length_before_intact_batches_is_no_torn_tail() {
    let log = [batch(0, None, "a=1"), batch(1, None, "a=2"), batch(2, None, "a=3")];
    // The length of a batch follows its base offset.
    let second_length = log[0].encode().len() + 8;
    for (length, is_held) in [(0, false), (i32::MAX / 2, false), (i32::MAX / 2, true)] {
        let dir = whole();
        let segment = write_topic(&dir.path().join("data"), "orders-0", &log);
        edit_file(&segment, |bytes| bytes[second_length..][..4].copy_from_slice(&length.to_be_bytes()));
        let _broker = is_held.then(|| hold(&dir.path().join("data")));

        for line in [
            "read data orders-0",
            "read data --topic=orders --latest",
            "describe-producers data orders-0",
            "find-hanging data",
            "compact data --topic=orders --dry-run",
            "verify data",
        ] {
            let run = redrive_in(&dir, line);
            assert_eq!(run.code, Some(1), "{line}, {length}, {is_held}: {}{}", run.text(), run.stderr);
        }
    }
}

/// Runs the first row of each command whose help has `phrase`, with further options.
fn run_those_with(phrase: &str, dir: &TempDir, options: &str) -> Vec<crate::common::Run> {
    let mut seen = BTreeSet::new();
    let lines = COMMANDS.iter().map(|(line, _)| *line).filter(|line| seen.insert(name_of(line)));
    let offering = lines.filter(|line| redrive([name_of(line), "--help"]).text().contains(phrase));
    let runs = Vec::from_iter(offering.map(|line| redrive_in(dir, &format!("{line} {options}"))));
    assert!(!runs.is_empty(), "no help has {phrase}");
    runs
}

#[test]
fn the_latest_value_is_a_committed_one_by_default() {
    let dir = whole();
    let mut log = vec![
        batch(0, None, "a=committed"),
        batch(1, Some(7), "a=aborted"),
        BatchSpec::marker(2, 7, 0, ABORT, 0),
        batch(3, Some(8), "a=open"),
    ];
    // A record after an open transaction is held back, so the committed value may be old.
    for (status, later) in [(0, None), (3, Some(batch(4, None, "a=later")))] {
        log.extend(later);
        write_topic(&dir.path().join("data"), "orders-0", &log);
        for run in run_those_with("--isolation <", &dir, "--key=a") {
            assert!(run.expect(status).text().ends_with("\"a\": \"committed\"\n"));
        }
    }
}

#[test]
fn a_row_with_a_formula_is_left_out_of_a_csv_and_fails_the_command() {
    for (group, topic) in
        [("=1+1", "orders"), (" @SUM(1)", "orders"), ("+1", "orders"), ("＝1", "orders"), ("b", "-1")]
    {
        let mut key = Vec::new();
        let mut commit = Vec::new();
        OffsetKey { group: group.as_bytes(), topic: topic.as_bytes(), partition: 0 }
            .encode(&mut key)
            .unwrap();
        OffsetCommit::new(5, 1000).encode(&mut commit).unwrap();
        let dir = whole();
        OffsetsLog::at(1000).append([(key, Some(commit))]).write(&dir.path().join("data"), 2);

        for run in run_those_with("- csv:", &dir, "--format=csv") {
            let run = run.expect(1);
            assert_eq!(run.text(), "a,orders,0,0\nc,orders,0,0\n");
            run.warns("formula");
        }
    }
}

#[test]
fn sigbus_ends_every_command_with_a_message() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let cluster = format!("--bootstrap-server={} --timeout=1ms", silent.local_addr().unwrap());
    for (line, _) in COMMANDS {
        // The command cannot end before the signal, because its first output blocks on a full pipe.
        let (mut reader, mut writer) = io::pipe().unwrap();
        let capacity = fcntl(&writer, FcntlArg::F_GETPIPE_SZ).unwrap();
        writer.write_all(&vec![b' '; capacity as usize]).unwrap();
        let dir = whole();
        let mut command = command();
        command.args(line.replace('@', &cluster).split(' ')).current_dir(&dir);
        let mut child = command.stdout(writer.try_clone().unwrap()).stderr(writer).spawn().unwrap();
        drop(command);

        wait_for("the signal handlers", || handles_interrupt(child.id()));
        send_signal(&child, Signal::SIGBUS);
        let mut output = String::new();
        reader.read_to_string(&mut output).unwrap();

        assert_eq!(child.wait().unwrap().code(), Some(3), "{line}");
        assert_contains(output.trim(), "redrive: cannot read a mapped file (SIGBUS)");
    }
}
