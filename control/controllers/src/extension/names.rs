//! Accepts each of a CRD's names unless another resource in its API group uses that name. The CRD
//! is established, and so served, once all its names are accepted. A `Definition` is a parsed CRD.
//!
//! Follows `apiextensions-apiserver/pkg/controller/{status,establish,apiapproval}`. The names of built-in kinds count
//! as used too, so that their objects cannot be read or deleted through a CRD.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::approval::{Approval, is_protected};
use caravel_api::definition::{Definition, Names};
use caravel_api::{Catalog, ObjectName};
use caravel_store::Undecodable;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use super::{CrdCondition, with_status};
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::Plan;

pub const CONTROLLER: Controller = Controller {
    name: "definition-names",
    identity: "system:apiserver",
    workers: 1,
    wakes: &[on::<CustomResourceDefinition>(affected_crds)],
    reconcile,
};

/// Enqueues the changed CRD, and the CRDs of its group that may be waiting for one of its names.
fn affected_crds(changed: &Changed<'_>) -> Vec<ObjectName> {
    let name = changed.name();
    let group = name.name.split_once('.').map_or("", |(_, group)| group);
    let catalog = changed.cluster.catalog();
    let waits = |other: &&Arc<Definition>| {
        other.spec.group == group
            && other.metadata.name != name.name
            && other.spec.names != other.status.accepted_names
    };
    let waiting = catalog.definitions().filter(waits);
    let mut keys: Vec<ObjectName> = waiting
        .map(|other| ObjectName::cluster(other.metadata.name.clone()))
        .collect();
    keys.insert(0, name);
    keys
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let catalog = cluster.catalog();
    let Some(definition) = catalog.definition(&key.name) else {
        return Ok(Plan::nothing());
    };
    let (names, conditions) = accept_names(definition, &UsedNames::by_others(&catalog, definition));
    if names == definition.status.accepted_names
        && conditions
            .iter()
            .all(|condition| condition.is_set_in(definition))
    {
        return Ok(Plan::nothing());
    }
    let action = with_status(cluster, key, |status| {
        status["acceptedNames"] = serde_json::to_value(&names).unwrap_or_default();
        for condition in &conditions {
            condition.write(status, context.now);
        }
    });
    Ok(Plan::of(action.into_iter().collect()))
}

/// The names that other resources of the API group use.
#[derive(Default)]
struct UsedNames {
    resources: BTreeSet<String>,
    kinds: BTreeSet<String>,
}

impl UsedNames {
    fn by_others(catalog: &Catalog, definition: &Definition) -> UsedNames {
        let mut taken = UsedNames::default();
        let group = &definition.spec.group;
        let others = catalog.definitions().filter(|other| {
            other.spec.group == *group && other.metadata.name != definition.metadata.name
        });
        for names in others.map(|other| &other.status.accepted_names) {
            taken
                .resources
                .extend([&names.plural, &names.singular].map(String::clone));
            taken
                .resources
                .extend(names.short_names.iter().flatten().cloned());
            taken
                .kinds
                .extend([&names.kind, &names.list_kind].map(String::clone));
        }
        for resource_type in catalog
            .resource_types()
            .filter(|resource_type| resource_type.custom.is_none() && resource_type.group == *group)
        {
            taken
                .resources
                .extend([&resource_type.plural, &resource_type.singular].map(ToString::to_string));
            taken
                .resources
                .extend(resource_type.short_names.iter().map(str::to_owned));
            taken
                .kinds
                .extend([resource_type.kind.to_string(), resource_type.list_kind()]);
        }
        taken.resources.remove("");
        taken.kinds.remove("");
        taken
    }
}

/// Returns the CRD's new `status.acceptedNames`, and the conditions that it should have.
fn accept_names(definition: &Definition, taken: &UsedNames) -> (Names, Vec<CrdCondition>) {
    let (requested, accepted) = (&definition.spec.names, &definition.status.accepted_names);
    let (resources, kinds) = (&taken.resources, &taken.kinds);
    let mut names = accepted.clone();
    names.categories.clone_from(&requested.categories);
    // If several names conflict, the last conflict is reported.
    let mut conflict = None;
    let mut check = |reason, message: Option<String>| {
        if let Some(message) = message {
            conflict = Some((reason, message));
        }
    };
    check(
        "PluralConflict",
        accept(&requested.plural, &mut names.plural, resources),
    );
    check(
        "SingularConflict",
        accept(&requested.singular, &mut names.singular, resources),
    );
    let short = short_name_conflict(requested, accepted, resources);
    if short.is_none() {
        names.short_names.clone_from(&requested.short_names);
    }
    check("ShortNamesConflict", short);
    check(
        "KindConflict",
        accept(&requested.kind, &mut names.kind, kinds),
    );
    check(
        "ListKindConflict",
        accept(&requested.list_kind, &mut names.list_kind, kinds),
    );
    let mut conditions = vec![match &conflict {
        None => CrdCondition::new("NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some((reason, message)) => {
            CrdCondition::new("NamesAccepted", false, reason, message.as_str())
        }
    }];
    let old_conditions = definition.status.conditions.iter().flatten();
    let has_established_condition = old_conditions
        .into_iter()
        .any(|condition| condition.kind == "Established");
    let is_established = definition.has("Established");
    if !is_established && conflict.is_none() {
        let why = "the initial names have been accepted";
        conditions.push(CrdCondition::new(
            "Established",
            true,
            "InitialNamesAccepted",
            why,
        ));
    } else if !has_established_condition {
        let why = "not all names are accepted";
        conditions.push(CrdCondition::new("Established", false, "NotAccepted", why));
    }
    conditions.extend(approval(definition));
    (names, conditions)
}

