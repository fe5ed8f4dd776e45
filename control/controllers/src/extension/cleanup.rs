//! Deletes the custom resources of a terminating CRD, and then removes the CRD's finalizer.
//!
//! Follows `apiextensions-apiserver/pkg/controller/finalizer`. The finalizer also stays until the
//! dependents of those resources are deleted. They would otherwise remain for ever: once the CRD is
//! gone, its kind is unknown, and the garbage collector never deletes an object whose owner has an
//! unknown kind.

use caravel_api::definition::Definition;
use caravel_api::{Kind, ObjectName, ResourceTypeRef, time};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::Value;

use super::{CrdCondition, with_status};
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on, on_any};
use crate::engine::writes::action::{Action, Deletion, Plan, Propagation};

pub const CONTROLLER: Controller = Controller {
    name: "definition-cleanup",
    identity: "system:apiserver",
    workers: 4,
    wakes: &[
        on::<CustomResourceDefinition>(itself),
        on_any(terminating_crd_of),
    ],
    reconcile,
};

const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The maximum number of objects that one reconcile deletes.
const BATCH: usize = 500;

/// When a custom resource is deleted, enqueues its CRD if the CRD is terminating.
fn terminating_crd_of(changed: &Changed<'_>) -> Vec<ObjectName> {
    if !changed.deleted {
        return Vec::new();
    }
    // The storage key has the form `/registry/<group>/<plural>/...`.
    let mut parts = changed.entry.key.as_str().split('/').skip(2);
    let (Some(group), Some(plural)) = (parts.next(), parts.next()) else {
        return Vec::new();
    };
    let name = format!("{plural}.{group}");
    let catalog = changed.cluster.catalog();
    match catalog.definition(&name) {
        Some(definition) if definition.is_terminating() => vec![ObjectName::cluster(name)],
        _ => Vec::new(),
    }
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
    let finalizers = definition.metadata.finalizers.iter().flatten();
    if definition.metadata.deletion_timestamp.is_none()
        || !finalizers.into_iter().any(|name| name == FINALIZER)
    {
        return Ok(Plan::nothing());
    }
    let mut plan = Plan::nothing();
    // This finds a type for the CRD's objects even if none of its versions is served.
    let resource_type = catalog.type_for_crd(&key.name);
    if let Some(resource_type) = resource_type
        && definition.has("Established")
    {
        let range = resource_type.prefix(None);
        if cluster.count_of(&resource_type, None) > 0 {
            let message = "CustomResource deletion is in progress";
            let condition =
                CrdCondition::new("Terminating", true, "InstanceDeletionInProgress", message);
            if !condition.is_set_in(definition) {
                let set_condition = |status: &mut Value| condition.write(status, context.now);
                plan.actions
                    .extend(with_status(cluster, key, set_condition));
            }
            let to_delete = cluster
                .contents_to_delete(&range)
                .filter(|entry| !entry.meta.is_terminating());
            plan.actions.extend(
                to_delete
                    .take(BATCH)
                    .map(|entry| delete(&resource_type, entry)),
            );
            // Requeue explicitly for the next batch. The CRD is otherwise enqueued only when an
            // object is removed, and objects with finalizers are not removed at once.
            if plan.actions.len() >= BATCH {
                plan.again(time::after(context.now, 1));
            }
            return Ok(plan);
        }
        if has_orphans(cluster, definition) {
            plan.again(time::after(context.now, 1));
            return Ok(plan);
        }
    }
    plan.actions.extend(remove_finalizer(cluster, key));
    Ok(plan)
}

fn delete(resource_type: &ResourceTypeRef, entry: &Entry) -> Action {
    Action::Delete {
        resource_type: resource_type.clone(),
        name: ObjectName::new(entry.meta.namespace.clone(), entry.meta.name.clone()),
        how: Deletion {
            uid: entry.meta.uid.clone(),
            propagation: Some(Propagation::Background),
            ..Deletion::default()
        },
        events: None,
    }
}

/// Whether an object remains whose owners are all deleted custom resources of this CRD. The garbage
/// collector has yet to delete such an object.
fn has_orphans(cluster: &Cluster, definition: &Definition) -> bool {
    let (group, kind) = (
        &definition.spec.group,
        &definition.status.accepted_names.kind,
    );
    let is_in_group = |api_version: &str| {
        let rest = api_version.strip_prefix(group.as_str());
        rest.is_some_and(|rest| rest.starts_with('/'))
    };
    cluster.owned_by_kind(group, kind).into_iter().any(|entry| {
        let mut owners = entry.meta.owners.iter();
        !entry.meta.is_terminating()
            && owners.all(|owner| {
                owner.kind == *kind
                    && is_in_group(&owner.api_version)
                    && cluster.by_uid(&owner.uid).is_none()
            })
    })
}

fn remove_finalizer(cluster: &Cluster, name: &ObjectName) -> Option<Action> {
    let resource_type = CustomResourceDefinition::resource_type();
    let entry = cluster.entry(&resource_type.key("", &name.name))?;
    let mut object: Value = serde_json::from_slice(&entry.json).ok()?;
    if let Some(finalizers) = object["metadata"]["finalizers"].as_array_mut() {
        finalizers.retain(|name| name != FINALIZER);
    }
    Some(Action::Update {
        resource_type: resource_type.into(),
        name: name.clone(),
        object: object.into(),
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    fn definition(established: &str) -> String {
        format!(
            r#"{{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
                metadata: {{name: xs.e.com, uid: d, deletionTimestamp: "2026-01-01T00:00:00Z", finalizers: [customresourcecleanup.apiextensions.k8s.io]}},
                spec: {{group: e.com, scope: Cluster, names: {{plural: xs, kind: X}}, versions: [{{name: v1, served: false, storage: true}}]}},
                status: {{acceptedNames: {{plural: xs, singular: x, kind: X}}, conditions: [{{type: Established, status: "{established}"}}]}}}}"#
        )
    }

    const DEPENDENT: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: m, namespace: a, uid: m, ownerReferences: [{apiVersion: e.com/v1, kind: X, name: o, uid: o}]}}";

    #[tokio::test]
    async fn the_finalizer_stays_until_the_dependents_of_custom_resources_are_deleted() {
        let finalizer_removed = "update customresourcedefinition xs.e.com\n";
        for (objects, expected) in [
            (vec![definition("False")], finalizer_removed),
            (vec![definition("True")], finalizer_removed),
            (
                vec![definition("True"), DEPENDENT.to_owned()],
                "again at 2026-01-01T00:01:01Z\n",
            ),
        ] {
            assert_eq!(
                plan(&super::CONTROLLER, "xs.e.com", &objects).await,
                expected
            );
        }
    }

    #[tokio::test]
    async fn deletion_continues_after_a_full_batch() {
        use caravel_store::{Change, Expect, Txn};

        let (store, _) = crate::testing::cluster(&[definition("True")]).await;
        let resource_type = store.snapshot().catalog().type_for_crd("xs.e.com").unwrap();
        for at in 0..=super::BATCH {
            let name = format!("x{at}");
            let object = serde_json::json!({"apiVersion": "e.com/v1", "kind": "X", "metadata": {"name": name}});
            let put = Change::Put {
                key: resource_type.key("", &name),
                expect: Expect::Any,
                object: caravel_api::Encoded::new(object.to_string()).unwrap(),
            };
            store.commit(Txn::new().with(put)).await.unwrap();
        }
        let settings = crate::Settings::default();
        let plan =
            crate::testing::decide(&super::CONTROLLER, &store.snapshot(), "xs.e.com", &settings);
        assert!(plan.again_at.is_some());
    }
}
