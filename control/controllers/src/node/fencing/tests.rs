//! Tests fencing: the steps from a node that stops renewing its Lease to the deletion of its pods,
//! and the node's return.
//!
//! The *coverage*, an annotation of the Lease, lists the pods that the node stops by itself if it
//! cannot renew the Lease in time. After that time, the leader replaces the coverage with a
//! *revocation*, taints the node, and deletes the covered pods.

use super::*;
use crate::testing::{cluster, plan_after};

/// Covers the pod `p` for 20 seconds after the renewal at `renewal`, which is in microseconds.
const COVERAGE: &str =
    r#"caravel.io/fencing-coverage: '{"pods": ["p"], "seconds": 20, "renewal": 1000000}'"#;
const REVOCATION: &str =
    r#"caravel.io/fencing-revocation: '{"pods": ["p"], "volumes": [], "seconds": 20}'"#;
/// The spec of a Lease that its node has renewed. The time matches `renewal` in [`COVERAGE`].
const HELD: &str = "holderIdentity: n1, renewTime: '1970-01-01T00:00:01.000000Z'";
/// The spec after a further renewal, which has left [`COVERAGE`] outdated.
const RENEWED_LATER: &str = "holderIdentity: n1, renewTime: '1970-01-01T00:00:02.000000Z'";
/// The spec of a revoked Lease that its node has not renewed since.
const NOT_HELD: &str = "";
const NO_ANNOTATION: &str = "";
const TAINTED: bool = true;
const UNTAINTED: bool = false;

fn lease(annotation: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: n1, namespace: kube-node-lease, annotations: {{{annotation}}}}}, spec: {{{spec}}}}}"
    )
}

fn pod(name: &str, node: &str, phase: &str, claims: &[&str]) -> String {
    let volume =
        |claim| format!("{{name: {claim}, persistentVolumeClaim: {{claimName: {claim}}}}}");
    let volumes = Vec::from_iter(claims.iter().map(volume)).join(",");
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: a, uid: {name}, annotations: {{caravel.io/fencing: lease}}}},
          spec: {{nodeName: {node}, containers: [], volumes: [{volumes}]}}, status: {{phase: {phase}}}}}"
    )
}

async fn cluster_of(objects: &[String]) -> Cluster {
    let (store, _) = cluster(objects).await;
    Cluster::from(store.snapshot())
}

/// Shortens a plan to the first two words of each action.
fn summary(plan: &str) -> String {
    let first_two_words = |line: &str| Vec::from_iter(line.split(' ').take(2)).join(" ");
    Vec::from_iter(plan.lines().map(first_two_words)).join(", ")
}

#[tokio::test]
async fn only_covered_pods_are_deleted_and_only_after_the_revocation_and_the_taint() {
    let covered = || pod("p", "n1", "Running", &[]);
    let uncovered = || pod("q", "n1", "Running", &[]);
    let on_other_node = pod("p", "n2", "Running", &[]);
    let finished = pod("p", "n1", "Succeeded", &[]);
    let (nothing, requeue) = ("", "again at");
    let delete_pod = "status pod, delete pod, event Warning";
    // The first column is the seconds since the Lease changed, and the last is the expected plan.
    #[rustfmt::skip] // a table
    let cases = [
        // The Lease is revoked when its coverage of 20 seconds ends.
        (19, lease(COVERAGE, HELD), UNTAINTED, covered(), requeue),
        (20, lease(COVERAGE, HELD), UNTAINTED, covered(), "update lease"),
        // A node that runs a release without fencing writes no coverage, or leaves an outdated one.
        (999, lease(NO_ANNOTATION, HELD), UNTAINTED, covered(), nothing),
        (999, lease(COVERAGE, RENEWED_LATER), UNTAINTED, covered(), nothing),
        // The Lease is revoked: the node is tainted, and then its covered pods are deleted.
        (0, lease(REVOCATION, NOT_HELD), UNTAINTED, covered(), "update node"),
        (0, lease(REVOCATION, NOT_HELD), TAINTED, covered(), delete_pod),
        (0, lease(REVOCATION, NOT_HELD), TAINTED, uncovered(), nothing),
        (0, lease(REVOCATION, NOT_HELD), TAINTED, on_other_node, nothing),
        (0, lease(REVOCATION, NOT_HELD), TAINTED, finished, nothing),
        // The node has renewed its Lease again: the taint is removed, any covered pod is still
        // deleted, and finally the revocation is removed.
        (0, lease(REVOCATION, HELD), TAINTED, covered(), "update node"),
        (0, lease(REVOCATION, HELD), UNTAINTED, covered(), delete_pod),
        (0, lease(REVOCATION, HELD), UNTAINTED, uncovered(), "update lease"),
    ];
    for (index, case) in cases.into_iter().enumerate() {
        let (seconds, lease_yaml, is_tainted, pod_yaml, expected) = case;
        let key = if is_tainted { TAINT } else { "other" };
        let node_yaml = format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, spec: {{taints: [{{key: {key}, effect: NoSchedule}}]}}}}"
        );
        let objects = [node_yaml, lease_yaml, pod_yaml];
        let plan = plan_after(seconds, &CONTROLLER, "n1", &objects).await;
        assert_eq!(summary(&plan), expected, "case {index}: {plan}");
    }
}

