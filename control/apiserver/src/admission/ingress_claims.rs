//! Records, on an Ingress of the built-in controller, the facts that every proxy must agree on:
//!
//! - which of its rules fit into its namespace's routing budget (ADR 46);
//! - its *claims*: since when it has used each host, which decides conflicts between Ingresses (ADR
//!   44);
//! - whether its class is an alias of the built-in one (ADR 63).
//!
//! This plugin refuses nothing, and warns of rules that will not be served.

use super::{Admission, New, Old};
use caravel_api::{ApiError, ObjectMetaExt as _, ObjectName};
use caravel_host::blocking;
use caravel_ingress_rules::{Rules, Table, annotation_problems, budget, claims, is_ours, served};
use caravel_ingress_rules::{extras, is_served, record_alias};
use caravel_store::{Entry, View};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use std::sync::Arc;

/// The routing table of all built-in Ingresses, which the store keeps current with each snapshot.
#[derive(Clone, Default)]
struct Routes(Table);

impl View for Routes {
    type Kind = Ingress;

    fn add(&mut self, entry: &Arc<Entry>) {
        let rules = entry.decode().ok().and_then(|ingress| Rules::of(&ingress));
        self.0.set(&entry.key.object(), rules);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0.set(&entry.key.object(), None);
    }

    fn replace(&mut self, _: &Arc<Entry>, new: &Arc<Entry>) {
        self.add(new);
    }
}

/// It also runs for status writes, because each write changes the revision that new claims refer
/// to.
pub(super) fn record(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let object = object.as_deref_mut();
    let Some(ingress) = object.and_then(|object| object.typed_mut::<Ingress>()) else {
        return Ok(());
    };
    let old = old.and_then(|old| old.typed());
    let find = |name: &str| (write.snapshot).get::<IngressClass>(&ObjectName::cluster(name));
    record_alias(ingress, |name| is_served(name, find).unwrap_or(false));
    if !is_ours(ingress) {
        served::record(ingress, None);
        extras::record(ingress, 0);
        claims::record(ingress, old, |_| None);
        return Ok(());
    }
    let name = ObjectName::new(&write.target.namespace, ingress.metadata.name());
    let warnings = blocking(|| admit(&write.snapshot.view::<Routes>().0, &name, ingress, old));
    for warning in warnings {
        if !write.warnings.contains(&warning) {
            write.warnings.push(warning);
        }
    }
    Ok(())
}

/// Records the budget and the claims on `new`, and returns the warnings for the client.
fn admit(
    table: &Table,
    name: &ObjectName,
    new: &mut Ingress,
    old: Option<&Ingress>,
) -> Vec<String> {
    let limit = budget::limit(new, old, table.cost_of_others(name));
    served::record(new, limit);
    extras::record(new, table.extras_of_others(name));
    let mut has_new_claims = false;
    claims::record(new, old, |claim| {
        has_new_claims = true;
        table.inherited(&name.namespace, claim)
    });
    let mut warnings = Vec::from_iter(served::problem(new));
    let annotations = annotation_problems(new);
    warnings.extend(annotations.into_iter().map(|problem| problem.message));
    if has_new_claims {
        warnings.extend(conflicts(table.clone(), new.clone()));
    }
    warnings
}

fn conflicts(mut table: Table, mut ingress: Ingress) -> Vec<String> {
    // Without a resource version, its new claims rank after all existing ones.
    ingress.metadata.resource_version = None;
    let Some(rules) = Rules::of(&ingress) else {
        return Vec::new();
    };
    let name = rules.name.clone();
    table.set(&name, Some(rules));
    let problems = table.problems(&name).into_iter();
    let conflicts = problems.filter(|problem| problem.is_conflict());
    conflicts.map(|problem| problem.message).collect()
}
