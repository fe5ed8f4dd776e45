//! The main loop of a shim, the process that supervises one container. One `poll` loop relays
//! between the container's streams, its log and attached clients, until the container exits.
//!
//! ```text
//! container's stdout and stderr --read_output--> the log, and each attached Client::output
//! Client::output --flush--> client's socket
//! client's socket --read_from_client, handle_frame--> pending_stdin
//! pending_stdin --write_stdin--> container's stdin
//! ```
//!
//! If the container has a terminal, that one descriptor replaces stdin, stdout and stderr.
//!
//! Nothing in the loop blocks, and every buffer has a limit. A slow client applies backpressure to
//! the container. A client that reads nothing for `STALL_TIMEOUT` is disconnected.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::launch::{Launched, Streams, unmount_root};
use super::log::{Log, Source};
use crate::disk::paths::{self, write_atomic};
use crate::host::cgroup::{Hierarchy, stats};
use crate::host::fds;
use crate::shim::protocol;
use crate::spec::ContainerSpec;
use crate::state::{Exit, Started};

/// While more than this many bytes are buffered for any client, the shim stops reading the
/// container's output.
const CLIENT_BUFFER: usize = 256 * 1024;
/// After the container exits, each client's buffer may grow by this many bytes. The container's
/// pipes hold less, so they can be drained even if no client reads.
const EXTRA_BUFFER_AFTER_EXIT: usize = 4 * 1024 * 1024;
/// How long a client may read nothing before it is disconnected. It is long because the shim sees
/// progress only when the socket accepts more bytes. With large buffers and a slow reader, that can
/// take minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// While more than this many bytes wait for the container's stdin, the shim stops reading from
/// clients.
const STDIN_BUFFER: usize = 64 * 1024;
const MAX_CLIENTS: usize = 16;
/// How long output is still read after the container exits. There has to be a limit, because
/// processes of other containers may have opened the streams.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to the shim's socket, with its buffers.
struct Client {
    stream: UnixStream,
    input: Vec<u8>,
    output: Vec<u8>,
    /// Whether the client gets the container's output.
    attached: bool,
    /// Whether the client may write to the container's stdin.
    may_write_stdin: bool,
    /// Since when the client has had a full buffer without reading.
    stalled_since: Option<Instant>,
    is_disconnected: bool,
}

pub struct Relay {
    dir: PathBuf,
    spec: ContainerSpec,
    /// The container's cgroup in `hierarchy`.
    group: String,
    hierarchy: Hierarchy,
    /// The PID and start time of the container's first process.
    started: Started,
    streams: Streams,
    /// Reports SIGCHLD.
    signals: SignalFd,
    listener: UnixListener,
    log: Log,
    clients: Vec<Client>,
    pending_stdin: Vec<u8>,
    /// Whether to close the container's stdin once `pending_stdin` is written.
    close_stdin: bool,
    /// The container has its own PID namespace, so all its processes have exited once the first one has.
    has_own_pid_namespace: bool,
    /// The status of the container's first process, once it has exited.
    exit_status: Option<ExitStatus>,
}

#[derive(Clone, Copy)]
struct ExitStatus {
    code: i32,
    /// The signal that killed the process, if any.
    signal: Option<i32>,
}

