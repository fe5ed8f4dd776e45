//! Runs restic or tar on a tenant's files. The program dies with its job and with the daemon.
//!
//! It sees the volume as `./data`, in a mount namespace of its own, where the kernel follows no symlink and opens no device.

use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, move_mount};

use crate::context::{Context, POLL};
use crate::error::{JobError, io};

/// The volume's directory in the program's working directory, and so in a snapshot.
pub(crate) const DATA: &str = "data";
const NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(256);
const INHERITED: [&str; 9] = [
    "PATH",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
const MAX_LINE: usize = 16 << 20;
const MAX_ERROR: usize = 600;
/// A program that reads less than [`STALL_BYTES`] in this time hangs, as on a file that was replaced by a FIFO.
const STALL: Duration = Duration::from_secs(900);
const STALL_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy)]
pub(crate) enum Mount<'a> {
    None,
    ReadOnly(&'a Path),
    Writable(&'a Path),
    /// A mount that `fsmount` has made, and that is attached nowhere yet.
    #[allow(dead_code)]
    Detached(BorrowedFd<'a>),
}

pub(crate) enum Event<'a> {
    /// A line of standard output.
    Line(&'a [u8]),
    /// The bytes that the program has written so far, about 20 times a second.
    Written(u64),
}

#[allow(unsafe_code)]
pub(crate) fn command(
    context: &Context<'_>,
    program: &str,
    volume: Mount<'_>,
) -> Result<Command, JobError> {
    let home = context.node.data_dir.join("backup");
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(home.join(DATA));
    created.map_err(io("create the working directory"))?;
    let mut command = Command::new(program);
    command
        .env_clear()
        .envs(
            INHERITED
                .iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        )
        .envs([("HOME", &home), ("TMPDIR", &home)])
        .current_dir(&home)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let detached = match volume {
        Mount::Detached(mount) => Some(mount.try_clone_to_owned().map_err(io("mount the volume"))?),
        _ => None,
    };
    let volume = match volume {
        Mount::None | Mount::Detached(_) => None,
        Mount::ReadOnly(path) => Some((path, MsFlags::MS_RDONLY)),
        Mount::Writable(path) => Some((path, MsFlags::empty())),
    };
    let volume = volume.map(|(path, flags)| {
        std::ffi::CString::new(path.as_os_str().as_encoded_bytes()).map(|path| (path, flags))
    });
    let volume = volume.transpose().map_err(io("mount the volume"))?;
    let confine = move || {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        if let Some(detached) = &detached {
            move_mount(
                detached,
                c"",
                CWD,
                DATA,
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
            )?;
        }
        if let Some((path, flags)) = &volume {
            let remount = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_NODEV | NOSYMFOLLOW;
            mount(Some(path.as_c_str()), DATA, none, MsFlags::MS_BIND, none)?;
            mount(none, DATA, none, remount | *flags, none)?;
        }
        Ok(())
    };
    // SAFETY: the closure makes only system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(confine) };
    Ok(command)
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits for the program to succeed. An error of `observe` kills it.
pub(crate) fn run(
    context: &Context<'_>,
    mut command: Command,
    mut observe: impl FnMut(Event<'_>) -> Result<(), JobError>,
) -> Result<(), JobError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let mut child = match command.spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(JobError::NotInstalled(program));
        }
        child => Running(child.map_err(io("start a program"))?),
    };
    let pid = child.0.id();
    // It would inherit the daemon's protection, though a tenant's files decide how much memory it needs.
    let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "1000");
    let mut pipes = [
        child.0.stdout.take().map(OwnedFd::from),
        child.0.stderr.take().map(OwnedFd::from),
    ]
    .map(|pipe| pipe.map(File::from));
    let mut buffers = [Vec::new(), Vec::new()];
    let mut progress = (Instant::now(), 0);
    while pipes.iter().any(Option::is_some) {
        context.control.check()?;
        read(&mut pipes, &mut buffers).map_err(io("read a program's output"))?;
        let [output, errors] = &mut buffers;
        errors.truncate(MAX_ERROR);
        while let Some(end) = output.iter().position(|byte| *byte == b'\n') {
            observe(Event::Line(output.drain(..=end).as_slice()))?;
        }
        if output.len() > MAX_LINE {
            return Err(JobError::Output);
        }
        let counters = counters(pid);
        observe(Event::Written(counters.map_or(0, |(_, written)| written)))?;
        match counters {
            Some((read, _)) if read > progress.1 + STALL_BYTES => progress = (Instant::now(), read),
            Some(_) if progress.0.elapsed() > STALL => return Err(JobError::Stalled(program)),
            _ => {}
        }
    }
    let status = child.0.wait().map_err(io("wait for a program"))?;
    if status.success() {
        return Ok(());
    }
    let output = String::from_utf8_lossy(&buffers[1])
        .trim()
        .replace('\n', "; ");
    Err(JobError::Program {
        program,
        status,
        output,
    })
}

/// Waits briefly for output, and appends it to the buffers. A closed pipe becomes `None`.
fn read(pipes: &mut [Option<File>; 2], buffers: &mut [Vec<u8>; 2]) -> std::io::Result<()> {
    let mut polled = Vec::from_iter(
        pipes
            .iter()
            .flatten()
            .map(|pipe| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)),
    );
    match poll(&mut polled, POLL.as_millis() as u16) {
        Err(nix::Error::EINTR) => return Ok(()),
        result => result?,
    };
    let mut ready = Vec::from_iter(polled.iter().map(|pipe| pipe.any() == Some(true))).into_iter();
    for (pipe, buffer) in pipes.iter_mut().zip(buffers) {
        if let Some(file) = pipe
            && ready.next() == Some(true)
        {
            let mut chunk = [0; 1 << 16];
            match file.read(&mut chunk)? {
                0 => *pipe = None,
                length => buffer.extend(&chunk[..length]),
            }
        }
    }
    Ok(())
}

/// The bytes that a process has read and written, if the kernel counts them.
fn counters(pid: u32) -> Option<(u64, u64)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let counter = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.parse().ok())
    };
    Some((counter("rchar: ")?, counter("wchar: ")?))
}
