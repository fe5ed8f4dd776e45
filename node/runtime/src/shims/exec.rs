//! Runs a command in a container: starts a helper process (`caravel exec-helper`), passes it the
//! streams, and receives the command's exit code from it.
//!
//! This file extends [`Shims`], the built-in container runtime. A [`Session`] has the caller's ends
//! of the streams, and a future for the exit code.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::socket::{AddressFamily, Shutdown, SockFlag, SockType, shutdown, socketpair};
use nix::unistd::pipe2;
use oci_spec::runtime::{BoxBuilder, Process as OciProcess, Spec};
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
    async fn receive_message(&self) -> io::Result<(Message, Option<OwnedFd>)> {
        let (bytes, mut fds) = loop {
            let mut guard = self.control.readable().await?;
            if let Ok(result) = guard.try_io(|control| fds::receive(control.get_ref())) {
                break result?;
            }
        };
        if bytes.is_empty() {
            return Err(io::Error::other("the exec helper exited without a report"));
        }
        Ok((serde_json::from_slice(&bytes)?, fds.pop()))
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
        let failed = |message: String| RuntimeError::Exec {
            id: id.to_owned(),
            message,
        };
        let io_failed = |error: io::Error| RuntimeError::Exec {
            id: id.to_owned(),
            message: error.to_string(),
        };
        let oci = Spec::load(dir.join("config.json")).map_err(|error| failed(error.to_string()))?;
        let process =
            process(&oci, &spec).ok_or_else(|| failed("the container has no process".into()))?;
        let number = self.exec_number.fetch_add(1, Ordering::Relaxed);
        // The helper reads the OCI process from this file.
        let file = dir.join(format!("x{}-{number}", std::process::id()));
        std::fs::write(
            &file,
            serde_json::to_vec(&process).map_err(|error| failed(error.to_string()))?,
        )
        .map_err(io_failed)?;

        let (ours, child) = self.spawn_helper(&dir, &file, &spec).map_err(io_failed)?;
        let mut session = Session {
            kill: None,
            stdin: None,
            stdout: None,
            stderr: None,
            resize: None,
            exit: Box::pin(std::future::pending()),
        };
        send_streams(&ours, &spec, &mut session).map_err(io_failed)?;
        fds::set_nonblocking(&ours).map_err(io_failed)?;
        // Probes and lifecycle hooks set `kill_children`. Shutting down the socket for writing
        // makes the helper kill the command, and still lets the helper report the exit.
        if spec.kill_children {
            let control = ours.try_clone().map_err(io_failed)?;
            session.kill = Some(Box::new(move || {
                let _ = shutdown(control.as_raw_fd(), Shutdown::Write);
            }));
        }
        let mut helper = Helper {
            control: fds::watch(ours).map_err(io_failed)?,
            child,
        };

        // Dropping `running` tells the terminal's reader that the command has exited.
        let (running, exited) = oneshot::channel();
        let first = tokio::time::timeout(START_TIMEOUT, helper.receive_message())
            .await
            .map_err(|_| RuntimeError::Timeout(START_TIMEOUT))?;
        match first.map_err(io_failed)? {
            (Message::Started, terminal) => {
                if let Some(terminal) = terminal {
                    attach_terminal(&mut session, terminal, spec.stdin, exited)
                        .map_err(io_failed)?;
                }
            }
            (Message::Failed(message), _) => {
                let _ = helper.child.wait().await;
                return Err(failed(message));
            }
            (Message::Exited(code), _) => {
                let _ = helper.child.wait().await;
                session.exit = Box::pin(std::future::ready(Ok(code)));
                return Ok(session);
            }
        }
        let id = id.to_owned();
        session.exit = Box::pin(async move {
            let end = helper.receive_message().await;
            drop(running);
            let _ = helper.child.wait().await;
            match end {
                Ok((Message::Exited(code), _)) => Ok(code),
                Ok((Message::Failed(message), _)) => Err(RuntimeError::Exec { id, message }),
                Ok((Message::Started, _)) => Err(RuntimeError::Exec {
                    id,
                    message: "unexpected message".into(),
                }),
                Err(error) => Err(RuntimeError::Exec {
                    id,
                    message: error.to_string(),
                }),
            }
        });
        Ok(session)
    }

    /// Starts the helper for the container in `dir` and the OCI process in `file`. Returns the
    /// control socket and the helper's process.
    fn spawn_helper(
        &self,
        dir: &Path,
        file: &Path,
        spec: &ExecSpec,
    ) -> io::Result<(OwnedFd, Child)> {
        let (ours, theirs) = socketpair(
            AddressFamily::Unix,
            SockType::SeqPacket,
            None,
            SockFlag::SOCK_CLOEXEC,
        )?;
        let child = program::command(&self.config.program)
            .args([OsStr::new("exec-helper"), dir.as_os_str(), file.as_os_str()])
            .arg(match (spec.tty, spec.kill_children) {
                (true, _) => "tty",
                (false, true) => "probe",
                (false, false) => "streams",
            })
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/")
            .spawn()?;
        Ok((ours, child))
    }
}

/// Creates a pipe for each requested stream. One end goes into `session`, and the other is sent to
/// the helper, with a letter that names the stream.
fn send_streams(control: &OwnedFd, spec: &ExecSpec, session: &mut Session) -> io::Result<()> {
    let pipe = || pipe2(OFlag::O_CLOEXEC);
    // The letters `i`, `o` and `e` tell the helper which stream each descriptor in `helper_ends`
    // is. An empty message would look like a closed socket, so `-` is sent if there are no streams.
    let mut letters = Vec::new();
    let mut helper_ends: Vec<OwnedFd> = Vec::new();
    if !spec.tty {
        if spec.stdin {
            let (read, write) = pipe()?;
            session.stdin = Some(Box::new(pipe::Sender::from_owned_fd(nonblocking(write)?)?));
            letters.push(b'i');
            helper_ends.push(read);
        }
        for (wanted, letter) in [(spec.stdout, b'o'), (spec.stderr, b'e')] {
            if wanted {
                let (read, write) = pipe()?;
                let read = pipe::Receiver::from_owned_fd(nonblocking(read)?)?;
                if letter == b'o' {
                    session.stdout = Some(Box::new(read));
                } else {
                    session.stderr = Some(Box::new(read));
                }
                letters.push(letter);
                helper_ends.push(write);
            }
        }
    }
    if letters.is_empty() {
        letters.push(b'-');
    }
    let raw: Vec<i32> = helper_ends.iter().map(|fd| fd.as_raw_fd()).collect();
    fds::send(control, &letters, &raw)?;
    Ok(())
}

/// Connects `session` to the command's terminal. `exited` tells the reader that the command has exited.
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
fn process(oci: &Spec, spec: &ExecSpec) -> Option<OciProcess> {
    let mut process = oci.process().clone()?;
    let mut env = process.env().clone().unwrap_or_default();
    if spec.tty && !env.iter().any(|entry| entry.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    env.extend(spec.env.iter().map(|(key, value)| format!("{key}={value}")));
    process.set_env(Some(env));
    process.set_args(Some(spec.args.clone()));
    process.set_terminal(Some(spec.tty));
    // The process applies the size itself before it executes the command. Resizing afterwards would be a race.
    let size = spec.size.filter(|_| spec.tty);
    let size = size.map(|size| {
        BoxBuilder::default()
            .height(size.height)
            .width(size.width)
            .build()
    });
    process.set_console_size(size.and_then(Result::ok));
    // The helper sets the OOM score, if it is permitted to.
    process.set_oom_score_adj(None);
    Some(process)
}
