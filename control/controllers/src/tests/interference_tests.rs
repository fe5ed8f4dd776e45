//! Tests controllers under interference: admission permanently refuses some of their writes, and users edit the same
//! objects.

use caravel_api::{ApiError, KeyRange};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::batch::{cron_job, job};
use crate::cleanup::garbage;
use crate::engine::writes::execution::Execution;
use crate::network::discovery::endpoints;
use crate::node::health;
use crate::testing::{cluster, name, now};
use crate::workload::{replica_set, stateful_set};
use crate::{Controller, Outcomes, ReconcileContext, Settings};

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}";
const WORKLOAD: &str = "selector: {matchLabels: {app: w}}, template: {metadata: {labels: {app: w}}, spec: {containers: []}}";

/// Reconciles `key` four times, and returns all stored objects. Every write whose description
/// starts with `refused`, such as `delete job`, is refused. The value `nothing` matches no write.
async fn objects_after_reconciles(
    controller: &Controller,
    key: &str,
    refused: &str,
    objects: &[String],
) -> Vec<Value> {
    let (store, executor) = cluster(&[&[NAMESPACE.to_owned()], objects].concat()).await;
    let denial = ApiError::forbidden_because("", "", "", "protected");
    *executor.refuse.lock() = Some((refused.to_owned(), denial));
    let execution = Execution {
        executor: &*executor,
        epoch: store.leadership().borrow().unwrap(),
        identity: "test",
        events: &mpsc::channel(1).0,
    };
    let mut last = Outcomes::default();
    for _ in 0..4 {
        let context = ReconcileContext {
            last: &last,
            now: now(),
            settings: &Settings::default(),
            leader_since: now(),
            first_seen: &|_| now(),
        };
        let plan = (controller.reconcile)(&store.snapshot().into(), &name(key), &context).unwrap();
        last = execution.plan(plan.actions, None).await.outcomes;
        // Pass the controller's retry counters on to the next reconcile.
        last.counters = plan.counters;
    }
    let snapshot = store.snapshot();
    let entries = snapshot.list(&KeyRange::all());
    entries
        .map(|entry| serde_json::from_slice(&entry.json).unwrap())
        .collect()
}

fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects
        .iter()
        .filter(|object| object["kind"] == kind)
        .collect()
}

fn names<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a str> {
    let objects = of_kind(objects, kind).into_iter();
    objects
        .filter_map(|object| object["metadata"]["name"].as_str())
        .collect()
}

fn object(api_version: &str, kind: &str, name: &str, metadata: &str, rest: &str) -> String {
    format!(
        "{{apiVersion: {api_version}, kind: {kind}, metadata: {{name: {name}, namespace: a, uid: {name}, {metadata}}}, {rest}}}"
    )
}

/// The metadata field that makes the workload `w` an object's controller.
fn controlled_by(api_version: &str, kind: &str) -> String {
    format!(
        "ownerReferences: [{{apiVersion: {api_version}, kind: {kind}, name: w, uid: w, controller: true}}]"
    )
}

fn pod(name: &str, metadata: &str) -> String {
    let rest = "spec: {containers: []}, status: {phase: Running, podIP: 10.42.0.2}";
    object(
        "v1",
        "Pod",
        name,
        &format!("labels: {{app: w}}, {metadata}"),
        rest,
    )
}

#[tokio::test]
async fn a_cron_job_runs_although_an_old_job_cannot_be_deleted() {
    let spec = "spec: {schedule: '* * * * *', successfulJobsHistoryLimit: 0, jobTemplate: {spec: {template: {}}}}";
    let complete = "spec: {template: {}}, status: {conditions: [{type: Complete, status: 'True'}]}";
    let objects = [
        object(
            "batch/v1",
            "CronJob",
            "w",
            "creationTimestamp: 2026-01-01T00:00:30Z",
            spec,
        ),
        object(
            "batch/v1",
            "Job",
            "old",
            &controlled_by("batch/v1", "CronJob"),
            complete,
        ),
    ];
    let objects =
        objects_after_reconciles(&cron_job::CONTROLLER, "a/w", "delete job", &objects).await;
    // The new Job's suffix is its scheduled time, in minutes since 1970.
    assert_eq!(names(&objects, "Job"), ["old", "w-29453761"]);
}

#[tokio::test]
async fn undeletable_dependents_do_not_block_the_collection_of_others() {
    let owner = controlled_by("v1", "Secret");
    let shared = owner.replace('[', "[{apiVersion: v1, kind: Namespace, name: a, uid: a}, ");
    // All ConfigMaps have the owner `w`, which does not exist:
    //
    // - `a0`, `a1` and so on cannot be deleted.
    // - `b` has a second owner, so it must be kept, and only updated.
    // - `c` must be deleted, although the writes before it are refused.
    //
    // Each case has the number of undeletable ConfigMaps, and the prefix of the refused writes.
    for (protected, refused) in [
        (1, "delete configmap a/a"),
        (450, "delete configmap a/a"),
        (0, "update"),
    ] {
        let map = |name: &str, owners: &str| object("v1", "ConfigMap", name, owners, "");
        let mut objects =
            Vec::from_iter((0..protected).map(|number| map(&format!("a{number}"), &owner)));
        objects.extend([map("b", &shared), map("c", &owner)]);
        let objects =
            objects_after_reconciles(&garbage::CONTROLLER, "a/w", refused, &objects).await;
        // The names are sorted, so `b` is the last one only if `c` was deleted.
        assert_eq!(
            names(&objects, "ConfigMap").last(),
            Some(&"b"),
            "{protected}"
        );
    }
}

