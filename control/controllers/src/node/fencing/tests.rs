//! Tests fencing: the steps from a node that stops renewing its Lease to the deletion of its pods,
//! and the node's return.
//!
//! The *coverage*, an annotation of the Lease, lists the pods that the node stops by itself if it
//! cannot renew the Lease in time. After that time, the leader replaces the coverage with a
//! *revocation*, taints the node, and deletes the covered pods.

use super::*;
use crate::testing::{cluster, plan_after};

const COVERAGE: &str =
    r#"caravel.io/fencing-coverage: '{"pods": ["p"], "seconds": 20, "renewal": 1000000}'"#;
const REVOCATION: &str =
    r#"caravel.io/fencing-revocation: '{"pods": ["p"], "volumes": [], "seconds": 20}'"#;
/// The spec of a Lease that its node has renewed. The time matches `renewal` in [`COVERAGE`].
const HELD: &str = "holderIdentity: n1, renewTime: '1970-01-01T00:00:01.000000Z'";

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

#[tokio::test]
async fn only_covered_pods_are_deleted_and_only_after_the_revocation_and_the_taint() {
    let running = || pod("p", "n1", "Running", &[]);
    let uncovered = || pod("q", "n1", "Running", &[]);
    let deleted = "status pod, delete pod, event Warning";
    #[rustfmt::skip] // a table
    let cases = [
        // The columns are the seconds since the Lease changed, the Lease, whether the node has the
        // fencing taint, the pod, and the first two words of each planned action. "again at" is a
        // requeue.
        (19, lease(COVERAGE, HELD), false, running(), "again at"),
        (20, lease(COVERAGE, HELD), false, running(), "update lease"),
        // A node that runs a release without fencing writes no coverage, or leaves an outdated one.
        (999, lease("", HELD), false, running(), ""),
        (999, lease(COVERAGE, &HELD.replace("01.0", "02.0")), false, running(), ""),
        // The Lease is revoked: the node is tainted, and then its covered pods are deleted.
        (0, lease(REVOCATION, ""), false, running(), "update node"),
        (0, lease(REVOCATION, ""), true, running(), deleted),
        (0, lease(REVOCATION, ""), true, uncovered(), ""),
        (0, lease(REVOCATION, ""), true, pod("p", "n2", "Running", &[]), ""),
        (0, lease(REVOCATION, ""), true, pod("p", "n1", "Succeeded", &[]), ""),
        // The node has renewed its Lease again: the taint is removed, any covered pod is still
        // deleted, and finally the revocation is removed.
        (0, lease(REVOCATION, HELD), true, running(), "update node"),
        (0, lease(REVOCATION, HELD), false, running(), deleted),
        (0, lease(REVOCATION, HELD), false, uncovered(), "update lease"),
    ];
    for (index, (silent, lease, is_tainted, pod, expected)) in cases.into_iter().enumerate() {
        let key = if is_tainted { TAINT } else { "other" };
        let node = format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, spec: {{taints: [{{key: {key}, effect: NoSchedule}}]}}}}"
        );
        let plan = plan_after(silent, &CONTROLLER, "n1", &[node, lease, pod]).await;
        let steps = plan
            .lines()
            .map(|line| Vec::from_iter(line.split(' ').take(2)).join(" "));
        assert_eq!(
            Vec::from_iter(steps).join(", "),
            expected,
            "case {index}: {plan}"
        );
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
    let cluster = Cluster::from(cluster(&objects).await.0.snapshot());
    let lease = cluster
        .get::<Lease>(&ObjectName::new(LEASES, "n1"))
        .unwrap()
        .unwrap();
    let revoked_lease = revoked(&cluster, &lease, Coverage::of(&lease).unwrap()).unwrap();
    assert_eq!(
        Revocation::of_silent_node(&revoked_lease).unwrap().volumes,
        ["own".to_owned()].into()
    );
}

#[tokio::test]
async fn a_revocation_is_not_a_heartbeat() {
    let objects = [
        "{apiVersion: v1, kind: Node, metadata: {name: n1}}".to_owned(),
        lease(REVOCATION, ""),
    ];
    let cluster = Cluster::from(cluster(&objects).await.0.snapshot());
    let revoked_revision = cluster
        .entry(&Lease::resource_type().key(LEASES, "n1"))
        .unwrap()
        .revision;
    let now = crate::testing::now();
    let context = ReconcileContext {
        last: &crate::Outcomes::default(),
        now,
        settings: &crate::Settings::default(),
        leader_since: now,
        // The leader first saw the revocation just now, and every other revision long ago.
        first_seen: &|revision| {
            time::after(
                now,
                if revision == revoked_revision {
                    0
                } else {
                    -999
                },
            )
        },
    };
    let node = cluster
        .get::<Node>(&ObjectName::cluster("n1"))
        .unwrap()
        .unwrap();
    let deadline =
        crate::node::heartbeat::deadline(&cluster, &node, &context, &mut Plan::nothing());
    // The 20 s before the revocation count against the node's grace period of 50 s.
    assert_eq!(deadline, time::after(now, 30));
}
