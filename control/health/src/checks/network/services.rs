//! Finds Services without pods, ports or an address, and checks whether a route's backend has
//! working endpoints.
//!
//! A `Scan` is one pass of the health checks over the stored objects (`Entry`). Its queries return
//! `None` if the viewer may not list the resource, or if the scan's work budget is spent. A problem
//! is reported only after it has lasted for a grace period.

use crate::checks::pods::Pods;
use crate::checks::workloads::UnreadyWorkloadLabels;
use crate::events;
use crate::object::{Conditions, Metadata, Object, StringMap};
use crate::report::{Finding, Fix};
use crate::scan::{
    CONTROLLER_GRACE_SECONDS, RACE_GRACE_SECONDS, STARTUP_GRACE_SECONDS, Scan, VISIT_COST,
};
use caravel_api::{ObjectName, Selector};
use caravel_net::balancer;
use caravel_store::Entry;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde::de::IgnoredAny;

type Service = Object<Spec, Status>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    r#type: String,
    selector: StringMap,
    ports: Vec<ServicePort>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServicePort {
    name: String,
    port: i32,
    target_port: IntOrString,
}

/// A port of an EndpointSlice or of a route's backend. A backend's port has either a name or a number.
#[derive(Clone, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(default)]
pub(super) struct Port {
    pub name: String,
    #[serde(alias = "port")]
    pub number: i32,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    load_balancer: LoadBalancer,
    conditions: Conditions,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LoadBalancer {
    pub ingress: Vec<IgnoredAny>,
}

#[derive(Deserialize)]
struct Slice {
    metadata: Metadata,
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<Port>>,
}

impl Slice {
    fn has_endpoints(&self) -> bool {
        self.endpoints.as_ref().is_some_and(|all| !all.is_empty())
    }

    fn has_ports(&self) -> bool {
        self.ports.as_ref().is_some_and(|all| !all.is_empty())
    }

    fn has_ready_endpoint(&self) -> bool {
        let mut endpoints = self.endpoints.iter().flatten();
        endpoints.any(|endpoint| endpoint.conditions.ready != Some(false))
    }

