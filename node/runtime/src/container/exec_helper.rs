//! `caravel exec-helper`: runs one more process in a running container. libcontainer calls such a
//! process a *tenant*.
//!
//! The helper is single-threaded, and lives as long as that process. The helper's stdin is the
//! *control socket*, a message socket to the daemon. The helper receives the process's streams over
//! the socket, and sends back the terminal, the exit code or an error. If the daemon closes the
//! socket, the process is killed. The process gets the container's full confinement (capabilities,
//! seccomp and user namespace), whichever release started the container.
#![allow(unsafe_code)]

use std::ffi::{OsStr, OsString};
use std::fs::OpenOptions;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::pty::{OpenptyResult, Winsize, openpty};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use oci_spec::runtime::{Process, Spec};
use serde::{Deserialize, Serialize};

use crate::container::diagnosis::ErrorLog;
use crate::container::executor::CommandExecutor;
use crate::container::external::{ExternalRuntime, Streams};
use crate::container::oci;
use crate::container::security::confinement::{self, Confinement};
use crate::container::security::seccomp;
use crate::disk::paths::{self, LIBCONTAINER_ID, read_json};
use crate::host::process::pidfd_open;
use crate::host::socket_path::SocketPath;
use crate::host::{fds, oom_score};
use crate::shim::ShimInputs;
use crate::spec::ContainerSpec;
use crate::state::Sandbox;

mod children;

/// A libcontainer socket that is older than this belongs to an exec that has already started or failed.
const STALE_SOCKET_AGE: std::time::Duration = std::time::Duration::from_secs(60);

/// A message from the helper to the daemon. `Started` carries the terminal's master descriptor, if there is one.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    Started,
    Failed(String),
    Exited(i32),
}

/// The helper's entry point. Call it before the program starts any thread.
///
/// `args` follow the word `exec-helper`: the container's directory, the file with the OCI process,
/// and the mode. The mode is `tty`, `streams` or `probe`. `probe` is for exec probes and hooks. It
/// is like `streams`, except that the process's children are killed along with the process.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ! {
    let args: Vec<OsString> = args.into_iter().collect();
    let [dir, process_file, mode] = args.as_slice() else {
        std::process::exit(2)
    };
    crate::host::inherited::reset_umask();
    crate::host::inherited::reset_affinity();
    let control = match take_control_socket() {
        Ok(control) => control,
        Err(_) => std::process::exit(1),
    };
    let process_file = PathBuf::from(process_file);
    let message = match run(Path::new(dir), &process_file, mode, &control) {
        Ok(code) => Message::Exited(code),
        Err(error) => Message::Failed(error),
    };
    let _ = std::fs::remove_file(&process_file);
    report(&control, &message, None);
    std::process::exit(0)
}

/// Moves the control socket away from descriptor 0, which the container's process will get.
fn take_control_socket() -> std::io::Result<OwnedFd> {
    let control = fds::duplicate(std::io::stdin())?;
    let null: OwnedFd = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/null")?
        .into();
    fds::redirect(&null, &null, &null)?;
    Ok(control)
}

fn report(control: &OwnedFd, message: &Message, terminal: Option<&OwnedFd>) {
    let Ok(bytes) = serde_json::to_vec(message) else {
        return;
    };
    let fds: Vec<i32> = terminal.iter().map(|fd| fd.as_raw_fd()).collect();
    let _ = fds::send(control, &bytes, &fds);
}

