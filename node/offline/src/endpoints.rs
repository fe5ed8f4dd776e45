//! Updates the EndpointSlices in a node's offline cache from the state of the node's pods. While no
//! API server is reachable, this takes the place of the EndpointSlice controller. It does no I/O.
//!
//! A pod is identified by its UID, never by its address, because another pod may have the address
//! by now. A `Snapshot` is the cache's content, with one `Section` for each kind of object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_pod::status::{is_ready, is_terminal};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};

use crate::snapshot::{Json, Section, Snapshot};
use crate::source::Source;
use crate::trim::{static_uid, target_pod};

#[derive(PartialEq)]
pub(crate) struct LocalPod {
    addresses: Vec<String>,
    is_ready: bool,
}

/// The node's pods that have an IP and have not terminated, by UID.
pub(crate) type LocalPods = BTreeMap<String, LocalPod>;

pub(crate) fn local_pods(pods: &[Arc<Pod>]) -> LocalPods {
    let mut by_uid = LocalPods::new();
    for pod in pods.iter().filter(|pod| !is_terminal(pod)) {
        let Some(ips) = pod
            .status
            .as_ref()
            .and_then(|status| status.pod_ips.as_ref())
        else {
            continue;
        };
        let local = LocalPod {
            addresses: ips.iter().map(|pod_ip| pod_ip.ip.clone()).collect(),
            is_ready: is_ready(pod),
        };
        by_uid.insert(pod.metadata.uid().to_owned(), local);
    }
    by_uid
}

/// The cached EndpointSlices, with the facts about Services and pods that updating them needs.
pub(crate) struct Endpoints {
    slices: Vec<EndpointSlice>,
    /// The namespaces and names of the Services with `publishNotReadyAddresses`.
    always_ready: BTreeSet<(String, String)>,
    /// Maps the UIDs of mirror pods, which endpoints refer to, to the UIDs of their static pods.
    static_uids: BTreeMap<String, String>,
}

impl Endpoints {
    pub fn new(snapshot: &Snapshot) -> Self {
        let services = snapshot.objects(&Source::Services.path());
        let pods = snapshot.objects(&Source::Pods.path());
        Self {
            slices: snapshot.objects(&Source::EndpointSlices.path()).collect(),
            always_ready: services.filter_map(name_if_always_ready).collect(),
            static_uids: pods.filter_map(mirror_and_static_uid).collect(),
        }
    }

    /// Returns the cached slices by `NAMESPACE/NAME`, with the current addresses and readiness of
    /// `pods`.
    pub fn slices_for(&self, pods: &LocalPods) -> Section {
        let mut section = Section::new();
        for slice in &self.slices {
            let mut corrected = slice.clone();
            if let Some(cached) = corrected.endpoints.take() {
                let updated = cached
                    .into_iter()
                    .filter_map(|endpoint| self.updated(endpoint, slice, pods));
                corrected.endpoints = Some(updated.collect());
            }
            let key = format!("{}/{}", slice.metadata.namespace(), slice.metadata.name());
            section.insert(key, Json::of_object(&corrected));
        }
        section
    }

    /// Returns the endpoint with its pod's current state. Returns `None` if it must be removed,
    /// because the pod does not run on this node, or has no address of the slice's IP family.
    fn updated(
        &self,
        mut endpoint: Endpoint,
        slice: &EndpointSlice,
        pods: &LocalPods,
    ) -> Option<Endpoint> {
        // An endpoint that refers to no pod is kept unchanged.
        let Some(target) = target_pod(&endpoint) else {
            return Some(endpoint);
        };
        let target_uid = target.uid.as_ref()?;
        let local_uid = self.static_uids.get(target_uid).unwrap_or(target_uid);
        let pod = pods.get(local_uid)?;
        let is_ipv6 = slice.address_type == "IPv6";
        let address = pod
            .addresses
            .iter()
            .find(|ip| ip.contains(':') == is_ipv6)?;
        let labels = slice.metadata.labels.as_ref()?;
        let service_name = labels.get(caravel_net::SERVICE_NAME_LABEL)?.clone();
        let service = (slice.metadata.namespace().to_owned(), service_name);
        endpoint.addresses = vec![address.clone()];
        endpoint.conditions = Some(EndpointConditions {
            ready: Some(pod.is_ready || self.always_ready.contains(&service)),
            serving: Some(pod.is_ready),
            terminating: Some(false),
        });
        Some(endpoint)
    }
}