    /// Whether the Service is scaled to zero until its next request.
    fn is_asleep(&self) -> bool {
        let state = self.metadata.annotations.get(caravel_net::SCALE_TO_ZERO);
        state.is_some_and(|state| state == caravel_net::ASLEEP)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Endpoint {
    conditions: EndpointConditions,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EndpointConditions {
    ready: Option<bool>,
}

pub(super) fn check(scan: &Scan<'_>, unready_labels: &UnreadyWorkloadLabels) {
    for (entry, service) in scan.objects::<Service>("services") {
        if let Some(finding) = without_address(scan, entry, &service)
            .or_else(|| without_pods(scan, entry, &service, unready_labels))
            .or_else(|| without_ports(scan, entry, &service))
            .or_else(|| with_balancer_warning(scan, entry, &service))
        {
            scan.add(finding);
        }
    }
}

fn without_address(scan: &Scan<'_>, entry: &Entry, service: &Service) -> Option<Finding> {
    if service.spec.r#type != "LoadBalancer" || !service.status.load_balancer.ingress.is_empty() {
        return None;
    }
    let about = scan.reference(entry);
    let unchanged_seconds = scan.age(service.metadata.changed());
    // The built-in load balancer gives its reason in a condition, and other load balancers only in
    // Events.
    let cause = balancer_warning(service)
        .map(str::to_owned)
        .or_else(|| Some(events::of(scan, entry).into_iter().next()?.message));
    // A known cause is reported soon. Without one, the load balancer may still be working on the
    // Service, and gets more time.
    match cause {
        Some(cause) => (unchanged_seconds > RACE_GRACE_SECONDS)
            .then(|| Finding::problem(&about, "NoAddress", cause)),
        None => (unchanged_seconds > CONTROLLER_GRACE_SECONDS).then(|| {
            Finding::warning(
                &about,
                "NoAddress",
                "No load balancer has given it an address.",
            )
        }),
    }
}

/// The warning in the built-in load balancer's condition, which says what the load balancer could
/// not do for the Service.
fn balancer_warning(service: &Service) -> Option<&str> {
    let condition = service.status.conditions.get(balancer::CONDITION)?;
    Some(condition.message.split_once(balancer::WARNING)?.1)
}

/// Reports a Service for which the built-in load balancer has a lasting warning, although the
/// Service has an address.
fn with_balancer_warning(scan: &Scan<'_>, entry: &Entry, service: &Service) -> Option<Finding> {
    let cause = balancer_warning(service)
        .filter(|_| scan.age(service.metadata.changed()) > CONTROLLER_GRACE_SECONDS)?;
    Some(Finding::warning(
        &scan.reference(entry),
        "PartlyPublished",
        cause,
    ))
}

/// Reports a Service whose selector matches no pod, unless that has another explanation.
fn without_pods<'a>(
    scan: &Scan<'a>,
    entry: &'a Entry,
    service: &Service,
    unready_labels: &UnreadyWorkloadLabels,
) -> Option<Finding> {
    let Service { metadata, spec, .. } = service;
    if spec.selector.is_empty()
        || spec.r#type == "ExternalName"
        || is_built_in_dns(scan, entry, spec)
        || scan.age(metadata.changed()) <= CONTROLLER_GRACE_SECONDS / 2
    {
        return None;
    }
    let selector = Selector::from_map(&spec.selector);
    if !scan.select("pods", entry, &selector)?.is_empty() {
        return None;
    }
    // A Service that selects CoreDNS's pods gets the nodes' DNS servers as its endpoints.
    if slices_of(scan, entry)?.iter().any(Slice::has_endpoints) {
        return None;
    }
    // `unready_labels` has the pod template labels of the workloads without a ready pod. If the
    // selector matches one, the Service is correct: that workload is scaled to zero, or gets a
    // finding of its own. Nothing is reported either if the budget runs out during this search.
    let templates = unready_labels
        .get(&entry.meta.namespace)
        .into_iter()
        .flatten();
    for labels in templates {
        let is_within_budget = scan.try_charge(entry, VISIT_COST * spec.selector.len());
        if !is_within_budget || selector.matches(labels) {
            return None;
        }
    }
    let about = scan.reference(entry);
    let finding = Finding::warning(
        &about,
        "NoEndpoints",
        format!("No pod matches its selector {selector}."),
    );
    Some(Finding {
        fix: Fix::Edit(about),
        ..finding
    })
}

/// Whether this is the Service of the built-in DNS, with its original selector. That selector needs
/// no pods, and on a CNI plugin's network the Service may have no endpoints either.
fn is_built_in_dns(scan: &Scan<'_>, entry: &Entry, spec: &Spec) -> bool {
    scan.request.built_ins.dns
        && entry.meta.namespace == "kube-system"
        && entry.meta.name == "kube-dns"
        && spec.selector == StringMap::from([("k8s-app".to_owned(), "kube-dns".to_owned())])
}

/// Reports a Service whose target ports are all named, if its pods have none of these names. A
/// Service with one working port is not reported, because Helm charts often name a port that only
/// some pods have.
fn without_ports<'a>(scan: &Scan<'a>, entry: &'a Entry, service: &Service) -> Option<Finding> {
    let Service { metadata, spec, .. } = service;
    let is_named = |port: &ServicePort| matches!(port.target_port, IntOrString::String(_));
    if spec.selector.is_empty()
        || spec.ports.is_empty()
        || !spec.ports.iter().all(is_named)
        || scan.age(metadata.changed()) <= RACE_GRACE_SECONDS
    {
        return None;
    }
    let slices = slices_of(scan, entry)?;
    // An EndpointSlice lists a named port only if its pods have a port of that name.
    let has_pods = slices.iter().any(Slice::has_endpoints);
    let has_ports = slices.iter().any(Slice::has_ports);
    let about = scan.reference(entry);
    (has_pods && !has_ports).then(|| Finding {
        fix: Fix::Edit(about.clone()),
        ..Finding::warning(
            &about,
            "PortNotFound",
            "No pod has the port that its targetPort names.",
        )
    })
}

fn slices_of<'a>(scan: &Scan<'a>, service: &'a Entry) -> Option<Vec<Slice>> {
    let label = (
        caravel_net::SERVICE_NAME_LABEL.to_owned(),
        service.meta.name.clone(),
    );
    let slices = scan.select(
        "endpointslices.discovery.k8s.io",
        service,
        &Selector::from_map(&[label].into()),
    )?;
    slices.into_iter().map(|slice| scan.parse(slice)).collect()
}

