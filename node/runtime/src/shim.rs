//! `caravel shim`: one small single-threaded process for each container. It creates the container
//! with libcontainer, holds its streams, writes its log, and finally records its exit status. It
//! keeps running if the node daemon exits.
//!
//! The shim must never start a thread or an async runtime, because libcontainer clones the process.
#![allow(unsafe_code)]

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{ForkResult, fork, setsid};
use serde::{Deserialize, Serialize};

use crate::container::oci;
use crate::disk::paths::{self, read_json, write_atomic};
use crate::host::cgroup::Hierarchy;
use crate::host::fds;
use crate::host::socket_path::SocketPath;
use crate::spec::ContainerSpec;
use crate::state::{Process, Sandbox, Started};

mod final_output;
mod idmap;
mod image_volumes;
mod launch;
mod launcher;
pub mod log;
mod mount_points;
mod parent;
mod pause;
pub(crate) mod protocol;
mod relay;
mod title;
mod trial;
mod volumes;

/// The shim's report to the daemon that started it, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    Started(Started),
    /// A pod's pause process, the PID 1 of its shared PID namespace, has started.
    Paused(Process),
    /// The container's process could not be started.
    Failed(String),
    /// The launch failed before the container was created, so it has not run.
    NotCreated(String),
}

/// The shim's inputs besides the `ContainerSpec`. The daemon writes them to the file
/// `paths::SHIM_INPUTS` in the container's directory.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShimInputs {
    pub sandbox: Sandbox,
    /// The container's own cgroup.
    pub group: String,
    /// The directory of the writable layer.
    pub layer: PathBuf,
}

/// The shim's entry point. Call it before the program starts any thread.
///
/// `args` are the two arguments after `caravel shim`:
///
/// - `parent <padding>` starts the process that forks all shims. The padding reserves room for
///   their process titles.
/// - `pause <directory>` starts a pod's pause process.
/// - `trial <JSON>` runs a throwaway container, to check that this machine can run containers.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ! {
    let args: Vec<OsString> = args.into_iter().collect();
    let [verb, argument] = args.as_slice() else {
        std::process::exit(2)
    };
    let dir = PathBuf::from(argument);
    detach();
    crate::host::inherited::reset_umask();
    crate::host::inherited::reset_affinity();
    let stdout = || fds::duplicate(std::io::stdout()).map(File::from);
    let code = match verb.to_str() {
        // Each child that the parent forks becomes a shim, by calling `run` below.
        Some("parent") => parent::run(run),
        // An earlier release's daemon starts shims with this verb. During an upgrade, that daemon
        // still runs for a moment after its executable has been replaced by this release's.
        Some("run") => stdout().map_or(1, |report| run(&dir, report)),
        Some("pause") => stdout().map_or(1, |report| pause::run(&dir, report)),
        Some("trial") => trial::run(argument.as_encoded_bytes()),
        _ => 2,
    };
    std::process::exit(code)
}

/// Detaches from the daemon's session and process tree. The fork ensures that this process is not a
/// session leader, so a terminal that the process opens never becomes its controlling terminal.
fn detach() {
    let _ = setsid();
    // SAFETY: this process has one thread, so the child may do anything.
    match unsafe { fork() } {
        Ok(ForkResult::Child) => {}
        Ok(ForkResult::Parent { .. }) => std::process::exit(0),
        Err(_) => std::process::exit(1),
    }
    let _ = std::env::set_current_dir("/");
}

/// Redirects stdin and stdout to `/dev/null`. Libraries report errors on stderr, so stderr goes to
/// `shim.log` in the container's directory.
fn redirect_streams(dir: &Path) -> std::io::Result<()> {
    let null: OwnedFd = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/null")?
        .into();
    let errors: OwnedFd = OpenOptions::new()
        .create(true)
        .append(true)
        .open(dir.join("shim.log"))?
        .into();
    fds::redirect(&null, &null, &errors)
}

fn send(report: &mut File, message: &Report) {
    if let Ok(mut line) = serde_json::to_vec(message) {
        line.push(b'\n');
        // The daemon may have died in the meantime. When it restarts, it reads the container's
        // state from the files.
        let _ = report.write_all(&line);
    }
}

