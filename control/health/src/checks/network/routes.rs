//! Finds Ingresses, HTTPRoutes and GRPCRoutes that no controller serves, or whose backends fail.

use super::services::{LoadBalancer, Port, backend_failure};
use crate::checks::pods::Pods;
use crate::object::{AnyStatus, Object};
use crate::report::{Finding, Fix, count, truncated};
use crate::scan::{CONTROLLER_GRACE_SECONDS, MAX_CAUSE_BYTES, RACE_GRACE_SECONDS, Scan};
use caravel_api::ObjectName;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

const RESOURCES: [&str; 3] = [
    "ingresses.networking.k8s.io",
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
];

/// With one of these annotations, an Ingress sends no request to its backends.
const REDIRECTS: [&str; 2] = [
    "nginx.ingress.kubernetes.io/permanent-redirect",
    "nginx.ingress.kubernetes.io/temporal-redirect",
];

/// An Ingress, HTTPRoute or GRPCRoute: `Spec` and `Status` have the fields of all three.
type Route = Object<Spec, Status>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    ingress_class_name: Option<String>,
    default_backend: IngressBackend,
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    http: Http,
    backend_refs: Vec<BackendRef>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Http {
    paths: Vec<Path>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Path {
    backend: IngressBackend,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct IngressBackend {
    service: Option<ServiceBackend>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceBackend {
    name: String,
    port: Port,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BackendRef {
    group: String,
    kind: Option<String>,
    namespace: Option<String>,
    name: String,
    port: i32,
    weight: Option<i32>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    load_balancer: LoadBalancer,
    parents: Vec<AnyStatus>,
}

pub(super) fn check(scan: &Scan<'_>, pods: &Pods<'_>) {
    // The failure, if any, of each backend that was already checked, since routes often share
    // backends.
    let mut checked_backends: BTreeMap<_, Option<_>> = BTreeMap::new();
    for (entry, route) in RESOURCES
        .iter()
        .flat_map(|resource| scan.objects::<Route>(resource))
    {
        // A recently changed route is skipped, since its backends may not have been created yet.
        let unchanged_seconds = scan.age(route.metadata.changed());
        if unchanged_seconds <= RACE_GRACE_SECONDS {
            continue;
        }
        let route_ref = scan.reference(entry);
        let mut backends = service_backends(&route.spec, &route_ref.namespace);
        let mut redirect_urls = REDIRECTS
            .iter()
            .filter_map(|name| route.metadata.annotations.get(*name));
        if route_ref.kind == "Ingress" && redirect_urls.any(|url| !url.trim().is_empty()) {
            backends.clear();
        }
        let total = backends.len();
        let mut failures = Vec::new();
        for backend in backends {
            if let Some(known) = checked_backends.get(&backend) {
                failures.extend(known.clone());
                continue;
            }
            // A scan limits the work that it does for each namespace. The cached failure can take
            // up to `MAX_CAUSE_BYTES`, so charge that much, and skip the backend if over the limit.
            if !scan.try_charge(entry, MAX_CAUSE_BYTES) {
                continue;
            }
            let (service, port) = &backend;
            let failure = backend_failure(scan, pods, service, port)
                .map(|(reason, cause)| (reason, truncated(&cause, MAX_CAUSE_BYTES)));
            checked_backends.insert(backend, failure.clone());
            failures.extend(failure);
        }
        let failure_count = failures.len();
        // A failing backend is reported at once. A route that is not served is reported only after
        // its controller has had `CONTROLLER_GRACE_SECONDS` to act.
        let finding = if let Some((reason, cause)) = failures.into_iter().next() {
            let extent = format!("{failure_count} of {}", count(total, "backend"));
            Finding {
                extent,
                ..Finding::problem(&route_ref, reason, cause)
            }
        } else if let Some(cause) = not_served(&route_ref.kind, &route)
            .filter(|_| unchanged_seconds > CONTROLLER_GRACE_SECONDS)
        {
            Finding::warning(&route_ref, "NotServed", cause)
        } else {
            continue;
        };
        // The suggested fix is to trace a request from the route to its Services and pods.
        scan.add(Finding {
            fix: Fix::Follow(route_ref),
            ..finding
        });
    }
}

fn service_backends(spec: &Spec, namespace: &str) -> BTreeSet<(ObjectName, Port)> {
    let of_paths = spec
        .rules
        .iter()
        .flat_map(|rule| &rule.http.paths)
        .map(|path| &path.backend);
    let services = of_paths
        .chain([&spec.default_backend])
        .filter_map(|backend| backend.service.as_ref());
    let mut backends = BTreeSet::from_iter(services.map(|service| {
        (
            ObjectName::new(namespace, &service.name),
            service.port.clone(),
        )
    }));
    for backend in spec.rules.iter().flat_map(|rule| &rule.backend_refs) {
        if backend.weight != Some(0)
            && backend.group.is_empty()
            && backend.kind.as_deref().is_none_or(|kind| kind == "Service")
        {
            let service = ObjectName::new(
                backend.namespace.as_deref().unwrap_or(namespace),
                &backend.name,
            );
            backends.insert((
                service,
                Port {
                    name: String::new(),
                    number: backend.port,
                },
            ));
        }
    }
    backends
}

/// Returns why no controller serves the route, or `None` if its status shows no problem.
fn not_served(
    kind: &str,
    Route {
        metadata,
        spec,
        status,
    }: &Route,
) -> Option<String> {
    if kind == "Ingress" {
        let class = spec
            .ingress_class_name
            .as_ref()
            .or(metadata.annotations.get("kubernetes.io/ingress.class"));
        return status
            .load_balancer
            .ingress
            .is_empty()
            .then(|| match class {
                Some(class) => format!("It has no address: nothing serves the class {class}."),
                None => "It has no address: it has no class.".to_owned(),
            });
    }
    if status.parents.is_empty() {
        return Some("No Gateway has accepted it: check its parentRefs.".to_owned());
    }
    let mut conditions = status
        .parents
        .iter()
        .flat_map(|parent| parent.conditions.iter());
    let failed = conditions.find(|condition| match condition.r#type.as_str() {
        "Accepted" | "ResolvedRefs" => condition.status == "False",
        "PartiallyInvalid" | "caravel.io/HostConflict" => condition.status == "True",
        _ => false,
    })?;
    Some(format!("{}: {}", failed.reason, failed.message))
}
