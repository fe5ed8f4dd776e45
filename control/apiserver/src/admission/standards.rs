//! The Pod Security Standards, baseline and restricted. Pure.
//!
//! Source: kubernetes.io/docs/concepts/security/pod-security-standards. Pods are JSON here, since they stand at different
//! places in different kinds.

use serde_json::Value;

const CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";
const SYSCTLS: &str = "kernel.shm_rmid_forced net.ipv4.ip_local_port_range net.ipv4.ip_local_reserved_ports \
    net.ipv4.ip_unprivileged_port_start net.ipv4.ping_group_range net.ipv4.tcp_fin_timeout net.ipv4.tcp_keepalive_intvl \
    net.ipv4.tcp_keepalive_probes net.ipv4.tcp_keepalive_time net.ipv4.tcp_rmem net.ipv4.tcp_syncookies net.ipv4.tcp_wmem";
const SELINUX_TYPES: &str = "container_t container_init_t container_kvm_t container_engine_t";
const VOLUME_FIELDS: &str = "name configMap csi downwardAPI emptyDir ephemeral image persistentVolumeClaim projected secret";
const PROFILES: &str = "RuntimeDefault Localhost";

/// What the pod breaks: each check's name as upstream has it, and what to change.
pub(super) fn violations(pod: &Value, restricted: bool) -> Vec<(&'static str, String)> {
    let mut review = Review {
        spec: &pod["spec"],
        found: Vec::new(),
    };
    review.baseline(&pod["metadata"]["annotations"]);
    if restricted {
        review.restricted();
    } else {
        review.contexts(
            "non-default capabilities",
            "must not add to the default securityContext.capabilities",
            |own| list(&own["capabilities"]["add"]).any(|name| !is_in(name, CAPABILITIES)),
        );
        review.named(
            "hostPath volumes",
            "volume",
            list(&pod["spec"]["volumes"]).filter(|volume| is_set(&volume["hostPath"])),
            "",
        );
        review.contexts(
            "seccompProfile",
            "must not set securityContext.seccompProfile.type to \"Unconfined\"",
            |own| is_other(&own["seccompProfile"]["type"], PROFILES),
        );
    }
    review.found
}

struct Review<'a> {
    spec: &'a Value,
    found: Vec<(&'static str, String)>,
}

