//! Tests when a volume is attached and detached. Each case expects the first word of each step of
//! the reconcile: `create` and `delete` of a VolumeAttachment, a `status` update, an `event`, and
//! `again` for a requeue.

use caravel_api::csi::attachment_name;

use crate::testing::plan_after_waiting;

/// The volume's name in a Node's status: the driver `d` and the handle `h`.
const UNIQUE: &str = "kubernetes.io/csi/d^h";

/// The node `n1`. `in_use` puts the volume in its `volumesInUse`, and `listed` in its
/// `volumesAttached`.
fn node(is_ready: bool, in_use: bool, listed: bool, spec: &str) -> String {
    let ready = if is_ready { "True" } else { "Unknown" };
    let in_use = if in_use { UNIQUE } else { "" };
    let listed = listed.then(|| format!("{{name: {UNIQUE}, devicePath: ''}}"));
    format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, spec: {{{spec}}}, status: {{conditions: [{{type: Ready, status: '{ready}'}}],
          volumesInUse: [{in_use}], volumesAttached: [{}]}}}}",
        listed.unwrap_or_default()
    )
}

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
    let idle = || node(true, false, false, "");
    let (rwo_pod, attached) = (|| pod("ReadWriteOnce"), || attachment("n1", true));
    let tainted = "taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]";
    let needs_no_attach = "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: d}, spec: {attachRequired: false}}";
    let undecodable = "{apiVersion: v1, kind: Pod, metadata: {name: b, namespace: a}, spec: {nodeName: n1}, status: undecodable}";
    // The Lease of `n1`, with an annotation that says that the node has lost its right to use
    // `volume`. The annotation no longer applies once the node renews the Lease, which sets
    // `holderIdentity`.
    let revoked = |volume: &str, spec: &str| {
        format!(
            r#"{{apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {{{spec}}}, metadata: {{name: n1, namespace: kube-node-lease,
              annotations: {{caravel.io/fencing-revocation: '{{"volumes": ["{volume}"]}}'}}}}}}"#
        )
    };
    // The columns are the seconds since the first reconcile, the objects, and the expected steps.
    // The arguments of `node` are: is ready, volume is in use, volume is listed as attached, and
    // the spec.
    #[rustfmt::skip] // a table
    let cases = [
        (0, vec![idle(), rwo_pod()], "create"),
        (0, vec![idle(), rwo_pod(), needs_no_attach.into()], ""),
        (0, vec![idle(), rwo_pod(), attachment("n1", false)], ""),
        (0, vec![idle(), rwo_pod(), attached()], "status event"),
        (0, vec![node(true, true, true, ""), rwo_pod(), attached()], ""),
        (0, vec![idle(), rwo_pod(), attachment("n2", false)], "event again"),
        (0, vec![idle(), pod("ReadWriteMany"), attachment("n2", true)], "create"),
        (0, vec![node(true, false, true, ""), attached()], "status delete"),
        (999, vec![node(true, true, true, ""), attached()], ""),
        (0, vec![node(true, true, true, ""), attached(), revoked("v", "leaseDurationSeconds: 40")], "status delete"),
        (0, vec![node(true, true, true, ""), attached(), revoked("w", "leaseDurationSeconds: 40")], ""),
        (0, vec![node(true, true, true, ""), attached(), revoked("v", "holderIdentity: n1")], ""),
        (350, vec![node(false, true, true, ""), attached()], "again"),
        (360, vec![node(false, true, true, ""), attached()], "status delete again"),
        (999, vec![node(false, true, true, ""), rwo_pod(), attached()], ""),
        (0, vec![node(false, true, true, tainted), attached()], "status delete"),
        (0, vec![idle(), rwo_pod(), undecodable.into()], "create again"),
        (0, vec![node(true, false, true, ""), attached(), undecodable.into()], "again"),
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
    let idle = || node(true, false, false, "");
    let tainted = "taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]";
    // The columns are the objects and the expected steps, long after any timeout.
    #[rustfmt::skip] // a table
    let cases = [
        (vec![idle(), pod("ReadWriteMany")], ""),
        (vec![idle(), pod("ReadWriteOnce")], "create"),
        (vec![idle(), pod("ReadWriteOnce"), attachment("n1", false)], "status"),
        (vec![idle(), pod("ReadWriteOnce"), attachment("n2", true)], "event again"),
        (vec![node(false, true, true, ""), attachment("n1", true)], ""),
        (vec![attachment("n1", true)], ""),
        (vec![node(false, true, true, tainted), attachment("n1", true)], "status delete"),
    ];
    for (index, (objects, expected)) in cases.into_iter().enumerate() {
        let objects = Vec::from_iter(objects.into_iter().map(shared));
        let plan = plan_after_waiting(9999, &super::CONTROLLER, "n1", &objects).await;
        let verbs = Vec::from_iter(plan.lines().filter_map(|line| line.split(' ').next()));
        assert_eq!(verbs.join(" "), expected, "case {index}: {plan}");
    }
}