/// Returns a finding's reason and message if requests to this port of a Service fail.
///
/// The reason names the first part that is missing between the Service and its pods:
///
/// ```text
/// the Service does not exist                      ServiceNotFound
/// the Service lacks the port                      PortNotFound
/// no ready endpoint, and no selector or no pods   NoEndpoints
/// no ready endpoint, although there are pods      NoReadyEndpoints
/// the ready endpoints lack the target port        PortNotFound
/// nothing is missing, but every request fails     BackendFailing
/// ```
pub(super) fn backend_failure(
    scan: &Scan<'_>,
    pods: &Pods<'_>,
    backend: &ObjectName,
    wanted: &Port,
) -> Option<(&'static str, String)> {
    let sees_services = scan.listable_kind("services").is_some() && scan.covers(&backend.namespace);
    if !sees_services {
        return None;
    }
    let name = &backend.name;
    let Some(entry) = scan.get("services", &backend.namespace, name) else {
        return Some(("ServiceNotFound", format!("Service {name} does not exist.")));
    };
    let Service { spec, metadata, .. } = scan
        .parse::<Service>(entry)
        .filter(|service| service.spec.r#type != "ExternalName")?;
    // The route gives the port by its name, or by its number if the name is empty.
    let Some(port) = spec.ports.iter().find(|port| match wanted.name.as_str() {
        "" => port.port == wanted.number,
        name => port.name == name,
    }) else {
        let wanted = match wanted.name.as_str() {
            "" => wanted.number.to_string(),
            name => name.to_owned(),
        };
        return Some((
            "PortNotFound",
            format!("Service {name} has no port {wanted}."),
        ));
    };
    let slices = slices_of(scan, entry)?;
    // A sleeping Service has no ready endpoints by design.
    if slices.iter().any(Slice::is_asleep) {
        return None;
    }
    let last_slice_change = slices
        .iter()
        .filter_map(|slice| slice.metadata.changed())
        .max();
    let unchanged_seconds = scan.age(last_slice_change.max(metadata.changed()));
    let ready_slices = Vec::from_iter(slices.iter().filter(|slice| slice.has_ready_endpoint()));
    let has_ready_target = ready_slices
        .iter()
        .flat_map(|slice| slice.ports.iter().flatten())
        .any(|target| target.name == port.name);
    if has_ready_target {
        // The error rates cover the last minute, so they may predate a recent repair.
        let is_failing = unchanged_seconds > CONTROLLER_GRACE_SECONDS
            && scan.request.failing_services.contains(backend);
        let cause = format!(
            "Every request to Service {name} in the last minute got a 5xx response: check its targetPort, its pods' logs and NetworkPolicies."
        );
        return is_failing.then_some(("BackendFailing", cause));
    }
    // Some endpoints are ready, but none of them has the port.
    if !ready_slices.is_empty() {
        return (unchanged_seconds > RACE_GRACE_SECONDS).then(|| {
            (
                "PortNotFound",
                format!("No pod of Service {name} has the port that its targetPort names."),
            )
        });
    }
    why_no_endpoint_is_ready(scan, pods, entry, &spec, unchanged_seconds)
}

/// Returns a finding's reason and message for a Service without a ready endpoint, once the grace
/// period has passed.
fn why_no_endpoint_is_ready<'a>(
    scan: &Scan<'a>,
    pods: &Pods<'_>,
    entry: &'a Entry,
    spec: &Spec,
    unchanged_seconds: i64,
) -> Option<(&'static str, String)> {
    let name = &entry.meta.name;
    if spec.selector.is_empty() {
        return (unchanged_seconds > STARTUP_GRACE_SECONDS).then(|| {
            (
                "NoEndpoints",
                format!("Service {name} has no selector and no ready endpoint."),
            )
        });
    }
    let selector = Selector::from_map(&spec.selector);
    let selected = scan.select("pods", entry, &selector)?;
    if selected.is_empty() {
        return (unchanged_seconds > RACE_GRACE_SECONDS).then(|| {
            (
                "NoEndpoints",
                format!("Service {name} selects no pod with {selector}."),
            )
        });
    }
    // The Service selects pods, but none of them is ready. That is expected while pods are starting
    // or stopping, so it is reported only if every selected workload is down. A workload counts as
    // down if it already has a finding, or if none of its pods is starting or stopping.
    let mut workloads = selected.iter().map(|pod| scan.workload_of(pod));
    let is_down = workloads.all(|workload| {
        scan.is_reported(&workload)
            || (unchanged_seconds > RACE_GRACE_SECONDS && !pods.in_transition.contains(&workload))
    });
    is_down.then(|| {
        (
            "NoReadyEndpoints",
            format!("No pod of Service {name} is ready."),
        )
    })
}
