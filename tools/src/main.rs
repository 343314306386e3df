//! The `redrive` command.

#![deny(unsafe_code)]

use std::process::ExitCode;

use redrive::internals::BoundedAllocator;

#[global_allocator]
static ALLOCATOR: BoundedAllocator = BoundedAllocator;

fn main() -> ExitCode {
    redrive_tools::run_bounded(std::env::args_os())
}
