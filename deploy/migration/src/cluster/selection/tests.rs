//! Tests which objects of a k3s or kubeadm cluster are carried over to Caravel, and which are
//! dropped because a built-in component replaces them.

use super::Component::*;
use super::*;
use crate::installation::K3S_STORAGE;
use serde_json::json;

pub(crate) fn installation(distribution: Distribution) -> Installation {
    Installation {
        distribution,
        is_server: true,
        unit: "k3s.service".into(),
        root: "/var/lib/rancher/k3s".into(),
        programs: None,
        storage: Some(K3S_STORAGE.into()),
        admin_kubeconfig: "/etc/rancher/k3s/k3s.yaml".into(),
    }
}

/// Parses `RESOURCE [NAMESPACE/]NAME YAML`. The UID is the name, unless the YAML has one.
/// `ADDON=NAME` stands for the annotations of an object that k3s applied from its manifest NAME,
/// and `TRAEFIK` for those of an object in Traefik's Helm release.
pub(crate) fn object(line: &str) -> Object {
    let addon = format!(
        "{OWNER_KIND}: 'k3s.cattle.io/v1, Kind=Addon', objectset.rio.cattle.io/owner-name: "
    );
    let release = "meta.helm.sh/release-name: traefik, meta.helm.sh/release-namespace: kube-system";
    Object::parse(&line.replace("ADDON=", &addon).replace("TRAEFIK", release))
}

/// Each row is an object, and the replaced component that it belongs to, or `None` if it is carried
/// over. Asserts that `select` classifies each object in this way, and returns the settings that
/// Caravel gets for these objects.
fn check(distribution: Distribution, rows: &[(&str, Option<Component>)]) -> Mapping {
    let objects = rows.iter().map(|(line, _)| object(line)).collect();
    let selection = select(objects, &installation(distribution));
    for (line, expected) in rows {
        let id = object(line).to_string();
        let found = selection
            .replaced
            .iter()
            .find(|(_, object)| object.to_string() == id);
        assert_eq!(found.map(|(component, _)| *component), *expected, "{line}");
    }
    let mut keys = Mapping::new();
    selection.add_settings(distribution, &mut keys);
    keys
}

const CHART: &str = "helmcharts.helm.cattle.io kube-system/traefik {metadata: {uid: chart, annotations: {ADDON=traefik}}}";
const TRAEFIK: &str = "deployments.apps kube-system/traefik {metadata: {annotations: {TRAEFIK}}}";

#[test]
fn the_bundled_components_of_k3s_are_replaced_with_their_dependents() {
    let rows = [
        // The Pod and its ReplicaSet are dropped with the Deployment that owns them.
        (
            "pods kube-system/coredns-1-a {metadata: {ownerReferences: [{uid: coredns-1}]}}",
            Some(CoreDns),
        ),
        (
            "replicasets.apps kube-system/coredns-1 {metadata: {ownerReferences: [{uid: coredns}]}}",
            Some(CoreDns),
        ),
        (
            "deployments.apps kube-system/coredns {metadata: {annotations: {ADDON=coredns}}}",
            Some(CoreDns),
        ),
        // An object stays if one of its owners stays.
        (
            "configmaps a/shared {metadata: {ownerReferences: [{uid: coredns}, {uid: mine}]}}",
            None,
        ),
        (
            "deployments.apps a/mine {metadata: {annotations: {ADDON=mine}}}",
            None,
        ),
        // k3s's StorageClass stays, because claims refer to it.
        (
            "storageclasses.storage.k8s.io local-path {metadata: {annotations: {ADDON=local-storage}}}",
            None,
        ),
        (
            "apiservices.apiregistration.k8s.io v1beta1.metrics.k8s.io {metadata: {annotations: {ADDON=metrics-apiservice}}, spec: {service: {name: a}}}",
            Some(MetricsServer),
        ),
        (
            "apiservices.apiregistration.k8s.io v1.a.example {spec: {service: {name: a}}}",
            None,
        ),
        // Without a Service, this is one of the API server's own APIs.
        (
            "apiservices.apiregistration.k8s.io v1.apps",
            Some(ControlPlane),
        ),
        (
            "daemonsets.apps kube-system/svclb-a {metadata: {labels: {svccontroller.k3s.cattle.io/svcname: a}}}",
            Some(ServiceLb),
        ),
        (
            "secrets kube-system/a.node-password.k3s",
            Some(ControlPlane),
        ),
        (
            "secrets kube-system/sh.helm.release.v1.traefik.v1 {metadata: {labels: {owner: helm, name: traefik}}}",
            Some(Traefik),
        ),
        // A Traefik release outside `kube-system` is the user's.
        (
            "secrets a/sh.helm.release.v1.traefik.v1 {metadata: {labels: {owner: helm, name: traefik}}}",
            None,
        ),
        // The migration itself has created this, to block writes to the old cluster.
        (
            "validatingadmissionpolicybindings.admissionregistration.k8s.io caravel-migration",
            Some(ControlPlane),
        ),
        (CHART, Some(HelmController)),
        (TRAEFIK, Some(Traefik)),
    ];
    assert!(check(Distribution::K3s, &rows).is_empty());
}

