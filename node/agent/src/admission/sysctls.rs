//! Which kernel settings a pod may have: those that are safe, and those that this node's administrator allows besides. Pure.
//!
//! Follows `pkg/kubelet/sysctl` (allowlist.go, safe_sysctls.go) and `component-helpers/node/util/sysctl`. A setting is safe if it
//! belongs to the pod's own namespaces and cannot harm another pod.

use k8s_openapi::api::core::v1::PodSpec;

use super::Refusal;

/// Every kernel that has what a node needs has all of them.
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
];

/// (beginning of a name, or all of it, and the namespace that it belongs to)
const NAMESPACED: &[(&str, Namespace)] = &[
    ("kernel.sem", Namespace::Ipc),
    ("kernel.shm", Namespace::Ipc),
    ("kernel.msg", Namespace::Ipc),
    ("fs.mqueue.", Namespace::Ipc),
    ("net.", Namespace::Net),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Namespace {
    Ipc,
    Net,
}

impl Namespace {
    fn of(name: &str) -> Option<Self> {
        let found = NAMESPACED.iter().find(|(start, _)| match *start {
            "kernel.sem" => name == "kernel.sem",
            start => name.starts_with(start),
        });
        found.map(|(_, namespace)| *namespace)
    }
}

/// What is allowed beside the safe settings: names, and beginnings that end in `*` (`--allowed-unsafe-sysctls`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sysctls(Vec<String>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the sysctl {0:?} is not known to be namespaced")]
pub struct NotNamespaced(String);

impl Sysctls {
    pub(crate) fn patterns(&self) -> &[String] {
        &self.0
    }

    /// # Errors
    /// What belongs to the whole machine cannot be allowed.
    pub fn allowing(names: &[String]) -> Result<Self, NotNamespaced> {
        let checked = names.iter().map(|name| {
            let name = dotted(name);
            let start = name.strip_suffix('*').unwrap_or(&name);
            match Namespace::of(start) {
                Some(_) if !start.contains('*') => Ok(name),
                _ => Err(NotNamespaced(name)),
            }
        });
        checked.collect::<Result<_, _>>().map(Self)
    }

    fn allows(&self, name: &str) -> bool {
        let own = self
            .0
            .iter()
            .any(|allowed| match allowed.strip_suffix('*') {
                Some(start) => name.starts_with(start),
                None => allowed == name,
            });
        own || SAFE.contains(&name)
    }

    /// Whether the pod's settings may be written, each into a namespace of the pod's own.
    pub(super) fn admit(&self, spec: &PodSpec) -> Result<(), Refusal> {
        let context = spec.security_context.as_ref();
        let wanted = context.and_then(|c| c.sysctls.as_ref());
        for name in wanted.into_iter().flatten().map(|s| dotted(&s.name)) {
            let why = match Namespace::of(&name) {
                Some(Namespace::Ipc) if spec.host_ipc == Some(true) => {
                    format!("{name:?} not allowed with host ipc enabled")
                }
                Some(Namespace::Net) if spec.host_network == Some(true) => {
                    format!("{name:?} not allowed with host net enabled")
                }
                Some(_) if self.allows(&name) => continue,
                _ => format!("{name:?} not allowlisted"),
            };
            return Err(Refusal {
                reason: "SysctlForbidden".into(),
                message: format!("forbidden sysctl: {why}"),
            });
        }
        Ok(())
    }
}

/// A name with dots between its parts. With slashes there (`net/ipv4/conf/eth0.1/rp_filter`) both stand for each other.
pub(crate) fn dotted(name: &str) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_a_pod_may_set() {
        let none = Sysctls::default();
        let names = [
            "net.core.*",
            "kernel.msgmax",
            "net/ipv4/conf/eth0.1/rp_filter",
        ];
        let some = Sysctls::allowing(&names.map(str::to_owned)).unwrap();
        for (allowed, name, host, refusal) in [
            (&none, "net.ipv4.tcp_syncookies", "", None),
            (&none, "net/ipv4/tcp_syncookies", "", None),
            (
                &none,
                "net.ipv4.tcp_syncookies",
                "hostNetwork",
                Some("\"net.ipv4.tcp_syncookies\" not allowed with host net enabled"),
            ),
            (
                &none,
                "kernel.shm_rmid_forced",
                "hostIPC",
                Some("\"kernel.shm_rmid_forced\" not allowed with host ipc enabled"),
            ),
            (&none, "kernel.shm_rmid_forced", "hostNetwork", None),
            (
                &none,
                "net.core.somaxconn",
                "",
                Some("\"net.core.somaxconn\" not allowlisted"),
            ),
            (
                &none,
                "kernel.core_pattern",
                "",
                Some("\"kernel.core_pattern\" not allowlisted"),
            ),
            (&some, "net.core.somaxconn", "", None),
            (&some, "kernel.msgmax", "", None),
            (
                &some,
                "kernel.msgmnb",
                "",
                Some("\"kernel.msgmnb\" not allowlisted"),
            ),
            (&some, "net.ipv4.conf.eth0/1.rp_filter", "", None),
            (
                &some,
                "kernel.core_pattern",
                "",
                Some("\"kernel.core_pattern\" not allowlisted"),
            ),
        ] {
            let mut spec = json!({"containers": [], "securityContext": {"sysctls": [{"name": name, "value": "1"}]}});
            if !host.is_empty() {
                spec[host] = true.into();
            }
            let got = allowed.admit(&serde_json::from_value(spec).unwrap());
            let expected = refusal.map(|why| Refusal {
                reason: "SysctlForbidden".into(),
                message: format!("forbidden sysctl: {why}"),
            });
            assert_eq!(got.err(), expected, "{name} {host}");
        }
        for bad in [
            "",
            "*",
            "kernel.*",
            "kernel.core_pattern",
            "vm.swappiness",
            "net.*.x",
        ] {
            assert!(Sysctls::allowing(&[bad.to_owned()]).is_err(), "{bad}");
        }
    }
}