/// Accepts the name `requested` by copying it to `accepted`, or returns a message if another
/// resource uses it.
fn accept(requested: &String, accepted: &mut String, taken: &BTreeSet<String>) -> Option<String> {
    if requested != accepted && taken.contains(requested) {
        return Some(format!("{requested:?} is already in use"));
    }
    accepted.clone_from(requested);
    None
}

fn short_name_conflict(
    requested: &Names,
    accepted: &Names,
    taken: &BTreeSet<String>,
) -> Option<String> {
    let own = accepted.short_names.as_deref().unwrap_or_default();
    let short = requested.short_names.iter().flatten();
    let in_use: Vec<String> = short
        .filter(|name| !own.contains(name) && taken.contains(*name))
        .map(|name| format!("{name:?} is already in use"))
        .collect();
    match in_use.as_slice() {
        [] => None,
        [one] => Some(one.clone()),
        several => Some(format!("[{}]", several.join(", "))),
    }
}

/// The condition that reports on the `api-approved.kubernetes.io` annotation, which a CRD in one of
/// Kubernetes' own API groups needs.
fn approval(definition: &Definition) -> Option<CrdCondition> {
    if !is_protected(&definition.spec.group) {
        return None;
    }
    let annotations = definition.metadata.annotations.as_ref();
    let text = annotations.map_or("", |annotations| &annotations.approved);
    let approval = Approval::read(text);
    let reason = match approval {
        Approval::Missing => "MissingAnnotation",
        Approval::Bypassed => "UnapprovedAnnotation",
        Approval::Approved => "ApprovedAnnotation",
        Approval::Invalid => "InvalidAnnotation",
    };
    let holds = approval == Approval::Approved;
    let kind = "KubernetesAPIApprovalPolicyConformant";
    Some(CrdCondition::new(
        kind,
        holds,
        reason,
        approval.reason(text),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// A CRD with the `requested` names in its spec, and the `accepted` names in its status if the
    /// CRD is established. Each array has the singular, a short name and the kind.
    fn definition(
        plural: &str,
        requested: [&str; 3],
        accepted: [&str; 3],
        established: bool,
    ) -> Definition {
        let names = |[singular, short, kind]: [&str; 3], plural: &str| json!({"plural": plural, "singular": singular, "shortNames": [short], "kind": kind, "listKind": format!("{kind}List")});
        let status = if established {
            json!({"acceptedNames": names(accepted, plural), "conditions": [{"type": "Established", "status": "True"}]})
        } else {
            json!({})
        };
        let object = json!({
            "metadata": {"name": format!("{plural}.e.com")},
            "spec": {"group": "e.com", "names": names(requested, plural)},
            "status": status,
        });
        Definition::read(object.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn a_name_that_another_crd_uses_is_not_accepted() {
        let taken = UsedNames {
            resources: ["as", "a", "x"].map(str::to_owned).into(),
            kinds: ["A", "AList"].map(str::to_owned).into(),
        };
        let new = |plural, requested| definition(plural, requested, [""; 3], false);
        let old = |plural, requested, accepted| definition(plural, requested, accepted, true);
        // Each case has a description, the CRD, the kind that is accepted, the reason of
        // `NamesAccepted`, and the new status of `Established` if that condition is written.
        for (case, definition, accepted_kind, reason, established) in [
            (
                "all names are unused",
                new("bs", ["b", "y", "B"]),
                "B",
                "NoConflicts",
                Some(true),
            ),
            (
                "the plural is in use",
                new("as", ["b", "y", "B"]),
                "B",
                "PluralConflict",
                Some(false),
            ),
            (
                "a short name is in use",
                new("bs", ["b", "x", "B"]),
                "B",
                "ShortNamesConflict",
                Some(false),
            ),
            (
                "of several conflicts, the last is reported",
                new("bs", ["a", "x", "A"]),
                "",
                "ListKindConflict",
                Some(false),
            ),
            (
                "an established CRD requests a short name that is in use",
                old("bs", ["b", "x", "B"], ["b", "y", "B"]),
                "B",
                "ShortNamesConflict",
                None,
            ),
            (
                "an established CRD keeps its names",
                old("bs", ["b", "y", "B"], ["b", "y", "B"]),
                "B",
                "NoConflicts",
                None,
            ),
        ] {
            let (names, conditions) = accept_names(&definition, &taken);
            assert_eq!(names.kind, accepted_kind, "{case}");
            assert_eq!(conditions[0].reason, reason, "{case}");
            assert_eq!(
                conditions.get(1).map(|condition| condition.is_true),
                established,
                "{case}"
            );
        }
    }
}