/// The Service's namespace and name, if it has `publishNotReadyAddresses`.
fn name_if_always_ready(service: Service) -> Option<(String, String)> {
    if service.spec?.publish_not_ready_addresses != Some(true) {
        return None;
    }
    Some((service.metadata.namespace?, service.metadata.name?))
}

/// The UID of a mirror pod and that of its static pod. Returns `None` for any other pod.
fn mirror_and_static_uid(pod: Pod) -> Option<(String, String)> {
    let of_static_pod = static_uid(&pod)?.clone();
    Some((pod.metadata.uid?, of_static_pod))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn an_endpoint_is_matched_to_its_pod_by_uid_and_not_by_address() {
        let mirror = json!({"metadata": {"uid": "mirror", "annotations": {"kubernetes.io/config.mirror": "static"}}});
        let eager = json!({"metadata": {"namespace": "a", "name": "eager"}, "spec": {"publishNotReadyAddresses": true}});
        // Columns: the Service's name, the pod UID in its cached endpoint at 10.42.0.2, the node's
        // pod (UID, address, phase, readiness), and the endpoint's expected address and readiness.
        #[rustfmt::skip]
        let cases = [
            ("web", Some("u"), ("u", "10.42.0.2", "Running", "True"), Some(("10.42.0.2", true))),
            ("web", Some("u"), ("u", "10.42.0.9", "Running", "True"), Some(("10.42.0.9", true))),
            ("web", Some("u"), ("u", "10.42.0.2", "Running", "False"), Some(("10.42.0.2", false))),
            // `eager` publishes pods that are not ready, but not pods that have terminated.
            ("eager", Some("u"), ("u", "10.42.0.2", "Running", "False"), Some(("10.42.0.2", true))),
            ("eager", Some("u"), ("u", "10.42.0.2", "Failed", "False"), None),
            // Another pod has the address now.
            ("web", Some("u"), ("other", "10.42.0.2", "Running", "True"), None),
            // The pod has no IPv4 address.
            ("web", Some("u"), ("u", "fd00::2", "Running", "True"), None),
            ("web", Some("mirror"), ("static", "10.42.0.3", "Running", "True"), Some(("10.42.0.3", true))),
            // An endpoint that refers to no pod is unchanged.
            ("web", None, ("u", "10.42.0.9", "Running", "False"), Some(("10.42.0.2", true))),
        ];
        for (service, target, (uid, ip, phase, ready), expected) in cases {
            let target = target.map(|uid| json!({"kind": "Pod", "uid": uid}));
            let slice = json!({
                "metadata": {"namespace": "a", "name": "s", "labels": {caravel_net::SERVICE_NAME_LABEL: service}},
                "addressType": "IPv4",
                "endpoints": [{"addresses": ["10.42.0.2"], "targetRef": target}],
            });
            let snapshot = from_value(json!({
                Source::Pods.path(): {"a/mirror": mirror},
                Source::Services.path(): {"a/eager": eager},
                Source::EndpointSlices.path(): {"a/s": slice},
            }));
            let status = json!({"phase": phase, "podIPs": [{"ip": ip}], "conditions": [{"type": "Ready", "status": ready}]});
            let pod = from_value(json!({"metadata": {"uid": uid}, "status": status})).unwrap();
            let section = Endpoints::new(&snapshot.unwrap()).slices_for(&local_pods(&[pod]));
            let slice: Value = serde_json::from_str(section["a/s"].text()).unwrap();
            let endpoint = &slice["endpoints"][0];
            let is_ready = endpoint["conditions"]["ready"] != false;
            let found = endpoint["addresses"][0].as_str().map(|ip| (ip, is_ready));
            assert_eq!(found, expected, "{service} {target:?} {uid} {ip} {phase}");
        }
    }
}
