//! Checks a pod against the Pod Security Standards, baseline and restricted. It does no I/O.
//!
//! Source: kubernetes.io/docs/concepts/security/pod-security-standards. A pod is JSON here, so that
//! the same checks apply to Pods and to the templates inside workloads.

use serde_json::Value;
use std::collections::BTreeSet;

/// The capabilities that the baseline level lets a container add.
const CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";
/// The safe sysctls, by the Kubernetes minor version that first allowed them.
const SYSCTLS: &[(u16, &str)] = &[
    (
        0,
        "kernel.shm_rmid_forced net.ipv4.ip_local_port_range net.ipv4.ip_unprivileged_port_start net.ipv4.ping_group_range net.ipv4.tcp_syncookies",
    ),
    (27, "net.ipv4.ip_local_reserved_ports"),
    (
        29,
        "net.ipv4.tcp_fin_timeout net.ipv4.tcp_keepalive_intvl net.ipv4.tcp_keepalive_probes net.ipv4.tcp_keepalive_time",
    ),
    (32, "net.ipv4.tcp_rmem net.ipv4.tcp_wmem"),
    (
        37,
        "net.ipv4.tcp_notsent_lowat net.ipv4.tcp_slow_start_after_idle",
    ),
];
/// The allowed SELinux types.
const SELINUX_TYPES: &str = "container_t container_init_t container_kvm_t";
/// The fields that a volume may have at the restricted level.
const VOLUME_FIELDS: &str = "name configMap csi downwardAPI emptyDir ephemeral image persistentVolumeClaim projected secret";
/// The allowed types of AppArmor and seccomp profile.
const PROFILES: &str = "RuntimeDefault Localhost";

/// The baseline or the restricted level, as Kubernetes 1.`minor` defined it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Level {
    pub restricted: bool,
    pub minor: u16,
}

impl Level {
    /// Whether this is the restricted level of Kubernetes 1.`minor` or later.
    fn restricts_since(self, minor: u16) -> bool {
        self.restricted && self.minor >= minor
    }
}

/// The checks that the pod fails, in upstream's order. Each item is the check's name, and advice on
/// what to change.
pub(crate) fn violations(pod: &Value, level: Level) -> Vec<(&'static str, String)> {
    let mut review = Review {
        spec: &pod["spec"],
        found: Vec::new(),
    };
    review.apparmor(&pod["metadata"]["annotations"]);
    review.baseline(level);
    if level.restricted {
        review.restricted(level);
    }
    // Merge consecutive violations of the same check.
    review.found.dedup_by(|later, earlier| {
        let same = later.0 == earlier.0;
        if same {
            earlier.1 = format!("{}; {}", earlier.1, later.1);
        }
        same
    });
    review.found
}

/// Collects the violations of one pod.
struct Review<'a> {
    spec: &'a Value,
    found: Vec<(&'static str, String)>,
}

