//! Records since when an Ingress claims each of its hosts (ADR 44), and warns of those that another namespace had first.

use super::{Admission, New, Old};
use caravel_api::ApiError;
use caravel_ingress_rules::{Rules, Table, claims};
use caravel_store::{Entry, View};
use caravel_threads::blocking;
use k8s_openapi::api::networking::v1::Ingress;
use std::sync::Arc;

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

/// Also for writes of the status: each write changes the revision that new claims refer to.
pub(super) fn record(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let object = object.as_deref_mut();
    let Some(ingress) = object.and_then(|object| object.typed_mut::<Ingress>()) else {
        return Ok(());
    };
    let read = || blocking(|| write.snapshot.view::<Routes>());
    let mut routes = None;
    claims::record(ingress, old.and_then(|old| old.typed()), |claim| {
        let table = &routes.get_or_insert_with(read).0;
        table.inherited(&write.target.namespace, claim)
    });
    if let Some(routes) = routes {
        for warning in blocking(|| conflicts(routes.0.clone(), ingress.clone())) {
            if !write.warnings.contains(&warning) {
                write.warnings.push(warning);
            }
        }
    }
    Ok(())
}

fn conflicts(mut table: Table, mut ingress: Ingress) -> Vec<String> {
    // Its new claims are later than all others.
    ingress.metadata.resource_version = None;
    let Some(rules) = Rules::of(&ingress) else {
        return Vec::new();
    };
    let name = rules.name.clone();
    table.set(&name, Some(rules));
    let problems = table.problems(&name).into_iter();
    let conflicts = problems.filter(|problem| problem.reason.ends_with("Conflict"));
    conflicts.map(|problem| problem.message).collect()
}
