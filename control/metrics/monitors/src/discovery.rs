//! The `__meta_kubernetes_*` labels that Prometheus' service discovery gives a target, for the
//! roles `pod` and `endpoints`. Upstream: github.com/prometheus/prometheus/discovery/kubernetes.

use caravel_scrape::relabel::{Labels, label_name};
use k8s_openapi::api::core::v1::{Pod, Service};

use crate::port::PodPort;

const META: &str = "__meta_kubernetes_";
/// The labels that [`discover`] sets, without the prefix [`META`]. Names that end in `_` are
/// prefixes.
const DISCOVERED: &str = "namespace endpoint_port_name endpoint_port_protocol endpoint_node_name endpoint_ready \
    endpoint_address_target_kind endpoint_address_target_name endpoints_name endpoints_label_ endpoints_labelpresent_ \
    service_name service_label_ service_labelpresent_ service_annotation_ service_annotationpresent_ \
    pod_name pod_label_ pod_labelpresent_ pod_annotation_ pod_annotationpresent_ \
    pod_uid pod_ip pod_host_ip pod_node_name pod_phase pod_ready pod_container_name pod_container_image pod_container_init \
    pod_container_port_name pod_container_port_number pod_container_port_protocol pod_controller_kind pod_controller_name";
/// Longer annotations, such as the last applied configuration, are not offered to relabelings.
const MAX_ANNOTATION_BYTES: usize = 1024;

/// Whether a relabeling may read this label. It is false for a `__meta_kubernetes_*` label that
/// [`discover`] never sets, even if Prometheus would set it.
pub(crate) fn is_discovered(label: &str) -> bool {
    label.strip_prefix(META).is_none_or(|rest| {
        DISCOVERED
            .split(' ')
            .any(|known| rest == known || (known.ends_with('_') && rest.starts_with(known)))
    })
}

/// Returns the labels of one target. `port` is the pod's port, with the Service port and the
/// container that declare it, if any.
pub(crate) fn discover(port: &PodPort<'_>, service: Option<&Service>, pod: &Pod) -> Labels {
    let mut labels = Labels::new();
    let mut set = |name: &str, value: Option<&str>| {
        labels.extend(value.map(|value| (format!("{META}{name}"), value.to_owned())));
    };
    let service_roles = service
        .into_iter()
        .flat_map(|service| ["service", "endpoints"].map(|role| (role, &service.metadata)));
    for (role, meta) in service_roles.chain([("pod", &pod.metadata)]) {
        set(&format!("{role}_name"), meta.name.as_deref());
        // An Endpoints object has the labels of its Service, but not the annotations.
        let annotations = meta.annotations.as_ref().filter(|_| role != "endpoints");
        for (map_kind, map) in [("label", meta.labels.as_ref()), ("annotation", annotations)] {
            let pairs = map.into_iter().flatten();
            for (name, value) in pairs.filter(|(_, value)| value.len() <= MAX_ANNOTATION_BYTES) {
                let name = label_name(name);
                set(&format!("{role}_{map_kind}_{name}"), Some(value));
                set(&format!("{role}_{map_kind}present_{name}"), Some("true"));
            }
        }
    }
    let ready = caravel_pod::status::is_ready(pod).to_string();
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    set("namespace", pod.metadata.namespace.as_deref());
    set("pod_uid", pod.metadata.uid.as_deref());
    set("pod_ready", Some(&ready));
    set("pod_node_name", node);
    if let Some(status) = &pod.status {
        set("pod_ip", status.pod_ip.as_deref());
        set("pod_host_ip", status.host_ip.as_deref());
        set("pod_phase", status.phase.as_deref());
    }
    if let Some(container) = port.container {
        let is_init = pod.spec.as_ref().is_some_and(|spec| {
            let mut regular = spec.containers.iter();
            regular.all(|other| other.name != container.name)
        });
        set("pod_container_name", Some(&container.name));
        set("pod_container_image", container.image.as_deref());
        set("pod_container_init", Some(&is_init.to_string()));
    }
    if let Some(declared) = port.container_port {
        set("pod_container_port_name", declared.name.as_deref());
        set("pod_container_port_number", Some(&port.number.to_string()));
        set("pod_container_port_protocol", declared.protocol.as_deref());
    }
    if let Some(service_port) = port.service_port {
        set("endpoint_port_name", service_port.name.as_deref());
        set("endpoint_port_protocol", service_port.protocol.as_deref());
        set("endpoint_node_name", node);
        set("endpoint_ready", Some(&ready));
        set("endpoint_address_target_kind", Some("Pod"));
        set("endpoint_address_target_name", pod.metadata.name.as_deref());
    }
    let mut owners = pod.metadata.owner_references.iter().flatten();
    if let Some(owner) = owners.find(|owner| owner.controller == Some(true)) {
        set("pod_controller_kind", Some(&owner.kind));
        set("pod_controller_name", Some(&owner.name));
    }
    labels
}
