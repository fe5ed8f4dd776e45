//! Tests which pods are created and deleted on each node, and that a rollout keeps its limits.
//!
//! Expected results are *plans* as text: one line for each write of the reconcile, and `again at`
//! for a requeue. A `*` stands for a generated suffix. The reconcile runs at 2026-01-01T00:01:00Z.

use std::collections::BTreeMap;

use caravel_api::{ObjectName, time};
use caravel_store::Snapshot;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::testing::{cluster, plan};
use crate::workload::pods;
use crate::{Action, Executor, Outcomes, ReconcileContext, Settings};

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}";
/// The template hash of [`revision`]. A pod is named after its node and its hash, so `m-now` is
/// that revision's pod on the node `m`.
const HASH: &str = "now";
const READY: bool = true;
const NOT_READY: bool = false;

fn daemon_set(image: &str, strategy: &str, extra_pod_spec: &str) -> String {
    format!(
        "
apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: d, namespace: a, uid: d, generation: 1}}
spec:
  selector: {{matchLabels: {{app: d}}}}
  updateStrategy: {{{strategy}}}
  template: {{metadata: {{labels: {{app: d}}}}, spec: {{containers: [{{name: c, image: {image}}}]{extra_pod_spec}}}}}
"
    )
}

/// The ControllerRevision of a [`daemon_set`] without `extra_pod_spec`.
fn revision(image: &str) -> String {
    format!(
        "
apiVersion: apps/v1
kind: ControllerRevision
metadata: {{name: d-now, namespace: a, uid: r, labels: {{app: d, controller-revision-hash: now}}, ownerReferences: [{{apiVersion: apps/v1, kind: DaemonSet, name: d, uid: d, controller: true}}]}}
revision: 1
data: {{spec: {{template: {{$patch: replace, metadata: {{labels: {{app: d}}}}, spec: {{containers: [{{name: c, image: {image}}}]}}}}}}}}
"
    )
}

fn node(name: &str, taints: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: {name}, uid: {name}, labels: {{on: {name}}}}}, spec: {{taints: [{taints}]}}}}"
    )
}

/// A pod on `node`, from the revision `hash`. Any hash but [`HASH`] stands for an older template.
fn pod(node: &str, hash: &str, phase: &str, ready: bool) -> String {
    let ready = if ready { "True" } else { "False" };
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {node}-{hash}, namespace: a, uid: {node}-{hash}, labels: {{app: d, controller-revision-hash: {hash}}}, ownerReferences: [{{apiVersion: apps/v1, kind: DaemonSet, name: d, uid: d, controller: true}}]}}
spec: {{nodeName: {node}, containers: [{{name: c, image: i}}]}}
status: {{phase: {phase}, conditions: [{{type: Ready, status: '{ready}', lastTransitionTime: 2026-01-01T00:00:00Z}}]}}
"
    )
}

