//! The pause process: PID 1 of a pod's shared PID namespace. It only reaps orphans and waits.
//!
//! Three processes take part in starting it:
//!
//! 1. The helper that the daemon has started runs `run`, and stays in the host's namespaces.
//! 2. The helper's child runs `join_and_fork`. It joins the pod's namespaces, creates the PID
//!    namespace, forks, sends the new PID to the helper, and exits.
//! 3. The grandchild is the pause process, and runs `wait_for_ever`. The helper bind-mounts its PID
//!    namespace, reports to the daemon, and exits.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use libcontainer::syscall::syscall::create_syscall;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Gid, Pid, Uid, fork};

use super::{Report, redirect_streams, send};
use crate::disk::paths::{self, write_atomic};
use crate::state::Process;

/// Starts the pause process of the sandbox whose directory is `dir`. Writes the result to `report`,
/// a pipe to the daemon, and returns this helper process's exit code.
pub fn run(dir: &Path, mut report: File) -> i32 {
    if redirect_streams(dir).is_err() {
        return 1;
    }
    let message = match start_through_child(dir) {
        Ok(process) => Report::Paused(process),
        Err(error) => Report::Failed(format!("pause: {error}")),
    };
    send(&mut report, &message);
    0
}

/// The UID and GID of upstream's pause image.
const USER: u32 = 65535;

/// Starts the pause process through an intermediate child. The PID namespace must be created from
/// inside the pod's user namespace, whereas this process must stay outside the user namespace to
/// bind-mount the PID namespace.
fn start_through_child(dir: &Path) -> std::io::Result<Process> {
    let (mut reader, mut writer) = std::io::pipe()?;
    // SAFETY: this process has one thread.
    if let ForkResult::Child = unsafe { fork() }? {
        let reply =
            join_and_fork(dir).map_or_else(|error| error.to_string(), |pid| pid.to_string());
        let _ = writer.write_all(reply.as_bytes());
        // SAFETY: ends the child without running its parent's destructors.
        unsafe { libc::_exit(0) }
    }
    drop(writer);
    let mut reply = String::new();
    reader.read_to_string(&mut reply)?;
    // The reply is either the PID or an error message.
    let pid: i32 = reply.parse().map_err(|_| std::io::Error::other(reply))?;
    let process = Process::of(pid).ok_or_else(|| std::io::Error::other("it exited immediately"))?;
    // A bind mount keeps the PID namespace alive. The pause process is recorded in the same kind of
    // file as a container's shim.
    crate::sandbox::persist_namespace(format!("/proc/{pid}/ns/pid").as_ref(), &dir.join("pid"))?;
    write_atomic(&dir.join(paths::SHIM_PID), &serde_json::to_vec(&process)?)?;
    Ok(process)
}

/// Joins the pod's namespaces and forks the pause process. The pod's containers can see the pause
/// process and may be allowed to trace it, so it gets no privileges and an empty root directory.
fn join_and_fork(dir: &Path) -> std::io::Result<Pid> {
    // Open the namespaces before the chroot. The user namespace is joined last, because joining it
    // gives up the privilege to join the others.
    let [net, ipc, uts, users] =
        ["net", "ipc", "uts", "user"].map(|name| File::open(dir.join(name)).ok());
    let root = dir.join("empty");
    std::fs::create_dir_all(&root)?;
    // A detached mount has no `..`, so the chroot cannot be escaped.
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    let root = create_syscall().open_tree(libc::AT_FDCWD, root.to_str(), flags);
    let root = root.map_err(std::io::Error::other)?;
    nix::unistd::fchdir(&root)?;
    nix::unistd::chroot(".")?;
    for namespace in [net, ipc, uts, users].into_iter().flatten() {
        setns(namespace, CloneFlags::empty())?;
    }
    unshare(CloneFlags::CLONE_NEWPID)?;
    nix::unistd::setgroups(&[])?;
    // Become the namespace's root first. Only a change of user away from root drops the capabilities.
    nix::unistd::setuid(Uid::from_raw(0))?;
    nix::unistd::setgid(Gid::from_raw(USER))?;
    nix::unistd::setuid(Uid::from_raw(USER))?;
    nix::sys::prctl::set_dumpable(false)?;
    // SAFETY: this process has one thread.
    match unsafe { fork() }? {
        ForkResult::Child => wait_for_ever(),
        ForkResult::Parent { child } => Ok(child),
    }
}

fn wait_for_ever() -> ! {
    // Close the inherited descriptors, because the daemon waits for the report pipe to close.
    for fd in 2..64 {
        let _ = nix::unistd::close(fd);
    }
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT] {
        signals.add(signal);
    }
    let _ = signals.thread_block();
    loop {
        match signals.wait() {
            Ok(Signal::SIGCHLD) => {
                while let Ok(status) = waitpid(Pid::from_raw(-1), Some(WaitPidFlag::WNOHANG)) {
                    if status == WaitStatus::StillAlive {
                        break;
                    }
                }
            }
            Ok(_) => std::process::exit(0),
            Err(_) => {}
        }
    }
}
