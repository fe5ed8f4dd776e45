//! Computes a container's capabilities: the default set of Docker and containerd, plus those added,
//! minus those dropped, within the host's bounding set.
//!
//! As in containerd, `ALL` is applied first, then the added capabilities, and then the dropped
//! ones. Upstream: containerd `pkg/cri` container_create and `oci.WithCapabilities`.

use std::collections::BTreeSet;

const DEFAULT: &[&str] = &[
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// All capabilities in the kernel's order, so that the index is the capability's number.
pub const ALL: &[&str] = &[
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Parses the bounding set from the `CapBnd` line of `/proc/<pid>/status`. The names have no `CAP_` prefix.
pub fn bounding(status: &str) -> BTreeSet<&'static str> {
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("CapBnd:"))
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .unwrap_or(0);
    ALL.iter()
        .enumerate()
        .filter(|(bit, _)| mask & (1u64 << bit) != 0)
        .map(|(_, name)| *name)
        .collect()
}

fn canonical(name: &str) -> String {
    let name = name.to_ascii_uppercase();
    name.strip_prefix("CAP_").map(str::to_owned).unwrap_or(name)
}

pub struct Request<'a> {
    pub privileged: bool,
    pub add: &'a [String],
    pub drop: &'a [String],
}

pub fn choose(request: &Request<'_>, bounding: &BTreeSet<&'static str>) -> BTreeSet<&'static str> {
    if request.privileged {
        return bounding.clone();
    }
    let add: BTreeSet<String> = request.add.iter().map(|name| canonical(name)).collect();
    let drop: BTreeSet<String> = request.drop.iter().map(|name| canonical(name)).collect();
    let chosen = |name: &str| {
        if drop.contains(name) {
            return false;
        }
        if add.contains(name) {
            return true;
        }
        !drop.contains("ALL") && (add.contains("ALL") || DEFAULT.contains(&name))
    };
    ALL.iter()
        .copied()
        .filter(|name| chosen(name) && bounding.contains(name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_are_added_and_dropped_as_in_containerd() {
        let all: BTreeSet<&str> = ALL.iter().copied().collect();
        let strings = |list: &[&str]| list.iter().map(|x| x.to_string()).collect::<Vec<_>>();
        for (privileged, add, drop, has, has_not) in [
            (
                false,
                strings(&[]),
                strings(&[]),
                vec!["CHOWN", "NET_RAW"],
                vec!["SYS_ADMIN"],
            ),
            (
                false,
                strings(&["cap_sys_admin"]),
                strings(&[]),
                vec!["SYS_ADMIN", "CHOWN"],
                vec!["BPF"],
            ),
            (
                false,
                strings(&["NET_BIND_SERVICE"]),
                strings(&["ALL"]),
                vec!["NET_BIND_SERVICE"],
                vec!["CHOWN"],
            ),
            (
                false,
                strings(&["ALL"]),
                strings(&["SYS_TIME"]),
                vec!["SYS_ADMIN"],
                vec!["SYS_TIME"],
            ),
            // Dropping `ALL` wins over adding it.
            (
                false,
                strings(&["ALL"]),
                strings(&["ALL"]),
                vec![],
                vec!["CHOWN"],
            ),
            // A privileged container ignores `drop`.
            (
                true,
                strings(&[]),
                strings(&["ALL"]),
                vec!["SYS_ADMIN"],
                vec![],
            ),
        ] {
            let got = choose(
                &Request {
                    privileged,
                    add: &add,
                    drop: &drop,
                },
                &all,
            );
            assert!(
                has.iter().all(|name| got.contains(name)),
                "{add:?} {drop:?}: {got:?}"
            );
            assert!(
                has_not.iter().all(|name| !got.contains(name)),
                "{add:?} {drop:?}: {got:?}"
            );
        }
    }

    #[test]
    fn a_privileged_container_gets_only_the_bounding_set() {
        let bounding_set = bounding("CapBnd:\t0000000000000001\n");
        assert_eq!(bounding_set.iter().copied().collect::<Vec<_>>(), ["CHOWN"]);
        let got = choose(
            &Request {
                privileged: true,
                add: &[],
                drop: &[],
            },
            &bounding_set,
        );
        assert_eq!(got, bounding_set);
    }
}
