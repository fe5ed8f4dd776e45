//! Node admission: decides whether this node accepts a pod that is bound to it, before anything is
//! created for the pod. It does no I/O.
//!
//! A binding can be wrong, for example if a pod sets `spec.nodeName` itself or two schedulers race, so the node checks the fit again. A
//! rejected pod is Failed permanently. Reasons and messages follow pkg/kubelet/lifecycle/predicate.go.

mod requests;
pub(crate) mod shutdown;
mod sysctls;
pub(crate) mod unsupported;

use std::collections::BTreeMap;

use caravel_api::{ObjectMetaExt, Quantity};
use caravel_pod::placement::{NodeRules, is_tolerated};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::config::sysctls::Sysctls;
pub(crate) use requests::Requests;

/// Why a pod is rejected. This becomes the reason and the message of its status and of its Event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub reason: String,
    pub message: String,
}

impl Refusal {
    fn predicate(name: &str, why: &str) -> Self {
        Self {
            reason: name.to_owned(),
            message: format!("Predicate {name} failed: {why}"),
        }
    }

    /// Whether a newer Node object could change the decision. Other clients edit the Node's labels,
    /// taints and extended resources, so this node's copy may be stale. A slash in the reason means
    /// an extended resource, as in `OutOfexample.com/gpu`.
    pub fn depends_on_node(&self) -> bool {
        matches!(self.reason.as_str(), "NodeAffinity" | "TaintToleration")
            || self.reason.contains('/')
    }
}

/// Why the node has not admitted a resize: the reason and the message of the `PodResizePending` condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pending {
    pub reason: &'static str,
    pub message: String,
}

impl Pending {
    pub fn deferred(message: String) -> Self {
        let reason = "Deferred";
        Self { reason, message }
    }
}

/// Checks that `pod` may run on `node`. `others` are the admitted pods that have not terminated, and `sysctls` is the node's allowlist.
pub(crate) fn admit(
    pod: &Pod,
    node: &Node,
    others: &[&Pod],
    sysctls: &Sysctls,
) -> Result<(), Refusal> {
    let spec = pod.spec.clone().unwrap_or_default();
    sysctls.admit(&spec)?;
    if let Some(os) = spec.os.as_ref().filter(|os| os.name != "linux") {
        tracing::debug!(os = os.name, "a pod for another system");
        return Err(Refusal {
            reason: "PodOSNotSupported".into(),
            message: "Failed to admit pod as the OS field doesn't match node OS".into(),
        });
    }
    fits(pod, node, others)?;
    let name = node.metadata.name();
    let labels = node.metadata.labels.clone().unwrap_or_default();
    if !NodeRules::read(&spec).allow(name, &labels) {
        return Err(Refusal::predicate(
            "NodeAffinity",
            "node(s) didn't match Pod's node affinity/selector",
        ));
    }
    let taken: Vec<_> = others.iter().flat_map(|other| host_ports(other)).collect();
    if host_ports(pod)
        .iter()
        .any(|port| taken.iter().any(|other| port.conflicts(other)))
    {
        return Err(Refusal::predicate(
            "NodePorts",
            "node(s) didn't have free ports for the requested pod ports",
        ));
    }
    // `NoSchedule` and `PreferNoSchedule` taints concern only the scheduler.
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let mut taints = node
        .spec
        .iter()
        .flat_map(|node_spec| node_spec.taints.iter().flatten());
    if taints.any(|taint| taint.effect == "NoExecute" && !is_tolerated(taint, tolerations)) {
        return Err(Refusal::predicate(
            "TaintToleration",
            "node(s) had taints that the pod didn't tolerate",
        ));
    }
    Ok(())
}

