//! Finds the BackendTLSPolicy that applies to a port of a Service, and writes each policy's status.
//! The status has one entry for each Gateway that routes to one of the policy's Services.
//!
//! A policy's target may name a *section* of a Service, which is the name of a port.

use std::cell::Cell;
use std::collections::BTreeSet;

use caravel_api::ObjectName;
use caravel_gateway::config::BackendTls;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::condition::{self, Condition, Problem, problem};
use super::configs::PublishedConfigs;
use super::object::{CONTROLLER_NAME, GROUP, Kind, Object};
use super::references::Referrer;
use super::spec::{self, Reference};
use super::wakes;
use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::Plan;

const KIND: Kind = Kind::BackendTlsPolicy;
/// The CRD's limit on `status.ancestors`, for all controllers together.
const MAX_ANCESTORS: usize = 16;

type Policy = Object<spec::Policy>;

/// The oldest policy for exactly this Service and section.
fn oldest_policy(cluster: &Cluster, service: &ObjectName, section: Option<&str>) -> Option<Policy> {
    let is_target = |target: &Reference| {
        target.is("", "Service")
            && target.name == service.name
            && target.section_name.as_deref() == section
    };
    // `wakes` has an index of the objects that refer to each Service. Look up the policies there.
    let mut entries = wakes::search(cluster, KIND, &wakes::term("Service", service));
    entries.retain(|entry| entry.meta.namespace == service.namespace);
    entries.sort_by_key(|entry| entry.meta.created);
    let mut policies = entries.iter().filter_map(|entry| Policy::parse(entry));
    policies.find(|policy| policy.spec.target_refs.iter().any(is_target))
}

/// A policy whose references have been followed.
struct Resolved {
    /// The TLS settings, or `None` if the policy has no valid CA.
    tls: Option<BackendTls>,
    /// The first problem with a reference.
    bad_reference: Option<Problem>,
}

/// `bytes_read` counts the certificate data that this reconcile has read, which is limited.
fn resolve(cluster: &Cluster, policy: &Policy, bytes_read: &Cell<usize>) -> Resolved {
    let validation = &policy.spec.validation;
    let referrer = Referrer {
        cluster,
        kind: KIND,
        namespace: &policy.meta.namespace,
        bytes_read,
    };
    // `InvalidKind` is the reason to report for a reference to anything but a ConfigMap.
    let (ca, bad_reference) = referrer.ca_bundle(&validation.ca_certificate_refs, "InvalidKind");
    let names = || validation.subject_alt_names.iter();
    let has_ca = ca.is_some() || validation.well_known == "System";
    let tls = has_ca.then(|| BackendTls {
        hostname: validation.hostname.clone(),
        ca,
        dns_names: names().filter_map(|name| name.hostname.clone()).collect(),
        uris: names().filter_map(|name| name.uri.clone()).collect(),
    });
    Resolved { tls, bad_reference }
}

/// The TLS settings for a Service's port: `None` without a policy, and `Some(None)` if the policy
/// is invalid. With an invalid policy, requests must fail instead of being sent in clear text.
pub fn of_port(
    route: Referrer<'_>,
    service: &ObjectName,
    port: Option<&str>,
) -> Option<Option<BackendTls>> {
    // A policy for the port takes precedence over one for the whole Service.
    let for_port = port.and_then(|name| oldest_policy(route.cluster, service, Some(name)));
    let policy = for_port.or_else(|| oldest_policy(route.cluster, service, None))?;
    let resolved = resolve(route.cluster, &policy, route.bytes_read);
    Some(resolved.tls)
}

pub fn reconcile(cluster: &Cluster, name: &ObjectName, context: &ReconcileContext<'_>) -> Plan {
    let Some(policy) = Policy::get(cluster, KIND, name) else {
        return Plan::nothing();
    };
    let resolved = resolve(cluster, &policy, &Cell::default());
    let configs = cluster.view::<PublishedConfigs>();
    // Only one reason for not accepting the policy is reported. A conflict overwrites any other
    // reason, and a missing port is reported only if there is no other reason.
    let mut refusal = None;
    if resolved.tls.is_none() {
        refusal = Some(problem(
            "NoValidCACertificate",
            "no CA certificate is valid",
        ));
    }
    let mut gateways = BTreeSet::new();
    for target in &policy.spec.target_refs {
        if !target.is("", "Service") {
            continue;
        }
        let service = ObjectName::new(&name.namespace, &target.name);
        gateways.extend(configs.gateways_to(&service).cloned());
        let section = target.section_name.as_deref();
        let oldest = oldest_policy(cluster, &service, section);
        if oldest.is_some_and(|oldest| oldest.meta.name != name.name) {
            let why = format!(
                "an older policy has the same target in Service {}",
                service.name
            );
            refusal = Some(problem("Conflicted", why));
        } else if let Some(port) = section
            && !has_port(cluster, &service, port)
            && refusal.is_none()
        {
            let why = format!("Service {} has no port named {port}", service.name);
            refusal = Some(problem("TargetNotFound", why));
        }
    }
    let conditions = [
        Condition::true_unless("Accepted", refusal.as_ref()),
        Condition::true_unless("ResolvedRefs", resolved.bad_reference.as_ref()),
    ];
    let ancestors = ancestors_status(&policy, gateways, &conditions, context);
    let update = policy.update_status(cluster, KIND, json!({"ancestors": ancestors}));
    Plan::of(Vec::from_iter(update))
}

/// Returns `status.ancestors`: the entries of other controllers, and an entry with `conditions` for
/// each of the `gateways` that still fits.
fn ancestors_status(
    policy: &Policy,
    gateways: BTreeSet<ObjectName>,
    conditions: &[Condition],
    context: &ReconcileContext<'_>,
) -> Value {
    let old = &policy.status()["ancestors"];
    let other_controllers_entries = condition::items(old)
        .filter(|ancestor| ancestor["controllerName"] != CONTROLLER_NAME)
        .count();
    let room = MAX_ANCESTORS.saturating_sub(other_controllers_entries);
    let entry = |gateway: ObjectName| {
        let reference = json!({"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name});
        (reference, conditions.to_vec())
    };
    let own_entries = gateways.into_iter().take(room).map(entry).collect();
    condition::merge((old, "ancestorRef"), own_entries, &policy.meta, context.now)
}

fn has_port(cluster: &Cluster, service: &ObjectName, name: &str) -> bool {
    let Ok(Some(stored)) = cluster.get::<Service>(service) else {
        return false;
    };
    let Some(spec) = &stored.spec else {
        return false;
    };
    spec.ports
        .iter()
        .flatten()
        .any(|port| port.name.as_deref() == Some(name))
}
