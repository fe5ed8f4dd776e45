//! The namespace controller: deletes the contents of a terminating namespace, then finalizes it.
//!
//! Follows `pkg/controller/namespace/deletion`: pods first, then everything else, including objects
//! in extension API servers, and the finalizer `kubernetes` last. Conditions report what remains.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order. A
//! write that fails stops the rest of the plan, unless that write was added as *isolated*.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{ApiError, Kind, ObjectMetaExt, ObjectName, ResourceTypeRef, time};
use caravel_store::{Entry, Index, Undecodable};
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, Pod};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

use crate::cleanup::extension_servers;
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on, on_any};
use crate::engine::writes::action::{Action, Deletion, Operation, Plan, Propagation};
use crate::engine::writes::outcomes::Verb;

pub const CONTROLLER: Controller = Controller {
    name: "namespace",
    identity: "namespace-controller",
    workers: 2,
    wakes: &[
        on::<Namespace>(itself),
        on::<APIService>(all_terminating),
        on_any(terminating_namespace_of),
    ],
    reconcile,
};

const FINALIZER: &str = "kubernetes";
const DELETION_FAILED: &str = "ContentDeletionFailed";
/// The maximum number of objects of each kind that one plan deletes.
const BATCH: usize = 500;
/// How long the controller waits before it deletes a namespace's contents, as upstream does.
/// `kubectl delete -f` deletes objects in the manifest's order. If the Namespace comes first, then
/// without this delay kubectl would fail to find the other objects.
const PAUSE_SECONDS: i64 = 5;

/// The terminating Namespaces. All are indexed under the empty string.
static TERMINATING: Index<Namespace> =
    Index::of_meta(|meta| meta.deletion.map(|_| String::new()).into_iter().collect());

/// Enqueues all terminating Namespaces.
fn all_terminating(changed: &Changed<'_>) -> Vec<ObjectName> {
    let terminating = changed.cluster.lookup(&TERMINATING, None, "");
    terminating.map(|entry| entry.key.object()).collect()
}

/// Enqueues the changed object's Namespace, if that is terminating.
fn terminating_namespace_of(changed: &Changed<'_>) -> Vec<ObjectName> {
    let namespace = &changed.meta().namespace;
    let terminating = !namespace.is_empty()
        && changed
            .cluster
            .entry(&Namespace::resource_type().key("", namespace))
            .is_some_and(|entry| entry.meta.is_terminating());
    if terminating {
        vec![ObjectName::cluster(namespace.clone())]
    } else {
        Vec::new()
    }
}

