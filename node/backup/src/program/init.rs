//! The init process (PID 1) of the PID namespace in which a backup program, restic or tar, runs.
//! The init process joins the cgroup, starts the program, and exits with the program's status.
//!
//! `restic unlock` gets a low PID, and every other command a high one. The reason is that restic
//! writes its PID into each repository lock, and `unlock` keeps a lock from this host if a process
//! has that PID. If every restic had the same PID, `unlock` would find itself and keep stale locks.
//!
//! `unlock` tests for that process by sending SIGHUP. In a PID namespace, the signal cannot hit an
//! unrelated program.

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
/// the exit code, and the text that the caller must print. Only the helper returns any text.
///
/// # Errors
/// The program could not be started.
pub fn main(program: &OsString, args: &[OsString]) -> std::io::Result<(ExitCode, &'static str)> {
    if let Ok(cgroup) = std::env::var(CGROUP_VARIABLE) {
        // With cgroup v1, some hierarchies may reject the process while the others accept it.
        let _ = Hierarchy::detect().attach(&cgroup, std::process::id());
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

/// Determines the PID of this process's next child, which is the program.
fn choose_next_pid() {
    if std::env::var_os(LOW_PID_VARIABLE).is_some() {
        // The command is `restic unlock`. On a kernel without `ns_last_pid`, the other commands run
        // as PID 2, so `unlock` must get a different one.
        use_up_one_pid();
        return;
    }
    // Give restic the PID that this process has on the node, so that restic's messages about a lock
    // identify a process there. `/proc` is still the node's, so it shows that PID.
    let link = std::fs::read_link("/proc/self").unwrap_or_default();
    let pid_on_node: u32 = link.to_string_lossy().parse().unwrap_or(0);
    let next_pid = pid_on_node.max(HIGH_PID);
    // The kernel gives the next process the PID after this one.
    let _ = std::fs::write("/proc/sys/kernel/ns_last_pid", (next_pid - 1).to_string());
}

/// Starts a thread that does nothing. Thread IDs and PIDs come from the same counter.
fn use_up_one_pid() {
    let nothing = || ();
    spawn::in_parallel(nothing, nothing);
}
