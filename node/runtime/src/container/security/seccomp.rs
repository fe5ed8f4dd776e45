//! Seccomp profiles. `RuntimeDefault` denies what the default profile of Docker and containerd
//! denies, but it is a denylist, whereas their profile is an allowlist.
//!
//! The denylist has the system calls that affect the whole host or other containers, or that have
//! been used to escape from containers. A container that has the capability for such a call may
//! make it. Because this is a denylist, system calls that newer kernels add are allowed here,
//! whereas Docker and containerd deny them.

use std::collections::BTreeSet;

use oci_spec::OciSpecError;
use oci_spec::runtime::{
    Arch, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompArgBuilder,
    LinuxSeccompBuilder, LinuxSeccompOperator, LinuxSyscall, LinuxSyscallBuilder, Spec,
};

/// The denied system calls. Each entry has a list of capabilities, and a list of calls. A container
/// with any one of the capabilities may make the calls.
const DENIED_SYSCALLS: &[(&[&str], &[&str])] = &[
    (
        // No capability permits these calls.
        &[],
        &[
            "add_key",
            "request_key",
            "keyctl",
            "kexec_file_load",
            "kexec_load",
            "userfaultfd",
            "nfsservctl",
            "io_uring_setup",
            "io_uring_enter",
            "io_uring_register",
            "uselib",
            "ustat",
            "sysfs",
            "vm86",
            "vm86old",
        ],
    ),
    (
        &["SYS_ADMIN"],
        &[
            "fsopen",
            "fsconfig",
            "fsmount",
            "fspick",
            "mount",
            "mount_setattr",
            "move_mount",
            "open_tree",
            "lookup_dcookie",
            "open_tree_attr",
            "sethostname",
            "setdomainname",
            "quotactl",
            "quotactl_fd",
            "pivot_root",
            "setns",
            "umount",
            "umount2",
            "unshare",
            "swapon",
            "swapoff",
            "fanotify_init",
        ],
    ),
    (&["SYS_ADMIN", "BPF"], &["bpf"]),
    (&["SYS_ADMIN", "PERFMON"], &["perf_event_open"]),
    (&["SYS_ADMIN", "SYSLOG"], &["syslog"]),
    (&["SYS_CHROOT"], &["chroot"]),
    (&["SYS_BOOT"], &["reboot"]),
    (
        &["SYS_MODULE"],
        &["init_module", "finit_module", "delete_module"],
    ),
    (&["SYS_PACCT"], &["acct"]),
    (&["SYS_RAWIO"], &["iopl", "ioperm"]),
    (
        &["SYS_TIME"],
        &["settimeofday", "clock_settime", "stime", "clock_settime64"],
    ),
    (
        &["SYS_NICE"],
        &[
            "mbind",
            "set_mempolicy",
            "set_mempolicy_home_node",
            "get_mempolicy",
            "move_pages",
            "migrate_pages",
        ],
    ),
    (&["DAC_READ_SEARCH"], &["open_by_handle_at"]),
    (&["SYS_TTY_CONFIG"], &["vhangup"]),
    (&["SYS_PTRACE"], &["kcmp", "pidfd_getfd", "process_madvise"]),
];

/// The flags of `clone` that create a namespace:
/// CLONE_NEWNS | NEWCGROUP | NEWUTS | NEWIPC | NEWUSER | NEWPID | NEWNET.
const NEW_NAMESPACES: u64 = 0x7e02_0000;
/// The only flags that `personality` may set.
const PER_LINUX32: u64 = 0x8;
const UNAME26: u64 = 0x2_0000;

pub fn runtime_default(capabilities: &BTreeSet<&str>) -> Result<LinuxSeccomp, OciSpecError> {
    let mut rules: Vec<LinuxSyscall> = Vec::new();
    for (permitting, names) in DENIED_SYSCALLS {
        let is_permitted = permitting
            .iter()
            .any(|capability| capabilities.contains(*capability));
        if !is_permitted {
            let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
            rules.push(deny(names, libc::EPERM, None)?);
        }
    }
    if !capabilities.contains("SYS_ADMIN") {
        rules.extend(namespace_rules()?);
    }
    for family in [libc::AF_ALG, libc::AF_VSOCK] {
        let mask = u64::from(u32::MAX);
        rules.push(deny_if_argument("socket", mask, family as u64)?);
    }
    rules.extend(personality_rules()?);
    LinuxSeccompBuilder::default()
        .default_action(LinuxSeccompAction::ScmpActAllow)
        .architectures(architectures())
        .syscalls(rules)
        .build()
}