impl<'a> Review<'a> {
    fn apparmor(&mut self, annotations: &Value) {
        self.check_contexts(
            "forbidden AppArmor profile",
            "must not set AppArmor profile type to \"Unconfined\"",
            |fields| is_set_outside(&fields["appArmorProfile"]["type"], PROFILES),
        );
        let unconfined = annotations
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, value)| {
                key.starts_with("container.apparmor.security.beta.kubernetes.io/")
                    && is_set_outside(value, "runtime/default")
                    && !value
                        .as_str()
                        .is_some_and(|name| name.starts_with("localhost/"))
            });
        self.add(
            "forbidden AppArmor profile",
            unconfined.map(|(key, value)| format!("{key}={value}")),
        );
    }

    /// Runs the baseline checks, except those that a check of the restricted level replaces.
    fn baseline(&mut self, level: Level) {
        let spec = self.spec;
        if !level.restricts_since(22) {
            self.added_capabilities("non-default capabilities", CAPABILITIES);
        }
        self.add(
            "host namespaces",
            ["hostNetwork", "hostPID", "hostIPC"]
                .iter()
                .filter(|name| spec[name] == true)
                .map(|name| format!("{name}=true")),
        );
        if !level.restricted {
            let on_host = list(&spec["volumes"]).filter(|volume| is_set(&volume["hostPath"]));
            self.report_named("hostPath volumes", "volume", on_host, "");
        }
        self.report_uses(
            "hostPort",
            "container",
            self.all_containers(),
            "hostPort",
            |fields| {
                let ports = list(&fields["ports"]).map(|port| &port["hostPort"]);
                ports
                    .filter(|port| is_set(port))
                    .map(Value::to_string)
                    .collect()
            },
        );
        if level.minor >= 34 {
            let check = "probe or lifecycle host";
            self.report_uses(check, "container", self.all_containers(), check, |fields| {
                let probes =
                    ["livenessProbe", "readinessProbe", "startupProbe"].map(|name| &fields[name]);
                let hooks = ["postStart", "preStop"].map(|name| &fields["lifecycle"][name]);
                let handlers = probes.into_iter().chain(hooks);
                let hosts = handlers
                    .flat_map(|item| [&item["httpGet"]["host"], &item["tcpSocket"]["host"]]);
                hosts
                    .filter(|host| is_set(host))
                    .map(Value::to_string)
                    .collect()
            });
        }
        self.check_contexts(
            "privileged",
            "must not set securityContext.privileged=true",
            |fields| fields["privileged"] == true,
        );
        self.check_contexts(
            "procMount",
            "must not set securityContext.procMount to \"Unmasked\"",
            |fields| is_set_outside(&fields["procMount"], "Default"),
        );
        self.check_contexts(
            "seLinuxOptions",
            "set forbidden securityContext.seLinuxOptions",
            |fields| {
                let options = &fields["seLinuxOptions"];
                let is_engine = level.minor >= 31 && options["type"] == "container_engine_t";
                is_set_outside(&options["type"], SELINUX_TYPES) && !is_engine
                    || is_set(&options["user"])
                    || is_set(&options["role"])
            },
        );
        if !level.restricts_since(19) {
            self.check_contexts(
                "seccompProfile",
                "must not set securityContext.seccompProfile.type to \"Unconfined\"",
                |fields| is_set_outside(&fields["seccompProfile"]["type"], PROFILES),
            );
        }
        let is_safe = |name: &Value| {
            SYSCTLS
                .iter()
                .any(|(since, names)| level.minor >= *since && is_in(name, names))
        };
        self.add(
            "forbidden sysctls",
            list(&spec["securityContext"]["sysctls"])
                .filter(|item| !is_safe(&item["name"]))
                .filter_map(|item| item["name"].as_str().map(str::to_owned)),
        );
        self.check_contexts(
            "hostProcess",
            "must not set securityContext.windowsOptions.hostProcess=true",
            |fields| fields["windowsOptions"]["hostProcess"] == true,
        );
    }

    fn restricted(&mut self, level: Level) {
        if level.minor >= 8 {
            self.check_containers(
                "allowPrivilegeEscalation != false",
                "must set securityContext.allowPrivilegeEscalation=false",
                |container| container["securityContext"]["allowPrivilegeEscalation"] != false,
            );
        }
        if level.minor >= 22 {
            self.check_containers(
                "unrestricted capabilities",
                "must set securityContext.capabilities.drop=[\"ALL\"]",
                |container| {
                    !list(&container["securityContext"]["capabilities"]["drop"])
                        .any(|name| name == "ALL")
                },
            );
            self.added_capabilities("unrestricted capabilities", "NET_BIND_SERVICE");
        }
        let volumes = list(&self.spec["volumes"]);
        self.report_uses(
            "restricted volume types",
            "volume",
            volumes,
            "restricted volume type",
            |volume| {
                let fields = volume
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(field, _)| Value::from(field.as_str()));
                fields
                    .filter(|field| !is_in(field, VOLUME_FIELDS))
                    .map(|field| field.to_string())
                    .collect()
            },
        );
        self.check_inherited(
            "runAsNonRoot != true",
            "must set securityContext.runAsNonRoot=true",
            "runAsNonRoot",
            |value| *value == true,
        );
        if level.minor >= 23 {
            self.check_contexts("runAsUser=0", "must not set runAsUser=0", |fields| {
                fields["runAsUser"] == 0
            });
        }
        if level.minor >= 19 {
            self.check_inherited(
                "seccompProfile",
                "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
                "seccompProfile",
                |profile| is_in(&profile["type"], PROFILES),
            );
        }
    }

    fn added_capabilities(&mut self, check: &'static str, allowed: &str) {
        let (containers, names) = offenders(self.all_containers(), |container| {
            let added = list(&container["securityContext"]["capabilities"]["add"]);
            added
                .filter(|name| !is_in(name, allowed))
                .map(Value::to_string)
                .collect()
        });
        let advice = format!(
            "must not include {} in securityContext.capabilities.add",
            names.join(", ")
        );
        self.report_named(check, "container", containers.into_iter(), &advice);
    }

    /// Reports the items for which `forbidden` returns values. In the message
    /// `containers "a", "b" use hostPorts 80, 81`, `noun` is `container` and `what` is `hostPort`.
    fn report_uses(
        &mut self,
        check: &'static str,
        noun: &str,
        items: impl Iterator<Item = &'a Value>,
        what: &str,
        forbidden: fn(&Value) -> Vec<String>,
    ) {
        let (offending, values) = offenders(items, forbidden);
        let verb = if offending.len() == 1 { "uses" } else { "use" };
        let plural = if values.len() == 1 { "" } else { "s" };
        let advice = format!("{verb} {what}{plural} {}", values.join(", "));
        self.report_named(check, noun, offending.into_iter(), &advice);
    }

    fn all_containers(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(move |name| list(&spec[name]))
    }

    fn check_containers(
        &mut self,
        check: &'static str,
        advice: &str,
        violates: impl Fn(&Value) -> bool,
    ) {
        self.report_named(
            check,
            "container",
            self.all_containers()
                .filter(|container| violates(container)),
            advice,
        );
    }

    /// Checks the security context of the pod and of each container.
    fn check_contexts(
        &mut self,
        check: &'static str,
        advice: &str,
        violates: impl Fn(&Value) -> bool,
    ) {
        if violates(&self.spec["securityContext"]) {
            self.found.push((check, format!("pod {advice}")));
        }
        self.check_containers(check, advice, |container| {
            violates(&container["securityContext"])
        });
    }

    /// Checks a security context field that containers inherit from the pod. Each container must
    /// end up with an allowed value, and the pod may not set a forbidden one.
    fn check_inherited(
        &mut self,
        check: &'static str,
        advice: &str,
        field: &str,
        is_allowed: fn(&Value) -> bool,
    ) {
        let of_pod = self.spec["securityContext"].get(field);
        if of_pod.is_some_and(|value| !is_allowed(value)) {
            return self.found.push((check, format!("pod {advice}")));
        }
        self.report_named(
            check,
            "pod or container",
            self.all_containers().filter(|container| {
                !container["securityContext"]
                    .get(field)
                    .or(of_pod)
                    .is_some_and(is_allowed)
            }),
            advice,
        );
    }

    /// Reports one violation that names all `offenders`, as in `containers "a", "b" ADVICE`.
    fn report_named(
        &mut self,
        check: &'static str,
        noun: &str,
        offenders: impl Iterator<Item = &'a Value>,
        advice: &str,
    ) {
        let names: Vec<String> = offenders.map(|item| item["name"].to_string()).collect();
        let plural = match names.len() {
            0 => return,
            1 => "",
            _ => "s",
        };
        self.found.push((
            check,
            format!("{noun}{plural} {} {advice}", names.join(", "))
                .trim_end()
                .to_owned(),
        ));
    }

    /// Reports one violation that lists `details`, unless there are none.
    fn add(&mut self, check: &'static str, details: impl Iterator<Item = String>) {
        let details: Vec<String> = details.collect();
        if !details.is_empty() {
            self.found.push((check, details.join(", ")));
        }
    }
}

