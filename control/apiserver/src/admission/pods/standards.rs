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
/// what to change, such as `("hostPort", "container \"c\" uses hostPort 80")`.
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
    merge_consecutive(review.found)
}

/// Merges consecutive violations of the same check.
fn merge_consecutive(found: Vec<(&'static str, String)>) -> Vec<(&'static str, String)> {
    let mut merged: Vec<(&'static str, String)> = Vec::new();
    for (check, advice) in found {
        match merged.last_mut() {
            Some((last_check, last_advice)) if *last_check == check => {
                last_advice.push_str("; ");
                last_advice.push_str(&advice);
            }
            _ => merged.push((check, advice)),
        }
    }
    merged
}

/// Collects the violations of one pod.
struct Review<'a> {
    spec: &'a Value,
    found: Vec<(&'static str, String)>,
}

/// The words of a message such as `containers "a", "b" use hostPorts 80, 81`.
struct Wording {
    /// The name of the check that fails.
    check: &'static str,
    /// In the example, `container`.
    item: &'static str,
    /// In the example, `hostPort`.
    value: &'static str,
}

impl<'a> Review<'a> {
    /// Checks the AppArmor profiles, both in security contexts and in the older annotations.
    fn apparmor(&mut self, annotations: &Value) {
        self.check_contexts(
            "forbidden AppArmor profile",
            "must not set AppArmor profile type to \"Unconfined\"",
            |context| is_set_outside(&context["appArmorProfile"]["type"], PROFILES),
        );
        let all = annotations.as_object().into_iter().flatten();
        let unconfined = all.filter(|(key, value)| is_unconfined_annotation(key, value));
        self.report_details(
            "forbidden AppArmor profile",
            unconfined.map(|(key, value)| format!("{key}={value}")),
        );
    }

    /// Runs the baseline checks, except those that a check of the restricted level replaces.
    fn baseline(&mut self, level: Level) {
        // From 1.22 on, the restricted check "unrestricted capabilities" replaces this one.
        if !level.restricts_since(22) {
            self.check_added_capabilities("non-default capabilities", CAPABILITIES);
        }
        self.check_host_access(level);
        self.check_contexts(
            "privileged",
            "must not set securityContext.privileged=true",
            |context| context["privileged"] == true,
        );
        self.check_contexts(
            "procMount",
            "must not set securityContext.procMount to \"Unmasked\"",
            |context| is_set_outside(&context["procMount"], "Default"),
        );
        self.check_contexts(
            "seLinuxOptions",
            "set forbidden securityContext.seLinuxOptions",
            |context| has_forbidden_selinux_options(context, level),
        );
        // From 1.19 on, the restricted level has a stricter check of the same name.
        if !level.restricts_since(19) {
            self.check_contexts(
                "seccompProfile",
                "must not set securityContext.seccompProfile.type to \"Unconfined\"",
                |context| is_set_outside(&context["seccompProfile"]["type"], PROFILES),
            );
        }
        self.check_sysctls(level);
        self.check_contexts(
            "hostProcess",
            "must not set securityContext.windowsOptions.hostProcess=true",
            |context| context["windowsOptions"]["hostProcess"] == true,
        );
    }

    /// Checks the use of the host's namespaces, files and ports, and of other hosts in probes.
    fn check_host_access(&mut self, level: Level) {
        let spec = self.spec;
        self.report_details(
            "host namespaces",
            ["hostNetwork", "hostPID", "hostIPC"]
                .iter()
                .filter(|name| spec[name] == true)
                .map(|name| format!("{name}=true")),
        );
        // The restricted check "restricted volume types" replaces this one.
        if !level.restricted {
            let on_host = list(&spec["volumes"]).filter(|volume| is_set(&volume["hostPath"]));
            self.report_named("hostPath volumes", "volume", on_host, "");
        }
        let wording = Wording {
            check: "hostPort",
            item: "container",
            value: "hostPort",
        };
        self.check_values(wording, self.all_containers(), host_ports);
        if level.minor >= 34 {
            let wording = Wording {
                check: "probe or lifecycle host",
                item: "container",
                value: "probe or lifecycle host",
            };
            self.check_values(wording, self.all_containers(), probe_and_hook_hosts);
        }
    }

    fn check_sysctls(&mut self, level: Level) {
        let spec = self.spec;
        let is_safe = |name: &Value| {
            SYSCTLS
                .iter()
                .any(|(since, names)| level.minor >= *since && is_in(name, names))
        };
        self.report_details(
            "forbidden sysctls",
            list(&spec["securityContext"]["sysctls"])
                .filter(|sysctl| !is_safe(&sysctl["name"]))
                .filter_map(|sysctl| sysctl["name"].as_str().map(str::to_owned)),
        );
    }

    /// Runs the checks of the restricted level, each from the version that introduced it.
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
            self.check_added_capabilities("unrestricted capabilities", "NET_BIND_SERVICE");
        }
        let volumes = list(&self.spec["volumes"]);
        let wording = Wording {
            check: "restricted volume types",
            item: "volume",
            value: "restricted volume type",
        };
        self.check_values(wording, volumes, restricted_volume_types);
        self.check_inherited(
            "runAsNonRoot != true",
            "must set securityContext.runAsNonRoot=true",
            "runAsNonRoot",
            |value| *value == true,
        );
        if level.minor >= 23 {
            self.check_contexts("runAsUser=0", "must not set runAsUser=0", |context| {
                context["runAsUser"] == 0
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

    /// Reports the containers that add a capability other than the space-separated `allowed` ones.
    fn check_added_capabilities(&mut self, check: &'static str, allowed: &str) {
        let (containers, names) = find_offenders(self.all_containers(), |container| {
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

    /// Reports the containers or volumes for which `forbidden_values` returns any values.
    fn check_values(
        &mut self,
        wording: Wording,
        items: impl Iterator<Item = &'a Value>,
        forbidden_values: fn(&Value) -> Vec<String>,
    ) {
        let (offenders, values) = find_offenders(items, forbidden_values);
        let verb = if offenders.len() == 1 { "uses" } else { "use" };
        let plural = if values.len() == 1 { "" } else { "s" };
        let advice = format!("{verb} {}{plural} {}", wording.value, values.join(", "));
        self.report_named(wording.check, wording.item, offenders.into_iter(), &advice);
    }

    fn all_containers(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(move |name| list(&spec[name]))
    }

    /// Reports the containers for which `violates` is true, with `advice` for the user.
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
        let spec = self.spec;
        let of_pod = spec["securityContext"].get(field);
        if of_pod.is_some_and(|value| !is_allowed(value)) {
            self.found.push((check, format!("pod {advice}")));
            return;
        }
        let offenders = self.all_containers().filter(|container| {
            let effective = container["securityContext"].get(field).or(of_pod);
            effective.is_none_or(|value| !is_allowed(value))
        });
        self.report_named(check, "pod or container", offenders, advice);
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
    fn report_details(&mut self, check: &'static str, details: impl Iterator<Item = String>) {
        let details: Vec<String> = details.collect();
        if !details.is_empty() {
            self.found.push((check, details.join(", ")));
        }
    }
}

fn is_unconfined_annotation(key: &str, profile: &Value) -> bool {
    let is_local = profile
        .as_str()
        .is_some_and(|name| name.starts_with("localhost/"));
    key.starts_with("container.apparmor.security.beta.kubernetes.io/")
        && is_set_outside(profile, "runtime/default")
        && !is_local
}

fn has_forbidden_selinux_options(context: &Value, level: Level) -> bool {
    let options = &context["seLinuxOptions"];
    let is_allowed_engine = level.minor >= 31 && options["type"] == "container_engine_t";
    let has_forbidden_type = is_set_outside(&options["type"], SELINUX_TYPES) && !is_allowed_engine;
    has_forbidden_type || is_set(&options["user"]) || is_set(&options["role"])
}

fn host_ports(container: &Value) -> Vec<String> {
    let ports = list(&container["ports"]).map(|port| &port["hostPort"]);
    ports
        .filter(|port| is_set(port))
        .map(Value::to_string)
        .collect()
}

fn probe_and_hook_hosts(container: &Value) -> Vec<String> {
    let probes = ["livenessProbe", "readinessProbe", "startupProbe"].map(|name| &container[name]);
    let hooks = ["postStart", "preStop"].map(|name| &container["lifecycle"][name]);
    let handlers = probes.into_iter().chain(hooks);
    let hosts =
        handlers.flat_map(|handler| [&handler["httpGet"]["host"], &handler["tcpSocket"]["host"]]);
    hosts
        .filter(|host| is_set(host))
        .map(Value::to_string)
        .collect()
}

/// The volume's fields that the restricted level forbids, each as a quoted JSON string.
fn restricted_volume_types(volume: &Value) -> Vec<String> {
    let fields = volume.as_object().into_iter().flatten();
    fields
        .map(|(name, _)| Value::from(name.as_str()))
        .filter(|name| !is_in(name, VOLUME_FIELDS))
        .map(|name| name.to_string())
        .collect()
}

/// Returns the items that have forbidden values, and all those values, sorted and distinct.
fn find_offenders<'a>(
    items: impl Iterator<Item = &'a Value>,
    forbidden_values: impl Fn(&Value) -> Vec<String>,
) -> (Vec<&'a Value>, Vec<String>) {
    let mut offenders = Vec::new();
    let mut all_values = BTreeSet::new();
    for item in items {
        let values = forbidden_values(item);
        if !values.is_empty() {
            offenders.push(item);
            all_values.extend(values);
        }
    }
    (offenders, all_values.into_iter().collect())
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Whether a field has a value other than null, `""` or 0.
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
        let restricted_at = |minor| {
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
        // 1.19 adds the seccomp check, and 1.22 replaces the baseline's check of capabilities.
        assert_eq!(
            restricted_at(18),
            [("non-default capabilities", added.to_owned()), port]
        );
        let names = |minor| {
            restricted_at(minor)
                .iter()
                .map(|(check, _)| *check)
                .collect::<Vec<_>>()
        };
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
                .map(|(check, _)| *check)
                .collect::<String>()
            });
            assert_eq!(found, [baseline, restricted], "{field}");
        }
    }
}
