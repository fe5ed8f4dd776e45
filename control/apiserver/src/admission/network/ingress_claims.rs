//! Writes annotations on an Ingress of the built-in controller. Every node runs an Ingress proxy,
//! and the annotations record the decisions that all proxies must agree on:
//!
//! - How many of the Ingress's rules fit into the namespace's budget of proxy memory (ADR 46).
//! - Whether its configuration snippets and host aliases (*extras*) fit into their own budget.
//! - When it first *claimed* each of its hosts, and each path of a rule without a host. If two
//!   namespaces make the same claim, the older claim wins (ADR 44).
//! - Whether its IngressClass is another name for the built-in class (ADR 63).
//!
//! This plugin refuses nothing. It warns of rules that will not be served.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, ObjectMetaExt as _, ObjectName};
use caravel_host::blocking;
use caravel_ingress_rules::{
    Rules, Table, annotation_problems, budget, claims, is_recorded_as_ours, served,
};
use caravel_ingress_rules::{extras, is_served, record_alias};
use caravel_store::{Entry, View};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use std::sync::Arc;

/// The routing table of all built-in Ingresses. As a `View`, it is an index that the store updates
/// whenever an Ingress changes.
#[derive(Clone, Default)]
struct Routes {
    table: Table,
}

impl View for Routes {
    type Kind = Ingress;

    fn add(&mut self, entry: &Arc<Entry>) {
        let rules = entry.decode().ok().and_then(|ingress| Rules::of(&ingress));
        self.table.set(&entry.key.object(), rules);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.table.set(&entry.key.object(), None);
    }

    fn replace(&mut self, _: &Arc<Entry>, new: &Arc<Entry>) {
        self.add(new);
    }
}

/// Updates the annotations.
///
/// This must also run for status writes. A claim is dated by the `resourceVersion` of the write
/// that made it, which admission does not know yet. So the annotation says `new`, and the next
/// write, of any kind, must replace that with the stored `resourceVersion`.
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
    let find_class = |name: &str| (write.snapshot).get::<IngressClass>(&ObjectName::cluster(name));
    // Record whether the Ingress's class is another name for the built-in class.
    record_alias(ingress, |name| is_served(name, find_class).unwrap_or(false));
    if !is_recorded_as_ours(ingress) {
        // The Ingress belongs to another controller, so it has no served rules, extras or claims.
        // Recording that removes the three annotations.
        let (no_rule_limit, extras_of_others) = (None, 0);
        served::record(ingress, no_rule_limit);
        extras::record(ingress, extras_of_others);
        claims::record(ingress, old, |_claim| None);
        return Ok(());
    }
    let name = ObjectName::new(&write.target.namespace, ingress.metadata.name());
    let warnings =
        blocking(|| annotate(&write.snapshot.view::<Routes>().table, &name, ingress, old));
    for warning in warnings {
        if !write.warnings.contains(&warning) {
            write.warnings.push(warning);
        }
    }
    Ok(())
}

/// Records the budget and the claims on `new`, and returns the warnings for the client.
fn annotate(
    table: &Table,
    name: &ObjectName,
    new: &mut Ingress,
    old: Option<&Ingress>,
) -> Vec<String> {
    // The "others" are the other Ingresses of the same namespace, which share its budgets.
    let served_rules = budget::limit(new, old, table.cost_of_others(name));
    served::record(new, served_rules);
    extras::record(new, table.extras_of_others(name));
    let mut has_new_claims = false;
    // The closure is called for each new claim. If the namespace has already made the same claim,
    // the new one inherits the earlier date.
    claims::record(new, old, |claim| {
        has_new_claims = true;
        table.inherited(&name.namespace, claim)
    });
    let mut warnings = Vec::from_iter(served::problem(new));
    let problems = annotation_problems(new);
    warnings.extend(problems.into_iter().map(|problem| problem.message));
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
    let conflicting = problems.filter(|problem| problem.is_conflict());
    conflicting.map(|problem| problem.message).collect()
}
