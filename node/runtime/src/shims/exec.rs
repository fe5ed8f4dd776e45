//! Runs a command in a container: starts a helper process (`caravel exec-helper`), passes it the
//! streams, and receives the command's exit code from it.
//!
//! This file extends [`Shims`], the built-in container runtime. A [`Session`] has the caller's ends
//! of the streams, and a future for the exit code.
//!
//! The daemon and the helper talk over a *control socket*, in this order:
//!
//! ```text
//! daemon -> helper   the pipes for stdin, stdout and stderr (none if there is a terminal)
//! helper -> daemon   Started, with the terminal if there is one; `exec_session` now returns
//! helper -> daemon   Exited(code), which resolves `Session::exit`
//! ```
//!
//! `Failed` may replace either of the helper's messages.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::socket::{AddressFamily, Shutdown, SockFlag, SockType, shutdown, socketpair};
use nix::unistd::pipe2;
use oci_spec::runtime::{BoxBuilder, Process as OciProcess, Spec as OciSpec};
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe;
use tokio::process::Child;
use tokio::sync::{mpsc, oneshot};

use super::terminal::Terminal;
use super::{Shims, background, program};
use crate::container::exec_helper::Message;
use crate::host::fds;
use crate::runtime::{RuntimeError, Session};
use crate::spec::ExecSpec;
use crate::state::ContainerState;

/// The helper must have started the command within this time.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The helper process and the control socket to it. Dropping this struct closes the socket, which
/// makes the helper kill the command.
struct Helper {
    control: AsyncFd<OwnedFd>,
    child: Child,
}

impl Helper {
    /// Receives the next message, and the terminal if the helper has sent one with it.
    async fn receive_message(&self) -> io::Result<(Message, Option<OwnedFd>)> {
        let (bytes, mut received_fds) = loop {
            let mut guard = self.control.readable().await?;
            if let Ok(result) = guard.try_io(|control| fds::receive(control.get_ref())) {
                break result?;
            }
        };
        if bytes.is_empty() {
            return Err(io::Error::other("the exec helper exited without a report"));
        }
        Ok((serde_json::from_slice(&bytes)?, received_fds.pop()))
    }

    /// Waits for the command's exit code. Then it drops `running`, which tells the terminal's
    /// reader that the command has exited.
    async fn wait_for_exit(
        mut self,
        id: String,
        running: oneshot::Sender<()>,
    ) -> Result<i32, RuntimeError> {
        let last_message = self.receive_message().await;
        drop(running);
        let _ = self.child.wait().await;
        match last_message {
            Ok((Message::Exited(code), _)) => Ok(code),
            Ok((Message::Failed(message), _)) => Err(exec_error(&id, message)),
            Ok((Message::Started, _)) => Err(exec_error(&id, "unexpected message")),
            Err(error) => Err(exec_error(&id, error)),
        }
    }
}

impl Shims {
    pub(super) async fn exec_session(
        &self,
        id: &str,
        spec: ExecSpec,
    ) -> Result<Session, RuntimeError> {
        let dir = self.directory(id)?;
        match self.read_state(id)? {
            ContainerState::Running(_) => {}
            _ => return Err(RuntimeError::NotRunning(id.to_owned())),
        }
        let io_failed = |error: io::Error| exec_error(id, error);
        let process_file = self.write_process_file(id, &dir, &spec)?;
        let (control, child) = self
            .spawn_helper(&dir, &process_file, &spec)
            .map_err(io_failed)?;
        // The steps below fill in the session's fields.
        let mut session = Session {
            kill: None,
            stdin: None,
            stdout: None,
            stderr: None,
            resize: None,
            exit: Box::pin(std::future::pending()),
        };
        send_streams(&control, &spec, &mut session).map_err(io_failed)?;
        fds::set_nonblocking(&control).map_err(io_failed)?;
        // Probes and lifecycle hooks set `kill_children`. Shutting down the socket for writing
        // makes the helper kill the command, and still lets the helper report the exit.
        if spec.kill_children {
            let control_copy = control.try_clone().map_err(io_failed)?;
            session.kill = Some(Box::new(move || {
                let _ = shutdown(control_copy.as_raw_fd(), Shutdown::Write);
            }));
        }
        let mut helper = Helper {
            control: fds::watch(control).map_err(io_failed)?,
            child,
        };

        // Dropping `running` tells the terminal's reader that the command has exited.
        let (running, exited) = oneshot::channel();
        let first_message = tokio::time::timeout(START_TIMEOUT, helper.receive_message())
            .await
            .map_err(|_| RuntimeError::Timeout(START_TIMEOUT))?;
        match first_message.map_err(io_failed)? {
            (Message::Started, None) => {}
            (Message::Started, Some(terminal)) => {
                attach_terminal(&mut session, terminal, spec.stdin, exited).map_err(io_failed)?;
            }
            (Message::Failed(message), _) => {
                let _ = helper.child.wait().await;
                return Err(exec_error(id, message));
            }
            // The helper has reported the exit without reporting the start.
            (Message::Exited(code), _) => {
                let _ = helper.child.wait().await;
                session.exit = Box::pin(std::future::ready(Ok(code)));
                return Ok(session);
            }
        }
        session.exit = Box::pin(helper.wait_for_exit(id.to_owned(), running));
        Ok(session)
    }