/// Rewrites `file`, which describes the OCI process to run, with the host's user IDs and the
/// container's OOM score. Settings that libcontainer would apply in the wrong order are moved to
/// the returned [`CommandExecutor`], which applies them in the new process just before the command.
///
/// libcontainer can allocate a terminal only from the container's own `/dev`. If a volume hides
/// that directory, this function allocates a terminal from the node's `/dev`, and also returns that
/// terminal.
fn prepare_process(
    dir: &Path,
    sandbox: &Sandbox,
    file: &Path,
    subreaper: bool,
) -> std::io::Result<(CommandExecutor, Option<OpenptyResult>)> {
    let gone = || std::io::Error::other("the container is gone");
    let config = dir.join("config.json");
    let mut oci_config = Spec::load(&config).map_err(std::io::Error::other)?;
    // An earlier release may have written a seccomp profile that libcontainer now rejects.
    if seccomp::migrate(&mut oci_config) {
        paths::write_atomic(&config, &serde_json::to_vec(&oci_config)?)?;
    }
    let spec: ContainerSpec = read_json(&dir.join(paths::SPEC))?.ok_or_else(gone)?;
    let mut process: Process = read_json(file)?.ok_or_else(gone)?;
    let mut terminal = None;
    if process.terminal() == Some(true) && oci::is_covered(&spec, Path::new("/dev")) {
        let size = process.console_size().map(|size| Winsize {
            ws_row: u16::try_from(size.height()).unwrap_or(u16::MAX),
            ws_col: u16::try_from(size.width()).unwrap_or(u16::MAX),
            ws_xpixel: 0,
            ws_ypixel: 0,
        });
        terminal = Some(openpty(size.as_ref(), None)?);
        process.set_terminal(Some(false));
    }
    // libcontainer does not join the pod's user namespace, so it needs the host's IDs.
    let mut user = process.user().clone();
    let groups = user.additional_gids().iter().flatten();
    user.set_additional_gids(Some(groups.map(|gid| sandbox.host_id(*gid)).collect()));
    user.set_uid(sandbox.host_id(user.uid()));
    user.set_gid(sandbox.host_id(user.gid()));
    process.set_user(user);
    let user_namespace = sandbox
        .users
        .as_ref()
        .map(|users| std::fs::File::open(&users.namespace));
    let confinement = Confinement {
        users: user_namespace.transpose()?.map(Into::into),
        take_terminal: terminal.is_some(),
        capabilities: process.capabilities().clone().ok_or_else(gone)?,
        seccomp: oci_config
            .linux()
            .as_ref()
            .and_then(|linux| linux.seccomp().clone()),
        // A probe adopts its orphaned descendants, so that they can be found and killed.
        subreaper,
    };
    // The executor drops the capabilities instead, in the right order with the seccomp filter.
    process.set_capabilities(None);
    process.set_oom_score_adj(spec.oom_score_adj.and_then(oom_score::attainable));
    let env = oci::with_home(process.env().clone().unwrap_or_default(), "/");
    process.set_env(Some(env));
    std::fs::write(file, serde_json::to_vec(&process)?)?;
    let executor = CommandExecutor {
        is_trial: false,
        binary_env: spec.binary_env,
        working_directory: spec.cwd,
        confinement: Some(confinement),
    };
    Ok((executor, terminal))
}

