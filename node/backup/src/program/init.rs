//! restic and tar each run in a PID namespace of their own, and this is its init process (PID 1).
//! The init process joins the cgroup, starts the program, and exits with the program's status.
//!
//! restic records its host name and its PID in each repository lock. `restic unlock` removes a lock
//! from the same host if no process has the lock's PID, which it tests by sending SIGHUP. In a PID
//! namespace, that signal cannot hit an unrelated program. But if every restic had the same PID,
//! `unlock` would find itself under that PID and keep every lock. So `unlock` gets a low PID, and
//! every other command gets a high PID.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode};

use caravel_runtime::cgroup::Hierarchy;

pub use crate::program::process::COMMAND;
use crate::program::process::{
    CGROUP_VARIABLE, EXIT_NOT_FOUND, EXIT_SIGNAL_BASE, LOW_PID_VARIABLE,
};
use crate::restic::directory;
use crate::spawn;

/// The lowest PID of any command except `restic unlock`. The thread IDs of `restic unlock` stay
/// below it.
const HIGH_PID: u32 = 1000;

/// Runs `program`, which is an executable or the built-in helper [`directory::PROGRAM`]. Returns
/// the exit code, and the text for standard output.
///
/// # Errors
/// The program could not be started.
pub fn main(program: &OsString, args: &[OsString]) -> std::io::Result<(ExitCode, &'static str)> {
    if let Ok(group) = std::env::var(CGROUP_VARIABLE) {
        // With cgroup v1, some hierarchies may reject the process while the others accept it.
        let _ = Hierarchy::detect().attach(&group, std::process::id());
    }
    if program == directory::PROGRAM {
        return Ok((ExitCode::SUCCESS, directory::main(args)));
    }
    choose_next_pid();
    // Use a shell's exit codes for a program that was killed or not found.
    let code = match Command::new(program).args(args).status() {
        Ok(status) => status
            .code()
            .unwrap_or(EXIT_SIGNAL_BASE + status.signal().unwrap_or_default()),
        Err(error) if error.kind() == ErrorKind::NotFound => EXIT_NOT_FOUND,
        Err(error) => return Err(error),
    };
    Ok((ExitCode::from(code as u8), ""))
}

fn choose_next_pid() {
    if std::env::var_os(LOW_PID_VARIABLE).is_some() {
        // The command is `restic unlock`. On a kernel without `ns_last_pid`, the other commands run
        // as PID 2. Start a thread only to use up that PID, so that `unlock` gets a different one.
        spawn::in_parallel(|| (), || ());
        return;
    }
    // `/proc` is still the node's, so it shows this process's PID outside the namespace. Give
    // restic that number as its PID inside, so that the PID in restic's messages about a lock
    // identifies a process on the node.
    let pid_on_node = std::fs::read_link("/proc/self").unwrap_or_default();
    let next = pid_on_node
        .to_string_lossy()
        .parse()
        .unwrap_or(0)
        .max(HIGH_PID);
    let _ = std::fs::write("/proc/sys/kernel/ns_last_pid", (next - 1).to_string());
}