#[tokio::test]
async fn each_node_has_its_pod() {
    let rolling = "type: RollingUpdate, rollingUpdate: {maxUnavailable: 1, maxSurge: 0}";
    let surging = "type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}";
    let status = "status daemonset a/d\n";
    let base_objects = || vec![node("m", ""), node("n", ""), revision("v1")];
    let on_two_nodes = |strategy: &str, objects: Vec<String>| {
        let mut all = base_objects();
        all.push(daemon_set("v1", strategy, ""));
        all.extend(objects);
        all
    };
    for (case, objects, expected) in [
        ("the ControllerRevision is created before any pod", vec![daemon_set("v1", rolling, ""), node("n", "")], "create controllerrevision a/d-*\n".to_owned()),
        ("each node gets a pod", on_two_nodes(rolling, vec![]), format!("create pod a/d-*\ncreate pod a/d-*\n{status}")),
        // Every daemon pod tolerates the not-ready taint, so `n` gets a pod and `m` does not.
        ("a node with an untolerated taint gets no pod", vec![daemon_set("v1", rolling, ""), revision("v1"), node("m", "{key: k, effect: NoSchedule}"), node("n", "{key: node.kubernetes.io/not-ready, effect: NoExecute}")], format!("create pod a/d-*\n{status}")),
        ("an existing pod stays despite a NoSchedule taint", vec![daemon_set("v1", rolling, ""), revision("v1"), node("m", "{key: k, effect: NoSchedule}"), pod("m", HASH, "Running", READY)], status.to_owned()),
        ("an existing pod is deleted for a NoExecute taint", vec![daemon_set("v1", rolling, ""), revision("v1"), node("m", "{key: k, effect: NoExecute}"), pod("m", HASH, "Running", READY)], format!("delete pod a/m-now\n{status}")),
        ("a failed pod is deleted", on_two_nodes(rolling, vec![pod("m", HASH, "Running", READY), pod("n", HASH, "Failed", NOT_READY)]), format!("event Warning FailedDaemonPod: Found failed daemon pod a/n-now on node n, will try to kill it\ndelete pod a/n-now\n{status}")),
        ("old pods are deleted one at a time", on_two_nodes(rolling, vec![pod("m", "old", "Running", READY), pod("n", "old", "Running", READY)]), format!("delete pod a/m-old\n{status}")),
        ("no old pod is deleted while a new one is unavailable", on_two_nodes(rolling, vec![pod("m", HASH, "Running", NOT_READY), pod("n", "old", "Running", READY)]), status.to_owned()),
        ("an unavailable old pod is deleted regardless of maxUnavailable", on_two_nodes(rolling, vec![pod("m", HASH, "Running", NOT_READY), pod("n", "old", "Running", NOT_READY)]), format!("delete pod a/n-old\n{status}")),
        ("with maxSurge, a new pod is created before the old one is deleted", on_two_nodes(surging, vec![pod("m", "old", "Running", READY), pod("n", "old", "Running", READY)]), format!("create pod a/d-*\n{status}")),
        ("with maxSurge, the old pod is deleted once the new one is available", on_two_nodes(surging, vec![pod("m", "old", "Running", READY), pod("m", HASH, "Running", READY), pod("n", "old", "Running", READY)]), format!("delete pod a/m-old\n{status}")),
        ("of two old pods on a node, the ready one is kept", on_two_nodes(surging, vec![pod("m", "broken", "Pending", NOT_READY), pod("m", "old", "Running", READY).replace("namespace: a,", "namespace: a, creationTimestamp: 2026-01-01T00:00:30Z,"), pod("n", HASH, "Running", READY)]), format!("delete pod a/m-broken\n{status}")),
        ("with OnDelete, old pods are not replaced", on_two_nodes("type: OnDelete", vec![pod("m", "old", "Running", READY), pod("n", "old", "Running", READY)]), status.to_owned()),
        ("a pending pod whose node was deleted is deleted", on_two_nodes(rolling, vec![pod("m", HASH, "Running", READY), pod("n", HASH, "Running", READY), pod("x", HASH, "Pending", NOT_READY).replace("nodeName: x", "affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: [x]}]}]}}}")]), format!("delete pod a/x-now\n{status}")),
    ] {
        let objects: Vec<String> = std::iter::once(NAMESPACE.to_owned()).chain(objects).collect();
        let text = plan(&super::CONTROLLER, "a/d", &objects).await;
        // Mask the hash in the name of a new ControllerRevision.
        let text: String = text
            .lines()
            .map(|line| if line.starts_with("create controllerrevision a/d-") { "create controllerrevision a/d-*\n".to_owned() } else { format!("{line}\n") })
            .collect();
        assert_eq!(text, expected, "{case}");
    }
}

#[tokio::test]
async fn a_pod_that_waits_for_min_ready_seconds_causes_a_requeue() {
    let surging = "type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}";
    let set = daemon_set("v1", surging, "").replace("\nspec:", "\nspec:\n  minReadySeconds: 30");
    // The pod became ready at 00:00:50, so it becomes available 30 seconds later, at 00:01:20.
    let just_ready = pod("m", HASH, "Running", READY).replace("00:00:00Z", "00:00:50Z");
    for (case, mut objects) in [
        ("the only pod", vec![node("m", "")]),
        (
            "a surge pod",
            vec![node("m", ""), pod("m", "earlier", "Running", READY)],
        ),
        (
            "a misscheduled pod",
            vec![node("m", "{key: k, effect: NoSchedule}")],
        ),
    ] {
        objects.extend([
            NAMESPACE.to_owned(),
            set.clone(),
            revision("v1"),
            just_ready.clone(),
        ]);
        let text = plan(&super::CONTROLLER, "a/d", &objects).await;
        assert_eq!(
            text, "status daemonset a/d\nagain at 2026-01-01T00:01:20Z\n",
            "{case}"
        );
    }
}

fn all_pods(cluster: &Snapshot) -> Vec<std::sync::Arc<Pod>> {
    cluster
        .all::<Pod>(Some("a"))
        .map(|pod| pod.unwrap())
        .collect()
}

