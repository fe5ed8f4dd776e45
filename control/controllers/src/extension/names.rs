//! Accepts those of a CRD's names that no other resource in its API group uses. The CRD is established, and so served,
//! once all are accepted.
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
use crate::engine::action::Plan;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};

pub const CONTROLLER: Controller = Controller {
    name: "definition-names",
    identity: "system:apiserver",
    workers: 1,
    wakes: &[on::<CustomResourceDefinition>(concerned)],
    reconcile,
};

/// Wakes the changed CRD, and the CRDs of its group that may be waiting for one of its names.
fn concerned(changed: &Changed<'_>) -> Vec<ObjectName> {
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
    let (names, conditions) = judge(definition, &UsedNames::by_others(&catalog, definition));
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

fn judge(definition: &Definition, taken: &UsedNames) -> (Names, Vec<CrdCondition>) {
    let (asked, had) = (&definition.spec.names, &definition.status.accepted_names);
    let (resources, kinds) = (&taken.resources, &taken.kinds);
    let mut names = had.clone();
    names.categories.clone_from(&asked.categories);
    // If several names conflict, the last conflict is reported.
    let mut conflict = None;
    let mut check = |reason, message: Option<String>| {
        conflict = message.map(|message| (reason, message)).or(conflict.take());
    };
    check(
        "PluralConflict",
        accept(&asked.plural, &mut names.plural, resources),
    );
    check(
        "SingularConflict",
        accept(&asked.singular, &mut names.singular, resources),
    );
    let short = short_conflict(asked, had, resources);
    if short.is_none() {
        names.short_names.clone_from(&asked.short_names);
    }
    check("ShortNamesConflict", short);
    check("KindConflict", accept(&asked.kind, &mut names.kind, kinds));
    check(
        "ListKindConflict",
        accept(&asked.list_kind, &mut names.list_kind, kinds),
    );
    let mut conditions = vec![match &conflict {
        None => CrdCondition::new("NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some((reason, message)) => {
            CrdCondition::new("NamesAccepted", false, reason, message.as_str())
        }
    }];
    let known = definition.status.conditions.iter().flatten();
    let is_known = known
        .into_iter()
        .any(|condition| condition.kind == "Established");
    if !definition.has("Established") && conflict.is_none() {
        let why = "the initial names have been accepted";
        conditions.push(CrdCondition::new(
            "Established",
            true,
            "InitialNamesAccepted",
            why,
        ));
    } else if !is_known {
        let why = "not all names are accepted";
        conditions.push(CrdCondition::new("Established", false, "NotAccepted", why));
    }
    conditions.extend(approval(definition));
    (names, conditions)
}

/// Accepts the name `asked` by copying it to `had`, or returns a message if another resource uses it.
fn accept(asked: &String, had: &mut String, taken: &BTreeSet<String>) -> Option<String> {
    if asked != had && taken.contains(asked) {
        return Some(format!("{asked:?} is already in use"));
    }
    had.clone_from(asked);
    None
}

fn short_conflict(asked: &Names, had: &Names, taken: &BTreeSet<String>) -> Option<String> {
    let own = had.short_names.as_deref().unwrap_or_default();
    let short = asked.short_names.iter().flatten();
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

    /// A CRD with the names `asked` in its spec, and the accepted names `had`.
    fn definition(plural: &str, asked: [&str; 3], had: [&str; 3], established: bool) -> Definition {
        let names = |[singular, short, kind]: [&str; 3], plural: &str| json!({"plural": plural, "singular": singular, "shortNames": [short], "kind": kind, "listKind": format!("{kind}List")});
        let status = if established {
            json!({"acceptedNames": names(had, plural), "conditions": [{"type": "Established", "status": "True"}]})
        } else {
            json!({})
        };
        let object = json!({
            "metadata": {"name": format!("{plural}.e.com")},
            "spec": {"group": "e.com", "names": names(asked, plural)},
            "status": status,
        });
        Definition::read(object.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn names_are_taken_once() {
        let taken = UsedNames {
            resources: ["as", "a", "x"].map(str::to_owned).into(),
            kinds: ["A", "AList"].map(str::to_owned).into(),
        };
        let new = |plural, asked| definition(plural, asked, [""; 3], false);
        let old = |plural, asked, had| definition(plural, asked, had, true);
        for (story, definition, accepted, reason, established) in [
            (
                "free",
                new("bs", ["b", "y", "B"]),
                "B",
                "NoConflicts",
                Some(true),
            ),
            (
                "the plural",
                new("as", ["b", "y", "B"]),
                "B",
                "PluralConflict",
                Some(false),
            ),
            (
                "a short name",
                new("bs", ["b", "x", "B"]),
                "B",
                "ShortNamesConflict",
                Some(false),
            ),
            (
                "the kind, said last",
                new("bs", ["a", "x", "A"]),
                "",
                "ListKindConflict",
                Some(false),
            ),
            (
                "another's later",
                old("bs", ["b", "x", "B"], ["b", "y", "B"]),
                "B",
                "ShortNamesConflict",
                None,
            ),
            (
                "its own",
                old("bs", ["b", "y", "B"], ["b", "y", "B"]),
                "B",
                "NoConflicts",
                None,
            ),
        ] {
            let (names, said) = judge(&definition, &taken);
            assert_eq!(names.kind, accepted, "{story}");
            assert_eq!(said[0].reason, reason, "{story}");
            assert_eq!(said.get(1).map(|said| said.holds), established, "{story}");
        }
    }
}
