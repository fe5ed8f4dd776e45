//! Finds the ports of a pod that an endpoint of a ServiceMonitor or PodMonitor selects. With
//! Prometheus, this is done by its service discovery and by the relabelings that the Prometheus
//! Operator generates.

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// How an endpoint selects its port.
pub(crate) enum Port {
    /// By the name of a Service port.
    OfService(String),
    /// By the name or number of a container port.
    OfContainer(IntOrString),
    /// Every port. The endpoint's own relabelings usually keep only one of them.
    Any,
}

/// A port of a pod, with the Service port and the container that declare it, if any.
#[derive(Clone, Copy, Default)]
pub(crate) struct PodPort<'a> {
    /// The port number, or 0 for a container that declares no port.
    pub number: i32,
    pub service_port: Option<&'a ServicePort>,
    pub container: Option<&'a Container>,
    pub container_port: Option<&'a ContainerPort>,
}

/// Returns the pod's ports that `selector` selects. `service` is `None` for a PodMonitor.
///
/// For example, a pod declares the ports 8080 and 9090, and its Service's port `web` routes to
/// 8080. Then `OfService("web")` selects 8080, `OfContainer(9090)` selects 9090, and `Any` both.
pub(crate) fn locate<'a>(
    selector: &Port,
    service: Option<&'a Service>,
    pod: &'a Pod,
) -> Vec<PodPort<'a>> {
    // Start with the ports that the Service routes to.
    let spec = service.and_then(|service| service.spec.as_ref());
    let service_ports = spec
        .into_iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    let service_ports = service_ports.filter(|service_port| match selector {
        Port::OfService(name) => service_port.name.as_ref() == Some(name),
        Port::OfContainer(_) | Port::Any => true,
    });
    let mut all =
        Vec::from_iter(service_ports.filter_map(|service_port| target_port_of(service_port, pod)));
    if matches!(selector, Port::OfService(_)) {
        return all;
    }
    // Add the pod's other declared ports.
    let is_behind_service =
        |port: &PodPort<'_>| all.iter().any(|located| located.number == port.number);
    let others = Vec::from_iter(declared(pod).filter(|port| !is_behind_service(port)));
    all.extend(others);
    if let Port::OfContainer(wanted) = selector {
        all.retain(|port| is_declared_as(port, wanted));
    } else if service.is_none() {
        // This is `Port::Any` in a PodMonitor, which also selects each container without a port.
        let portless =
            containers(pod).filter(|container| container.ports.iter().flatten().next().is_none());
        all.extend(portless.map(|container| PodPort {
            container: Some(container),
            ..PodPort::default()
        }));
    }
    all
}

/// The port of a pod that a Service's port routes to. If the Service gives that port by number, the
/// pod need not declare it.
pub(crate) fn target_port_of<'a>(
    service_port: &'a ServicePort,
    pod: &'a Pod,
) -> Option<PodPort<'a>> {
    let wanted = service_port.target_port.clone();
    let wanted = wanted.unwrap_or(IntOrString::Int(service_port.port));
    let port = match (
        declared(pod).find(|port| is_declared_as(port, &wanted)),
        &wanted,
    ) {
        (Some(port), _) => port,
        (None, &IntOrString::Int(number)) => PodPort {
            number,
            ..PodPort::default()
        },
        (None, IntOrString::String(_)) => return None,
    };
    Some(PodPort {
        service_port: Some(service_port),
        ..port
    })
}

/// The ports that the pod's containers declare.
pub(crate) fn declared(pod: &Pod) -> impl Iterator<Item = PodPort<'_>> {
    containers(pod).flat_map(|container| {
        container.ports.iter().flatten().map(move |port| PodPort {
            number: port.container_port,
            service_port: None,
            container: Some(container),
            container_port: Some(port),
        })
    })
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(caravel_pod::spec::long_running)
}

fn is_declared_as(port: &PodPort<'_>, wanted: &IntOrString) -> bool {
    port.container_port.is_some_and(|declaration| match wanted {
        IntOrString::Int(number) => declaration.container_port == *number,
        IntOrString::String(name) => declaration.name.as_ref() == Some(name),
    })
}
