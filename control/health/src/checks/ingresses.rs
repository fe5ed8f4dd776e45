//! Finds the parts of Ingresses that Caravel's built-in proxy does not serve. The check calls the
//! Ingress controller's own functions on the current objects, instead of reading Events, so a
//! finding lasts exactly as long as its cause.
//!
//! A finding must not reveal objects that the user may not see, such as the other side of a host
//! conflict. It therefore reuses the message of the Ingress's Event, which names none.
//!
//! A `Scan` is one run of the health checks. It has a limited budget of work, and reads only the
//! resources that the user may list. A `Problem` is a reason and a message.

use crate::object::{AnyObject, Object};
use crate::report::{Finding, Fix};
use crate::scan::{RACE_GRACE_SECONDS, STARTUP_GRACE_SECONDS, Scan, VISIT_COST};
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
/// The reasons of the problems that make requests fail or reach another backend. `IngressClosed`
/// means that the proxy rejects the Ingress's requests, since it cannot serve them as configured.
const REFUSALS: [&str; 3] = ["IngressClosed", "HostConflict", "BudgetExceeded"];
/// Prefixes of the annotations that request a certificate. The Secret for such a certificate
/// appears only after a while.
const ISSUERS: [&str; 3] = [
    "caravel.io/acme",
    "cert-manager.io/",
    "kubernetes.io/tls-acme",
];
/// The work that is charged to the scan's budget for checking a certificate against its key,
/// expressed in bytes of parsed JSON.
const CERTIFICATE_COST: usize = 16 << 10;

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServiceSpec {
    r#type: String,
}

/// Reports the first problem of each Ingress whose requests fail.
pub(crate) fn check_refused(scan: &Scan<'_>) {
    let mut external_name_cache = BTreeMap::new();
    for (entry, rules) in built_in_ingresses(scan) {
        let mut rule_problems = problems::of_rules(&scan.cluster, &rules).into_iter();
        let problem = rule_problems
            .find(|(reason, _)| REFUSALS.contains(reason))
            .or_else(|| {
                // All Ingresses fail while a Service occupies one of the proxy's ports.
                scan.listable_kind("services")
                    .and_then(|_| problems::of_ports(&scan.cluster))
            })
            .or_else(|| basic_auth_problem(scan, &rules))
            .or_else(|| external_name_problem(scan, &rules, &mut external_name_cache));
        if let Some((reason, cause)) = problem
            && has_lasted(scan, entry, reason)
        {
            scan.add(Finding::problem(&scan.reference(entry), reason, cause));
        }
    }
}

/// Reports the Ingresses that are served with some of their settings ignored, and invalid
/// annotations on the built-in IngressClass.
pub(crate) fn check_degraded(scan: &Scan<'_>) {
    if !scan.request.built_ins.ingress {
        return;
    }
    // The problems of the Ingresses that exceed the limits on Secrets, by Ingress.
    let mut beyond_limits = BTreeMap::from_iter(problems::beyond_secret_limits(&scan.cluster));
    for (entry, rules) in built_in_ingresses(scan) {
        let about = scan.reference(entry);
        // An earlier check, such as `check_refused`, has already reported this Ingress.
        if scan.is_reported(&about) {
            continue;
        }
        let problem = beyond_limits
            .remove(&rules.name)
            .or_else(|| certificate_problem(scan, entry, &rules))
            .or_else(|| problems::of_rules(&scan.cluster, &rules).into_iter().next());
        if let Some((reason, cause)) = problem
            && has_lasted(scan, entry, reason)
        {
            scan.add(Finding::warning(&about, reason, cause));
        }
    }
    check_class_annotations(scan);
}

fn check_class_annotations(scan: &Scan<'_>) {
    let Some(entry) = scan.get("ingressclasses.networking.k8s.io", "", CLASS) else {
        return;
    };
    let Some(class) = scan.decode::<IngressClass>(entry) else {
        return;
    };
    let (_, annotation_errors) = Settings::of(&class);
    if let Some(cause) = annotation_errors.into_iter().next() {
        let about = scan.reference(entry);
        scan.add(Finding {
            fix: Fix::Edit(about.clone()),
            ..Finding::warning(&about, "InvalidAnnotation", cause)
        });
    }
}

/// The Ingresses of the built-in class, each with its compiled rules.
fn built_in_ingresses<'a>(scan: &Scan<'a>) -> Vec<(&'a Arc<Entry>, Arc<Rules>)> {
    if !scan.request.built_ins.ingress {
        return Vec::new();
    }
    let compiled = |entry: &'a Arc<Entry>| {
        let rules = problems::rules(&scan.cluster, &entry.key.object())?;
        scan.try_charge(entry, entry.json.len())
            .then_some((entry, rules))
    };
    scan.list(INGRESSES).filter_map(compiled).collect()
}

/// Whether the Ingress has been unchanged for so long that the problem is not transient.
fn has_lasted<'a>(scan: &Scan<'a>, entry: &'a Entry, reason: &str) -> bool {
    scan.parse::<AnyObject>(entry).is_some_and(|ingress| {
        let mut keys = ingress.metadata.annotations.keys();
        let is_being_issued = reason == "InvalidCertificate"
            && keys.any(|key| ISSUERS.iter().any(|prefix| key.starts_with(prefix)));
        let allowed = if is_being_issued {
            STARTUP_GRACE_SECONDS
        } else {
            RACE_GRACE_SECONDS
        };
        scan.age(ingress.metadata.changed()) > allowed
    })
}

/// The problem, if any, of the Secret that lists the users for basic authentication.
fn basic_auth_problem(scan: &Scan<'_>, rules: &Rules) -> Option<Problem> {
    if scan.is_exhausted() {
        return None;
    }
    // Report nothing to a user who may not list Secrets.
    scan.listable_kind("secrets")?;
    problems::of_users(&scan.cluster, rules).ok()?
}

/// The problem, if any, of a backend that is an ExternalName Service. `external` caches which
/// Services have that type.
fn external_name_problem(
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
    // There is no problem if the lookup fails, or if the proxy accepts this backend.
    let Ok(Some(message)) = refusal else {
        return None;
    };
    Some(("BackendNotFound", message))
}

fn certificate_problem<'a>(scan: &Scan<'a>, entry: &'a Entry, rules: &Rules) -> Option<Problem> {
    scan.listable_kind("secrets")?;
    rules.secrets.iter().find_map(|name| {
        let secret = scan.get("secrets", &name.namespace, &name.name);
        // A Secret whose certificate has expired already has a finding of its own, so the Ingress
        // gets none.
        let is_reported = secret.is_some_and(|secret| scan.is_reported(&scan.reference(secret)));
        let cost = secret.map_or(VISIT_COST, |secret| CERTIFICATE_COST + secret.json.len());
        if is_reported || !scan.try_charge(entry, cost) {
            return None;
        }
        problems::of_certificate(&scan.cluster, name, scan.request.now).ok()?
    })
}
