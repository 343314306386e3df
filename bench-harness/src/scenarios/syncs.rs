//! Counts the syncs of a process with strace.

use std::fs;
use std::process::{Command, Stdio};

use crate::suite::{Bench, Outcome, stdout_of};

/// `getppid` is the call of [`mark`].
const TRACED: &str = "trace=fsync,fdatasync,syncfs,sync,msync,getppid";

#[derive(Debug, Default, PartialEq)]
pub(super) struct Syncs {
    pub(super) count: usize,
    /// The syncs that began while another was in flight.
    pub(super) overlapping: usize,
    pub(super) most_at_once: usize,
}

/// Returns whether strace works here. If not, reports the counts as skipped.
pub(super) fn can_trace(b: &mut Bench) -> bool {
    let works = stdout_of(&mut strace("/dev/null".as_ref(), &Command::new("true"))).is_ok();
    if !works {
        b.skip("the counts of syncs", "install strace, and allow ptrace");
    }
    works
}

/// In a traced process, starts or ends the section whose syncs count. Without a section, all syncs count.
pub(super) fn mark() {
    let _ = std::os::unix::process::parent_id();
}

/// Runs a command to its end, and counts the syncs of all its threads.
pub(super) fn trace(b: &Bench, command: &Command) -> Outcome<Syncs> {
    let dir = b.temp_dir()?;
    let path = dir.path().join("trace");
    stdout_of(&mut strace(&path, command))?;
    Ok(parse(&fs::read_to_string(path)?))
}

fn strace(output: &std::path::Path, command: &Command) -> Command {
    let mut strace = Command::new("strace");
    // With the seccomp filter, the other system calls keep their speed.
    strace.args(["-f", "--seccomp-bpf", "-e", TRACED, "-o"]).arg(output).stdin(Stdio::null());
    strace.arg(command.get_program()).args(command.get_args());
    strace
}

fn parse(trace: &str) -> Syncs {
    let section = trace.split("getppid(").nth(1).unwrap_or(trace);
    let mut syncs = Syncs::default();
    // A call takes two lines if another thread's line comes between its start and its end.
    let mut in_flight = 0_usize;
    for line in section.lines() {
        if line.contains("sync(") || line.contains("syncfs(") {
            syncs.count += 1;
            syncs.overlapping += usize::from(in_flight > 0);
            syncs.most_at_once = syncs.most_at_once.max(in_flight + 1);
            in_flight += usize::from(line.ends_with("<unfinished ...>"));
        } else if line.contains("sync resumed>") || line.contains("syncfs resumed>") {
            in_flight = in_flight.saturating_sub(1);
        }
    }
    syncs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_syncs_between_two_marks_count_and_unfinished_ones_overlap() {
        let calls = "\
7 fdatasync(3 <unfinished ...>
8 fsync(4 <unfinished ...>
9 fdatasync(5) = 0
7 <... fdatasync resumed>) = 0
8 <... fsync resumed>) = 0
7 fdatasync(3) = 0
";
        let marked = format!("7 fsync(3) = 0\n7 getppid() = 1\n{calls}7 getppid() = 1\n7 fsync(3) = 0\n");
        for trace in [calls, &marked] {
            assert_eq!(parse(trace), Syncs { count: 4, overlapping: 2, most_at_once: 3 });
        }
    }
}
