//! Writes annotations on an Ingress of the built-in controller. Every node runs an Ingress proxy,
//! and the annotations record the decisions that all proxies must agree on:
//!
//! - Which of the Ingress's rules are served. Each namespace has a *budget* of proxy memory, and
//!   rules beyond it are ignored (ADR 46).
//! - Whether its *extras*, which are configuration snippets and host aliases, fit into their
//!   separate budget.
//! - When it made each of its *claims*. A claim is a host, or a path in a rule without a host, that
//!   only one namespace can own. The oldest claim wins a conflict (ADR 44).
//! - Whether its IngressClass is another name for the built-in class (ADR 63).
//!
//! This plugin refuses nothing. It warns of rules that will not be served.

use crate::admission::{Admission, New, Old};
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

/// Updates the annotations. This also runs for status writes. A new claim is dated by the Ingress's
/// own `resourceVersion`, which every write changes, so the next write of any kind must record that
/// version in the annotation.
pub(crate) fn record(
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

/// Returns a warning for each claim of `ingress` that conflicts with another Ingress in `table`.
fn conflicts(mut table: Table, mut ingress: Ingress) -> Vec<String> {
    // Without a resource version, the Ingress's new claims count as newer than all existing ones.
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
