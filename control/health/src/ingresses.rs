//! Finds the parts of built-in Ingresses that Caravel declines to serve. The Ingress controller's own functions decide
//! that from the objects, so a finding lasts exactly as long as its cause.
//!
//! A conflict depends on objects that the viewer may not see. Its message names none of them, and is that of the
//! Ingress's Event.

use crate::object::{AnyObject, Object};
use crate::report::{Finding, Fix};
use crate::scan::{BRIEF, STARTING, Scan, VISIT};
use caravel_api::ObjectName;
use caravel_controllers::network::ingress_problems::{self as problems, Problem};
use caravel_ingress_rules::settings::Settings;
use caravel_ingress_rules::{CLASS, Rules};
use caravel_store::Entry;
use k8s_openapi::api::networking::v1::IngressClass;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::sync::Arc;

const INGRESSES: &str = "ingresses.networking.k8s.io";
/// The reasons with which requests fail or reach another backend. With any other, the rest of the Ingress works.
const REFUSALS: [&str; 3] = ["IngressClosed", "HostConflict", "BudgetExceeded"];
/// Prefixes of the annotations that request a certificate, whose Secret appears only after a while.
const ISSUERS: [&str; 3] = [
    "caravel.io/acme",
    "cert-manager.io/",
    "kubernetes.io/tls-acme",
];
/// The cost of checking a certificate against its key.
const CERTIFICATE: usize = 16 << 10;

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServiceSpec {
    r#type: String,
}

/// Reports the Ingresses whose requests fail.
pub(crate) fn check_refused(scan: &Scan<'_>) {
    let mut external = BTreeMap::new();
    for (entry, rules) in built_in(scan) {
        let mut own = problems::of_rules(&scan.cluster, &rules).into_iter();
        let problem = own
            .find(|(reason, _)| REFUSALS.contains(reason))
            .or_else(|| {
                scan.kind("services")
                    .and_then(|_| problems::of_ports(&scan.cluster))
            })
            .or_else(|| of_users(scan, &rules))
            .or_else(|| of_external_names(scan, &rules, &mut external));
        if let Some((reason, cause)) = problem
            && has_lasted(scan, entry, reason)
        {
            scan.add(Finding::problem(&scan.reference(entry), reason, cause));
        }
    }
}

/// Reports the Ingresses that are served, but not as they ask, and the class's invalid settings.
pub(crate) fn check_degraded(scan: &Scan<'_>) {
    if !scan.request.built_ins.ingress {
        return;
    }
    let mut beyond_limits = BTreeMap::from_iter(problems::beyond_secret_limits(&scan.cluster));
    for (entry, rules) in built_in(scan) {
        let about = scan.reference(entry);
        if scan.is_reported(&about) {
            continue;
        }
        let problem = beyond_limits
            .remove(&rules.name)
            .or_else(|| of_certificates(scan, entry, &rules))
            .or_else(|| problems::of_rules(&scan.cluster, &rules).into_iter().next());
        if let Some((reason, cause)) = problem
            && has_lasted(scan, entry, reason)
        {
            scan.add(Finding::warning(&about, reason, cause));
        }
    }
    if let Some(entry) = scan.get("ingressclasses.networking.k8s.io", "", CLASS)
        && let Some(class) = scan.decode::<IngressClass>(entry)
        && let Some(cause) = Settings::of(&class).1.into_iter().next()
    {
        let about = scan.reference(entry);
        scan.add(Finding {
            fix: Fix::Edit(about.clone()),
            ..Finding::warning(&about, "InvalidAnnotation", cause)
        });
    }
}

fn built_in<'a>(scan: &Scan<'a>) -> Vec<(&'a Arc<Entry>, Arc<Rules>)> {
    if !scan.request.built_ins.ingress {
        return Vec::new();
    }
    let compiled = |entry: &'a Arc<Entry>| {
        let rules = problems::rules(&scan.cluster, &entry.key.object())?;
        scan.spend(entry, entry.json.len())
            .then_some((entry, rules))
    };
    scan.list(INGRESSES).filter_map(compiled).collect()
}

fn has_lasted<'a>(scan: &Scan<'a>, entry: &'a Entry, reason: &str) -> bool {
    scan.parse::<AnyObject>(entry).is_some_and(|ingress| {
        let mut keys = ingress.metadata.annotations.keys();
        let is_being_issued = reason == "InvalidCertificate"
            && keys.any(|key| ISSUERS.iter().any(|prefix| key.starts_with(prefix)));
        let allowed = if is_being_issued { STARTING } else { BRIEF };
        scan.age(ingress.metadata.changed()) > allowed
    })
}

fn of_users(scan: &Scan<'_>, rules: &Rules) -> Option<Problem> {
    if scan.is_exhausted() {
        return None;
    }
    scan.kind("secrets")?;
    problems::of_users(&scan.cluster, rules).ok()?
}

/// `external` remembers which Services are of type ExternalName.
fn of_external_names(
    scan: &Scan<'_>,
    rules: &Rules,
    external: &mut BTreeMap<ObjectName, bool>,
) -> Option<Problem> {
    let is_external = |name: &ObjectName| {
        let entry = scan.get("services", &name.namespace, &name.name);
        let service = entry.and_then(|entry| scan.parse::<Object<ServiceSpec, IgnoredAny>>(entry));
        service.is_some_and(|service| service.spec.r#type == "ExternalName")
    };
    let backend = rules.backends.iter().find(|backend| {
        let name = ObjectName::new(&rules.name.namespace, &backend.service);
        *external.entry(name).or_insert_with_key(is_external)
    })?;
    let refusal = problems::external_name_refusal(&scan.cluster, &backend.service);
    Some(("BackendNotFound", refusal.ok()??))
}

fn of_certificates<'a>(scan: &Scan<'a>, entry: &'a Entry, rules: &Rules) -> Option<Problem> {
    scan.kind("secrets")?;
    rules.secrets.iter().find_map(|name| {
        let secret = scan.get("secrets", &name.namespace, &name.name);
        // A Secret whose certificate has expired has a finding of its own.
        let is_reported = secret.is_some_and(|secret| scan.is_reported(&scan.reference(secret)));
        let cost = secret.map_or(VISIT, |secret| CERTIFICATE + secret.json.len());
        if is_reported || !scan.spend(entry, cost) {
            return None;
        }
        problems::of_certificate(&scan.cluster, name, scan.request.now).ok()?
    })
}
