//! Finds the BackendTLSPolicy that applies to a port of a Service, and writes each policy's status.
//! The status has one entry for each Gateway that routes to one of the policy's Services.
//!
//! A policy's target may name a *section* of a Service, which is the name of a port. A `Problem` is
//! the reason and the message of a condition that is False.

use std::cell::Cell;
use std::collections::BTreeSet;

use caravel_api::ObjectName;
use caravel_gateway::config::BackendTls;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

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
    // Look up the policies that refer to the Service in an index.
    let mut entries = wakes::search(cluster, KIND, &wakes::term("Service", service));
    entries.retain(|entry| entry.meta.namespace == service.namespace);
    entries.sort_by_key(|entry| entry.meta.created);
    let mut policies = entries.iter().filter_map(|entry| Policy::parse(entry));
    policies.find(|policy| policy.spec.target_refs.iter().any(is_target))
}

/// Returns the policy's TLS settings, and the first problem with its references. The settings are
/// `None` if the policy has no valid CA. `bytes_read` counts the certificate data that this
/// reconcile has read, because that amount is limited.
fn resolve(
    cluster: &Cluster,
    policy: &Policy,
    bytes_read: &Cell<usize>,
) -> (Option<BackendTls>, Option<Problem>) {
    let validation = &policy.spec.validation;
    let referrer = Referrer {
        cluster,
        kind: KIND,
        namespace: &policy.meta.namespace,
        bytes_read,
    };
    let (ca, unresolved) = referrer.ca_bundle(&validation.ca_certificate_refs, "InvalidKind");
    let names = || validation.subject_alt_names.iter();
    let tls = (ca.is_some() || validation.well_known == "System").then(|| BackendTls {
        hostname: validation.hostname.clone(),
        ca,
        dns_names: names().filter_map(|name| name.hostname.clone()).collect(),
        uris: names().filter_map(|name| name.uri.clone()).collect(),
    });
    (tls, unresolved)
}

/// The TLS settings for a Service's port: `None` without a policy, and `Some(None)` if the policy
/// is invalid. With an invalid policy, requests must fail instead of being sent in clear text.
pub fn of_port(
    Referrer {
        cluster,
        bytes_read,
        ..
    }: Referrer<'_>,
    service: &ObjectName,
    port: Option<&str>,
) -> Option<Option<BackendTls>> {
    let for_port = port.and_then(|_| oldest_policy(cluster, service, port));
    let policy = for_port.or_else(|| oldest_policy(cluster, service, None))?;
    Some(resolve(cluster, &policy, bytes_read).0)
}

pub fn reconcile(cluster: &Cluster, name: &ObjectName, context: &ReconcileContext<'_>) -> Plan {
    let Some(policy) = Policy::get(cluster, KIND, name) else {
        return Plan::nothing();
    };
    let (tls, unresolved) = resolve(cluster, &policy, &Cell::default());
    let configs = cluster.view::<PublishedConfigs>();
    let mut refusal = tls
        .is_none()
        .then(|| problem("NoValidCACertificate", "no CA certificate is valid"));
    let mut gateways = BTreeSet::new();
    for target in policy
        .spec
        .target_refs
        .iter()
        .filter(|target| target.is("", "Service"))
    {
        let service = ObjectName::new(&name.namespace, &target.name);
        gateways.extend(configs.gateways_to(&service).cloned());
        let section = target.section_name.as_deref();
        if oldest_policy(cluster, &service, section)
            .is_some_and(|oldest| oldest.meta.name != name.name)
        {
            let why = format!(
                "an older policy has the same target in Service {}",
                service.name
            );
            refusal = Some(problem("Conflicted", why));
        } else if let Some(section) =
            section.filter(|section| !has_port(cluster, &service, section))
        {
            let why = format!("Service {} has no port named {section}", service.name);
            refusal.get_or_insert(problem("TargetNotFound", why));
        }
    }
    let conditions = vec![
        Condition::true_unless("Accepted", refusal.as_ref()),
        Condition::true_unless("ResolvedRefs", unresolved.as_ref()),
    ];
    let old = &policy.status()["ancestors"];
    let other_controllers_entries = condition::items(old)
        .filter(|ancestor| ancestor["controllerName"] != CONTROLLER_NAME)
        .count();
    let ancestor = |gateway: ObjectName| {
        let reference = json!({"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name});
        (reference, conditions.clone())
    };
    let own = gateways
        .into_iter()
        .take(MAX_ANCESTORS.saturating_sub(other_controllers_entries));
    let own = own.map(ancestor).collect();
    let ancestors = condition::merge((old, "ancestorRef"), own, &policy.meta, context.now);
    let update = policy.update_status(cluster, KIND, json!({"ancestors": ancestors}));
    Plan::of(Vec::from_iter(update))
}

fn has_port(cluster: &Cluster, service: &ObjectName, name: &str) -> bool {
    let service = cluster.get::<Service>(service).ok().flatten();
    let specs = service.iter().flat_map(|service| &service.spec);
    let mut ports = specs.flat_map(|spec| &spec.ports).flatten();
    ports.any(|port| port.name.as_deref() == Some(name))
}