/// Plans the next writes for a terminating Namespace, in these steps:
///
/// 1. Wait until `PAUSE_SECONDS` have passed since the deletion.
/// 2. List the remaining objects, and report them and any failed deletion in the conditions.
/// 3. If no object remains, remove the finalizer. Otherwise delete a batch of objects. Their
///    deletion enqueues the Namespace again.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(namespace) = cluster.get::<Namespace>(key)? else {
        return Ok(Plan::nothing());
    };
    let is_own_finalizer = |finalizer: &String| finalizer == FINALIZER;
    let finalizers = namespace
        .spec
        .iter()
        .flat_map(|spec| spec.finalizers.iter().flatten());
    let mut plan = Plan::nothing();
    let Some(deleted) = &namespace.metadata.deletion_timestamp else {
        return Ok(plan);
    };
    if !finalizers.clone().any(is_own_finalizer) {
        return Ok(plan);
    }
    // Wait one extra second, because `deletionTimestamp` is rounded down. With `abs`, a timestamp
    // far in the future, from a wrong clock, causes no wait.
    if (context.now.as_second() - deleted.0.as_second()).abs() <= PAUSE_SECONDS {
        plan.again(time::after(deleted.0, PAUSE_SECONDS + 1));
        return Ok(plan);
    }
    let catalog = cluster.catalog();
    let mut content: Vec<(&ResourceTypeRef, Vec<&Arc<Entry>>)> = Vec::new();
    for resource_type in catalog
        .stored()
        .filter(|resource_type| resource_type.is_namespaced())
    {
        let entries: Vec<_> = cluster
            .contents_to_delete(&resource_type.prefix(Some(&key.name)))
            .collect();
        if !entries.is_empty() {
            content.push((resource_type, entries));
        }
    }
    // Extension API servers store their own objects. Without any such server, the action is `None`.
    let empty_namespace = Operation::Empty {
        namespace: key.name.clone(),
    };
    let delete_in_extensions = extension_servers::operation(cluster, context, empty_namespace);
    // The error of a deletion in the previous reconcile, if there is still something to delete.
    let mut failure = None;
    if delete_in_extensions.is_some() {
        failure = context.last.refusal(Verb::EmptyExtensions);
    }
    if failure.is_none() && !content.is_empty() {
        failure = context.last.refusal(Verb::Delete);
    }
    let conditions = new_conditions(&namespace, &content, failure, context);
    let old_conditions = namespace
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_ref());
    // A Namespace can have finalizers both in its metadata and in its spec.
    let mut metadata_finalizers = namespace.metadata.finalizers.iter().flatten();
    let has_other_finalizers =
        metadata_finalizers.next().is_some() || !finalizers.clone().all(is_own_finalizer);
    // Conditions are written only if the Namespace will still exist after this reconcile.
    let will_remain = !content.is_empty() || failure.is_some() || has_other_finalizers;
    // Report a lasting failure at most once in `PAUSE_SECONDS`. Its message may differ each time,
    // and every status write enqueues the Namespace at once, which would bypass the back-off.
    let repeats_failure =
        failure.is_some() && reported_failure_recently(cluster, &namespace, context);
    if will_remain && old_conditions != Some(&conditions) && !repeats_failure {
        let mut object = (*namespace).clone();
        object.status.get_or_insert_default().conditions = Some(conditions);
        plan.isolate([Action::update_status(&object)]);
    }
    if content.is_empty() {
        // `delete_in_extensions` fails while such a server has objects left. That stops the plan,
        // so the finalizer stays.
        plan.actions.extend(delete_in_extensions);
        plan.actions.extend(finalize(&namespace, &key.name));
        return Ok(plan);
    }
    plan_deletions(&mut plan, &content);
    // The objects in extension API servers are deleted in the same reconcile, and not afterwards,
    // because the finalizer of an ordinary object may be waiting for their deletion.
    plan.actions.extend(delete_in_extensions);
    Ok(plan)
}

/// Deletes a batch of each kind. While there are pods, only they are deleted, because they may
/// still need their ConfigMaps and Secrets while they terminate.
fn plan_deletions(plan: &mut Plan, content: &Content<'_>) {
    let is_pod = |resource_type: &ResourceTypeRef| **resource_type == *Pod::resource_type();
    let has_pods = content
        .iter()
        .any(|(resource_type, _)| is_pod(resource_type));
    let due = content
        .iter()
        .filter(|(resource_type, _)| !has_pods || is_pod(resource_type));
    plan.isolate_each(due.flat_map(|(resource_type, entries)| {
        let not_terminating = entries.iter().filter(|entry| !entry.meta.is_terminating());
        not_terminating
            .take(BATCH)
            .map(|entry| delete(resource_type, entry))
    }));
}

/// Whether the conditions report a failed deletion, and the Namespace was last written less than
/// `PAUSE_SECONDS` ago.
fn reported_failure_recently(
    cluster: &Cluster,
    namespace: &Namespace,
    context: &ReconcileContext<'_>,
) -> bool {
    let entry = cluster.entry(&Namespace::resource_type().key("", namespace.metadata.name()));
    let mut conditions = namespace
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    conditions.any(|condition| condition.reason.as_deref() == Some(DELETION_FAILED))
        && entry.is_some_and(|entry| {
            context.now < time::after((context.first_seen)(entry.revision), PAUSE_SECONDS)
        })
}