/// The items that have forbidden values, and all those values, sorted.
fn offenders<'a>(
    all: impl Iterator<Item = &'a Value>,
    forbidden: impl Fn(&Value) -> Vec<String>,
) -> (Vec<&'a Value>, Vec<String>) {
    let found = all.map(|item| (item, forbidden(item)));
    let (items, values): (Vec<_>, Vec<_>) = found.filter(|(_, values)| !values.is_empty()).unzip();
    let values: BTreeSet<String> = values.into_iter().flatten().collect();
    (items, values.into_iter().collect())
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn is_set(value: &Value) -> bool {
    !value.is_null() && *value != "" && *value != 0
}

fn is_in(value: &Value, words: &str) -> bool {
    words.split(' ').any(|word| value == word)
}

/// Whether the value is set, and is not one of the space-separated `words`.
fn is_set_outside(value: &Value, words: &str) -> bool {
    is_set(value) && !is_in(value, words)
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn checks_depend_on_the_version_and_messages_name_the_forbidden_values() {
        let context = json!({"runAsNonRoot": true, "allowPrivilegeEscalation": false, "capabilities": {"add": ["NET_ADMIN"]}});
        let pod = json!({"spec": {"containers": [{"name": "c", "ports": [{"hostPort": 80}], "securityContext": context}]}});
        let at = |minor| {
            violations(
                &pod,
                Level {
                    restricted: true,
                    minor,
                },
            )
        };
        let added =
            r#"container "c" must not include "NET_ADMIN" in securityContext.capabilities.add"#;
        let port = ("hostPort", r#"container "c" uses hostPort 80"#.to_owned());
        assert_eq!(
            at(18),
            [("non-default capabilities", added.to_owned()), port]
        );
        let names = |minor| at(minor).iter().map(|(what, _)| *what).collect::<Vec<_>>();
        assert_eq!(
            names(19),
            ["non-default capabilities", "hostPort", "seccompProfile"]
        );
        assert_eq!(
            names(22),
            ["hostPort", "unrestricted capabilities", "seccompProfile"]
        );
    }

    #[test]
    fn each_violation_is_found_at_its_level() {
        let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        let good = json!({"securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}}, "containers": [{"name": "c", "securityContext": context}]});
        let of_container = "/containers/0/securityContext";
        // Each case sets one field of a compliant pod. The columns are the JSON pointer of the
        // field's parent, the field, its value, the check that fails at the baseline level, and the
        // check that fails at the restricted level.
        #[rustfmt::skip]
        let cases = [
            ("", "hostname", json!("h"), "", ""),
            ("", "hostPID", json!(true), "host namespaces", "host namespaces"),
            ("", "volumes", json!([{"hostPath": {}}]), "hostPath volumes", "restricted volume types"),
            ("", "volumes", json!([{"nfs": {}}]), "", "restricted volume types"),
            ("/containers/0", "ports", json!([{"hostPort": 80}]), "hostPort", "hostPort"),
            ("/securityContext", "sysctls", json!([{"name": "vm.x"}]), "forbidden sysctls", "forbidden sysctls"),
            ("/securityContext", "runAsUser", json!(0), "", "runAsUser=0"),
            (of_container, "privileged", json!(true), "privileged", "privileged"),
            (of_container, "runAsNonRoot", json!(false), "", "runAsNonRoot != true"),
            (of_container, "seccompProfile", json!({"type": "Unconfined"}), "seccompProfile", "seccompProfile"),
            (of_container, "capabilities", json!({"drop": ["ALL"], "add": ["NET_RAW"]}), "non-default capabilities", "unrestricted capabilities"),
            (of_container, "capabilities", json!({"drop": ["ALL"], "add": ["CAP_SYS_ADMIN"]}), "non-default capabilities", "unrestricted capabilities"),
        ];
        for (parent, field, value, baseline, restricted) in cases {
            let mut pod = json!({"spec": good});
            pod["spec"].pointer_mut(parent).unwrap()[field] = value;
            let found = [false, true].map(|restricted| {
                violations(
                    &pod,
                    Level {
                        restricted,
                        minor: u16::MAX,
                    },
                )
                .iter()
                .map(|(what, _)| *what)
                .collect::<String>()
            });
            assert_eq!(found, [baseline, restricted], "{field}");
        }
    }
}
