//! A [`PodView`] has the fields of a pod that scheduling depends on, computed once.
//!
//! Pods with equal views are scheduled in the same way, so a change that leaves the view equal,
//! such as a new annotation or condition, requeues nothing.

use std::ops::Deref;
use std::sync::Arc;

use caravel_api::selector::Selector;
use caravel_api::storage::claims_of;
use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_controllers::devices::claims;
use caravel_pod::placement::NodeRules;
use caravel_pod::spec::{long_running, priority};
use caravel_pod::status::is_active;
use k8s_openapi::api::core::v1::{Pod, PodSpec, Toleration};

use crate::cache::affinity::{PodRules, SpreadRule};
use crate::cache::deadline::Deadline;
use crate::cache::pod_info::{HostPort, PodInfo};
use crate::cache::resources;
use crate::config::args::{self, Args};
use crate::devices::Devices;
use crate::volumes::Volumes;

/// The name of the default profile.
pub const SCHEDULER: &str = "default-scheduler";

#[derive(Clone, Debug, PartialEq)]
pub struct PodView {
    pub info: PodInfo,
    /// Whether the pod may preempt other pods, which `preemptionPolicy: Never` forbids.
    pub preempts: bool,
    /// The pod's node selector and node affinity.
    pub node_rules: NodeRules,
    pub tolerations: Vec<Toleration>,
    pub spread: Vec<SpreadRule>,
    /// Selects the pods that have the same Services and controller as this pod. The default
    /// topology spread constraints use this selector if the pod has no constraints of its own.
    pub peer_selector: Option<Selector>,
    /// The requirements of the pod's PersistentVolumeClaims. Filled in for each scheduling attempt.
    pub volumes: Volumes,
    /// Whether a NetworkPolicy keeps the pod off stock kubelets. Filled in for each scheduling
    /// attempt.
    pub avoids_stock_kubelets: bool,
    /// The names of the pod's ResourceClaims, without those that have not been generated yet.
    pub resource_claims: Vec<String>,
    /// The requirements of the pod's ResourceClaims. Filled in for each scheduling attempt.
    pub devices: Devices,
    /// The plugin arguments of the pod's scheduler profile. Filled in for each scheduling attempt.
    pub args: Arc<Args>,
    /// The time at which the current scheduling attempt is aborted.
    pub deadline: Deadline,
}

impl Deref for PodView {
    type Target = PodInfo;

    fn deref(&self) -> &PodInfo {
        &self.info
    }
}

impl PodView {
    pub fn read(pod: &Pod) -> PodView {
        let metadata = &pod.metadata;
        let empty_spec = PodSpec::default();
        // During an in-place resize, this spec has the largest of the desired, allocated and actual
        // resources.
        let reserved = caravel_pod::resize::reserved(pod);
        let spec = reserved.as_deref().unwrap_or(&empty_spec);
        let namespace = metadata.namespace().to_owned();
        let labels = metadata.labels.clone().unwrap_or_default();
        let ports = long_running(spec)
            .flat_map(|container| container.ports.iter().flatten())
            .filter_map(|port| {
                let host_port = port.host_port.filter(|number| *number > 0)?;
                Some(HostPort {
                    ip: port.host_ip.clone().unwrap_or_default(),
                    protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                    port: host_port,
                })
            })
            .collect();
        PodView {
            deadline: Deadline::default(),
            preempts: spec.preemption_policy.as_deref() != Some("Never"),
            node_rules: NodeRules::read(spec),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
            spread: SpreadRule::read_all(spec, &labels),
            peer_selector: None,
            avoids_stock_kubelets: false,
            resource_claims: claims::names(pod).into_iter().map(str::to_owned).collect(),
            devices: Devices::default(),
            volumes: Volumes::default(),
            args: args::DEFAULT.clone(),
            info: PodInfo {
                uid: metadata.uid().to_owned(),
                created: metadata.creation_timestamp.as_ref().map(|time| time.0),
                priority: priority(spec),
                node: spec.node_name.clone().filter(|node| !node.is_empty()),
                terminating: metadata.deletion_timestamp.is_some(),
                requests: resources::requests(spec),
                scoring_requests: resources::scoring_requests(spec),
                ports,
                pod_affinity: Arc::new(PodRules::read(spec, &namespace)),
                claims: claims_of(pod).collect(),
                name: ObjectName::new(namespace, metadata.name().to_owned()),
                labels: Arc::new(labels),
            },
        }
    }

