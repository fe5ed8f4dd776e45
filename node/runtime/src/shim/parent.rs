//! `caravel shim parent`: forks a shim (the process that supervises one container) for each request
//! of the daemon, so that all shims share one copy of the program's data (ADR 26).
//!
//! The parent holds no state, and exits when the daemon closes the socket between them. Running
//! shims do not depend on the parent.
#![allow(unsafe_code)]

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::{ForkResult, fork};

use super::title::ProcessTitle;
use super::{Report, send};
use crate::host::cgroup::Hierarchy;
use crate::host::fds;

/// Reads requests from the socket on stdin. Each request has a container's directory, and a pipe on
/// which the shim reports to the daemon. Each forked child calls `shim`, and returns that
/// function's result as its exit code.
pub fn run(shim: fn(&Path, File) -> i32) -> i32 {
    let mut title = ProcessTitle::of_this_process();
    title.set(&[b"shim", b"parent"]);
    // Detect the cgroup hierarchy now, so that every shim inherits the cached result instead of
    // reading the mount table.
    Hierarchy::detect();
    on_child_exit(SigHandler::SigIgn);
    loop {
        let Ok((dir, mut pipes)) = fds::receive(&std::io::stdin()) else {
            return 1;
        };
        // A message without a pipe means that the daemon has closed the socket.
        let Some(mut report) = pipes.pop().map(File::from) else {
            return 0;
        };
        // SAFETY: this process has one thread.
        match unsafe { fork() } {
            Ok(ForkResult::Parent { .. }) => {}
            Ok(ForkResult::Child) => {
                on_child_exit(SigHandler::SigDfl);
                title.set(&[b"shim", b"run", &dir]);
                return shim(Path::new(OsStr::from_bytes(&dir)), report);
            }
            Err(errno) => {
                let message = format!("failed to fork the shim: {errno}");
                send(&mut report, &Report::Failed(message));
            }
        }
    }
}

/// Sets the SIGCHLD disposition. While the signal is ignored, the kernel reaps the children.
fn on_child_exit(handler: SigHandler) {
    // SAFETY: the callers pass only `SigIgn` or `SigDfl`, never a handler function.
    let _ = unsafe { signal(Signal::SIGCHLD, handler) };
}