/// Denies the creation of namespaces with `clone` and `clone3`.
fn namespace_rules() -> Result<Vec<LinuxSyscall>, OciSpecError> {
    let mut rules = Vec::new();
    // A rule can only test `argument & mask == value`, so denying any of several flags takes one
    // rule per flag.
    for position in 0..64 {
        let flag = 1_u64 << position;
        if NEW_NAMESPACES & flag != 0 {
            rules.push(deny_if_argument("clone", flag, flag)?);
        }
    }
    // The flags of `clone3` are in memory, where the filter cannot inspect them. With ENOSYS, libc
    // falls back to `clone`.
    rules.push(deny(vec!["clone3".into()], libc::ENOSYS, None)?);
    Ok(rules)
}

/// Denies `personality`, except with these arguments:
///
/// - With the top bit set: only 0xffffffff, which queries the personality and changes nothing.
/// - With the top bit clear: any combination of `PER_LINUX32` and `UNAME26`.
fn personality_rules() -> Result<Vec<LinuxSyscall>, OciSpecError> {
    const TOP_BIT: u64 = 1 << 31;
    let mut rules = Vec::new();
    for position in 0..31 {
        let flag = 1_u64 << position;
        let mask = TOP_BIT | flag;
        // The top bit is set and `flag` is clear, so the argument is not 0xffffffff.
        rules.push(deny_if_argument("personality", mask, TOP_BIT)?);
        if flag != PER_LINUX32 && flag != UNAME26 {
            // The top bit is clear, and a forbidden `flag` is set.
            rules.push(deny_if_argument("personality", mask, flag)?);
        }
    }
    Ok(rules)
}

/// Parses a `Localhost` profile with runc's semantics. For `SCMP_CMP_MASKED_EQ`, runc takes `value`
/// as the mask, but libcontainer takes `valueTwo` as the mask, so the two fields are swapped here.
pub fn localhost(json: &[u8]) -> Result<LinuxSeccomp, OciSpecError> {
    let mut profile: LinuxSeccomp = serde_json::from_slice(json)?;
    let mut calls = profile.syscalls().clone();
    for call in calls.iter_mut().flatten() {
        let mut args = call.args().clone();
        for arg in args.iter_mut().flatten() {
            if arg.op() == LinuxSeccompOperator::ScmpCmpMaskedEq {
                let mask = arg.value();
                let value = arg.value_two().unwrap_or(0);
                *arg = masked(arg.index(), mask, value)?;
            }
        }
        call.set_args(args);
    }
    profile.set_syscalls(calls);
    drop_needless_errnos(&mut profile);
    Ok(profile)
}

/// Removes `errnoRet` from the actions that return no error number. runc ignores the field there,
/// but libcontainer would refuse the profile.
pub fn drop_needless_errnos(profile: &mut LinuxSeccomp) {
    use LinuxSeccompAction::{ScmpActErrno, ScmpActTrace};
    if !matches!(profile.default_action(), ScmpActErrno | ScmpActTrace) {
        profile.set_default_errno_ret(None);
    }
    let mut calls = profile.syscalls().clone();
    for call in calls.iter_mut().flatten() {
        if !matches!(call.action(), ScmpActErrno | ScmpActTrace) {
            call.set_errno_ret(None);
        }
    }
    profile.set_syscalls(calls);
}

/// Applies [`drop_needless_errnos`] to the configuration of a container that was started by release
/// 0.5.0 or earlier. This is needed because libcontainer validates the configuration again for each
/// exec. Returns whether the configuration changed.
pub fn migrate(container: &mut Spec) -> bool {
    let Some(linux) = container.linux_mut() else {
        return false;
    };
    let mut profile = linux.seccomp().clone();
    if let Some(profile) = &mut profile {
        drop_needless_errnos(profile);
    }
    let has_changed = profile != *linux.seccomp();
    linux.set_seccomp(profile);
    has_changed
}

/// Denies the call if its first argument, masked with `mask`, equals `value`.
fn deny_if_argument(name: &str, mask: u64, value: u64) -> Result<LinuxSyscall, OciSpecError> {
    deny(
        vec![name.into()],
        libc::EPERM,
        Some(masked(0, mask, value)?),
    )
}

/// The condition `argument & mask == value` on the argument at `index`, in libcontainer's form.
fn masked(index: usize, mask: u64, value: u64) -> Result<LinuxSeccompArg, OciSpecError> {
    LinuxSeccompArgBuilder::default()
        .index(index)
        .value(value)
        .value_two(mask)
        .op(LinuxSeccompOperator::ScmpCmpMaskedEq)
        .build()
}

