//! Tests when a volume is attached and detached. Each case expects the first word of each step of
//! the reconcile: `create` and `delete` of a VolumeAttachment, a `status` update, an `event`, and
//! `again` for a requeue. The reconciled node is always `n1`, and the PersistentVolume is `v`.

use caravel_api::ApiError;
use caravel_api::csi::attachment_name;
use tokio::sync::mpsc;

use crate::engine::writes::execution::Execution;
use crate::testing::{cluster, name, now, plan_after_waiting};
use crate::{Outcomes, ReconcileContext, Settings};

/// The volume's name in a Node's status: the driver `d` and the handle `h`.
const UNIQUE: &str = "kubernetes.io/csi/d^h";

/// Where the Node's status names the volume.
enum Listed {
    Nowhere,
    /// In `volumesAttached`.
    Attached,
    /// In `volumesAttached` and `volumesInUse`.
    InUse,
}

fn ready_node(listed: Listed) -> String {
    node(true, listed, "")
}

fn unreachable_node(listed: Listed) -> String {
    node(false, listed, "")
}

fn out_of_service_node(listed: Listed) -> String {
    let spec = "taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]";
    node(false, listed, spec)
}

/// The node `n1`.
fn node(is_ready: bool, listed: Listed, spec: &str) -> String {
    let ready = if is_ready { "True" } else { "Unknown" };
    let in_use = match listed {
        Listed::InUse => UNIQUE,
        Listed::Nowhere | Listed::Attached => "",
    };
    let attached = match listed {
        Listed::Nowhere => String::new(),
        Listed::Attached | Listed::InUse => format!("{{name: {UNIQUE}, devicePath: ''}}"),
    };
    format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, spec: {{{spec}}}, status: {{conditions: [{{type: Ready, status: '{ready}'}}],
          volumesInUse: [{in_use}], volumesAttached: [{attached}]}}}}"
    )
}

const ATTACHED: bool = true;
const PENDING: bool = false;

fn attachment(node: &str, is_attached: bool) -> String {
    format!(
        "{{apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {{name: {}}},
          spec: {{attacher: d, nodeName: {node}, source: {{persistentVolumeName: v}}}}, status: {{attached: {is_attached}}}}}",
        attachment_name("d", "h", node)
    )
}

/// A pod on `n1`, its claim, and the bound volume `v` with this access mode.
fn pod(mode: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a}},
          spec: {{nodeName: n1, containers: [], volumes: [{{name: x, persistentVolumeClaim: {{claimName: c}}}}]}}}}
---
{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: c, namespace: a, uid: c}}, spec: {{volumeName: v}}}}
---
{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: v}},
          spec: {{accessModes: [{mode}], claimRef: {{uid: c}}, csi: {{driver: d, volumeHandle: h}}}}}}"
    )
}

#[tokio::test]
async fn a_volume_is_attached_to_one_node_and_detached_when_it_is_safe() {
    let idle = || ready_node(Listed::Nowhere);
    let (rwo_pod, attached) = (|| pod("ReadWriteOnce"), || attachment("n1", ATTACHED));
    let needs_no_attach = "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: d}, spec: {attachRequired: false}}";
    let undecodable = "{apiVersion: v1, kind: Pod, metadata: {name: b, namespace: a}, spec: {nodeName: n1}, status: undecodable}";
    // The Lease of `n1`, with an annotation that revokes the node's right to use `volume`.
    let revoked = |volume: &str, spec: &str| {
        format!(
            r#"{{apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {{{spec}}}, metadata: {{name: n1, namespace: kube-node-lease,
              annotations: {{caravel.io/fencing-revocation: '{{"volumes": ["{volume}"]}}'}}}}}}"#
        )
    };
    // The columns are the seconds since the first reconcile, the objects, and the expected steps.
    #[rustfmt::skip] // a table
    let cases = [
        // A pod needs the volume. The Node's status gets it once the CSI attacher reports success.
        (0, vec![idle(), rwo_pod()], "create"),
        (0, vec![idle(), rwo_pod(), needs_no_attach.into()], ""),
        (0, vec![idle(), rwo_pod(), attachment("n1", PENDING)], ""),
        (0, vec![idle(), rwo_pod(), attached()], "status event"),
        (0, vec![ready_node(Listed::InUse), rwo_pod(), attached()], ""),
        // Another node's attachment blocks the volume, unless the volume allows many nodes.
        (0, vec![idle(), rwo_pod(), attachment("n2", PENDING)], "event again"),
        (0, vec![idle(), pod("ReadWriteMany"), attachment("n2", ATTACHED)], "create"),
        // No pod needs the volume. A Ready node keeps it for as long as it is in use.
        (0, vec![ready_node(Listed::Attached), attached()], "status delete"),
        (999, vec![ready_node(Listed::InUse), attached()], ""),
        // A revocation frees `v` even while it is in use, but only if the revocation names `v`.
        (0, vec![ready_node(Listed::InUse), attached(), revoked("v", "leaseDurationSeconds: 40")], "status delete"),
        (0, vec![ready_node(Listed::InUse), attached(), revoked("w", "leaseDurationSeconds: 40")], ""),
        // A holder shows that the node has since renewed its Lease, which ends the revocation.
        (0, vec![ready_node(Listed::InUse), attached(), revoked("v", "holderIdentity: n1")], ""),
        // An unreachable node loses the volume after 360 s unless a pod needs it, and at once if
        // the node is out of service. Each reconcile that checks the 360 s timer also requeues,
        // even the one that detaches.
        (350, vec![unreachable_node(Listed::InUse), attached()], "again"),
        (360, vec![unreachable_node(Listed::InUse), attached()], "status delete again"),
        (999, vec![unreachable_node(Listed::InUse), rwo_pod(), attached()], ""),
        (0, vec![out_of_service_node(Listed::InUse), attached()], "status delete"),
        // An undecodable pod does not prevent attaching, but prevents detaching.
        (0, vec![idle(), rwo_pod(), undecodable.into()], "create again"),
        (0, vec![ready_node(Listed::Attached), attached(), undecodable.into()], "again"),
        // The Node was deleted. Its volume is detached after 360 s.
        (0, vec![attached()], "again"),
        (360, vec![attached()], "delete again"),
    ];
    for (index, (waited, objects, expected)) in cases.into_iter().enumerate() {
        let plan = plan_after_waiting(waited, &super::CONTROLLER, "n1", &objects).await;
        let verbs = Vec::from_iter(plan.lines().filter_map(|line| line.split(' ').next()));
        assert_eq!(verbs.join(" "), expected, "case {index}: {plan}");
    }
}