#[tokio::test]
async fn a_pod_that_was_scheduled_to_a_silent_node_is_revoked_if_it_cannot_have_started() {
    const CARAVEL: &str = "v1.37.0+caravel";
    let scheduled = "Pending, conditions: [{type: PodScheduled, status: 'True'}]";
    let unstarted = || pod("q", "n1", scheduled, &[]);
    let started = pod(
        "q",
        "n1",
        &format!("{scheduled}, startTime: '1970-01-01T00:00:00Z'"),
        &[],
    );
    let not_opted_in = unstarted().replace("fencing: lease", "fencing: other");
    let names_its_node = pod("q", "n1", "Pending", &[]);
    let tolerant = unstarted().replace(
        "containers:",
        "tolerations: [{operator: Exists}], containers:",
    );
    let long_coverage = COVERAGE.replace("20", "60");
    #[rustfmt::skip] // a table
    let cases = [
        (19, NO_ANNOTATION, CARAVEL, unstarted(), "again at"),
        (20, NO_ANNOTATION, CARAVEL, unstarted(), "update lease"),
        // The covered pod may still run.
        (20, &long_coverage, CARAVEL, unstarted(), "again at"),
        (999, NO_ANNOTATION, "v1.37.0", unstarted(), ""),
        (999, NO_ANNOTATION, CARAVEL, started, ""),
        (999, NO_ANNOTATION, CARAVEL, not_opted_in, ""),
        (999, NO_ANNOTATION, CARAVEL, names_its_node, ""),
        (999, NO_ANNOTATION, CARAVEL, tolerant, ""),
    ];
    for (index, (seconds, annotation, version, pod_yaml, expected)) in cases.into_iter().enumerate()
    {
        let node_yaml = format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, status: {{nodeInfo: {{kubeletVersion: {version}}}}}}}"
        );
        let objects = [node_yaml, lease(annotation, HELD), pod_yaml];
        let plan = plan_after(seconds, &CONTROLLER, "n1", &objects).await;
        assert_eq!(summary(&plan), expected, "case {index}: {plan}");
    }
}

#[tokio::test]
async fn a_revocation_omits_a_volume_that_an_uncovered_pod_also_uses() {
    let claim = |name| {
        format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}, namespace: a}}, spec: {{volumeName: {name}}}}}"
        )
    };
    let objects = [
        lease(COVERAGE, HELD),
        pod("p", "n1", "Running", &["own", "common"]),
        pod("q", "n1", "Running", &["common"]),
        claim("own"),
        claim("common"),
    ];
    let cluster = cluster_of(&objects).await;
    let lease = cluster
        .get::<Lease>(&ObjectName::new(LEASES, "n1"))
        .unwrap()
        .unwrap();
    let covered = Coverage::of(&lease).unwrap().pods;
    let revoked_lease = revoked(&cluster, &lease, &covered, 20).unwrap();
    assert_eq!(
        Revocation::of_silent_node(&revoked_lease).unwrap().volumes,
        ["own".to_owned()].into()
    );
}

#[tokio::test]
async fn a_revocation_is_not_a_heartbeat() {
    let objects = [
        "{apiVersion: v1, kind: Node, metadata: {name: n1}}".to_owned(),
        lease(REVOCATION, NOT_HELD),
    ];
    let cluster = cluster_of(&objects).await;
    let revoked_revision = cluster
        .entry(&Lease::resource_type().key(LEASES, "n1"))
        .unwrap()
        .revision;
    let now = crate::testing::now();
    let long_ago = time::after(now, -999);
    let context = ReconcileContext {
        last: &crate::Outcomes::default(),
        now,
        settings: &crate::Settings::default(),
        leader_since: now,
        // The leader first saw the revocation just now, and every other revision long ago.
        first_seen: &|revision| {
            if revision == revoked_revision {
                now
            } else {
                long_ago
            }
        },
    };
    let node = cluster
        .get::<Node>(&ObjectName::cluster("n1"))
        .unwrap()
        .unwrap();
    let deadline =
        crate::node::heartbeat::deadline(&cluster, &node, &context, &mut Plan::nothing());
    // The 20 s before the revocation count against the node's grace period of 50 s.
    assert_eq!(deadline, time::after(now, 50 - 20));
}
