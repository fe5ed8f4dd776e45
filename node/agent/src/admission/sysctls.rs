//! Rejects a pod whose sysctls this node does not allow. Pure. Follows `pkg/kubelet/sysctl`.

use k8s_openapi::api::core::v1::PodSpec;

use super::Refusal;
use crate::config::sysctls::{Namespace, Sysctls, dotted};

impl Sysctls {
    /// Checks that each of the pod's sysctls is allowed, and belongs to a namespace that the pod does not share with the host.
    pub(super) fn admit(&self, spec: &PodSpec) -> Result<(), Refusal> {
        let context = spec.security_context.as_ref();
        let wanted = context.and_then(|context| context.sysctls.as_ref());
        for name in wanted
            .into_iter()
            .flatten()
            .map(|sysctl| dotted(&sysctl.name))
        {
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_safe_or_allowlisted_sysctls_are_admitted() {
        let none = Sysctls::default();
        let names = [
            "net.core.*",
            "kernel.msgmax",
            "net/ipv4/conf/eth0.1/rp_filter",
        ];
        let some = Sysctls::allowing(&names.map(str::to_owned)).unwrap();
        // Each row has the node's allowlist of unsafe sysctls, the sysctl, the field that makes the
        // pod share a namespace with the host, and the reason for the rejection.
        for (allowed, name, host, refusal) in [
            (&none, "net.ipv4.tcp_syncookies", "", None),
            (&none, "net/ipv4/tcp_syncookies", "", None),
            (&none, "net.ipv4.tcp_slow_start_after_idle", "", None),
            (&none, "net.ipv4.tcp_notsent_lowat", "", None),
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
