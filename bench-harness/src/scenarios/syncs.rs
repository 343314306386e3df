//! Counts the syncs of a process with strace.

use std::fs;
use std::process::{Command, Stdio};

use crate::suite::{Bench, Outcome, stdout_of};

/// `getppid` is the call of [`mark`].
const TRACED: &str = "trace=fsync,fdatasync,syncfs,sync,msync,getppid";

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
pub(super) fn count(b: &Bench, command: &Command) -> Outcome<usize> {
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

fn parse(trace: &str) -> usize {
    let section = trace.split("getppid(").nth(1).unwrap_or(trace);
    // A call may take two lines, of which only the first has its parenthesis.
    section.lines().filter(|line| line.contains("sync(") || line.contains("syncfs(")).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_syncs_between_two_marks_count_and_each_counts_once() {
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
            assert_eq!(parse(trace), 4);
        }
    }
}