/// Saves the exit status beside the writable layer, where it survives a reboot. If this fails, the
/// daemon saves it later.
fn record_exit(dir: &Path, exit: &crate::state::Exit) {
    if let Ok(Some(inputs)) = read_json::<ShimInputs>(&dir.join(paths::SHIM_INPUTS)) {
        let _ = crate::disk::record::save_exit(&inputs.layer, exit);
    }
}

/// Runs the shim of the container in `dir`: starts the container, writes the result to the pipe
/// `report`, and supervises the container until it exits. Returns the shim's own exit code.
fn run(dir: &Path, mut report: File) -> i32 {
    if redirect_streams(dir).is_err() {
        return 1;
    }
    match start_container(dir) {
        Ok((relay, started)) => {
            send(&mut report, &Report::Started(started));
            drop(report);
            relay.run();
            0
        }
        Err(failure) => {
            launch::unmount_root(dir);
            if let Ok(Some(inputs)) = read_json::<ShimInputs>(&dir.join(paths::SHIM_INPUTS)) {
                let _ = Hierarchy::detect().remove(&inputs.group);
            }
            let message = match failure {
                launch::Failure::Create(message) => Report::NotCreated(message),
                launch::Failure::Start(message) => Report::Failed(message),
            };
            send(&mut report, &message);
            1
        }
    }
}

/// Reads the inputs in `dir`, launches the container, and returns the relay, which copies its
/// output to the log and to attached clients.
fn start_container(dir: &Path) -> Result<(relay::Relay, Started), launch::Failure> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    // Record this process first, so that the daemon can find the shim and kill it.
    let me = Process::of(std::process::id() as i32).ok_or("/proc is not mounted")?;
    write_atomic(
        &dir.join(paths::SHIM_PID),
        &serde_json::to_vec(&me).map_err(|error| describe(&error))?,
    )
    .map_err(|error| describe(&error))?;
    let absent = || "the container's directory is incomplete".to_owned();
    let spec: ContainerSpec = read_json(&dir.join(paths::SPEC))
        .map_err(|error| describe(&error))?
        .ok_or_else(absent)?;
    let inputs: ShimInputs = read_json(&dir.join(paths::SHIM_INPUTS))
        .map_err(|error| describe(&error))?
        .ok_or_else(absent)?;
    // A short-lived child launches the container. As a subreaper, the shim becomes the container's
    // parent when that child exits, and so gets the container's exit status.
    nix::sys::prctl::set_child_subreaper(true).map_err(|error| describe(&error))?;
    let log =
        log::Log::open(&spec.log).map_err(|error| format!("failed to open the log: {error}"))?;
    // Clients attach to the container through this socket.
    let socket = dir.join(paths::SOCKET);
    let _ = std::fs::remove_file(&socket);
    // `SocketPath` is a short alias, because the real path may be too long for a Unix socket.
    let listener = SocketPath::of(&socket)
        .and_then(|short| UnixListener::bind(&short))
        .map_err(|error| format!("{}: {error}", socket.display()))?;
    let launched = launcher::in_child(|| {
        launch::launch(dir, &inputs.layer, &spec, &inputs.sandbox, &inputs.group)
    })?;
    let started = launch::started(launched.process);
    write_atomic(
        &dir.join(paths::STARTED),
        &serde_json::to_vec(&started).map_err(|error| describe(&error))?,
    )
    .map_err(|error| describe(&error))?;
    // SIGCHLD is blocked only now, because a signal that is blocked before the fork stays blocked in the container.
    let mut sigchld = SigSet::empty();
    sigchld.add(Signal::SIGCHLD);
    sigchld.thread_block().map_err(|error| describe(&error))?;
    let has_own_pid_namespace = oci::owns_pid_namespace(&spec, &inputs.sandbox);
    let relay = relay::Relay::new(
        dir.to_owned(),
        spec,
        inputs.group,
        launched,
        started,
        listener,
        log,
        has_own_pid_namespace,
    )
    .map_err(|error| describe(&error))?;
    Ok((relay, started))
}