impl Relay {
    #[allow(clippy::too_many_arguments)]
    pub fn new(
        dir: PathBuf,
        spec: ContainerSpec,
        group: String,
        launched: Launched,
        started: Started,
        listener: UnixListener,
        log: Log,
        has_own_pid_namespace: bool,
    ) -> io::Result<Relay> {
        let mut sigchld = SigSet::empty();
        sigchld.add(Signal::SIGCHLD);
        let signals =
            SignalFd::with_flags(&sigchld, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        listener.set_nonblocking(true)?;
        let streams = launched.streams;
        for fd in [
            &streams.stdin,
            &streams.stdout,
            &streams.stderr,
            &streams.terminal,
        ]
        .into_iter()
        .flatten()
        {
            fds::set_nonblocking(fd)?;
        }
        Ok(Relay {
            dir,
            spec,
            group,
            hierarchy: Hierarchy::detect(),
            started,
            streams,
            signals,
            listener,
            log,
            clients: Vec::new(),
            pending_stdin: Vec::new(),
            close_stdin: false,
            has_own_pid_namespace,
            exit_status: None,
        })
    }

    /// Relays until the container's first process exits, then drains the remaining output, and
    /// finally records the exit.
    pub fn run(mut self) {
        // Reap first: if a child exited before SIGCHLD was blocked, `signals` never reports it.
        self.reap();
        while self.exit_status.is_none() {
            self.poll_once(None);
        }
        let oom_kills = stats::oom_kills(&self.hierarchy, &self.group);
        // In a shared PID namespace, the container's other processes outlive the first one.
        if !self.has_own_pid_namespace {
            self.hierarchy.kill(&self.group);
        }
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.has_open_output() && Instant::now() < deadline {
            self.poll_once(Some(deadline));
        }
        self.finish(oom_kills);
    }

    /// Whether any output stream has not ended. `read_output` sets a stream to `None` at its end.
    fn has_open_output(&self) -> bool {
        let streams = &self.streams;
        streams.stdout.is_some() || streams.stderr.is_some() || streams.terminal.is_some()
    }

    /// Records the exit status, reports it to attached clients, and cleans up.
    fn finish(mut self, oom_kills: u64) {
        self.log.finish();
        let unknown = ExitStatus {
            code: 255,
            signal: None,
        };
        let ExitStatus { code, signal } = self.exit_status.unwrap_or(unknown);
        let exit = Exit {
            code,
            signal,
            oom: oom_kills > 0 && code != 0,
            started_at: self.started.started_at,
            finished_at: caravel_host::clock::machine_now(),
        };
        let text = serde_json::to_vec(&exit).unwrap_or_default();
        for client in self.clients.iter_mut().filter(|client| client.attached) {
            protocol::encode(protocol::EXIT, &text, &mut client.output);
            client.flush();
        }
        unmount_root(&self.dir);
        let _ = self.hierarchy.remove(&self.group);
        let _ = std::fs::remove_file(self.dir.join(paths::SOCKET));
        // Save the exit status twice: where it survives a reboot, and in the shim's directory.
        super::record_exit(&self.dir, &exit);
        let _ = write_atomic(&self.dir.join(paths::EXIT), &text);
        // For each client with unread output, fork a child that sends it, so the shim can exit.
        for client in self
            .clients
            .into_iter()
            .filter(|client| !client.output.is_empty())
        {
            super::final_output::deliver(&client.stream, &client.output, STALL_TIMEOUT);
        }
    }

    /// Waits for events, until `deadline` if there is one, and handles them.
    fn poll_once(&mut self, deadline: Option<Instant>) {
        let congested = self.is_congested();
        let watched = self.descriptors_to_poll(congested);
        let timeout = match deadline {
            Some(deadline) => {
                let left = deadline.saturating_duration_since(Instant::now());
                PollTimeout::from(left.as_millis().min(100) as u16)
            }
            // Wake up every second, to check for stalled clients.
            None if congested => PollTimeout::from(1000u16),
            None => PollTimeout::NONE,
        };
        let mut polled: Vec<PollFd<'_>> = watched
            .iter()
            .map(|(_, fd, flags)| PollFd::new(*fd, *flags))
            .collect();
        if poll(&mut polled, timeout).is_err() {
            return;
        }
        let ready: Vec<(Watch, PollFlags)> = watched
            .iter()
            .zip(&polled)
            .map(|((watch, ..), fd)| (*watch, fd.revents().unwrap_or(PollFlags::empty())))
            .filter(|(_, events)| !events.is_empty())
            .collect();
        for (watch, events) in ready {
            self.handle_event(watch, events);
        }
        self.drop_lost_clients();
    }

    /// Whether a client's buffer is so full that the container's output must not be read.
    fn is_congested(&self) -> bool {
        let mut limit = CLIENT_BUFFER;
        if self.exit_status.is_some() {
            limit += EXTRA_BUFFER_AFTER_EXIT;
        }
        self.clients
            .iter()
            .any(|client| client.output.len() > limit)
    }

    /// Lists the descriptors to wait for, each with its events. Backpressure works by leaving reads
    /// out: of the container's output while `congested`, and of the clients while `stdin_full`.
    fn descriptors_to_poll(&self, congested: bool) -> Vec<(Watch, BorrowedFd<'_>, PollFlags)> {
        let stdin_full = self.pending_stdin.len() > STDIN_BUFFER;
        let mut watched: Vec<(Watch, BorrowedFd<'_>, PollFlags)> = vec![
            (Watch::Signals, self.signals.as_fd(), PollFlags::POLLIN),
            (Watch::Listener, self.listener.as_fd(), PollFlags::POLLIN),
        ];
        let read_if = |wanted: bool| {
            if wanted {
                PollFlags::POLLIN
            } else {
                PollFlags::empty()
            }
        };
        let write_if = |wanted: bool| {
            if wanted {
                PollFlags::POLLOUT
            } else {
                PollFlags::empty()
            }
        };
        if let Some(fd) = &self.streams.terminal {
            watched.push((
                Watch::Terminal,
                fd.as_fd(),
                read_if(!congested) | write_if(!self.pending_stdin.is_empty()),
            ));
        }
        for (watch, fd) in [
            (Watch::Stdout, &self.streams.stdout),
            (Watch::Stderr, &self.streams.stderr),
        ] {
            if !congested && let Some(fd) = fd {
                watched.push((watch, fd.as_fd(), PollFlags::POLLIN));
            }
        }
        if !self.pending_stdin.is_empty()
            && let Some(fd) = &self.streams.stdin
        {
            watched.push((Watch::Stdin, fd.as_fd(), PollFlags::POLLOUT));
        }
        for (index, client) in self.clients.iter().enumerate() {
            watched.push((
                Watch::Client(index),
                client.stream.as_fd(),
                read_if(!stdin_full) | write_if(!client.output.is_empty()),
            ));
        }
        watched
    }

    fn handle_event(&mut self, watch: Watch, events: PollFlags) {
        match watch {
            Watch::Signals => {
                while let Ok(Some(_)) = self.signals.read_signal() {}
                self.reap();
            }
            Watch::Listener => self.accept(),
            Watch::Stdout => self.read_output(Source::Stdout),
            Watch::Stderr => self.read_output(Source::Stderr),
            Watch::Terminal => {
                if events.intersects(PollFlags::POLLOUT) {
                    self.write_stdin();
                }
                if events.intersects(PollFlags::POLLIN | PollFlags::POLLHUP | PollFlags::POLLERR) {
                    self.read_output(Source::Stdout);
                }
            }
            Watch::Stdin => self.write_stdin(),
            Watch::Client(index) => {
                if events.intersects(PollFlags::POLLOUT) {
                    self.clients[index].flush();
                }
                if events.intersects(PollFlags::POLLIN | PollFlags::POLLHUP | PollFlags::POLLERR) {
                    self.read_from_client(index);
                }
            }
        }
    }

    /// Reaps every child that has exited, and keeps the status of the container's first process.
    fn reap(&mut self) {
        loop {
            let (pid, status) = match waitpid(Pid::from_raw(-1), Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => (pid, ExitStatus { code, signal: None }),
                Ok(WaitStatus::Signaled(pid, signal, _)) => {
                    // As in a shell, the code is 128 plus the signal's number.
                    let code = 128 + signal as i32;
                    (
                        pid,
                        ExitStatus {
                            code,
                            signal: Some(signal as i32),
                        },
                    )
                }
                Ok(WaitStatus::StillAlive) | Err(_) => return,
                Ok(_) => continue,
            };
            if pid.as_raw() == self.started.pid {
                self.exit_status = Some(status);
            }
        }
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.clients.len() >= MAX_CLIENTS || stream.set_nonblocking(true).is_err() {
                continue;
            }
            self.clients.push(Client {
                stream,
                input: Vec::new(),
                output: Vec::new(),
                attached: false,
                may_write_stdin: false,
                stalled_since: None,
                is_disconnected: false,
            });
        }
    }

