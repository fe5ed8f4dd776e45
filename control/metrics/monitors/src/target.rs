//! One endpoint of a monitor on one pod: its port, and the labels that the Prometheus operator would give it.

use caravel_scrape::relabel::{self, Labels, label_name};
use caravel_scrape::wire::Monitored;
use k8s_openapi::api::core::v1::{ContainerPort, Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::error::MonitorError;
use crate::monitor::{Endpoint, META, Monitor, Port};

/// Longer annotations, such as the last applied configuration, are not offered to relabelings.
const LONGEST_ANNOTATION: usize = 1024;

#[derive(Default)]
struct Located {
    number: i32,
    endpoint: String,
    container: String,
    port_name: String,
}

fn text(value: &Option<String>) -> String {
    value.clone().unwrap_or_default()
}

fn locate(port: &Port, service: Option<&Service>, pod: &Pod) -> Option<Located> {
    let (endpoint, wanted) = match port {
        Port::OfContainer(port @ IntOrString::String(name)) => (name.clone(), port.clone()),
        Port::OfContainer(port @ IntOrString::Int(number)) => (number.to_string(), port.clone()),
        Port::OfService(name) => {
            let mut ports = service?.spec.as_ref()?.ports.iter().flatten();
            let port = ports.find(|port| port.name.as_ref() == Some(name))?;
            (
                name.clone(),
                port.target_port
                    .clone()
                    .unwrap_or(IntOrString::Int(port.port)),
            )
        }
    };
    let is_wanted = |port: &&ContainerPort| match &wanted {
        IntOrString::Int(number) => port.container_port == *number,
        IntOrString::String(name) => port.name.as_ref() == Some(name),
    };
    let declared = caravel_pod::spec::long_running(pod.spec.as_ref()?)
        .find_map(|container| Some((container, container.ports.iter().flatten().find(is_wanted)?)));
    match (declared, port, &wanted) {
        (Some((container, port)), ..) => Some(Located {
            number: port.container_port,
            endpoint,
            container: container.name.clone(),
            port_name: text(&port.name),
        }),
        // Only a Service leads to a port that no container declares.
        (None, Port::OfService(_), &IntOrString::Int(number)) => Some(Located {
            number,
            endpoint,
            ..Located::default()
        }),
        _ => None,
    }
}

/// None where the pod has no such port, or a relabeling drops it.
pub(crate) fn page(
    monitor: &Monitor,
    endpoint: &Endpoint,
    service: Option<&Service>,
    pod: &Pod,
) -> Result<Option<Monitored>, MonitorError> {
    let (Some(port), Some(spec), Some(status)) =
        (locate(&endpoint.port, service, pod), &pod.spec, &pod.status)
    else {
        return Ok(None);
    };
    let mut page = endpoint.page.clone();
    page.pod_uid = text(&pod.metadata.uid);
    page.port = port.number.unsigned_abs();
    page.service = service
        .map(|service| text(&service.metadata.name))
        .unwrap_or_default();

    let selected = service.map_or(&pod.metadata, |service| &service.metadata);
    let label = |of: &ObjectMeta, name: &str| of.labels.as_ref()?.get(name).cloned();
    let default_job = if monitor.of_services {
        &page.service
    } else {
        &monitor.name
    };
    let address = caravel_net::host_port(&text(&status.pod_ip), port.number);
    let mut labels = Labels::new();
    if !endpoint.relabelings.is_empty() {
        discover(&mut labels, &port, service, pod);
    }
    for (of, names) in [
        (selected, &monitor.service_labels),
        (&pod.metadata, &monitor.pod_labels),
    ] {
        labels.extend(
            names
                .iter()
                .filter_map(|name| Some((label_name(name), label(of, name)?))),
        );
    }
    let fixed = Labels::from([
        ("__address__".into(), address.clone()),
        (
            "__scheme__".into(),
            if page.https { "https" } else { "http" }.into(),
        ),
        (
            "__metrics_path__".into(),
            page.path.split('?').take(1).collect(),
        ),
    ]);
    labels.extend(fixed.clone());
    labels.insert(
        "job".into(),
        label(selected, &monitor.job_label).unwrap_or_else(|| default_job.clone()),
    );
    labels.insert("endpoint".into(), port.endpoint);
    labels.entry("container".into()).or_insert(port.container);
    labels
        .entry("service".into())
        .or_insert(page.service.clone());

    let owner = [&pod.metadata.namespace, &spec.node_name, &pod.metadata.name].map(text);
    let invalid =
        |cause: String| MonitorError::field(format!("{}.relabelings", endpoint.field), cause);
    let Some(mut labels) =
        relabel::apply(&endpoint.relabelings, &owner, labels).map_err(invalid)?
    else {
        return Ok(None);
    };
    for (name, value) in labels.extract_if(.., |name, _| name.starts_with("__")) {
        if name.starts_with("__param_")
            || name.starts_with("__scrape_")
            || fixed.get(&name).is_some_and(|was| *was != value)
        {
            return Err(invalid(format!(
                "changing the label {name} is not supported"
            )));
        }
    }
    labels.entry("instance".into()).or_insert(address);
    Ok(Some(Monitored { labels, ..page }))
}

/// Adds the `__meta_kubernetes_*` labels of Prometheus' service discovery.
fn discover(labels: &mut Labels, port: &Located, service: Option<&Service>, pod: &Pod) {
    let mut set = |name: &str, value: String| labels.insert(format!("{META}{name}"), value);
    let of_service = service.map(|service| ("service", &service.metadata));
    for (role, meta) in of_service.into_iter().chain([("pod", &pod.metadata)]) {
        set(&format!("{role}_name"), text(&meta.name));
        for (sort, map) in [("label", &meta.labels), ("annotation", &meta.annotations)] {
            for (name, value) in map
                .iter()
                .flatten()
                .filter(|(_, value)| value.len() <= LONGEST_ANNOTATION)
            {
                let name = label_name(name);
                set(&format!("{role}_{sort}_{name}"), value.clone());
                set(&format!("{role}_{sort}present_{name}"), "true".into());
            }
        }
    }
    set("namespace", text(&pod.metadata.namespace));
    set("pod_uid", text(&pod.metadata.uid));
    set("pod_ready", caravel_pod::status::is_ready(pod).to_string());
    set("pod_container_name", port.container.clone());
    set("pod_container_port_name", port.port_name.clone());
    set("pod_container_port_number", port.number.to_string());
    set("endpoint_port_name", port.endpoint.clone());
    if let (Some(spec), Some(status)) = (&pod.spec, &pod.status) {
        set("pod_node_name", text(&spec.node_name));
        set("endpoint_node_name", text(&spec.node_name));
        set("pod_ip", text(&status.pod_ip));
        set("pod_host_ip", text(&status.host_ip));
        set("pod_phase", text(&status.phase));
    }
    let mut owners = pod.metadata.owner_references.iter().flatten();
    if let Some(owner) = owners.find(|owner| owner.controller == Some(true)) {
        set("pod_controller_kind", owner.kind.clone());
        set("pod_controller_name", owner.name.clone());
    }
}
