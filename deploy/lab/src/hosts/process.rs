//! Tracks processes that outlive the command that started them. They are identified by PID and
//! start time, because a PID may be reused.

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    /// Field 22 of `/proc/PID/stat`, in clock ticks since boot.
    start: u64,
}

impl Process {
    pub fn of(pid: i32) -> Option<Self> {
        Some(Self {
            pid,
            start: start_time(pid)?,
        })
    }

    pub fn save(self, path: &Path) -> anyhow::Result<()> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(path, format!("{} {}\n", self.pid, self.start))
            .with_context(|| format!("write {}", path.display()))
    }

    /// Loads the process recorded in `path`, if it is still running.
    pub fn load(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        let (pid, start) = text.trim().split_once(' ')?;
        let known = Self {
            pid: pid.parse().ok()?,
            start: start.parse().ok()?,
        };
        known.runs().then_some(known)
    }

    pub fn runs(self) -> bool {
        start_time(self.pid) == Some(self.start)
    }

    /// Whether the main thread has exited while other threads still run. Those threads may still
    /// hold the process's ports.
    fn is_exiting(self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid)).map_or(0, Iterator::count);
        threads > 1 && state(self.pid).is_some_and(|state| state == "Z")
    }

    /// Whether the process is stopped, as by SIGSTOP.
    pub fn is_stopped(self) -> bool {
        self.runs() && state(self.pid).is_some_and(|state| state == "T")
    }

    pub fn send(self, signal: Signal) -> anyhow::Result<()> {
        anyhow::ensure!(self.runs(), "process {} has exited", self.pid);
        kill(Pid::from_raw(self.pid), signal)
            .with_context(|| format!("send {signal} to process {}", self.pid))
    }

    /// Sends `signal`, and waits up to `timeout` for the process to exit.
    pub fn end(self, signal: Signal, timeout: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + timeout;
        if self.runs() {
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
        while self.runs() || self.is_exiting() {
            anyhow::ensure!(
                Instant::now() < end,
                "process {} did not exit within {} s of {signal}",
                self.pid,
                timeout.as_secs()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

fn state(pid: i32) -> Option<String> {
    Some(fields(pid)?.split(' ').next()?.to_owned())
}

/// Returns the fields of `/proc/PID/stat` that follow the command name.
fn fields(pid: i32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses, and may itself contain parentheses.
    Some(stat.rsplit_once(") ")?.1.to_owned())
}

/// Returns the process's start time, or `None` if it does not exist or is a zombie.
fn start_time(pid: i32) -> Option<u64> {
    let fields = fields(pid)?;
    let mut fields = fields.split(' ');
    let state = fields.next()?;
    if state == "Z" || state == "X" {
        return None;
    }
    // The state is field 3, and the start time is field 22.
    fields.nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_identified_by_pid_and_start_time() {
        let me = Process::of(std::process::id() as i32).unwrap();
        assert!(me.runs());
        assert!(
            !Process {
                start: me.start + 1,
                ..me
            }
            .runs()
        );
    }
}