fn finalize(namespace: &Namespace, name: &str) -> Option<Action> {
    let mut object = namespace.clone();
    let finalizers = object.spec.as_mut()?.finalizers.as_mut()?;
    finalizers.retain(|finalizer| finalizer != FINALIZER);
    Some(Action::Finalize {
        namespace: name.to_owned(),
        object: caravel_codec::to_value(&object),
    })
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

/// The objects that remain in a namespace, grouped by resource type.
type Content<'a> = [(&'a ResourceTypeRef, Vec<&'a Arc<Entry>>)];

/// Describes how many objects of each resource remain.
fn remaining_resources(content: &Content<'_>) -> Vec<String> {
    content
        .iter()
        .map(|(resource_type, entries)| {
            format!(
                "{}.{} has {} resource instances",
                resource_type.plural,
                resource_type.group,
                entries.len()
            )
        })
        .collect()
}

/// Describes how many of the remaining objects have each finalizer.
fn remaining_finalizers(content: &Content<'_>) -> Vec<String> {
    let mut finalizers: BTreeMap<&str, usize> = BTreeMap::new();
    for finalizer in content
        .iter()
        .flat_map(|(_, entries)| entries)
        .flat_map(|entry| &entry.meta.finalizers)
    {
        *finalizers.entry(finalizer).or_default() += 1;
    }
    finalizers
        .into_iter()
        .map(|(finalizer, count)| format!("{finalizer} in {count} resource instances"))
        .collect()
}

/// Returns the conditions that this controller owns. Each has its type, whether its status is
/// `True`, its reason and its message.
fn own_conditions(
    content: &Content<'_>,
    failure: Option<&ApiError>,
) -> [(&'static str, bool, &'static str, String); 5] {
    let remaining = remaining_resources(content);
    let held = remaining_finalizers(content);
    [
        (
            "NamespaceDeletionDiscoveryFailure",
            false,
            "ResourcesDiscovered",
            "All resources successfully discovered".to_owned(),
        ),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            false,
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed".to_owned(),
        ),
        match failure {
            None => (
                "NamespaceDeletionContentFailure",
                false,
                "ContentDeleted",
                "All content successfully deleted, may be waiting on finalization".to_owned(),
            ),
            Some(error) => (
                "NamespaceDeletionContentFailure",
                true,
                DELETION_FAILED,
                format!("Failed to delete all resource types: {}", error.message),
            ),
        },
        if remaining.is_empty() {
            (
                "NamespaceContentRemaining",
                false,
                "ContentRemoved",
                "All content successfully removed".to_owned(),
            )
        } else {
            (
                "NamespaceContentRemaining",
                true,
                "SomeResourcesRemain",
                format!("Some resources are remaining: {}", remaining.join(", ")),
            )
        },
        if held.is_empty() {
            (
                "NamespaceFinalizersRemaining",
                false,
                "ContentHasNoFinalizers",
                "All content-preserving finalizers finished".to_owned(),
            )
        } else {
            (
                "NamespaceFinalizersRemaining",
                true,
                "SomeFinalizersRemain",
                format!(
                    "Some content in the namespace has finalizers remaining: {}",
                    held.join(", ")
                ),
            )
        },
    ]
}