/// Removes old sockets. libcontainer leaves one for each exec in its state directory, which is in
/// memory.
fn remove_stale_sockets(dir: &Path) {
    for entry in std::fs::read_dir(dir.join(LIBCONTAINER_ID))
        .into_iter()
        .flatten()
        .flatten()
    {
        let modified = || entry.metadata().ok()?.modified().ok();
        let age = || {
            caravel_host::clock::kernel()
                .duration_since(modified()?)
                .ok()
        };
        if entry.file_name().as_encoded_bytes().starts_with(b"tenant-")
            && age() > Some(STALE_SOCKET_AGE)
        {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// The process's stdin, stdout and stderr, as far as the daemon has sent them.
struct ReceivedStreams {
    /// The letter `i`, `o` or `e` for each stream that was sent.
    letters: Vec<u8>,
    /// The descriptors that have not been taken yet, the next one last.
    remaining: Vec<OwnedFd>,
}

impl ReceivedStreams {
    fn receive(control: &OwnedFd) -> Result<Self, String> {
        let (letters, mut remaining) = fds::receive(control).map_err(|error| error.to_string())?;
        remaining.reverse();
        Ok(Self { letters, remaining })
    }

    /// Takes a stream, or opens `/dev/null` if it was not sent. The streams must be taken in the
    /// order stdin, stdout, stderr.
    fn take(&mut self, letter: u8) -> Result<OwnedFd, String> {
        if self.letters.contains(&letter)
            && let Some(fd) = self.remaining.pop()
        {
            return Ok(fd);
        }
        let null = OpenOptions::new().read(true).write(true).open("/dev/null");
        null.map(OwnedFd::from).map_err(|error| error.to_string())
    }
}

/// The input and output of the process, and the ends of them that the helper keeps.
struct ProcessIo {
    streams: Streams,
    master: TerminalMaster,
    /// A probe's stdout and stderr, which are polled to notice children that keep them open.
    probe_outputs: Vec<OwnedFd>,
}

enum TerminalMaster {
    NoTerminal,
    Open(OwnedFd),
    /// The runtime sends the master to this socket when it starts the process.
    ArrivesAt(UnixListener),
}

impl ProcessIo {
    /// The process gets a terminal from the node's `/dev` as three plain streams.
    fn on_node_terminal(terminal: OpenptyResult) -> Result<Self, String> {
        let OpenptyResult { master, slave } = terminal;
        let stream = || slave.try_clone().map_err(|error| error.to_string());
        Ok(Self {
            streams: Streams::Pipes([stream()?, stream()?, stream()?]),
            master: TerminalMaster::Open(master),
            probe_outputs: Vec::new(),
        })
    }

    /// The runtime allocates the terminal from the container's `/dev`.
    fn on_container_terminal(console_path: &SocketPath) -> Result<Self, String> {
        let listener =
            UnixListener::bind(console_path).map_err(|error| format!("console socket: {error}"))?;
        Ok(Self {
            streams: Streams::Terminal(console_path.as_ref().to_owned()),
            master: TerminalMaster::ArrivesAt(listener),
            probe_outputs: Vec::new(),
        })
    }

    fn on_received_streams(received: &mut ReceivedStreams, is_probe: bool) -> Result<Self, String> {
        let stdin = received.take(b'i')?;
        let stdout = received.take(b'o')?;
        let stderr = received.take(b'e')?;
        let mut probe_outputs = Vec::new();
        if is_probe {
            probe_outputs.extend(read_end(&stdout));
            probe_outputs.extend(read_end(&stderr));
        }
        Ok(Self {
            streams: Streams::Pipes([stdin, stdout, stderr]),
            master: TerminalMaster::NoTerminal,
            probe_outputs,
        })
    }
}

/// Runs the process that `process_file` describes, and returns its exit code.
fn run(dir: &Path, process_file: &Path, mode: &OsStr, control: &OwnedFd) -> Result<i32, String> {
    let is_probe = mode == "probe";
    // Do not pass the daemon's umask and session keyring on to the process.
    confinement::leave_daemon_session();
    // libcontainer fails on mounts whose paths are not UTF-8.
    crate::host::mount_table::hide_undecodable()
        .map_err(|error| format!("mount table: {error}"))?;
    remove_stale_sockets(dir);
    // The runtime starts the process detached. Adopt it, so that `reap` can get its exit code.
    nix::sys::prctl::set_child_subreaper(true).map_err(|errno| errno.to_string())?;
    let mut received = ReceivedStreams::receive(control)?;

    // The lock keeps the container from being removed until the process has started.
    let removal_lock = crate::shims::removal::postpone(dir).ok_or("the container is gone")?;
    // Read the pod's sandbox and the container's cgroup.
    let shim_inputs: Option<ShimInputs> = read_json(&dir.join(paths::SHIM_INPUTS)).unwrap_or(None);
    let shim_inputs = shim_inputs.ok_or("the container is gone")?;
    // `process_file` is prepared only for libcontainer, not for an external runtime such as crun.
    let external = ExternalRuntime::of(&shim_inputs.sandbox, dir);
    let (executor, node_terminal) = if external.is_none() {
        let (executor, terminal) =
            prepare_process(dir, &shim_inputs.sandbox, process_file, is_probe)
                .map_err(|error| error.to_string())?;
        (Some(executor), terminal)
    } else {
        (None, None)
    };

    let console_path = SocketPath::of(&process_file.with_extension("sock"))
        .map_err(|error| format!("console socket: {error}"))?;
    let ProcessIo {
        streams,
        master,
        probe_outputs,
    } = match node_terminal {
        Some(terminal) => ProcessIo::on_node_terminal(terminal)?,
        None if mode == "tty" => ProcessIo::on_container_terminal(&console_path)?,
        None => ProcessIo::on_received_streams(&mut received, is_probe)?,
    };

    let started = match (external, executor) {
        (Some(runtime), _) => runtime.exec(process_file, streams).map(Pid::from_raw),
        (None, executor) => start(
            dir,
            process_file,
            executor.ok_or("the container is gone")?,
            streams,
        ),
    };
    let _ = std::fs::remove_file(&console_path);
    drop(removal_lock);
    let pid = started?;

    let terminal = match master {
        TerminalMaster::NoTerminal => None,
        TerminalMaster::Open(fd) => Some(fd),
        TerminalMaster::ArrivesAt(listener) => {
            Some(fds::receive_one(&listener).map_err(|error| format!("console: {error}"))?)
        }
    };
    report(control, &Message::Started, terminal.as_ref());
    // Only the daemon may hold the terminal's master, so that the daemon sees the terminal close.
    drop(terminal);

    // If the daemon gives up on a probe, kill everything that the probe started.
    if is_probe && !wait_until_finished(pid, &probe_outputs, control) {
        children::kill(pid.as_raw(), &shim_inputs.group);
    }
    reap(pid, control)
}

/// Starts the process through libcontainer.
fn start(
    dir: &Path,
    process_file: &Path,
    executor: CommandExecutor,
    streams: Streams,
) -> Result<Pid, String> {
    let error_log =
        ErrorLog::collect(process_file.with_extension("log")).map_err(|error| error.to_string())?;
    let builder = ContainerBuilder::new(LIBCONTAINER_ID.to_owned(), SyscallType::default())
        .with_executor(executor)
        .with_root_path(dir)
        .map_err(|error| error_log.explain(&error))?;
    // libcontainer sets the process's OOM score on this helper, so restore the helper's afterwards.
    let own_score = oom_score::own();
    let built = confinement::with_streams(builder, streams)
        .as_tenant()
        .with_process(Some(process_file))
        .with_detach(true)
        .build();
    oom_score::set_own(own_score);
    let built = built.map_err(|error| error_log.explain(&error));
    let _ = std::fs::remove_file(error_log.path());
    built.map(|(pid, _)| Pid::from_raw(pid.as_raw()))
}

/// Opens another read end of the pipe that `write_end` belongs to. It is only polled, never read.
fn read_end(write_end: &OwnedFd) -> Option<OwnedFd> {
    let pipe = std::fs::File::open(format!("/proc/self/fd/{}", write_end.as_raw_fd())).ok()?;
    let is_pipe = std::os::unix::fs::FileTypeExt::is_fifo(&pipe.metadata().ok()?.file_type());
    is_pipe.then(|| pipe.into())
}

/// Waits until the process has exited and no other process holds its `outputs` open. Returns false
/// if the daemon closes the socket first. It does not reap the process, so that the PID is not
/// reused: `children::kill` still needs the PID to find the children.
fn wait_until_finished(pid: Pid, outputs: &[OwnedFd], control: &OwnedFd) -> bool {
    let Ok(pidfd) = pidfd_open(pid.as_raw()) else {
        return true;
    };
    if !wait_for_event(&pidfd, PollFlags::POLLIN, control) {
        return false;
    }
    // With empty flags, `poll` reports only a pipe's hang-up.
    let hang_up = PollFlags::empty();
    outputs
        .iter()
        .all(|output| wait_for_event(output, hang_up, control))
}

/// Waits for one of `events` on `fd`. Returns false if the daemon closes the socket first.
fn wait_for_event(fd: &OwnedFd, events: PollFlags, control: &OwnedFd) -> bool {
    let mut watched = [
        PollFd::new(fd.as_fd(), events),
        PollFd::new(control.as_fd(), PollFlags::POLLIN),
    ];
    while poll(&mut watched, PollTimeout::NONE) == Err(nix::errno::Errno::EINTR) {}
    let [on_fd, _on_control] = watched;
    on_fd.any() == Some(true)
}

/// Reaps the process and returns its exit code. Kills it if the daemon closes the socket first.
fn reap(pid: Pid, control: &OwnedFd) -> Result<i32, String> {
    let mut hung_up = false;
    loop {
        match waitpid(pid, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(_, code)) => return Ok(code),
            Ok(WaitStatus::Signaled(_, signal, _)) => return Ok(128 + signal as i32),
            Ok(_) => {}
            Err(errno) => return Err(format!("waiting for the process: {errno}")),
        }
        let pidfd = pidfd_open(pid.as_raw()).map_err(|error| error.to_string())?;
        let mut watched = vec![PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
        if !hung_up {
            watched.push(PollFd::new(control.as_fd(), PollFlags::POLLIN));
        }
        let _ = poll(&mut watched, PollTimeout::NONE);
        if watched
            .get(1)
            .and_then(|fd| fd.revents())
            .is_some_and(|events| !events.is_empty())
        {
            // The daemon sends nothing more, so any event means that it has closed the socket.
            hung_up = true;
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
    }
}
