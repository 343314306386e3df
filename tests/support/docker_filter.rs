//! Runs a command without the system calls that redrive or its tests use and that Docker's default seccomp profile
//! denies. `.ci/restricted` starts it.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use redrive_tests::seccomp::refuse;
use syscalls::Sysno;

fn main() -> Result<(), String> {
    let mut arguments = env::args_os().skip(1);
    let program = arguments.next().ok_or("usage: docker-filter COMMAND [ARGUMENT...]")?;

    refuse(&[Sysno::io_uring_setup, Sysno::unshare, Sysno::mount], Errno::EPERM);
    // With this error, the C library falls back to `clone`.
    refuse(&[Sysno::clone3], Errno::ENOSYS);

    let error = Command::new(&program).args(arguments).exec();
    Err(format!("cannot run {}: {error}", program.display()))
}
