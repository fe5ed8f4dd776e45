//! Tests the controllers that create ResourceClaims for pods, release them, and evict pods for
//! device taints.
//!
//! Expected results are *plans* as text: one line for each write of the reconcile, and `again at`
//! for a requeue. A `status` line is a status update. The current time is 2026-01-01T00:01:00Z.

use super::{eviction, pod_claims, release};
use crate::testing::{cluster, decide_deferred, plan, plan_after};
use crate::{Outcomes, Settings};

const TEMPLATE: &str = "{apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, metadata: {name: t, namespace: ns}, spec: {spec: {}}}";
const WITH_FINALIZER: &str = "finalizers: [resource.kubernetes.io/delete-protection]";
/// The metadata of a claim that was generated for the item `e` in the `spec.resourceClaims` of pod
/// `p`.
const GENERATED: &str = "ownerReferences: [{apiVersion: v1, kind: Pod, name: p, uid: u, controller: true}], annotations: {resource.kubernetes.io/pod-claim-name: e}";
const RESERVED: &str = "allocation: {}, reservedFor: [{resource: pods, name: p, uid: u}]";
/// The status of a pod that names its generated claim.
const RECORDED: &str = "resourceClaimStatuses: [{name: e, resourceClaimName: c}]";

fn pod(spec: &str, status: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: ns, uid: u}}, spec: {{containers: [], resourceClaims: [{{name: e, resourceClaimTemplateName: t}}], {spec}}}, status: {{{status}}}}}"
    )
}

fn claim(metadata: &str, status: &str) -> String {
    format!(
        "{{apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {{name: c, namespace: ns, {metadata}}}, spec: {{}}, status: {{{status}}}}}"
    )
}

