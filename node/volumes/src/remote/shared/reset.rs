//! Kills a process and resets its TCP connections. After a plain kill, the kernel would go on
//! sending what the process had queued.
#![allow(unsafe_code)]

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{self, Signal};
use nix::sys::socket::{setsockopt, sockopt::Linger};
use nix::unistd::Pid;

/// Kills the process. It is sent SIGKILL even if its connections cannot be reset.
pub(super) fn kill(pid: i32) -> io::Result<()> {
    let send = |signal: Signal| signal::kill(Pid::from_raw(pid), signal);
    // Stop the process first, so that it cannot open another connection.
    let _ = send(Signal::SIGSTOP);
    let reset = reset_on_close(pid);
    let killed = send(Signal::SIGKILL).map_err(io::Error::from);
    match reset.and(killed) {
        // The process has already exited.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ESRCH | libc::ENOENT)) => Ok(()),
        result => result,
    }
}

/// Sets `SO_LINGER` to zero on the process's sockets, so that closing them discards unsent data.
fn reset_on_close(pid: i32) -> io::Result<()> {
    // SAFETY: the call takes no pointer, and returns a new descriptor.
    let process = unsafe { owned(libc::syscall(libc::SYS_pidfd_open, pid, 0)) }?;
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let Ok(number) = entry?.file_name().to_string_lossy().parse::<RawFd>() else {
            continue;
        };
        // Duplicate the process's descriptor into this process. Both refer to the same socket.
        // SAFETY: the call takes no pointer, and returns a new descriptor.
        let copy = unsafe {
            owned(libc::syscall(
                libc::SYS_pidfd_getfd,
                process.as_raw_fd(),
                number,
                0,
            ))
        };
        let discard = libc::linger {
            l_onoff: 1,
            l_linger: 0,
        };
        match copy.and_then(|copy| setsockopt(&copy, Linger, &discard)) {
            Ok(()) | Err(Errno::ENOTSOCK | Errno::EBADF) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// # Safety
/// `result` must be the return value of a system call that creates a new descriptor.
unsafe fn owned(result: libc::c_long) -> nix::Result<OwnedFd> {
    let number = RawFd::try_from(Errno::result(result)?).map_err(|_| Errno::EOVERFLOW)?;
    // SAFETY: nothing else owns a new descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Write};
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;

    #[test]
    fn queued_data_is_never_delivered() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let timeout = std::time::Duration::from_secs(30);
        let mut client =
            caravel_host::net::connect_blocking(listener.local_addr().unwrap(), timeout).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.set_nonblocking(true).unwrap();
        while client.write(&[0; 4096]).is_ok() {}
        let mut socket_owner = Command::new("sleep")
            .arg("60")
            .stdin(OwnedFd::from(client))
            .spawn()
            .unwrap();
        kill(socket_owner.id().try_into().unwrap()).unwrap();
        socket_owner.wait().unwrap();
        let received = io::copy(&mut server, &mut io::sink());
        assert_eq!(received.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}