impl<'a> Review<'a> {
    /// The checks that both levels have alike.
    fn baseline(&mut self, annotations: &Value) {
        let spec = self.spec;
        self.contexts(
            "forbidden AppArmor profile",
            "must not set AppArmor profile type to \"Unconfined\"",
            |own| is_other(&own["appArmorProfile"]["type"], PROFILES),
        );
        let unconfined = annotations
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, value)| {
                key.starts_with("container.apparmor.security.beta.kubernetes.io/")
                    && is_other(value, "runtime/default")
                    && !value
                        .as_str()
                        .is_some_and(|name| name.starts_with("localhost/"))
            });
        self.add(
            "forbidden AppArmor profile",
            unconfined.map(|(key, value)| format!("{key}={value}")),
        );
        self.add(
            "host namespaces",
            ["hostNetwork", "hostPID", "hostIPC"]
                .iter()
                .filter(|name| spec[name] == true)
                .map(|name| format!("{name}=true")),
        );
        self.containers("hostPort", "must not use a hostPort", |container| {
            list(&container["ports"]).any(|port| is_set(&port["hostPort"]))
        });
        self.containers(
            "probe or lifecycle host",
            "must not set the host of a probe or hook",
            |own| {
                [
                    &own["livenessProbe"],
                    &own["readinessProbe"],
                    &own["startupProbe"],
                    &own["lifecycle"]["postStart"],
                    &own["lifecycle"]["preStop"],
                ]
                .iter()
                .any(|handler| {
                    is_set(&handler["httpGet"]["host"]) || is_set(&handler["tcpSocket"]["host"])
                })
            },
        );
        self.contexts(
            "privileged",
            "must not set securityContext.privileged=true",
            |own| own["privileged"] == true,
        );
        self.contexts(
            "procMount",
            "must not set securityContext.procMount to \"Unmasked\"",
            |own| is_other(&own["procMount"], "Default"),
        );
        self.contexts(
            "seLinuxOptions",
            "set forbidden securityContext.seLinuxOptions",
            |own| {
                let options = &own["seLinuxOptions"];
                is_other(&options["type"], SELINUX_TYPES)
                    || is_set(&options["user"])
                    || is_set(&options["role"])
            },
        );
        self.add(
            "forbidden sysctls",
            list(&spec["securityContext"]["sysctls"])
                .filter(|one| !is_in(&one["name"], SYSCTLS))
                .filter_map(|one| one["name"].as_str().map(str::to_owned)),
        );
        self.contexts(
            "hostProcess",
            "must not set securityContext.windowsOptions.hostProcess=true",
            |own| own["windowsOptions"]["hostProcess"] == true,
        );
    }

    fn restricted(&mut self) {
        self.containers(
            "allowPrivilegeEscalation != false",
            "must set securityContext.allowPrivilegeEscalation=false",
            |own| own["securityContext"]["allowPrivilegeEscalation"] != false,
        );
        self.containers(
            "unrestricted capabilities",
            "must set securityContext.capabilities.drop=[\"ALL\"]",
            |own| !list(&own["securityContext"]["capabilities"]["drop"]).any(|name| name == "ALL"),
        );
        self.contexts(
            "unrestricted capabilities",
            "must add nothing but \"NET_BIND_SERVICE\" in securityContext.capabilities.add",
            |own| list(&own["capabilities"]["add"]).any(|name| name != "NET_BIND_SERVICE"),
        );
        let other = |volume: &&Value| {
            volume
                .as_object()
                .into_iter()
                .flatten()
                .any(|(field, _)| !is_in(&field.as_str().into(), VOLUME_FIELDS))
        };
        self.named(
            "restricted volume types",
            "volume",
            list(&self.spec["volumes"]).filter(other),
            "must not be of a restricted type",
        );
        self.inherited(
            "runAsNonRoot != true",
            "must set securityContext.runAsNonRoot=true",
            "runAsNonRoot",
            |value| *value == true,
        );
        self.contexts("runAsUser=0", "must not set runAsUser=0", |own| {
            own["runAsUser"] == 0
        });
        self.inherited(
            "seccompProfile",
            "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
            "seccompProfile",
            |profile| is_in(&profile["type"], PROFILES),
        );
    }

    fn all(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(move |name| list(&spec[name]))
    }

    fn containers(&mut self, check: &'static str, advice: &str, breaks: impl Fn(&Value) -> bool) {
        self.named(
            check,
            "container",
            self.all().filter(|own| breaks(own)),
            advice,
        );
    }

    /// A check of the pod's security context and of each container's.
    fn contexts(&mut self, check: &'static str, advice: &str, breaks: fn(&Value) -> bool) {
        if breaks(&self.spec["securityContext"]) {
            self.found.push((check, format!("pod {advice}")));
        }
        self.containers(check, advice, |own| breaks(&own["securityContext"]));
    }

    /// A field that the pod or each container must set, and that none may set wrongly.
    fn inherited(
        &mut self,
        check: &'static str,
        advice: &str,
        field: &str,
        good: fn(&Value) -> bool,
    ) {
        let of_pod = self.spec["securityContext"].get(field);
        if of_pod.is_some_and(|value| !good(value)) {
            return self.found.push((check, format!("pod {advice}")));
        }
        self.named(
            check,
            "pod or container",
            self.all().filter(|own| {
                !own["securityContext"]
                    .get(field)
                    .or(of_pod)
                    .is_some_and(good)
            }),
            advice,
        );
    }

    fn named(
        &mut self,
        check: &'static str,
        noun: &str,
        offenders: impl Iterator<Item = &'a Value>,
        advice: &str,
    ) {
        let names: Vec<String> = offenders.map(|one| one["name"].to_string()).collect();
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

    fn add(&mut self, check: &'static str, details: impl Iterator<Item = String>) {
        let details: Vec<String> = details.collect();
        if !details.is_empty() {
            self.found.push((check, details.join(", ")));
        }
    }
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

fn is_other(value: &Value, words: &str) -> bool {
    is_set(value) && !is_in(value, words)
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn each_breach_is_found_at_its_level() {
        let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        let good = json!({"securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}}, "containers": [{"name": "c", "securityContext": context}]});
        let own = "/containers/0/securityContext";
        #[rustfmt::skip]
        let cases = [
            ("", "hostname", json!("h"), "", ""),
            ("", "hostPID", json!(true), "host namespaces", "host namespaces"),
            ("", "volumes", json!([{"hostPath": {}}]), "hostPath volumes", "restricted volume types"),
            ("", "volumes", json!([{"nfs": {}}]), "", "restricted volume types"),
            ("/containers/0", "ports", json!([{"hostPort": 80}]), "hostPort", "hostPort"),
            ("/securityContext", "sysctls", json!([{"name": "vm.x"}]), "forbidden sysctls", "forbidden sysctls"),
            ("/securityContext", "runAsUser", json!(0), "", "runAsUser=0"),
            (own, "privileged", json!(true), "privileged", "privileged"),
            (own, "runAsNonRoot", json!(false), "", "runAsNonRoot != true"),
            (own, "seccompProfile", json!({"type": "Unconfined"}), "seccompProfile", "seccompProfile"),
            (own, "capabilities", json!({"drop": ["ALL"], "add": ["NET_RAW"]}), "non-default capabilities", "unrestricted capabilities"),
        ];
        for (parent, field, value, baseline, restricted) in cases {
            let mut pod = json!({"spec": good});
            pod["spec"].pointer_mut(parent).unwrap()[field] = value;
            let found = [false, true].map(|level| {
                violations(&pod, level)
                    .iter()
                    .map(|(what, _)| *what)
                    .collect::<String>()
            });
            assert_eq!(found, [baseline, restricted], "{field}");
        }
    }
}