    /// Writes the command's OCI process to a new file in the container's directory, for the helper
    /// to read.
    fn write_process_file(
        &self,
        id: &str,
        dir: &Path,
        spec: &ExecSpec,
    ) -> Result<PathBuf, RuntimeError> {
        let oci = OciSpec::load(dir.join("config.json")).map_err(|error| exec_error(id, error))?;
        let Some(process) = build_process(&oci, spec) else {
            return Err(exec_error(id, "the container has no process"));
        };
        let number = self.exec_number.fetch_add(1, Ordering::Relaxed);
        let file = dir.join(format!("x{}-{number}", std::process::id()));
        let json = serde_json::to_vec(&process).map_err(|error| exec_error(id, error))?;
        std::fs::write(&file, json).map_err(|error| exec_error(id, error))?;
        Ok(file)
    }

    /// Starts the helper for the container in `dir`. Returns the control socket and the helper's
    /// process.
    fn spawn_helper(
        &self,
        dir: &Path,
        process_file: &Path,
        spec: &ExecSpec,
    ) -> io::Result<(OwnedFd, Child)> {
        let (ours, theirs) = socketpair(
            AddressFamily::Unix,
            SockType::SeqPacket,
            None,
            SockFlag::SOCK_CLOEXEC,
        )?;
        let mode = if spec.tty {
            "tty"
        } else if spec.kill_children {
            "probe"
        } else {
            "streams"
        };
        let child = program::command(&self.config.program)
            .args([
                OsStr::new("exec-helper"),
                dir.as_os_str(),
                process_file.as_os_str(),
            ])
            .arg(mode)
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/")
            .spawn()?;
        Ok((ours, child))
    }
}

fn exec_error(id: &str, why: impl std::fmt::Display) -> RuntimeError {
    RuntimeError::Exec {
        id: id.to_owned(),
        message: why.to_string(),
    }
}

/// Creates a pipe for each requested stream, unless the command gets a terminal. One end goes into
/// `session`, and the other is sent to the helper, with a letter that names the stream.
fn send_streams(control: &OwnedFd, spec: &ExecSpec, session: &mut Session) -> io::Result<()> {
    let mut letters = Vec::new();
    let mut helper_ends: Vec<OwnedFd> = Vec::new();
    if !spec.tty {
        if spec.stdin {
            let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
            session.stdin = Some(Box::new(pipe::Sender::from_owned_fd(nonblocking(write)?)?));
            letters.push(b'i');
            helper_ends.push(read);
        }
        if spec.stdout {
            let (read, write) = output_pipe()?;
            session.stdout = Some(Box::new(read));
            letters.push(b'o');
            helper_ends.push(write);
        }
        if spec.stderr {
            let (read, write) = output_pipe()?;
            session.stderr = Some(Box::new(read));
            letters.push(b'e');
            helper_ends.push(write);
        }
    }
    // An empty message would look like a closed socket.
    if letters.is_empty() {
        letters.push(b'-');
    }
    let raw: Vec<i32> = helper_ends.iter().map(|fd| fd.as_raw_fd()).collect();
    fds::send(control, &letters, &raw)?;
    Ok(())
}

/// Creates a pipe that the daemon reads from, and that the command writes to.
fn output_pipe() -> io::Result<(pipe::Receiver, OwnedFd)> {
    let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
    Ok((pipe::Receiver::from_owned_fd(nonblocking(read)?)?, write))
}

/// Connects `session` to the command's terminal. `exited` tells the terminal's reader that the
/// command has exited.
fn attach_terminal(
    session: &mut Session,
    terminal: OwnedFd,
    has_stdin: bool,
    exited: oneshot::Receiver<()>,
) -> io::Result<()> {
    let copy = || terminal.as_fd().try_clone_to_owned();
    session.stdout = Some(Box::new(Terminal::new(copy()?)?.until(exited)));
    if has_stdin {
        session.stdin = Some(Box::new(Terminal::new(copy()?)?));
    }
    let (resize, sizes) = mpsc::channel(4);
    background::resize(terminal, sizes);
    session.resize = Some(resize);
    Ok(())
}

fn nonblocking(fd: OwnedFd) -> io::Result<OwnedFd> {
    fds::set_nonblocking(&fd)?;
    Ok(fd)
}

/// Builds the OCI process for an exec. It is a copy of the container's main process, with a
/// different command.
fn build_process(oci: &OciSpec, spec: &ExecSpec) -> Option<OciProcess> {
    let mut process = oci.process().clone()?;
    let mut env = process.env().clone().unwrap_or_default();
    if spec.tty && !env.iter().any(|entry| entry.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    env.extend(spec.env.iter().map(|(key, value)| format!("{key}={value}")));
    process.set_env(Some(env));
    process.set_args(Some(spec.args.clone()));
    process.set_terminal(Some(spec.tty));
    // The process applies the size itself before it executes the command. Resizing afterwards would
    // be a race.
    let console_size = match spec.size {
        Some(size) if spec.tty => BoxBuilder::default()
            .height(size.height)
            .width(size.width)
            .build()
            .ok(),
        _ => None,
    };
    process.set_console_size(console_size);
    // The helper sets the OOM score, if it is permitted to.
    process.set_oom_score_adj(None);
    Some(process)
}
