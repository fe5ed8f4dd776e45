//! The sysctls that pods may set: the safe ones, and those that this node's administrator allows.
//!
//! Follows `pkg/kubelet/sysctl` (allowlist.go, safe_sysctls.go) and
//! `component-helpers/node/util/sysctl`. A sysctl is safe if it belongs to the pod's own kernel
//! namespaces and cannot harm another pod.

/// The safe sysctls. Every kernel that can run a node has all of them.
const SAFE: &[&str] = &[
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
];

/// Name prefixes, each with the namespace that its sysctls belong to. `kernel.sem` is an exception:
/// it must match exactly.
const NAMESPACED: &[(&str, Namespace)] = &[
    ("kernel.sem", Namespace::Ipc),
    ("kernel.shm", Namespace::Ipc),
    ("kernel.msg", Namespace::Ipc),
    ("fs.mqueue.", Namespace::Ipc),
    ("net.", Namespace::Net),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Namespace {
    Ipc,
    Net,
}

impl Namespace {
    pub(crate) fn of(name: &str) -> Option<Self> {
        let found = NAMESPACED.iter().find(|(prefix, _)| match *prefix {
            "kernel.sem" => name == "kernel.sem",
            prefix => name.starts_with(prefix),
        });
        found.map(|(_, namespace)| *namespace)
    }
}

/// The unsafe sysctls that `--allowed-unsafe-sysctls` permits: exact names, and prefixes that end
/// in `*`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sysctls(Vec<String>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the sysctl {0:?} is not known to be namespaced")]
pub struct NotNamespaced(String);

impl Sysctls {
    pub(crate) fn patterns(&self) -> &[String] {
        &self.0
    }

    /// Parses the values of `--allowed-unsafe-sysctls`.
    ///
    /// # Errors
    /// A sysctl is not namespaced, so it would affect the whole machine.
    pub fn allowing(names: &[String]) -> Result<Self, NotNamespaced> {
        let checked = names.iter().map(|name| {
            let name = normalize_name(name);
            let start = name.strip_suffix('*').unwrap_or(&name);
            match Namespace::of(start) {
                Some(_) if !start.contains('*') => Ok(name),
                _ => Err(NotNamespaced(name)),
            }
        });
        checked.collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn allows(&self, name: &str) -> bool {
        let is_listed = self
            .0
            .iter()
            .any(|allowed| match allowed.strip_suffix('*') {
                Some(start) => name.starts_with(start),
                None => allowed == name,
            });
        is_listed || SAFE.contains(&name)
    }
}

/// Normalizes a sysctl name to dots. If its first separator is a slash, slashes and dots are
/// swapped, so `net/ipv4/conf/eth0.1/rp_filter` becomes `net.ipv4.conf.eth0/1.rp_filter`.
pub(crate) fn normalize_name(name: &str) -> String {
    let first = name.find(['.', '/']);
    if first.is_none_or(|at| name[at..].starts_with('.')) {
        return name.to_owned();
    }
    let swapped = |character| match character {
        '.' => '/',
        '/' => '.',
        other => other,
    };
    name.chars().map(swapped).collect()
}
