//! Delivers a container's last output to attached clients that read slowly. A child process does
//! this, so that the shim (the container's supervising process) can exit, which tells the daemon
//! that the container has exited.
#![allow(unsafe_code)]

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::unistd::{ForkResult, fork};

/// Forks a child that writes `rest` to `client` and exits. The child gives up if the client reads nothing for `stall_timeout`.
pub fn deliver(mut client: &UnixStream, rest: &[u8], stall_timeout: Duration) {
    // SAFETY: the shim has one thread.
    if let Ok(ForkResult::Child) = unsafe { fork() } {
        let _ = client.set_nonblocking(false);
        let _ = client.set_write_timeout(Some(stall_timeout));
        let _ = client.write_all(rest);
        // SAFETY: ends the child without running the shim's destructors.
        unsafe { libc::_exit(0) }
    }
}
