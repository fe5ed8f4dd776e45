//! Creates a pod's user namespace, and the other namespaces that this user namespace must own.
//!
//! A multi-threaded process cannot enter a user namespace, so a short-lived child process creates
//! all the namespaces. [`UserNamespace`] describes the resulting user namespace.
#![allow(unsafe_code)]

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{ForkResult, Pid, fork};

use crate::state::UserNamespace;

/// Moves this thread into new namespaces of the `owned` kinds, and bind-mounts the user namespace
/// that owns them at `target`. `first` is the host ID of the pod's root user.
pub fn enter(target: &Path, first: u32, owned: CloneFlags) -> io::Result<UserNamespace> {
    let (mut ours, theirs) = UnixStream::pair()?;
    // SAFETY: the child makes only system calls, and ends without running a destructor.
    let child = match unsafe { fork() }? {
        ForkResult::Child => run_child(theirs.as_raw_fd(), [CloneFlags::CLONE_NEWUSER, owned]),
        ForkResult::Parent { child } => ChildGuard(child),
    };
    drop(theirs);
    let proc = Path::new("/proc").join(child.0.to_string());
    // Tells the child to call `unshare` once, and waits for the result. The first call creates the
    // user namespace, and the second call creates the `owned` namespaces.
    let mut next_step = || {
        let mut errno = [0];
        ours.write_all(&[0])?;
        ours.read_exact(&mut errno)?;
        match errno {
            [0] => Ok(()),
            [errno] => Err(io::Error::from_raw_os_error(errno.into())),
        }
    };
    next_step().map_err(|error| {
        io::Error::other(format!(
            "{error} (is the sysctl user.max_user_namespaces too low?)"
        ))
    })?;
    // Write the ID maps before the other namespaces are created. A namespace's files in /proc and
    // /sys are owned by the host user to whom root is mapped at that time.
    for map in ["uid_map", "gid_map"] {
        fs::write(
            proc.join(map),
            format!("0 {first} {}", UserNamespace::COUNT),
        )?;
    }
    next_step()?;
    for (name, kind) in [
        ("net", CloneFlags::CLONE_NEWNET),
        ("uts", CloneFlags::CLONE_NEWUTS),
        ("ipc", CloneFlags::CLONE_NEWIPC),
    ] {
        if owned.contains(kind) {
            setns(File::open(proc.join("ns").join(name))?, kind)?;
        }
    }
    // The bind mount keeps the user namespace alive after the child has exited.
    super::persist_namespace(&proc.join("ns/user"), target)?;
    let namespace = target.to_owned();
    Ok(UserNamespace { namespace, first })
}

/// The child that creates the namespaces. Dropping the guard kills the child.
struct ChildGuard(Pid);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGKILL);
        let _ = nix::sys::wait::waitpid(self.0, None);
    }
}

/// Runs in the child. For each of `steps`, it waits for a byte from the parent, calls `unshare`
/// with those flags, and responds with the error number. It exits if the parent closes the socket.
fn run_child(socket: i32, steps: [CloneFlags; 2]) -> ! {
    let mut byte = 0u8;
    // SAFETY: these calls are async-signal-safe, and the one byte that they point to outlives them.
    unsafe {
        // The daemon's listening sockets and pipes must not stay open in the child.
        libc::dup2(socket, 0);
        libc::syscall(libc::SYS_close_range, 1, u32::MAX, 0);
        for step in steps {
            if libc::read(0, (&raw mut byte).cast(), 1) != 1 {
                libc::_exit(1);
            }
            byte = nix::sched::unshare(step).map_or_else(|errno| errno as u8, |()| 0);
            libc::write(0, (&raw const byte).cast(), 1);
        }
        libc::read(0, (&raw mut byte).cast(), 1);
        libc::_exit(0)
    }
}

/// Runs `work` with the pod's root as this thread's effective user. Since Linux 6.9, no other user
/// may write the sysctls of the pod's IPC namespace.
pub fn as_root_of<T>(users: &UserNamespace, work: impl FnOnce() -> T) -> T {
    // The real and the saved user ID stay as they are.
    const KEEP: u32 = u32::MAX;
    // SAFETY: the system call takes no pointers. Unlike the C library's `setresuid`, it changes
    // only this thread.
    let set = |uid: u32| unsafe { libc::syscall(libc::SYS_setresuid, KEEP, uid, KEEP) };
    set(users.first);
    let result = work();
    set(0);
    result
}

/// Translates a value of `net.ipv4.ping_group_range` from the pod's GIDs to the host's. The daemon
/// writes the value from outside the pod's user namespace, so the kernel reads it as host GIDs. The
/// value `1 0` is the empty range.
pub fn host_groups(users: &UserNamespace, range: &str) -> Option<String> {
    let numbers = range
        .split_whitespace()
        .map(|word| word.parse::<u32>().ok());
    let [low, high] = numbers.collect::<Option<Vec<_>>>()?[..] else {
        return None;
    };
    let high = high.min(UserNamespace::COUNT - 1);
    Some(match low <= high {
        true => format!("{} {}", users.first + low, users.first + high),
        false => "1 0".to_owned(),
    })
}
