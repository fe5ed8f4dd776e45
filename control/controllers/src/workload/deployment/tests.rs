//! Tests the steps of a Deployment's rollout, including those in which the status of a ReplicaSet
//! lags behind its spec.
//!
//! Expected results are *plans* as text: one line for each write of the reconcile, and `again at`
//! for a requeue. A line that starts with `status` is a status update. A *set* is a ReplicaSet.

use crate::testing::plan;

const WEB: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: a, uid: d1, generation: 2, annotations: {deployment.kubernetes.io/revision: '1'}}
spec:
  replicas: 4
  progressDeadlineSeconds: 600
  selector: {matchLabels: {app: web}}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: IMAGE}]}}
status: {observedGeneration: 1, replicas: 4, updatedReplicas: 4, readyReplicas: 4, availableReplicas: 4}
";

// Edits of the Deployment, as text replacements.
const AT_REVISION_2: (&str, &str) = ("'1'", "'2'");
const RECREATE: (&str, &str) = ("type: RollingUpdate", "type: Recreate");
const PAUSED: (&str, &str) = ("progressDeadline", "paused: true\n  progressDeadline");
const NO_PROGRESS_DEADLINE: (&str, &str) = ("600", "2147483647");

/// The pod counts of a ReplicaSet.
struct Pods {
    /// The number in its spec.
    replicas: i32,
    /// The number in its status.
    available: i32,
}

fn all_available(replicas: i32) -> Pods {
    Pods {
        replicas,
        available: replicas,
    }
}

/// The Deployment's ReplicaSet `one`, with the image `v1` and revision 1.
fn old_set(pods: Pods) -> String {
    set("one", 1, pods)
}

/// The Deployment's ReplicaSet `two`, with the image `v2` and revision 2.
fn new_set(pods: Pods) -> String {
    set("two", 2, pods)
}

fn set(
    name: &str,
    revision: i32,
    Pods {
        replicas,
        available,
    }: Pods,
) -> String {
    let image = format!("v{revision}");
    format!("
apiVersion: apps/v1
kind: ReplicaSet
metadata:
  name: {name}
  namespace: a
  uid: {name}
  generation: 1
  creationTimestamp: 2026-01-01T00:00:0{revision}Z
  labels: {{app: web, pod-template-hash: {name}}}
  annotations: {{deployment.kubernetes.io/revision: '{revision}', deployment.kubernetes.io/desired-replicas: '4', deployment.kubernetes.io/max-replicas: '5'}}
  ownerReferences: [{{apiVersion: apps/v1, kind: Deployment, name: web, uid: d1, controller: true}}]
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: web, pod-template-hash: {name}}}}}
  template: {{metadata: {{labels: {{app: web, pod-template-hash: {name}}}}}, spec: {{containers: [{{name: c, image: {image}}}]}}}}
status: {{replicas: {replicas}, availableReplicas: {available}, readyReplicas: {available}, observedGeneration: 1}}
")
}