#[tokio::test]
async fn a_shared_volume_needs_no_attacher_and_never_times_out() {
    let driver = caravel_pod::shared_fs::DRIVER;
    // Changes the objects' CSI driver to Caravel's built-in one for shared file systems.
    let shared = |objects: String| {
        let rename = |text: String, node| {
            text.replace(
                &attachment_name("d", "h", node),
                &attachment_name(driver, "h", node),
            )
        };
        let renamed = ["n1", "n2"].into_iter().fold(objects, rename);
        renamed
            .replace(": d,", &format!(": {driver},"))
            .replace("/d^", &format!("/{driver}^"))
    };
    let idle = || ready_node(Listed::Nowhere);
    // The columns are the objects and the expected steps, long after any timeout.
    #[rustfmt::skip] // a table
    let cases = [
        // Only a volume that is limited to one node needs a VolumeAttachment.
        (vec![idle(), pod("ReadWriteMany")], ""),
        (vec![idle(), pod("ReadWriteOnce")], "create"),
        // The controller itself marks the attachment as attached.
        (vec![idle(), pod("ReadWriteOnce"), attachment("n1", PENDING)], "status"),
        (vec![idle(), pod("ReadWriteOnce"), attachment("n2", ATTACHED)], "event again"),
        // An unreachable or deleted node keeps the volume, unless the node is out of service.
        (vec![unreachable_node(Listed::InUse), attachment("n1", ATTACHED)], ""),
        (vec![attachment("n1", ATTACHED)], ""),
        (vec![out_of_service_node(Listed::InUse), attachment("n1", ATTACHED)], "status delete"),
    ];
    for (index, (objects, expected)) in cases.into_iter().enumerate() {
        let objects = Vec::from_iter(objects.into_iter().map(shared));
        let plan = plan_after_waiting(9999, &super::CONTROLLER, "n1", &objects).await;
        let verbs = Vec::from_iter(plan.lines().filter_map(|line| line.split(' ').next()));
        assert_eq!(verbs.join(" "), expected, "case {index}: {plan}");
    }
}

#[tokio::test]
async fn only_a_refused_node_status_stops_the_writes_for_other_volumes() {
    // The node must detach the handle `h`, and attach the handle `other`.
    let objects = [
        ready_node(Listed::Attached),
        attachment("n1", ATTACHED),
        pod("ReadWriteOnce").replace("volumeHandle: h", "volumeHandle: other"),
    ];
    // The columns are the write that is refused, and the writes that are sent.
    for (refused, expected) in [("delete", "status delete create"), ("status", "status")] {
        let (store, executor) = cluster(&objects).await;
        let denial = ApiError::forbidden_because("", "", "", "denied");
        *executor.refuse.lock() = Some((refused.to_owned(), denial));
        let context = ReconcileContext {
            last: &Outcomes::default(),
            now: now(),
            settings: &Settings::default(),
            leader_since: now(),
            first_seen: &|_| now(),
        };
        let plan = super::reconcile(&store.snapshot().into(), &name("n1"), &context).unwrap();
        let execution = Execution {
            executor: &*executor,
            epoch: store.leadership().borrow().unwrap(),
            identity: "test",
            events: &mpsc::channel(1).0,
        };
        execution.plan(plan.actions, None).await;
        let sent = executor.log.lock().clone();
        let verbs = Vec::from_iter(sent.iter().filter_map(|line| line.split(' ').next()));
        assert_eq!(verbs.join(" "), expected, "{refused}");
    }
}
