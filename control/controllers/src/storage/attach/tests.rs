//! Tests when a volume is attached and detached.

use caravel_api::csi::attachment_name;

use crate::testing::plan_waited;

const UNIQUE: &str = "kubernetes.io/csi/d^h";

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
    let (once, own) = (|| pod("ReadWriteOnce"), || attachment("n1", true));
    let tainted = "taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]";
    let unattachable = "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: d}, spec: {attachRequired: false}}";
    let undecodable = "{apiVersion: v1, kind: Pod, metadata: {name: b, namespace: a}, spec: {nodeName: n1}, status: undecodable}";
    let revoked = |volume: &str, spec: &str| {
        format!(
            r#"{{apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {{{spec}}}, metadata: {{name: n1, namespace: kube-node-lease,
              annotations: {{caravel.io/fencing-revocation: '{{"volumes": ["{volume}"]}}'}}}}}}"#
        )
    };
    #[rustfmt::skip] // a table
    let cases = [
        (0, vec![idle(), once()], "create"),
        (0, vec![idle(), once(), unattachable.into()], ""),
        (0, vec![idle(), once(), attachment("n1", false)], ""),
        (0, vec![idle(), once(), own()], "status event"),
        (0, vec![node(true, true, true, ""), once(), own()], ""),
        (0, vec![idle(), once(), attachment("n2", false)], "event again"),
        (0, vec![idle(), pod("ReadWriteMany"), attachment("n2", true)], "create"),
        (0, vec![node(true, false, true, ""), own()], "status delete"),
        (999, vec![node(true, true, true, ""), own()], ""),
        (0, vec![node(true, true, true, ""), own(), revoked("v", "leaseDurationSeconds: 40")], "status delete"),
        (0, vec![node(true, true, true, ""), own(), revoked("w", "leaseDurationSeconds: 40")], ""),
        (0, vec![node(true, true, true, ""), own(), revoked("v", "holderIdentity: n1")], ""),
        (350, vec![node(false, true, true, ""), own()], "again"),
        (360, vec![node(false, true, true, ""), own()], "status delete again"),
        (999, vec![node(false, true, true, ""), once(), own()], ""),
        (0, vec![node(false, true, true, tainted), own()], "status delete"),
        (0, vec![idle(), once(), undecodable.into()], "create again"),
        (0, vec![node(true, false, true, ""), own(), undecodable.into()], "again"),
        (0, vec![own()], "again"),
        (360, vec![own()], "delete again"),
    ];
    for (index, (waited, objects, expected)) in cases.into_iter().enumerate() {
        let plan = plan_waited(waited, &super::CONTROLLER, "n1", &objects).await;
        let verbs = Vec::from_iter(plan.lines().filter_map(|line| line.split(' ').next()));
        assert_eq!(verbs.join(" "), expected, "case {index}: {plan}");
    }
}

#[tokio::test]
async fn a_shared_volume_needs_no_attacher_and_never_times_out() {
    let driver = caravel_pod::shared_fs::DRIVER;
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
        let plan = plan_waited(9999, &super::CONTROLLER, "n1", &objects).await;
        let verbs = Vec::from_iter(plan.lines().filter_map(|line| line.split(' ').next()));
        assert_eq!(verbs.join(" "), expected, "case {index}: {plan}");
    }
}