    /// The pod's nonzero requests by resource name, without the extended resources that its profile
    /// ignores.
    pub fn needs(&self) -> impl Iterator<Item = (&str, i64)> {
        let extended = self
            .requests
            .extended
            .keys()
            .map(String::as_str)
            .filter(|name| !self.args.ignores(name));
        let names = ["cpu", "memory", "ephemeral-storage"]
            .into_iter()
            .chain(extended);
        names
            .map(|name| (name, self.requests.get(name)))
            .filter(|(_, wanted)| *wanted > 0)
    }

    /// Whether the pod uses this ResourceClaim.
    pub fn has_resource_claim(&self, claim: &ObjectName) -> bool {
        self.name.namespace == claim.namespace && self.resource_claims.contains(&claim.name)
    }

    /// Whether the pod may need devices from DRA: it has a ResourceClaim, or it requests an
    /// extended resource, which a DeviceClass can provide.
    pub fn may_need_devices(&self) -> bool {
        let has_domain_prefix = |name: &String| name.contains('/');
        !self.resource_claims.is_empty() || self.requests.extended.keys().any(has_domain_prefix)
    }

    /// Whether `other` uses one of this pod's `ReadWriteOncePod` claims.
    pub fn shares_exclusive_claim(&self, other: &PodInfo) -> bool {
        other.name.namespace == self.name.namespace
            && other.name != self.name
            && other
                .claims
                .iter()
                .any(|claim| self.volumes.exclusive_claims.contains(claim))
    }
}

/// Whether the pod waits to be scheduled: it is active, unbound, and has no scheduling gates.
pub fn needs_node(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    spec.node_name.as_deref().is_none_or(str::is_empty)
        && spec.scheduling_gates.as_ref().is_none_or(Vec::is_empty)
        && is_active(pod)
}

pub fn scheduler_of(pod: &Pod) -> &str {
    let spec = pod.spec.as_ref();
    spec.and_then(|spec| spec.scheduler_name.as_deref())
        .unwrap_or(SCHEDULER)
}

pub fn nominated_node(pod: &Pod) -> Option<&str> {
    let node = pod.status.as_ref()?.nominated_node_name.as_deref();
    node.filter(|node| !node.is_empty())
}

pub fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_ungated_pending_pods_of_this_scheduler_are_scheduled() {
        let cases = [
            (json!({"spec": {"containers": []}}), true),
            (
                json!({"spec": {"containers": [], "schedulerName": "default-scheduler"}}),
                true,
            ),
            (
                json!({"spec": {"containers": [], "schedulerName": "mine"}}),
                false,
            ),
            (json!({"spec": {"containers": [], "nodeName": "n"}}), false),
            (
                json!({"spec": {"containers": [], "schedulingGates": [{"name": "g"}]}}),
                false,
            ),
            (
                json!({"spec": {"containers": []}, "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
                false,
            ),
            (
                json!({"spec": {"containers": []}, "status": {"phase": "Failed"}}),
                false,
            ),
        ];
        for (mut pod, expected) in cases {
            pod["apiVersion"] = "v1".into();
            pod["kind"] = "Pod".into();
            let read: Pod = serde_json::from_value(pod.clone()).unwrap();
            let ours = needs_node(&read) && scheduler_of(&read) == SCHEDULER;
            assert_eq!(ours, expected, "{pod}");
        }
    }

    #[test]
    fn host_ports_conflict_on_the_same_port_protocol_and_address() {
        let port = |ip: &str, protocol: &str, port| HostPort {
            ip: ip.into(),
            protocol: protocol.into(),
            port,
        };
        let cases = [
            (port("", "TCP", 80), port("", "TCP", 80), true),
            (port("", "TCP", 80), port("1.1.1.1", "TCP", 80), true),
            (
                port("2.2.2.2", "TCP", 80),
                port("1.1.1.1", "TCP", 80),
                false,
            ),
            (port("", "UDP", 80), port("", "TCP", 80), false),
            (port("", "TCP", 81), port("", "TCP", 80), false),
        ];
        for (a, b, expected) in cases {
            assert_eq!(a.conflicts(&b), expected, "{a:?} {b:?}");
        }
    }
}