/// Checks that a running pod may be resized from `old` to `new`. Only requests that grow are checked.
pub(crate) fn admit_resize(
    new: &Pod,
    old: &Pod,
    node: &Node,
    others: &[&Pod],
) -> Result<(), Pending> {
    let allocatable = node
        .status
        .as_ref()
        .and_then(|status| status.allocatable.as_ref());
    let allocatable = caravel_pod::resources::read(allocatable);
    let (new, old, mut used) = (Requests::of(new), Requests::of(old), Requests::default());
    others
        .iter()
        .for_each(|other| used.add(&Requests::of(other)));
    // Keep checking after a resize is deferred, because `Infeasible` takes precedence.
    let mut result = Ok(());
    for (name, wanted) in new.iter().filter(|(name, wanted)| *wanted > old.get(name)) {
        let capacity = allocatable
            .get(name)
            .map_or(0, |quantity| requests::amount(name, quantity));
        if wanted > capacity {
            return Err(Pending {
                reason: "Infeasible",
                message: format!(
                    "Node didn't have enough capacity: {name}, requested: {wanted}, capacity: {capacity}"
                ),
            });
        }
        if result.is_ok() && wanted > capacity.saturating_sub(used.get(name)) {
            let refusal = insufficient(name, wanted, used.get(name), capacity);
            result = Err(Pending::deferred(refusal.message));
        }
    }
    result
}

/// Checks that the node's allocatable resources cover the pod's requests in addition to those of `others`.
fn fits(pod: &Pod, node: &Node, others: &[&Pod]) -> Result<(), Refusal> {
    let allocatable = node
        .status
        .as_ref()
        .and_then(|status| status.allocatable.clone())
        .unwrap_or_default();
    let capacity: BTreeMap<&str, i64> = allocatable
        .iter()
        .filter_map(|(name, text)| {
            let quantity = Quantity::parse(&text.0).ok()?;
            Some((name.as_str(), requests::amount(name, &quantity)))
        })
        .collect();
    let pods = i64::try_from(others.len()).unwrap_or(i64::MAX);
    if let Some(limit) = capacity.get("pods").filter(|limit| pods >= **limit) {
        return Err(insufficient("pods", 1, pods, *limit));
    }
    let mut used = Requests::default();
    for other in others {
        used.add(&Requests::of(other));
    }
    for (name, requested) in Requests::of(pod).iter() {
        let known = capacity.get(name);
        // An extended resource that the node does not advertise is a cluster-level resource, which the node does not account for.
        if requested == 0 || (known.is_none() && name.contains('/')) {
            continue;
        }
        let (limit, used) = (known.copied().unwrap_or(0), used.get(name));
        if requested > limit.saturating_sub(used) {
            return Err(insufficient(name, requested, used, limit));
        }
    }
    Ok(())
}