    /// Reads once from the container's output, and copies the bytes to the log and to every attached client.
    fn read_output(&mut self, source: Source) {
        let stream = match (&self.streams.terminal, source) {
            (Some(_), _) => &mut self.streams.terminal,
            (None, Source::Stdout) => &mut self.streams.stdout,
            (None, Source::Stderr) => &mut self.streams.stderr,
        };
        let Some(fd) = stream.as_ref() else { return };
        let mut buffer = [0u8; 32 * 1024];
        match nix::unistd::read(fd, &mut buffer) {
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            // EIO: the last process has closed the terminal.
            Ok(0) | Err(_) => *stream = None,
            Ok(length) => {
                let bytes = &buffer[..length];
                self.log.write(source, bytes);
                let kind = match source {
                    Source::Stdout => protocol::STDOUT,
                    Source::Stderr => protocol::STDERR,
                };
                for client in self.clients.iter_mut().filter(|client| client.attached) {
                    protocol::encode(kind, bytes, &mut client.output);
                    client.flush();
                }
            }
        }
    }

    /// Writes the clients' pending input to the container's stdin.
    fn write_stdin(&mut self) {
        let Some(fd) = self
            .streams
            .terminal
            .as_ref()
            .or(self.streams.stdin.as_ref())
        else {
            self.pending_stdin.clear();
            return;
        };
        match nix::unistd::write(fd, &self.pending_stdin) {
            Ok(length) => {
                self.pending_stdin.drain(..length);
            }
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            // Writing has failed for good, as when the container has closed its stdin.
            Err(_) => {
                self.streams.stdin = None;
                self.pending_stdin.clear();
            }
        }
        if self.pending_stdin.is_empty() && self.close_stdin {
            self.streams.stdin = None;
        }
    }