fn is_rolled_out(snapshot: &Snapshot, nodes: i32) -> bool {
    let set = snapshot
        .get::<DaemonSet>(&ObjectName::new("a", "d"))
        .unwrap()
        .unwrap();
    let status = set.status.clone().unwrap_or_default();
    status.updated_number_scheduled == Some(nodes)
        && status.number_available == Some(nodes)
        && all_pods(snapshot).len() == nodes as usize
}

#[derive(Default)]
struct PodCounts {
    total: u32,
    ready: u32,
}

fn pod_counts_by_node(snapshot: &Snapshot) -> BTreeMap<String, PodCounts> {
    let mut by_node: BTreeMap<String, PodCounts> = BTreeMap::new();
    for pod in all_pods(snapshot) {
        let node_name = super::target(&pod).unwrap().to_owned();
        let counts = by_node.entry(node_name).or_default();
        counts.total += 1;
        counts.ready += u32::from(pods::is_ready(&pod));
    }
    by_node
}

/// Reconciles the DaemonSet, and returns the planned actions except for events.
fn planned_writes(snapshot: &Snapshot) -> Vec<Action> {
    let last = Outcomes::default();
    let context = ReconcileContext {
        last: &last,
        now: time::now(),
        settings: &Settings::default(),
        leader_since: time::now(),
        first_seen: &|_| time::now(),
    };
    let name = ObjectName::new("a", "d");
    let planned = (super::CONTROLLER.reconcile)(&snapshot.clone().into(), &name, &context).unwrap();
    crate::engine::writes::action::flattened(planned.actions)
        .into_iter()
        .filter(|action| !matches!(action, Action::Emit(_)))
        .collect()
}

fn mark_ready(pod: &mut Pod) {
    let status = pod.status.get_or_insert_default();
    status.phase = Some("Running".to_owned());
    status.conditions = Some(vec![PodCondition {
        type_: "Ready".to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(time::time(time::now())),
        ..PodCondition::default()
    }]);
}

/// Pods become ready at random times during the rollout, and the controller is interrupted at
/// random points.
#[tokio::test]
async fn a_rollout_keeps_its_limits() {
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let (nodes, limit) = (random.random_range(1..7), random.random_range(1..4));
        let (max_unavailable, max_surge) = if seed % 2 == 0 {
            (0, limit)
        } else {
            (limit, 0)
        };
        let strategy = format!(
            "type: RollingUpdate, rollingUpdate: {{maxUnavailable: {max_unavailable}, maxSurge: {max_surge}}}"
        );
        // The DaemonSet has the image v2, and its pods are still those of v1.
        let mut objects = vec![
            NAMESPACE.to_owned(),
            daemon_set("v2", &strategy, ""),
            revision("v1"),
        ];
        for number in 0..nodes {
            let name = format!("n{number}");
            objects.extend([node(&name, ""), pod(&name, HASH, "Running", READY)]);
        }
        let (store, executor) = cluster(&objects).await;
        // Every write names the leader's term.
        let epoch = store.leadership().borrow().unwrap();
        for step in 0.. {
            assert!(step < 3000, "seed {seed}: the rollout never finished");
            let snapshot = store.snapshot();
            if is_rolled_out(&snapshot, nodes) {
                break;
            }
            let by_node = pod_counts_by_node(&snapshot);
            let serving = by_node.values().filter(|counts| counts.ready > 0).count() as i32;
            let doubled = by_node.values().filter(|counts| counts.total > 1).count() as i32;
            let lacking = nodes - serving;
            assert!(
                lacking <= max_unavailable,
                "seed {seed}: {lacking} nodes without a ready pod"
            );
            assert!(
                doubled <= max_surge,
                "seed {seed}: {doubled} nodes with two pods"
            );

            // Either reconcile and apply some of the plan's actions, or make one pod ready.
            if random.random_range(0..2) == 0 {
                for action in planned_writes(&snapshot) {
                    let is_interrupted = random.random_range(0..8) == 0;
                    if is_interrupted {
                        break;
                    }
                    let applied = executor.apply(epoch, "daemon-set-controller", action).await;
                    if applied.is_err() {
                        break;
                    }
                }
            } else {
                let mut waiting = all_pods(&snapshot);
                waiting.retain(|pod| !pods::is_ready(pod));
                if !waiting.is_empty() {
                    let mut pod = (*waiting[random.random_range(0..waiting.len())]).clone();
                    mark_ready(&mut pod);
                    let _ = executor
                        .apply(epoch, "n", Action::update_status(&pod))
                        .await;
                }
            }
        }
    }
}
