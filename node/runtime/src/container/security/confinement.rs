//! Process confinement that runc applies and libcontainer omits.
//!
//! libcontainer gives an exec'd process no seccomp filter. Without `no_new_privs`, a filter can
//! only be loaded before capabilities are dropped. So libcontainer is told to keep the
//! capabilities. [`Confinement::apply`] then loads the filter and drops the capabilities, before
//! any of the container's code runs.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::create_syscall;
use oci_spec::runtime::{LinuxCapabilities, LinuxSeccomp, Process};
use rustix::fs::{FileType, Uid};

use crate::container::external::Streams;

/// The part of a container's confinement that an exec'd process applies to itself.
#[derive(Clone)]
pub struct Confinement {
    pub capabilities: LinuxCapabilities,
    pub seccomp: Option<LinuxSeccomp>,
    /// The process adopts its orphaned descendants, so that they can be found and killed.
    pub subreaper: bool,
    /// Whether the process makes its stdin its controlling terminal.
    pub take_terminal: bool,
    /// The pod's user namespace. libcontainer does not join it for an exec. The process therefore
    /// first switches to the IDs that its user has on the host, and `apply` then joins the
    /// namespace.
    pub users: Option<std::rc::Rc<std::fs::File>>,
}

impl Confinement {
    /// Call this in the new process, which already runs as its user but still has all capabilities.
    pub fn apply(&self, process: &Process) -> Result<(), String> {
        let uid = process.user().uid();
        for stream in [
            io::stdin().as_fd(),
            io::stdout().as_fd(),
            io::stderr().as_fd(),
        ] {
            chown_stream(stream, uid).map_err(|error| format!("chown of the streams: {error}"))?;
        }
        if self.take_terminal {
            // SAFETY: this ioctl takes a number, not a pointer.
            let result = unsafe { libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) };
            if result < 0 {
                return Err(format!(
                    "controlling terminal: {}",
                    io::Error::last_os_error()
                ));
            }
        }
        if let Some(users) = &self.users {
            nix::sched::setns(users, nix::sched::CloneFlags::CLONE_NEWUSER)
                .map_err(|errno| format!("user namespace: {errno}"))?;
        }
        if self.subreaper {
            nix::sys::prctl::set_child_subreaper(true).map_err(|errno| errno.to_string())?;
        }
        // Load the filter as late as possible, because the profile may deny the calls that drop
        // capabilities.
        let has_no_new_privs = process.no_new_privileges() == Some(true);
        if !has_no_new_privs {
            self.load_filter()?;
        }
        libcontainer::capabilities::drop_privileges(&self.capabilities, &*create_syscall())
            .map_err(|error| format!("failed to drop capabilities: {error}"))?;
        if has_no_new_privs {
            self.load_filter()?;
        }
        Ok(())
    }

    fn load_filter(&self) -> Result<(), String> {
        if let Some(profile) = &self.seccomp {
            libcontainer::seccomp::initialize_seccomp(profile)
                .map_err(|error| format!("failed to load the seccomp profile: {error}"))?;
        }
        Ok(())
    }
}

pub fn with_streams(builder: ContainerBuilder, streams: Streams) -> ContainerBuilder {
    match streams {
        Streams::Terminal(socket) => builder.with_console_socket(Some(socket)),
        Streams::Pipes([stdin, stdout, stderr]) => builder
            .with_stdin(stdin)
            .with_stdout(stdout)
            .with_stderr(stderr),
    }
}

/// Makes `uid` the owner of a pipe or a terminal, because opening `/dev/stdout` checks the
/// permissions again. `/dev/null` is left alone.
pub fn chown_stream(stream: impl AsFd, uid: u32) -> io::Result<()> {
    let kind = FileType::from_raw_mode(rustix::fs::fstat(&stream)?.st_mode);
    if kind == FileType::Fifo || io::IsTerminal::is_terminal(&stream.as_fd()) {
        rustix::fs::fchown(stream, Some(Uid::from_raw(uid)), None)?;
    }
    Ok(())
}

/// Like [`chown_stream`], for the slave side of this terminal master.
pub fn chown_terminal(master: &OwnedFd, uid: u32) -> io::Result<()> {
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: this ioctl takes flags, not a pointer.
    let peer = unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) };
    if peer < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just made this descriptor for us.
    chown_stream(unsafe { OwnedFd::from_raw_fd(peer) }, uid)
}

/// Resets what this process inherited from the daemon and would pass on: the umask, and the session
/// keyring, which all containers would otherwise share.
pub fn leave_daemon_session() {
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    // SAFETY: a null name asks for a new anonymous keyring. The call fails on a kernel without
    // keyrings, where none is shared.
    unsafe {
        let anonymous = std::ptr::null::<libc::c_char>();
        libc::syscall(
            libc::SYS_keyctl,
            libc::KEYCTL_JOIN_SESSION_KEYRING,
            anonymous,
        );
    }
}