#[tokio::test]
async fn a_suspended_job_reports_the_pod_that_it_cannot_stop() {
    let metadata = format!(
        "finalizers: [{}], {}",
        job::member::FINALIZER,
        controlled_by("batch/v1", "Job")
    );
    let spec =
        format!("spec: {{parallelism: 2, suspend: true, {WORKLOAD}}}, status: {{active: 2}}");
    let objects = [
        object("batch/v1", "Job", "w", "", &spec),
        pod("p", &metadata),
        pod("q", &metadata),
    ];
    for refused in ["delete pod a/p", "update pod a/p"] {
        let objects = objects_after_reconciles(&job::CONTROLLER, "a/w", refused, &objects).await;
        let status = &of_kind(&objects, "Job")[0]["status"];
        assert_eq!(names(&objects, "Pod"), ["p"], "{refused}");
        assert_eq!(status["active"], 1, "{refused}");
        assert_eq!(status["conditions"][0]["type"], "Suspended", "{refused}");
    }
}

#[tokio::test]
async fn a_job_keeps_a_pod_whose_finalizer_was_removed() {
    let spec = format!("spec: {{parallelism: 1, {WORKLOAD}}}");
    let objects = [
        object("batch/v1", "Job", "w", "", &spec),
        pod("p", &controlled_by("batch/v1", "Job")),
    ];
    let objects = objects_after_reconciles(&job::CONTROLLER, "a/w", "nothing", &objects).await;
    assert_eq!(names(&objects, "Pod"), ["p"]);
}

#[tokio::test]
async fn adoption_replaces_a_non_controller_reference_to_the_same_owner() {
    let non_controller = controlled_by("apps/v1", "ReplicaSet").replace(", controller: true", "");
    let set = object(
        "apps/v1",
        "ReplicaSet",
        "w",
        "",
        &format!("spec: {{{WORKLOAD}}}"),
    );
    let objects = objects_after_reconciles(
        &replica_set::CONTROLLER,
        "a/w",
        "nothing",
        &[set, pod("p", &non_controller)],
    )
    .await;
    let owners = of_kind(&objects, "Pod")[0]["metadata"]["ownerReferences"]
        .as_array()
        .unwrap();
    assert_eq!(
        Vec::from_iter(owners.iter().map(|owner| &owner["controller"])),
        [true]
    );
}

#[tokio::test]
async fn an_existing_pvc_gets_its_owner_reference_before_the_pod_is_ready() {
    let spec = format!(
        "spec: {{{WORKLOAD}, persistentVolumeClaimRetentionPolicy: {{whenDeleted: Delete}}, volumeClaimTemplates: [{{metadata: {{name: d}}}}]}}"
    );
    let objects = [
        object("apps/v1", "StatefulSet", "w", "", &spec),
        object("v1", "PersistentVolumeClaim", "d-w-0", "", ""),
    ];
    let objects =
        objects_after_reconciles(&stateful_set::CONTROLLER, "a/w", "nothing", &objects).await;
    let claim = of_kind(&objects, "PersistentVolumeClaim")[0];
    assert_eq!(claim["metadata"]["ownerReferences"][0]["uid"], "w");
}

#[tokio::test]
async fn the_node_controller_removes_only_its_own_taints() {
    for (key, effect, stays) in [
        ("unschedulable", "NoExecute", true),
        ("disk-pressure", "NoExecute", true),
        ("disk-pressure", "PreferNoSchedule", true),
        ("disk-pressure", "NoSchedule", false),
        ("unreachable", "NoExecute", false),
    ] {
        let node = format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: n, uid: n}}, spec: {{taints: [{{key: node.kubernetes.io/{key}, effect: {effect}}}]}}, \
             status: {{conditions: [{{type: Ready, status: 'True'}}]}}}}"
        );
        let objects = objects_after_reconciles(&health::CONTROLLER, "n", "nothing", &[node]).await;
        let taints = &of_kind(&objects, "Node")[0]["spec"]["taints"];
        assert_eq!(taints.is_array(), stays, "{key}:{effect}");
    }
}

#[tokio::test]
async fn endpoints_omit_a_pod_that_has_none_of_the_ports() {
    for (spec, is_listed) in [
        ("ports: [{port: 80, targetPort: http}]", false),
        ("ports: [{port: 80, targetPort: 80}]", true),
        ("clusterIP: None", true),
    ] {
        let service = object(
            "v1",
            "Service",
            "w",
            "",
            &format!("spec: {{selector: {{app: w}}, {spec}}}"),
        );
        let objects = objects_after_reconciles(
            &endpoints::CONTROLLER,
            "a/w",
            "nothing",
            &[service, pod("p", "")],
        )
        .await;
        assert_eq!(
            of_kind(&objects, "Endpoints")[0]["subsets"].is_array(),
            is_listed,
            "{spec}"
        );
    }
}
