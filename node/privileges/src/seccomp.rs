//! The seccomp filters of the daemons. A node's network *services*, such as the DNS server, get an
//! allowlist, and a control plane *server* gets a denylist. A denied call returns an error rather
//! than killing the process.

use libseccomp::error::SeccompError;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};

/// The system calls that the node's services may make with any arguments. Names that an architecture lacks are skipped.
const SERVICE_ALLOWLIST: &[&str] = &[
    // Memory.
    "brk madvise membarrier mmap mmap2 mprotect mremap munmap",
    // Threads and signals.
    "exit exit_group futex futex_time64 futex_waitv getcpu getpid gettid rseq sched_getaffinity sched_yield set_robust_list",
    "restart_syscall rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack sigreturn tgkill",
    // Time.
    "clock_getres clock_gettime clock_gettime64 clock_nanosleep clock_nanosleep_time64 gettimeofday nanosleep time",
    "timer_create timer_delete timer_settime timer_settime64",
    // Descriptors.
    "close dup dup2 dup3 epoll_create1 epoll_ctl epoll_pwait epoll_pwait2 epoll_wait eventfd2 fcntl fcntl64 pipe2 poll ppoll",
    "ppoll_time64 pread64 read readv write writev",
    // Files.
    "_llseek access faccessat faccessat2 flock fstat fstat64 fstatat64 getcwd getdents64 lseek lstat mkdir mkdirat newfstatat open",
    "openat readlink readlinkat rename renameat renameat2 stat stat64 statx unlink unlinkat",
    // Sockets.
    "accept accept4 bind connect getpeername getsockname getsockopt listen recv recvfrom recvmmsg recvmsg send sendmmsg sendmsg",
    "sendto setsockopt shutdown socketpair",
    // The process and the machine.
    "getegid geteuid getgid getrandom getrlimit getrusage getuid prlimit64 setrlimit sysinfo ugetrlimit uname",
];

/// The system calls that a control plane server may not make.
const SERVER_DENYLIST: &[&str] = &[
    "chroot fsconfig fsmount fsopen fspick mount mount_setattr move_mount open_tree pivot_root setns umount umount2 unshare",
    "kcmp pidfd_getfd process_madvise process_vm_readv process_vm_writev ptrace",
    "acct bpf delete_module finit_module init_module kexec_file_load kexec_load perf_event_open reboot swapoff swapon syslog",
    "add_key io_uring_enter io_uring_register io_uring_setup keyctl mknod mknodat open_by_handle_at request_key userfaultfd",
];

/// Loads the services' allowlist. Other calls fail with `ENOSYS`, so that libc falls back to an
/// older call. In particular, libc replaces `clone3`, whose flags a filter cannot inspect, with
/// `clone`.
pub(crate) fn allow_only_serving() -> Result<(), SeccompError> {
    let mut filter = ScmpFilterContext::new(ScmpAction::Errno(libc::ENOSYS))?;
    for call in calls(SERVICE_ALLOWLIST) {
        filter.add_rule(ScmpAction::Allow, call)?;
    }
    let (low_32_bits, thread_flag) = (u64::from(u32::MAX), libc::CLONE_THREAD as u64);
    // The calls that are allowed only with certain arguments, as (name, argument index, mask, value).
    for (name, argument, mask, value) in [
        // `clone` may create threads, but no processes.
        ("clone", 0, thread_flag, thread_flag),
        ("socket", 0, low_32_bits, libc::AF_INET as u64),
        ("socket", 0, low_32_bits, libc::AF_INET6 as u64),
        ("socket", 0, low_32_bits, libc::AF_UNIX as u64),
        ("prctl", 0, low_32_bits, libc::PR_SET_NAME as u64),
        ("prctl", 0, low_32_bits, libc::PR_GET_NAME as u64),
        ("ioctl", 1, low_32_bits, ioctl_number(libc::FIONBIO)),
        ("ioctl", 1, low_32_bits, ioctl_number(libc::FIONREAD)),
        ("ioctl", 1, low_32_bits, ioctl_number(libc::SIOCGIFINDEX)),
    ] {
        let matches = ScmpArgCompare::new(argument, ScmpCompareOp::MaskedEqual(mask), value);
        filter.add_rule_conditional(
            ScmpAction::Allow,
            ScmpSyscall::from_name(name)?,
            &[matches],
        )?;
    }
    filter.load()
}

pub(crate) fn deny_administration() -> Result<(), SeccompError> {
    let mut filter = ScmpFilterContext::new(ScmpAction::Allow)?;
    for call in calls(SERVER_DENYLIST) {
        filter.add_rule(ScmpAction::Errno(libc::EPERM), call)?;
    }
    // `ENOSYS` makes libc fall back to `clone`, whose flags the rule below inspects.
    for call in calls(&["clone3"]) {
        filter.add_rule(ScmpAction::Errno(libc::ENOSYS), call)?;
    }
    // Deny new user namespaces. That rules out the other kinds of namespace too: to create those
    // without `CAP_SYS_ADMIN`, a process needs a user namespace of its own.
    let new_user_flag = libc::CLONE_NEWUSER as u64;
    let matches = ScmpArgCompare::new(0, ScmpCompareOp::MaskedEqual(new_user_flag), new_user_flag);
    filter.add_rule_conditional(
        ScmpAction::Errno(libc::EPERM),
        ScmpSyscall::from_name("clone")?,
        &[matches],
    )?;
    filter.load()
}

fn calls(lines: &[&'static str]) -> impl Iterator<Item = ScmpSyscall> {
    let names = lines.iter().flat_map(|line| line.split(' '));
    names.flat_map(ScmpSyscall::from_name)
}

/// Converts an `ioctl` request number, whose type differs between C libraries and architectures.
fn ioctl_number(number: impl TryInto<u64>) -> u64 {
    number.try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{TcpListener, TcpStream};

    use socket2::{Domain, Socket, Type};

    /// A filter applies only to the thread that loads it, and to that thread's children.
    #[test]
    fn a_service_can_serve_but_not_run_programs() {
        let confined = std::thread::spawn(|| {
            super::allow_only_serving().unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let client = std::thread::spawn(move || TcpStream::connect(address).is_ok());
            assert!(listener.accept().is_ok() && client.join().unwrap());
            let netlink = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, None);
            assert_eq!(netlink.unwrap_err().kind(), ErrorKind::Unsupported);
            assert!(std::process::Command::new("/bin/true").status().is_err());
        });
        confined.join().unwrap();
    }

    #[test]
    fn a_control_plane_server_cannot_call_unshare() {
        let unshare = || nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS);
        let restricted = std::thread::spawn(move || {
            super::deny_administration().unwrap();
            unshare()
        });
        assert_eq!(restricted.join().unwrap(), Err(nix::Error::EPERM));
    }
}