/// The Deployment with this image, and with each text replacement in `edit` applied.
fn web(image: &str, edit: &[(&str, &str)]) -> String {
    edit.iter()
        .fold(WEB.replace("IMAGE", image), |text, (from, to)| {
            text.replace(from, to)
        })
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn a_rollout_goes_step_by_step() {
    // With four replicas, a rollout may have at most five pods, and must keep three available. The
    // test's clock is at 00:01:00, so 00:11:01 is one second after the progress deadline.
    for (case, objects, expected) in [
        (
            "a new template gets a new ReplicaSet",
            vec![web("v2", &[]), old_set(all_available(4))],
            "create replicaset a/web-*\nstatus deployment a/web\n",
        ),
        (
            "the Deployment's revision is updated before any scaling",
            vec![
                web("v2", &[]),
                old_set(all_available(4)),
                new_set(Pods {
                    replicas: 1,
                    available: 0,
                }),
            ],
            "status deployment a/web\n",
        ),
        (
            "the old set is scaled down while enough pods are available",
            vec![
                web("v2", &[AT_REVISION_2]),
                old_set(all_available(4)),
                new_set(Pods {
                    replicas: 1,
                    available: 0,
                }),
            ],
            "update replicaset a/one\nevent Normal ScalingReplicaSet: Scaled down replica set one from 4 to 3\nstatus deployment a/web\nagain at 2026-01-01T00:11:01Z\n",
        ),
        (
            "the new set grows as the old set shrinks",
            vec![
                web("v2", &[AT_REVISION_2]),
                old_set(all_available(2)),
                new_set(Pods {
                    replicas: 2,
                    available: 1,
                }),
            ],
            "update replicaset a/two\nevent Normal ScalingReplicaSet: Scaled up replica set two from 2 to 3\nstatus deployment a/web\nagain at 2026-01-01T00:11:01Z\n",
        ),
        (
            "a rollback reuses the old set with a new revision number",
            vec![
                web("v1", &[]),
                old_set(all_available(0)),
                new_set(all_available(4)),
            ],
            "update replicaset a/one\nstatus deployment a/web\n",
        ),
        (
            // The allowed total grows from 5 to 9 pods, so each set grows by 9/5, rounded.
            "scaling two sets keeps their proportion",
            vec![
                web("v2", &[AT_REVISION_2, ("replicas: 4\n", "replicas: 8\n")]),
                old_set(all_available(3)),
                new_set(Pods {
                    replicas: 2,
                    available: 1,
                }),
            ],
            "update replicaset a/one\nupdate replicaset a/two\nevent Normal ScalingReplicaSet: Scaled up replica set one from 3 to 5\n\
                 event Normal ScalingReplicaSet: Scaled up replica set two from 2 to 4\nstatus deployment a/web\n",
        ),
        (
            "an empty set of a paused, empty Deployment keeps its annotations",
            vec![
                web(
                    "v1",
                    &[
                        ("replicas: 4\n", "replicas: 0\n  paused: true\n"),
                        NO_PROGRESS_DEADLINE,
                    ],
                ),
                old_set(all_available(0)),
            ],
            "status deployment a/web\n",
        ),
        (
            "Recreate scales the old set to zero first",
            vec![web("v2", &[RECREATE]), old_set(all_available(4))],
            "update replicaset a/one\nevent Normal ScalingReplicaSet: Scaled down replica set one from 4 to 0\nstatus deployment a/web\n",
        ),
        (
            "a paused Deployment starts no rollout",
            vec![web("v2", &[PAUSED]), old_set(all_available(4))],
            "status deployment a/web\n",
        ),
        (
            "an orphan is adopted",
            vec![
                web("v1", &[]),
                old_set(all_available(4)).replace("uid: d1, controller: true", "uid: d1"),
            ],
            "update replicaset a/one\n",
        ),
    ] {
        let text = plan(&super::CONTROLLER, "a/web", &objects).await;
        // The new set's name ends in a hash.
        let text = text
            .lines()
            .map(|line| {
                line.split_once("replicaset a/web-")
                    .map_or(line.to_owned(), |(head, _)| {
                        format!("{head}replicaset a/web-*")
                    })
                    + "\n"
            })
            .collect::<String>();
        assert_eq!(text, expected, "{case}");
    }
}

#[tokio::test]
async fn a_stale_status_never_justifies_a_scale_down() {
    let oldest_set = |pods| set("zero", 0, pods);
    let unobserved = |set: String| set.replace("observedGeneration: 1", "observedGeneration: 0");
    // Three of the four replicas must stay available, and only the rest may be scaled down. A
    // status that counts more available pods than the set has replicas is stale, so the number of
    // replicas is used instead. A status of an older generation allows no scale-down at all.
    for (case, sets, expected) in [
        (
            "the old set's status still counts deleted pods",
            vec![
                old_set(Pods {
                    replicas: 4,
                    available: 9,
                }),
                new_set(Pods {
                    replicas: 1,
                    available: 0,
                }),
            ],
            vec!["one from 4 to 3"],
        ),
        (
            "the new set's status still counts deleted pods",
            vec![
                old_set(all_available(3)),
                new_set(Pods {
                    replicas: 2,
                    available: 4,
                }),
            ],
            // Only 3 + 2 pods count as available, so two are spare.
            vec!["one from 3 to 1"],
        ),
        (
            "an empty set's status still counts deleted pods",
            vec![
                oldest_set(Pods {
                    replicas: 0,
                    available: 4,
                }),
                old_set(all_available(4)),
                new_set(Pods {
                    replicas: 1,
                    available: 0,
                }),
            ],
            vec!["one from 4 to 3"],
        ),
        (
            "the old set has not observed its latest generation",
            vec![
                unobserved(old_set(all_available(4))),
                new_set(Pods {
                    replicas: 1,
                    available: 0,
                }),
            ],
            vec![],
        ),
        (
            "the new set has not observed its latest generation",
            vec![
                old_set(all_available(3)),
                unobserved(new_set(all_available(2))),
            ],
            vec![],
        ),
    ] {
        let mut objects = vec![web("v2", &[AT_REVISION_2])];
        objects.extend(sets);
        let text = plan(&super::CONTROLLER, "a/web", &objects).await;
        let scaled = text
            .lines()
            .filter_map(|line| Some(line.split_once("Scaled down replica set ")?.1));
        assert_eq!(Vec::from_iter(scaled), expected, "{case}");
    }
}

#[tokio::test]
async fn recreate_waits_until_the_old_set_has_observed_its_scale_down() {
    for (observed, creates) in [
        ("observedGeneration: 0", false),
        ("observedGeneration: 1", true),
    ] {
        let objects = [
            web("v2", &[RECREATE]),
            old_set(all_available(0)).replace("observedGeneration: 1", observed),
        ];
        let text = plan(&super::CONTROLLER, "a/web", &objects).await;
        assert_eq!(text.contains("create replicaset"), creates, "{observed}");
    }
}