fn deny(
    names: Vec<String>,
    errno: i32,
    arg: Option<LinuxSeccompArg>,
) -> Result<LinuxSyscall, OciSpecError> {
    let builder = LinuxSyscallBuilder::default()
        .names(names)
        .action(LinuxSeccompAction::ScmpActErrno)
        .errno_ret(errno as u32);
    match arg {
        Some(arg) => builder.args(vec![arg]).build(),
        None => builder.build(),
    }
}

fn architectures() -> Vec<Arch> {
    if cfg!(target_arch = "aarch64") {
        vec![Arch::ScmpArchAarch64, Arch::ScmpArchArm]
    } else {
        vec![Arch::ScmpArchX86_64, Arch::ScmpArchX86, Arch::ScmpArchX32]
    }
}

#[cfg(test)]
mod tests {
    #![allow(unsafe_code)]
    use super::*;

    /// Whether each call, with this first argument, fails with EPERM on a thread that has the
    /// filter.
    fn refusals(profile: LinuxSeccomp, calls: Vec<(libc::c_long, u64)>) -> Vec<bool> {
        let confined = std::thread::spawn(move || {
            nix::sys::prctl::set_no_new_privs().unwrap();
            libcontainer::seccomp::initialize_seccomp(&profile).unwrap();
            let refused = calls.iter().map(|(call, first)| {
                // SAFETY: these calls take no pointer; the invalid second argument makes `socket`
                // fail, so no descriptor is leaked.
                let result = unsafe { libc::syscall(*call, *first, -1, 0) };
                result < 0 && nix::errno::Errno::last() == nix::errno::Errno::EPERM
            });
            refused.collect()
        });
        confined.join().unwrap()
    }

    #[test]
    fn the_default_profile_filters_by_argument() {
        const QUERY: u64 = 0xffff_ffff;
        const ADDR_NO_RANDOMIZE: u64 = 0x4_0000;
        // Each row has a system call with its first argument, and whether it is denied.
        let (calls, want): (Vec<_>, Vec<_>) = [
            ((libc::SYS_socket, libc::AF_INET as u64), false),
            ((libc::SYS_socket, libc::AF_VSOCK as u64), true),
            ((libc::SYS_socket, libc::AF_ALG as u64), true),
            ((libc::SYS_personality, QUERY), false),
            ((libc::SYS_personality, UNAME26), false),
            ((libc::SYS_personality, ADDR_NO_RANDOMIZE), true),
            // The top bit alone does not make the call a query.
            (
                (libc::SYS_personality, 0x8000_0000 | ADDR_NO_RANDOMIZE),
                true,
            ),
        ]
        .into_iter()
        .unzip();
        assert_eq!(
            refusals(runtime_default(&BTreeSet::new()).unwrap(), calls),
            want
        );
    }

    #[test]
    fn errno_ret_is_kept_only_for_actions_that_return_an_error() {
        let json = r#"{"defaultAction": "SCMP_ACT_LOG", "defaultErrnoRet": 1, "syscalls": [
            {"names": ["read"], "action": "SCMP_ACT_ALLOW", "errnoRet": 1}, {"names": ["bpf"], "action": "SCMP_ACT_ERRNO", "errnoRet": 38}]}"#;
        let profile = localhost(json.as_bytes()).unwrap();
        let numbers = profile
            .syscalls()
            .iter()
            .flatten()
            .map(LinuxSyscall::errno_ret);
        assert_eq!(profile.default_errno_ret(), None);
        assert_eq!(Vec::from_iter(numbers), [None, Some(38)]);

        let stored = format!(r#"{{"ociVersion": "1.0.2", "linux": {{"seccomp": {json}}}}}"#);
        let mut container: Spec = serde_json::from_str(&stored).unwrap();
        assert!(migrate(&mut container));
        assert!(!migrate(&mut container));
        assert_eq!(
            container.linux().as_ref().unwrap().seccomp(),
            &Some(profile)
        );
    }

    #[test]
    fn masked_comparisons_in_a_localhost_profile_work_as_in_runc() {
        let profile = br#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["socket"], "action": "SCMP_ACT_ERRNO",
            "args": [{"index": 0, "value": 2, "valueTwo": 0, "op": "SCMP_CMP_MASKED_EQ"}]}]}"#;
        // With the mask 2 and the value 0, the rule denies an argument in which that bit is clear.
        let calls = vec![(libc::SYS_socket, 1), (libc::SYS_socket, 2)];
        assert_eq!(refusals(localhost(profile).unwrap(), calls), [true, false]);
    }
}
