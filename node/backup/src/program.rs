//! Runs restic or tar, confined, on a tenant's files. The program is killed when its job is
//! cancelled or the daemon exits. The caller builds a command with [`command`], adds the program's
//! arguments, and passes the command to [`run`].
//!
//! The program sees the volume as `./data` in its own mount namespace, mounted with `nosymfollow`
//! and `nodev`. It runs in its own PID namespace, below a small init process
//! ([`crate::program::init`]).
//!
//! The program also has its own host name, because of restic's locks. If a lock has restic's own
//! host name, restic signals the PID in the lock to find out whether the lock is stale. That test
//! would give the wrong result for a lock that was taken in another PID namespace.

pub mod complaint;
pub mod init;
pub mod process;

use std::ffi::CString;
use std::fs::{DirBuilder, File};
use std::io::Read as _;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use rustix::fs::{CWD, Mode, OFlags, open};
use rustix::mount::{MoveMountFlags, move_mount};
use sha2::{Digest as _, Sha256};

use crate::context::{Context, Node, POLL};
use crate::error::{JobError, io};
use complaint::StderrSummary;
use process::Process;

/// The volume's directory in the program's working directory. Paths in a snapshot therefore start
/// with this name.
pub(crate) const DATA: &str = "data";
/// The kernel's `MS_NOSYMFOLLOW`.
const NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(256);
/// The environment variables that the program inherits from the daemon.
const INHERITED_VARIABLES: [&str; 9] = [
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
/// The stall timeout of a program that walks a volume. It can hang, for example on a file that was
/// replaced by a FIFO.
pub(crate) const VOLUME_STALL_TIMEOUT: Duration = Duration::from_secs(900);
/// A program counts as making progress each time that it has read this many more bytes.
const MIN_PROGRESS_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy)]
pub(crate) enum Mount<'a> {
    None,
    ReadOnly(&'a Path),
    Writable(&'a Path),
    /// A mount from `fsmount` that is not attached anywhere yet.
    Detached(BorrowedFd<'a>),
}

pub(crate) enum Event<'a> {
    StdoutLine(&'a [u8]),
    StderrLine(&'a [u8]),
    /// The total bytes that the program has written. It is reported about 20 times a second.
    BytesWritten(u64),
}

/// The programs' working directory, which also holds restic's cache.
pub(crate) fn home(node: &Node) -> PathBuf {
    node.data_dir.join("backup")
}

/// Returns a host name that is unique to this node and volume. A volume has one job at a time on a
/// node, so a restic lock with this host name is stale once the command that took it has exited.
fn host_name(volume: &str) -> Result<String, JobError> {
    let node = nix::unistd::gethostname().map_err(io("read the host name"))?;
    let node = node.to_string_lossy();
    let hash = hex::encode(&Sha256::digest(format!("{node}/{volume}"))[..4]);
    Ok(format!("{node:.40}-backup-{hash}"))
}

fn c_path(volume: &Path) -> Result<CString, JobError> {
    CString::new(volume.as_os_str().as_encoded_bytes()).map_err(io("mount the volume"))
}

/// Builds the command that runs `program` confined. It starts this executable as the init process,
/// which then starts `program`.
#[allow(unsafe_code)]
pub(crate) fn command(
    context: &Context<'_>,
    program: &str,
    volume: Mount<'_>,
) -> Result<Command, JobError> {
    let home = home(context.node);
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(home.join(DATA));
    created.map_err(io("create the working directory"))?;
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("caravel")
        .args([process::COMMAND, program])
        .env_clear()
        .envs(
            INHERITED_VARIABLES
                .iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        )
        .envs([("HOME", &home), ("TMPDIR", &home)])
        .current_dir(&home)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    // `confine` below runs between `fork` and `exec`, where it must not allocate. So prepare its
    // inputs here: either a detached mount, or a path with the flags of its bind mount.
    let detached = match volume {
        Mount::Detached(mount) => Some(mount.try_clone_to_owned().map_err(io("mount the volume"))?),
        _ => None,
    };
    let bind_mount = match volume {
        Mount::None | Mount::Detached(_) => None,
        Mount::ReadOnly(path) => Some((c_path(path)?, MsFlags::MS_RDONLY)),
        Mount::Writable(path) => Some((c_path(path)?, MsFlags::empty())),
    };
    let host_name = host_name(&context.volume.name)?;
    let confine = move || {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        // Drop the daemon's OOM protection, since a tenant's files determine how much memory the
        // program needs.
        let _ = open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty())
            .and_then(|file| rustix::io::write(file, b"1000"));
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
        nix::unistd::sethostname(&host_name)?;
        // Keep the following mounts from propagating back to the node.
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
        if let Some((path, flags)) = &bind_mount {
            // A bind mount ignores other flags, so they are set by a second call.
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

/// Runs the program until it exits, and passes its output to `observe`. The program is killed if
/// its job is cancelled, if `observe` fails, or if the program reads almost nothing for
/// `stall_timeout`.
pub(crate) fn run(
    context: &Context<'_>,
    mut command: Command,
    stall_timeout: Duration,
    mut observe: impl FnMut(Event<'_>) -> Result<(), JobError>,
) -> Result<(), JobError> {
    context.control.check_cancelled()?;
    // The arguments are the init process's subcommand, and then the program's name.
    let program = command.get_args().nth(1).unwrap_or_default();
    let program = program.to_string_lossy().into_owned();
    let mut process = Process::start(context, &program, &mut command)?;
    // In `pipes` and `buffers`, standard output comes first and standard error second.
    let mut pipes = [
        process.child().stdout.take().map(OwnedFd::from),
        process.child().stderr.take().map(OwnedFd::from),
    ]
    .map(|pipe| pipe.map(File::from));
    let mut buffers = [Vec::new(), Vec::new()];
    let mut stderr_summary = StderrSummary::default();
    // The time of the last progress, and the bytes that the program had read by then.
    let mut progress_at = Instant::now();
    let mut read_at_progress = 0;
    let mut written = 0;
    while pipes.iter().any(Option::is_some) {
        context.control.check_cancelled()?;
        read_pipes(&mut pipes, &mut buffers).map_err(io("read a program's output"))?;
        let [stdout, stderr] = &mut buffers;
        take_lines(stdout, |line| observe(Event::StdoutLine(line)))?;
        take_lines(stderr, |line| {
            stderr_summary.push(line);
            observe(Event::StderrLine(line))
        })?;
        // The bytes that the program has read and written, if the kernel counts them.
        let counters = process.counters();
        let (_, written_now) = counters.unwrap_or_default();
        written = written_now.max(written);
        observe(Event::BytesWritten(written))?;
        let idle = progress_at.elapsed();
        match counters {
            Some((read, _)) if read > read_at_progress + MIN_PROGRESS_BYTES => {
                progress_at = Instant::now();
                read_at_progress = read;
            }
            Some(_) if idle > stall_timeout => return Err(JobError::Stalled(program)),
            // Without I/O counters a slow program looks like a hung one, so wait much longer.
            None if idle > stall_timeout * 100 => return Err(JobError::Stalled(program)),
            _ => {}
        }
    }
    // This returns at once, since the init process keeps the pipes open until it exits.
    let status = process.child().wait().map_err(io("wait for a program"))?;
    // The last line of standard error may lack its newline.
    let [_, stderr] = &buffers;
    stderr_summary.push(stderr);
    check_exit(status, program, &stderr_summary)
}

/// Turns an unsuccessful exit of the init process into the job's error.
fn check_exit(
    status: ExitStatus,
    program: String,
    stderr_summary: &StderrSummary,
) -> Result<(), JobError> {
    // Like a shell, the init process reports a signal that killed the program in its exit code.
    let signal = status
        .signal()
        .or(status.code().map(|code| code - process::EXIT_SIGNAL_BASE));
    match status.code() {
        Some(0) => Ok(()),
        Some(process::EXIT_NOT_FOUND) => Err(JobError::NotInstalled(program)),
        _ if signal == Some(Signal::SIGKILL as i32) => Err(JobError::Killed(program)),
        _ => Err(JobError::Program {
            program,
            status,
            output: stderr_summary.to_string(),
        }),
    }
}

/// Removes the complete lines from `buffer`, and passes them to `each`.
fn take_lines(
    buffer: &mut Vec<u8>,
    each: impl FnMut(&[u8]) -> Result<(), JobError>,
) -> Result<(), JobError> {
    let end = buffer.iter().rposition(|byte| *byte == b'\n');
    let lines = buffer.drain(..end.map_or(0, |end| end + 1));
    lines
        .as_slice()
        .split_inclusive(|byte| *byte == b'\n')
        .try_for_each(each)?;
    drop(lines);
    if buffer.len() > MAX_LINE {
        return Err(JobError::Output);
    }
    Ok(())
}

/// Waits briefly for output, and appends it to the buffers. A closed pipe becomes `None`.
fn read_pipes(pipes: &mut [Option<File>; 2], buffers: &mut [Vec<u8>; 2]) -> std::io::Result<()> {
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
    // `polled` has one item for each open pipe, in the same order.
    let readiness = Vec::from_iter(polled.iter().map(|pipe| pipe.any() == Some(true)));
    let mut readiness = readiness.into_iter();
    for (pipe, buffer) in pipes.iter_mut().zip(buffers) {
        let Some(file) = pipe else {
            continue;
        };
        let is_ready = readiness.next() == Some(true);
        if !is_ready {
            continue;
        }
        let mut chunk = [0; 1 << 16];
        match file.read(&mut chunk)? {
            0 => *pipe = None,
            length => buffer.extend(&chunk[..length]),
        }
    }
    Ok(())
}
