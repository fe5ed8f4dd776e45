//! Rejects a pod whose sysctls this node does not allow. Follows `pkg/kubelet/sysctl`.
//!
//! `Sysctls` is the node's `--allowed-unsafe-sysctls`.

use k8s_openapi::api::core::v1::PodSpec;

use super::Refusal;
use crate::config::sysctls::{Namespace, Sysctls, normalize_name};

impl Sysctls {
    /// Checks that each of the pod's sysctls is allowed, and belongs to a namespace that the pod does not share with the host.
    pub(super) fn admit(&self, spec: &PodSpec) -> Result<(), Refusal> {
        let context = spec.security_context.as_ref();
        let wanted = context.and_then(|context| context.sysctls.as_ref());
        for name in wanted
            .into_iter()
            .flatten()
            .map(|sysctl| normalize_name(&sysctl.name))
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
        let default_list = Sysctls::default();
        let names = [
            "net.core.*",
            "kernel.msgmax",
            "net/ipv4/conf/eth0.1/rp_filter",
        ];
        let custom_list = Sysctls::allowing(&names.map(str::to_owned)).unwrap();
        // Each row has the node's allowlist of unsafe sysctls, the sysctl, the field that makes the
        // pod share a namespace with the host, and the reason for the rejection.
        for (allowed, name, host, refusal) in [
            (&default_list, "net.ipv4.tcp_syncookies", "", None),
            (&default_list, "net/ipv4/tcp_syncookies", "", None),
            (
                &default_list,
                "net.ipv4.tcp_slow_start_after_idle",
                "",
                None,
            ),
            (&default_list, "net.ipv4.tcp_notsent_lowat", "", None),
            (
                &default_list,
                "net.ipv4.tcp_syncookies",
                "hostNetwork",
                Some("\"net.ipv4.tcp_syncookies\" not allowed with host net enabled"),
            ),
            (
                &default_list,
                "kernel.shm_rmid_forced",
                "hostIPC",
                Some("\"kernel.shm_rmid_forced\" not allowed with host ipc enabled"),
            ),
            (&default_list, "kernel.shm_rmid_forced", "hostNetwork", None),
            (
                &default_list,
                "net.core.somaxconn",
                "",
                Some("\"net.core.somaxconn\" not allowlisted"),
            ),
            (
                &default_list,
                "kernel.core_pattern",
                "",
                Some("\"kernel.core_pattern\" not allowlisted"),
            ),
            (&custom_list, "net.core.somaxconn", "", None),
            (&custom_list, "kernel.msgmax", "", None),
            (
                &custom_list,
                "kernel.msgmnb",
                "",
                Some("\"kernel.msgmnb\" not allowlisted"),
            ),
            // This is the allowed `net/ipv4/conf/eth0.1/rp_filter`, with `.` and `/` swapped.
            (&custom_list, "net.ipv4.conf.eth0/1.rp_filter", "", None),
            (
                &custom_list,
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
