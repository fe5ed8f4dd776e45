//! Identifies a process safely against PID reuse: by PID and start time, with signals sent through
//! a pidfd.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use crate::state::Process;

/// The process's start time in clock ticks since boot, or `None` if it does not exist or is a
/// zombie. This is field 22 of `/proc/<pid>/stat`.
pub fn start_time(pid: i32) -> Option<u64> {
    start_time_in(std::fs::read(format!("/proc/{pid}/stat"))).ok()?
}

/// As [`start_time`], but an error that does not show the process to be gone is returned.
fn start_time_in(stat: io::Result<Vec<u8>>) -> io::Result<Option<u64>> {
    match stat {
        // A process chooses its name, which need not be UTF-8.
        Ok(stat) => Ok(parse_stat(&String::from_utf8_lossy(&stat))),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn parse_stat(stat: &str) -> Option<u64> {
    // The second field is the name, which may contain spaces and parentheses. `rest` begins with
    // the third field, the state, in which `Z` is a zombie and `X` is a dead process.
    let rest = &stat[stat.rfind(')')? + 2..];
    let mut fields = rest.split(' ');
    if matches!(fields.next()?, "Z" | "X") {
        return None;
    }
    // Skip fields 4 to 21.
    fields.nth(18)?.parse().ok()
}

impl Process {
    /// Identifies the process that currently has this PID.
    pub fn of(pid: i32) -> Option<Process> {
        start_time(pid).map(|start_time| Process { pid, start_time })
    }

    pub fn is_alive(&self) -> bool {
        start_time(self.pid) == Some(self.start_time)
    }

    /// As [`Self::is_alive`], but fails if that cannot be determined, as without a free descriptor.
    pub(crate) fn try_is_alive(&self) -> io::Result<bool> {
        let stat = std::fs::read(format!("/proc/{}/stat", self.pid));
        Ok(start_time_in(stat)? == Some(self.start_time))
    }

    /// Opens a descriptor that becomes readable when the process exits. Returns `None` if it has
    /// already exited.
    pub fn pidfd(&self) -> io::Result<Option<OwnedFd>> {
        let fd = match pidfd_open(self.pid) {
            Ok(fd) => fd,
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(None),
            Err(error) => return Err(error),
        };
        // The start time is checked after the open, which proves that the descriptor refers to this
        // process.
        Ok(self.is_alive().then_some(fd))
    }

    /// Sends a signal. Returns false if the process has already exited.
    pub fn signal(&self, signal: i32) -> io::Result<bool> {
        let Some(fd) = self.pidfd()? else {
            return Ok(false);
        };
        // SAFETY: plain system call on a descriptor that we own; no pointers but a null siginfo.
        let result = unsafe {
            libc::syscall(
                libc::SYS_pidfd_send_signal,
                fd.as_raw_fd(),
                signal,
                std::ptr::null::<()>(),
                0,
            )
        };
        if result == 0 {
            return Ok(true);
        }
        let error = io::Error::last_os_error();
        if error.raw_os_error() == Some(libc::ESRCH) {
            Ok(false)
        } else {
            Err(error)
        }
    }
}

pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: plain system call without pointers.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just given us this descriptor, nobody else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_start_time_is_parsed_despite_parentheses_in_the_name() {
        let tail = "S 1 1 1 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 1 2";
        assert_eq!(super::parse_stat(&format!("7 (a b) c) {tail}")), Some(4242));
        assert_eq!(
            super::parse_stat(&format!("7 (x) {}", tail.replacen('S', "Z", 1))),
            None
        );
    }

    #[test]
    fn a_process_is_identified_by_its_pid_and_start_time() {
        let me = super::Process::of(std::process::id() as i32).unwrap();
        assert!(me.is_alive() && me.signal(0).unwrap());
        let other = super::Process {
            start_time: me.start_time + 1,
            ..me
        };
        assert!(!other.is_alive() && !other.signal(0).unwrap());
    }

    #[test]
    fn only_a_missing_process_counts_as_dead() {
        let found = |code| super::start_time_in(Err(std::io::Error::from_raw_os_error(code))).ok();
        let codes = [libc::ENOENT, libc::ESRCH, libc::EMFILE];
        assert_eq!(codes.map(found), [Some(None), Some(None), None]);
    }
}