/// The Namespace's new conditions: those of this controller, followed by any that others have set.
/// A condition keeps its `lastTransitionTime` unless its status changes.
fn new_conditions(
    namespace: &Namespace,
    content: &Content<'_>,
    failure: Option<&ApiError>,
    context: &ReconcileContext<'_>,
) -> Vec<NamespaceCondition> {
    let own = own_conditions(content, failure);
    let old = || {
        namespace
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten())
    };
    let is_foreign = |old: &&NamespaceCondition| own.iter().all(|(kind, ..)| *kind != old.type_);
    let foreign = Vec::from_iter(old().filter(is_foreign).cloned());
    own.into_iter()
        .map(|(kind, holds, reason, message)| {
            let status = if holds { "True" } else { "False" };
            let since = old()
                .find(|old| old.type_ == kind && old.status == status)
                .and_then(|old| old.last_transition_time.clone());
            NamespaceCondition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message),
                last_transition_time: Some(since.unwrap_or_else(|| time::time(context.now))),
            }
        })
        .chain(foreign)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cluster, decide, decide_deferred, plan};
    use crate::{Attempt, Outcomes, Settings};

    const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: n, deletionTimestamp: 2026-01-01T00:00:00Z}, spec: {finalizers: [kubernetes]}, status: {phase: Terminating}}";
    const CONFIG_MAP: &str =
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: m, namespace: a, uid: m}}";
    const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: a, uid: p}, spec: {containers: []}}";
    const IN_OTHER_NAMESPACE: &str =
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: m, namespace: ab, uid: m2}}";

    const EXTENSION: &str = "{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.e.io, uid: e}, spec: {group: e.io, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {name: e, namespace: e}}}";

    #[tokio::test]
    async fn a_failed_deletion_is_reported_and_other_conditions_are_kept() {
        let namespace = NAMESPACE.replace(
            "phase: Terminating",
            "conditions: [{type: Foreign, status: 'True'}]",
        );
        let snapshot = cluster(&[&namespace, CONFIG_MAP]).await.0.snapshot();
        let settings = &Settings::default();
        // Pretend that the previous reconcile's deletion of the ConfigMap was refused.
        let deletion = Attempt::of(&decide(&CONTROLLER, &snapshot, "a", settings).actions[1]);
        let last = Outcomes {
            refused: vec![(deletion, ApiError::bad_request("protected"))],
            ..Outcomes::default()
        };
        // `decide_deferred` reconciles with the outcomes `last`, the given number of seconds later.
        let plan = decide_deferred(0, &last, &CONTROLLER, &snapshot, "a", settings);
        let Action::UpdateStatus { object, .. } = &plan.actions[0] else {
            panic!("{plan}")
        };
        let conditions = &object.to_value()["status"]["conditions"];
        // The third of this controller's five conditions reports failures. Foreign ones follow.
        assert_eq!(conditions[2]["reason"], "ContentDeletionFailed");
        assert_eq!(conditions[5]["type"], "Foreign");

        // A changed error message is written only five seconds after the previous write.
        let reworded = object.to_value().to_string().replace("protected", "denied");
        let snapshot = cluster(&[&reworded, CONFIG_MAP]).await.0.snapshot();
        for (seconds, is_written) in [(4, false), (5, true)] {
            let plan = decide_deferred(seconds, &last, &CONTROLLER, &snapshot, "a", settings);
            assert_eq!(plan.to_string().contains("status"), is_written);
        }
    }

    #[tokio::test]
    async fn a_namespace_is_emptied_before_it_is_finalized() {
        // The test's clock is at 2026-01-01T00:01:00Z. `expected` is the plan as text.
        let active = NAMESPACE.replace(", deletionTimestamp: 2026-01-01T00:00:00Z", "");
        let recent = NAMESPACE.replace("00:00:00Z", "00:00:55Z");
        let future = NAMESPACE.replace("2026", "2027");
        let with_other_finalizer =
            NAMESPACE.replace("[kubernetes]", "[kubernetes, example.com/other]");
        for (objects, expected) in [
            (
                vec![recent.as_str(), CONFIG_MAP],
                "again at 2026-01-01T00:01:01Z\n",
            ),
            // A timestamp far in the future causes no delay.
            (vec![future.as_str()], "finalize namespace a\n"),
            // The other finalizer keeps the Namespace, so its conditions are written.
            (
                vec![with_other_finalizer.as_str()],
                "status namespace a\nfinalize namespace a\n",
            ),
            (
                vec![NAMESPACE, IN_OTHER_NAMESPACE],
                "finalize namespace a\n",
            ),
            // The ConfigMap is not deleted while a pod remains.
            (
                vec![NAMESPACE, CONFIG_MAP, POD],
                "status namespace a\ndelete pod a/p background\n",
            ),
            (
                vec![NAMESPACE, CONFIG_MAP],
                "status namespace a\ndelete configmap a/m background\n",
            ),
            (
                vec![NAMESPACE, EXTENSION],
                "empty extensions of a\nfinalize namespace a\n",
            ),
            (vec![active.as_str(), CONFIG_MAP], ""),
        ] {
            assert_eq!(plan(&super::CONTROLLER, "a", &objects).await, expected);
        }
    }
}