fn insufficient(name: &str, requested: i64, used: i64, capacity: i64) -> Refusal {
    Refusal {
        reason: format!("OutOf{name}"),
        message: format!(
            "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}"
        ),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct HostPort {
    protocol: String,
    ip: String,
    port: i32,
}

impl HostPort {
    fn conflicts(&self, other: &Self) -> bool {
        let is_wildcard = |ip: &str| ip.is_empty() || ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || is_wildcard(&self.ip) || is_wildcard(&other.ip))
    }
}

fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let containers = pod.spec.iter().flat_map(caravel_pod::spec::long_running);
    containers
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            Some(HostPort {
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
                ip: port.host_ip.clone().unwrap_or_default(),
                port: port.host_port.filter(|port| *port > 0)?,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    fn requesting(requests: Value) -> Pod {
        pod(json!({"containers": [{"name": "c", "resources": {"requests": requests}}]}))
    }

    fn with_host_port(port: i32, ip: &str) -> Pod {
        pod(
            json!({"containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": port, "hostIP": ip}]}]}),
        )
    }

    fn node() -> Node {
        serde_json::from_value(json!({
            "metadata": {"name": "n1", "labels": {"disk": "ssd", "cores": "8"}},
            "spec": {"taints": [{"key": "gone", "effect": "NoExecute"}, {"key": "full", "effect": "NoSchedule"}]},
            "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "3", "x.io/y": "1"}}
        }))
        .unwrap()
    }

    /// Builds a pod with this spec, one container, and a toleration for every taint.
    fn tolerant_pod(mut spec: Value) -> Pod {
        spec["tolerations"] = json!([{"operator": "Exists"}]);
        spec["containers"] = json!([{"name": "c"}]);
        pod(spec)
    }

    #[test]
    fn rejected_pods_get_the_kubelets_reasons() {
        let tolerating = |mut pod: Pod| {
            if let Some(spec) = &mut pod.spec {
                spec.tolerations = serde_json::from_value(json!([{"operator": "Exists"}])).unwrap();
            }
            pod
        };
        let affinity = |expression: Value| {
            tolerant_pod(
                json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
                {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}}}}),
            )
        };
        let cpu =
            "Node didn't have enough resource: cpu, requested: 1600, used: 500, capacity: 2000";
        let memory = "Node didn't have enough resource: memory, requested: 2147483648, used: 0, capacity: 1073741824";
        let affinity_mismatch =
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        let ports = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        let taints =
            "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
        let others = [
            requesting(json!({"cpu": "500m"})),
            with_host_port(80, "10.0.0.1"),
        ];
        for (pod, refusal) in [
            (tolerating(requesting(json!({"cpu": "1500m"}))), None),
            (
                tolerating(requesting(json!({"cpu": "1600m"}))),
                Some(("OutOfcpu", cpu)),
            ),
            (
                tolerating(requesting(json!({"memory": "2Gi"}))),
                Some(("OutOfmemory", memory)),
            ),
            // An extended resource that the node does not advertise is not checked.
            (tolerating(requesting(json!({"x.io/z": "5"}))), None),
            (
                tolerating(requesting(json!({"x.io/y": "2"}))),
                Some((
                    "OutOfx.io/y",
                    "Node didn't have enough resource: x.io/y, requested: 2, used: 0, capacity: 1",
                )),
            ),
            (tolerant_pod(json!({"nodeSelector": {"disk": "ssd"}})), None),
            (
                tolerant_pod(json!({"nodeSelector": {"disk": "tape"}})),
                Some(("NodeAffinity", affinity_mismatch)),
            ),
            (
                affinity(json!({"key": "cores", "operator": "Gt", "values": ["4"]})),
                None,
            ),
            (
                affinity(json!({"key": "cores", "operator": "DoesNotExist"})),
                Some(("NodeAffinity", affinity_mismatch)),
            ),
            // An unknown operator matches no node.
            (
                affinity(json!({"key": "cores", "operator": "Near"})),
                Some(("NodeAffinity", affinity_mismatch)),
            ),
            // Another pod has port 80 of 10.0.0.1. An empty IP stands for all addresses.
            (tolerating(with_host_port(80, "10.0.0.2")), None),
            (
                tolerating(with_host_port(80, "")),
                Some(("NodePorts", ports)),
            ),
            (tolerating(with_host_port(81, "")), None),
            (requesting(json!({})), Some(("TaintToleration", taints))),
            (
                tolerant_pod(json!({"os": {"name": "windows"}})),
                Some((
                    "PodOSNotSupported",
                    "Failed to admit pod as the OS field doesn't match node OS",
                )),
            ),
        ] {
            let got = admit(
                &pod,
                &node(),
                &[&others[0], &others[1]],
                &Sysctls::default(),
            )
            .err();
            let got = got
                .as_ref()
                .map(|r| (r.reason.as_str(), r.message.as_str()));
            assert_eq!(got, refusal, "{:?}", pod.spec);
        }
    }

    #[test]
    fn the_pod_count_is_limited() {
        let pod = tolerant_pod(json!({}));
        let sysctls = Sysctls::default();
        let full = admit(&pod, &node(), &[&pod, &pod, &pod], &sysctls).unwrap_err();
        assert_eq!(full.reason, "OutOfpods");
        assert_eq!(
            full.message,
            "Node didn't have enough resource: pods, requested: 1, used: 3, capacity: 3"
        );
        assert!(admit(&pod, &node(), &[&pod, &pod], &sysctls).is_ok());
    }
}