#[test]
fn traefik_stays_if_the_user_installed_it_or_needs_it() {
    // Without k3s's HelmChart, Traefik was installed by the user.
    assert!(check(Distribution::K3s, &[(TRAEFIK, None)]).is_empty());
    // An IngressRoute needs Traefik.
    let rows = [
        (CHART, Some(HelmController)),
        (TRAEFIK, None),
        ("ingressroutes.traefik.io a/b", None),
    ];
    assert_eq!(
        check(Distribution::K3s, &rows)["disable"],
        json!(["ingress"])
    );
}

#[test]
fn the_add_ons_of_kubeadm_are_replaced_and_its_administrators_stay() {
    let rows = [
        ("services kube-system/kube-dns", Some(CoreDns)),
        ("endpoints kube-system/kube-dns", Some(CoreDns)),
        (
            "clusterrolebindings.rbac.authorization.k8s.io kubeadm:cluster-admins",
            None,
        ),
        (
            "pods kube-system/etcd-a {metadata: {annotations: {kubernetes.io/config.mirror: a}}}",
            Some(ControlPlane),
        ),
        (
            "certificatesigningrequests.certificates.k8s.io a {spec: {signerName: kubernetes.io/kubelet-serving}}",
            Some(ControlPlane),
        ),
        ("daemonsets.apps kube-system/kube-proxy", Some(KubeProxy)),
    ];
    assert!(check(Distribution::Kubeadm, &rows).is_empty());
    let without_kube_proxy = &rows[..rows.len() - 1];
    assert_eq!(
        check(Distribution::Kubeadm, without_kube_proxy)["disable-kube-proxy"],
        true
    );
}

#[test]
fn an_object_is_adapted_only_where_it_depends_on_the_old_installation() {
    // Each row has an object, a JSON pointer into it, and the value there after the migration.
    for (line, pointer, expected) in [
        (
            "nodes a {metadata: {finalizers: [wrangler.cattle.io/node, a.example/b]}}",
            "/metadata/finalizers",
            json!(["a.example/b"]),
        ),
        (
            "nodes a {status: {nodeInfo: {kubeletVersion: v1.34.3}}}",
            "/metadata/annotations",
            json!({MIGRATED_KUBELET: "v1.34.3"}),
        ),
        (
            "persistentvolumes a {spec: {local: {path: /var/lib/rancher/k3s/storage/pvc-1}}}",
            "/spec",
            json!({"local": {"path": "/var/lib/caravel/node/volumes/pvc-1"}}),
        ),
        // `storage2` is not k3s's directory `storage`, so the path is unchanged.
        (
            "persistentvolumes a {spec: {hostPath: {path: /var/lib/rancher/k3s/storage2/a}}}",
            "/spec",
            json!({"hostPath": {"path": "/var/lib/rancher/k3s/storage2/a"}}),
        ),
        (
            "secrets a/b {type: kubernetes.io/service-account-token, data: {token: YQ==}}",
            "/data",
            json!({}),
        ),
        (
            "secrets a/b {type: Opaque, data: {token: YQ==}}",
            "/data",
            json!({"token": "YQ=="}),
        ),
    ] {
        let selection = select(vec![object(line)], &installation(Distribution::K3s));
        assert_eq!(
            selection.kept[0].json.pointer(pointer),
            Some(&expected),
            "{line}"
        );
    }
}