    fn read_from_client(&mut self, index: usize) {
        let mut buffer = [0u8; 16 * 1024];
        let client = &mut self.clients[index];
        match client.stream.read(&mut buffer) {
            Ok(0) => client.is_disconnected = true,
            Ok(length) => client.input.extend_from_slice(&buffer[..length]),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                return;
            }
            Err(_) => client.is_disconnected = true,
        }
        loop {
            match protocol::take(&mut self.clients[index].input) {
                Ok(Some((kind, payload))) => self.handle_frame(index, kind, &payload),
                Ok(None) => return,
                Err(_) => {
                    self.clients[index].is_disconnected = true;
                    return;
                }
            }
        }
    }

    fn handle_frame(&mut self, index: usize, kind: u8, payload: &[u8]) {
        let client = &mut self.clients[index];
        match kind {
            protocol::ATTACH => {
                client.attached = true;
                // The first byte says whether the client attaches to stdin.
                client.may_write_stdin = payload.first() == Some(&1);
            }
            protocol::STDIN if client.may_write_stdin => {
                self.pending_stdin.extend_from_slice(payload);
                self.write_stdin();
            }
            protocol::CLOSE_STDIN if client.may_write_stdin => {
                client.may_write_stdin = false;
                self.on_stdin_client_done();
            }
            protocol::RESIZE => {
                if let (Some(size), Some(terminal)) =
                    (protocol::size(payload), &self.streams.terminal)
                {
                    let _ = fds::resize(terminal, size);
                }
            }
            protocol::STATE => {
                let response = serde_json::to_vec(&self.started).unwrap_or_default();
                protocol::encode(protocol::ANSWER, &response, &mut client.output);
                client.flush();
            }
            protocol::SIGNAL => {
                let number = payload.try_into().map(i32::from_be_bytes).unwrap_or(0);
                let process = crate::state::Process {
                    pid: self.started.pid,
                    start_time: self.started.start_time,
                };
                let (kind, text) = match process.signal(number) {
                    Ok(_) => (protocol::ANSWER, String::new()),
                    Err(error) => (protocol::ERROR, error.to_string()),
                };
                protocol::encode(kind, text.as_bytes(), &mut client.output);
                client.flush();
            }
            _ => {}
        }
    }

    /// Handles the end of a client's input. The container's stdin is closed only with `stdinOnce` and without a terminal.
    fn on_stdin_client_done(&mut self) {
        if self.spec.stdin_once && self.streams.terminal.is_none() {
            self.close_stdin = true;
            self.write_stdin();
        }
    }

    /// Drops the clients that have disconnected or have stalled for too long.
    fn drop_lost_clients(&mut self) {
        let mut has_lost_stdin_client = false;
        for client in &mut self.clients {
            if client.output.len() <= CLIENT_BUFFER {
                client.stalled_since = None;
            } else {
                let stalled_since = *client.stalled_since.get_or_insert_with(Instant::now);
                if stalled_since.elapsed() > STALL_TIMEOUT {
                    client.is_disconnected = true;
                }
            }
            if client.is_disconnected && client.may_write_stdin {
                has_lost_stdin_client = true;
            }
        }
        self.clients.retain(|client| !client.is_disconnected);
        if has_lost_stdin_client {
            self.on_stdin_client_done();
        }
    }
}

/// Identifies a polled descriptor, so that `handle_event` knows how to handle its events.
#[derive(Clone, Copy)]
enum Watch {
    Signals,
    Listener,
    Stdout,
    Stderr,
    Terminal,
    Stdin,
    Client(usize),
}

impl Client {
    fn flush(&mut self) {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(length) => {
                    self.output.drain(..length);
                    self.stalled_since = None;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => {
                    self.is_disconnected = true;
                    self.output.clear();
                }
            }
        }
    }
}