#[tokio::test]
#[rustfmt::skip]
async fn claims_are_generated_recorded_and_reserved() {
    let (template, create) = (TEMPLATE.to_owned(), "create resourceclaim ns/p-e-*");
    // The arguments of `pod` are extra spec fields and the status. Those of `claim` are extra
    // metadata and the status.
    for (objects, expected) in [
        // A claim is generated from the template, unless the pod has terminated.
        (vec![pod("", ""), template.clone()], create),
        (vec![pod("", "phase: Failed"), template.clone()], ""),
        // The generated claim is recorded in the pod's status, once.
        (vec![pod("", ""), claim(GENERATED, "")], "status pod ns/p"),
        (vec![pod("", RECORDED), claim(GENERATED, "allocation: {}")], ""),
        // The recorded claim is not owned by the pod, so another is generated.
        (vec![pod("", RECORDED), claim("", ""), template.clone()], create),
        // A status without a claim name means that no claim is needed.
        (vec![pod("", "resourceClaimStatuses: [{name: e}]"), template.clone()], ""),
        // An allocated claim is reserved for a bound pod, once.
        (vec![pod("nodeName: n1", RECORDED), claim(GENERATED, "allocation: {}")], "status resourceclaim ns/c"),
        (vec![pod("nodeName: n1", RECORDED), claim(GENERATED, RESERVED)], ""),
        // The template does not exist.
        (vec![pod("", "")], r#"event Warning FailedResourceClaimCreation: PodResourceClaim e: resource claim template "t": resourceclaimtemplate.resource.k8s.io "t" not found"#),
    ] {
        assert_eq!(plan(&pod_claims::CONTROLLER, "ns/p", &objects).await.trim(), expected, "{objects:?}");
    }
}

#[tokio::test]
#[rustfmt::skip]
async fn claims_are_released() {
    let deleted = format!("{WITH_FINALIZER}, deletionTimestamp: '2026-01-01T00:00:00Z'");
    let (status, update) = ("status resourceclaim ns/c", "update resourceclaim ns/c");
    // The first column is the seconds since the claim was last written.
    for (seconds, objects, expected) in [
        // A claim that is in use is left alone, even if it is being deleted.
        (0, vec![claim(WITH_FINALIZER, RESERVED), pod("", "")], ""),
        (0, vec![claim(&deleted, RESERVED), pod("", "")], ""),
        // A claim is released once its pod has terminated or no longer exists.
        (0, vec![claim(WITH_FINALIZER, RESERVED), pod("", "phase: Succeeded")], status),
        (0, vec![claim(WITH_FINALIZER, RESERVED)], status),
        // A consumer that is not a pod keeps its reservation.
        (0, vec![claim(WITH_FINALIZER, "allocation: {}, reservedFor: [{resource: jobs, name: j, uid: j}]")], ""),
        // An allocation without consumers is removed only if the claim is being deleted.
        (0, vec![claim(WITH_FINALIZER, "allocation: {}")], ""),
        (0, vec![claim(&deleted, "allocation: {}")], status),
        // An unallocated claim loses its finalizer: at once if deleted, otherwise after 30 s.
        (0, vec![claim(&deleted, "")], update),
        (0, vec![claim(WITH_FINALIZER, "")], "again at 2026-01-01T00:01:30Z"),
        (30, vec![claim(WITH_FINALIZER, "")], update),
        // A generated claim is deleted once its pod has terminated.
        (0, vec![claim(GENERATED, ""), pod("", "")], ""),
        (0, vec![claim(GENERATED, ""), pod("", "phase: Failed")], "delete resourceclaim ns/c"),
    ] {
        assert_eq!(plan_after(seconds, &release::CONTROLLER, "ns/c", &objects).await.trim(), expected, "{objects:?}");
    }
}

#[tokio::test]
#[rustfmt::skip]
async fn a_device_taint_evicts_the_pod_once_it_is_not_tolerated() {
    let evicted = "status pod ns/p\ndelete pod ns/p";
    // Each case has the tainted device, the taint's effect, the claim's tolerations, and the
    // expected plan. The claim has device `a`, and the taint was added 60 seconds ago.
    for (device, effect, tolerations, expected) in [
        ("a", "NoExecute", "", evicted),
        ("b", "NoExecute", "", ""),
        ("a", "NoSchedule", "", ""),
        ("a", "NoExecute", "{key: other, operator: Exists}", evicted),
        ("a", "NoExecute", "{key: k, tolerationSeconds: 60}", evicted),
        ("a", "NoExecute", "{key: k, tolerationSeconds: 90}", "again at 2026-01-01T00:01:30Z"),
        ("a", "NoExecute", "{key: k, tolerationSeconds: 1}, {operator: Exists}", ""),
    ] {
        let taint = format!("{{key: k, effect: {effect}, timeAdded: '2026-01-01T00:00:00Z'}}");
        let slice = format!("ResourceSlice, spec: {{driver: d, nodeName: n1, pool: {{name: p, generation: 1, resourceSliceCount: 1}}, devices: [{{name: {device}, taints: [{taint}]}}]}}");
        let rule = format!("DeviceTaintRule, spec: {{deviceSelector: {{device: {device}}}, taint: {taint}}}");
        let allocation = format!("allocation: {{devices: {{results: [{{request: r, driver: d, pool: p, device: a, tolerations: [{tolerations}]}}]}}}}");
        for source in [slice, rule] {
            let source = format!("{{apiVersion: resource.k8s.io/v1, metadata: {{name: x}}, kind: {source}}}");
            let objects = [source, pod("nodeName: n1", ""), claim(WITH_FINALIZER, &RESERVED.replace("allocation: {}", &allocation))];
            assert_eq!(plan(&eviction::CONTROLLER, "ns/c", &objects).await.trim(), expected, "{objects:?}");
        }
    }
}

#[tokio::test]
async fn the_eviction_of_a_pod_with_a_long_string_is_offloaded() {
    let rule = "{apiVersion: resource.k8s.io/v1, kind: DeviceTaintRule, metadata: {name: x}, spec: {deviceSelector: {device: a}, taint: {key: k, effect: NoExecute}}}";
    let allocation =
        "allocation: {devices: {results: [{request: r, driver: d, pool: p, device: a}]}}";
    let objects = [
        rule.to_owned(),
        pod("nodeName: n1", &format!("message: {}", "x".repeat(200_000))),
        claim(
            WITH_FINALIZER,
            &RESERVED.replace("allocation: {}", allocation),
        ),
    ];
    let (store, _) = cluster(&objects).await;
    let seconds_since_first_seen = 0;
    let plan = decide_deferred(
        seconds_since_first_seen,
        &Outcomes::default(),
        &eviction::CONTROLLER,
        &store.snapshot(),
        "ns/c",
        &Settings::default(),
    );
    assert!(plan.actions[0].is_offloaded());
}
