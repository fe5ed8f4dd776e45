//! Drives an external OCI runtime such as crun or runsc, through its runc-compatible command line.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::host::process::pidfd_open;
use crate::state::Sandbox;

/// The timeout of each runtime command.
const TIMEOUT: Duration = Duration::from_secs(25);

/// The runtime of one container.
pub struct ExternalRuntime<'a> {
    program: &'a Path,
    /// The container's directory, which is the OCI bundle. Its name is the container's ID.
    dir: &'a Path,
}

/// The streams of a new process.
pub enum Streams {
    /// The runtime sends the terminal's master descriptor to the socket at this path.
    Terminal(PathBuf),
    /// Stdin, stdout and stderr.
    Pipes([OwnedFd; 3]),
}

impl<'a> ExternalRuntime<'a> {
    /// Returns `None` unless the sandbox has an external runtime.
    pub fn of(sandbox: &'a Sandbox, dir: &'a Path) -> Option<Self> {
        let program = sandbox.spec.runtime.as_deref()?;
        Some(Self { program, dir })
    }

    /// Creates the container, and returns the PID of its process. That process becomes the caller's
    /// child, because the caller is a subreaper.
    pub fn create(&self, streams: Streams) -> Result<i32, String> {
        let options = ["--bundle".as_ref(), self.dir.as_os_str()];
        self.spawn("create", &options, &self.dir.join("init"), streams)
    }

    /// Like [`Self::create`], but starts the additional process that `file` describes.
    pub fn exec(&self, file: &Path, streams: Streams) -> Result<i32, String> {
        let options = ["--detach".as_ref(), "--process".as_ref(), file.as_os_str()];
        self.spawn("exec", &options, file, streams)
    }

    pub fn start(&self) -> Result<(), String> {
        self.run_subcommand(&["start"], &[])
    }

    pub fn kill(&self, signal: i32) -> Result<(), String> {
        self.run_subcommand(&["kill"], &[&signal.to_string()])
    }

    pub fn delete(&self) -> Result<(), String> {
        self.run_subcommand(&["delete", "--force"], &[])
    }

    /// Runs the runtime with the arguments `before`, the container's ID, and then `after`.
    fn run_subcommand(&self, before: &[&str], after: &[&str]) -> Result<(), String> {
        let log = self.dir.join(format!("{}.log", before[0]));
        let mut command = self.command(&log);
        command.args(before).arg(self.id()).args(after);
        self.run(command, &log)
    }

    /// Runs a subcommand that starts a process, and returns that process's PID. The paths of the
    /// log and the PID file are `stem` with an extension.
    fn spawn(
        &self,
        verb: &str,
        options: &[&OsStr],
        stem: &Path,
        streams: Streams,
    ) -> Result<i32, String> {
        let (log, pid_file) = (stem.with_extension("runtime"), stem.with_extension("pid"));
        let mut command = self.command(&log);
        command
            .arg(verb)
            .args(options)
            .arg("--pid-file")
            .arg(&pid_file);
        match streams {
            Streams::Terminal(socket) => command.arg("--console-socket").arg(socket),
            Streams::Pipes([stdin, stdout, stderr]) => {
                command.stdin(stdin).stdout(stdout).stderr(stderr)
            }
        };
        command.arg(self.id());
        let ran = self.run(command, &log);
        let pid = std::fs::read_to_string(&pid_file).unwrap_or_default();
        let _ = std::fs::remove_file(pid_file);
        ran?;
        let pid = pid.trim().parse().ok().filter(|pid| *pid > 1);
        pid.ok_or_else(|| format!("{} {verb} wrote no process ID", self.program.display()))
    }

    fn id(&self) -> &OsStr {
        self.dir.file_name().unwrap_or_default()
    }

    fn command(&self, log: &Path) -> Command {
        let mut command = Command::new(self.program);
        command
            .arg("--root")
            .arg(self.dir.join("oci"))
            .arg("--log")
            .arg(log);
        command.args(["--log-format", "json"]);
        // The node's systemd unit may set these variables. If runc inherited them, it would wait
        // for the container to report that it is ready.
        command.env_remove("NOTIFY_SOCKET").env_remove("LISTEN_FDS");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command
    }

    fn run(&self, mut command: Command, log: &Path) -> Result<(), String> {
        let failed =
            |why: &dyn std::fmt::Display| format!("OCI runtime {}: {why}", self.program.display());
        let mut child = command.spawn().map_err(|error| failed(&error))?;
        // Close this process's copies of the streams.
        drop(command);
        let has_exited = pidfd_open(child.id().cast_signed()).is_ok_and(|process| {
            let mut watched = [PollFd::new(
                std::os::fd::AsFd::as_fd(&process),
                PollFlags::POLLIN,
            )];
            let limit = PollTimeout::try_from(TIMEOUT).unwrap_or(PollTimeout::MAX);
            while poll(&mut watched, limit) == Err(nix::errno::Errno::EINTR) {}
            watched[0].any() == Some(true)
        });
        if !has_exited {
            let _ = child.kill();
        }
        let status = child.wait().map_err(|error| failed(&error))?;
        let why = last_error(&std::fs::read_to_string(log).unwrap_or_default());
        let _ = std::fs::remove_file(log);
        if !has_exited {
            let seconds = TIMEOUT.as_secs();
            return Err(failed(&format!("no response within {seconds} s")));
        }
        if status.success() {
            return Ok(());
        }
        match why {
            // The runtime's message is cut to 900 characters.
            Some(why) => Err(failed(&format!("{why:.900}"))),
            None => Err(failed(&status)),
        }
    }
}

fn last_error(log: &str) -> Option<String> {
    let entries = log
        .lines()
        .rev()
        .map(serde_json::from_str::<serde_json::Value>);
    let entry = entries.flatten().find(|entry| entry["level"] == "error")?;
    entry["msg"].as_str().map(str::to_owned)
}
