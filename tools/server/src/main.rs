//! The `redrive-server` program.

fn main() -> std::process::ExitCode {
    redrive_server::run(std::env::args_os())
}
