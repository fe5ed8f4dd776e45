//! Decides which objects of a k3s or kubeadm cluster are carried over to Caravel, and which are
//! dropped because Caravel has their component built in. It also adapts the objects that are
//! carried over. It does no I/O.
//!
//! An object that is dropped is called *replaced*. [`select`] works in these steps:
//!
//! 1. `needs_traefik` finds the objects that need k3s's Traefik. If none does, Traefik is replaced.
//! 2. `component_of` finds the objects of each component that Caravel replaces.
//! 3. `mark_dependents` adds the objects that they own, such as CoreDNS's ReplicaSets and Pods.
//! 4. `adapt` rewrites the remaining objects where they depend on the old installation.

use super::export::{API_SERVICES, CRDS};
use super::freeze;
use super::object::{Object, text};
use crate::installation::{CARAVEL_STORAGE, Distribution, Installation};
use crate::settings::{Mapping, append};
use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY};
use caravel_net::node::MIGRATED_KUBELET;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

pub(crate) const HELM_CHARTS: &str = "helmcharts.helm.cattle.io";
pub(crate) const TOKEN_SECRET: &str = "kubernetes.io/service-account-token";
/// The annotation in which k3s records the kind of the object that an object was created for.
const OWNER_KIND: &str = "objectset.rio.cattle.io/owner-gvk";
const SELECTED_NODE: &str = "local.path.provisioner/selected-node";
/// The finalizers that are removed from all objects, because only k3s's own controllers would ever
/// remove them.
const K3S_FINALIZERS: [&str; 3] = [
    "svccontroller.k3s.cattle.io/daemonset",
    "wrangler.cattle.io/managed-etcd-controller",
    "wrangler.cattle.io/node",
];

/// The objects that every API server creates for itself.
const CONTROL_PLANE_OBJECTS: [&str; 7] = [
    "configmaps kube-system/extension-apiserver-authentication",
    "configmaps kube-system/kube-apiserver-legacy-service-account-token-tracking",
    "endpointslices.discovery.k8s.io default/kubernetes",
    "leases.coordination.k8s.io kube-system/kube-controller-manager",
    "leases.coordination.k8s.io kube-system/kube-scheduler",
    "servicecidrs.networking.k8s.io kubernetes",
    "services default/kubernetes",
];
/// The objects that kubeadm installs, each with the component that it belongs to.
const KUBEADM_OBJECTS: [(&str, Component); 15] = [
    (
        "clusterrolebindings.rbac.authorization.k8s.io kubeadm:node-proxier",
        Component::KubeProxy,
    ),
    (
        "clusterrolebindings.rbac.authorization.k8s.io system:coredns",
        Component::CoreDns,
    ),
    (
        "clusterroles.rbac.authorization.k8s.io system:coredns",
        Component::CoreDns,
    ),
    (
        "configmaps kube-public/cluster-info",
        Component::ControlPlane,
    ),
    ("configmaps kube-system/coredns", Component::CoreDns),
    ("configmaps kube-system/kube-proxy", Component::KubeProxy),
    (
        "configmaps kube-system/kubeadm-config",
        Component::ControlPlane,
    ),
    (
        "configmaps kube-system/kubelet-config",
        Component::ControlPlane,
    ),
    (
        "daemonsets.apps kube-system/kube-proxy",
        Component::KubeProxy,
    ),
    ("deployments.apps kube-system/coredns", Component::CoreDns),
    (
        "rolebindings.rbac.authorization.k8s.io kube-system/kube-proxy",
        Component::KubeProxy,
    ),
    (
        "roles.rbac.authorization.k8s.io kube-system/kube-proxy",
        Component::KubeProxy,
    ),
    ("serviceaccounts kube-system/coredns", Component::CoreDns),
    (
        "serviceaccounts kube-system/kube-proxy",
        Component::KubeProxy,
    ),
    ("services kube-system/kube-dns", Component::CoreDns),
];

/// A part of the old distribution that Caravel has built in, or does without.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    ControlPlane,
    CoreDns,
    HelmController,
    KubeProxy,
    LocalPath,
    MetricsServer,
    ServiceLb,
    Traefik,
}

#[derive(Default)]
pub struct Selection {
    pub kept: Vec<Object>,
    /// The objects that are dropped, each with the component that it belongs to.
    pub replaced: Vec<(Component, Object)>,
    /// The objects that only k3s's Traefik understands. If there are any, Traefik is carried over
    /// as an ordinary Helm release.
    pub traefik_users: Vec<String>,
}

/// If k3s's deploy controller has applied the object from a manifest, returns that manifest's name.
pub(crate) fn source_manifest(object: &Object) -> Option<&str> {
    let is_addon = object.annotation(OWNER_KIND) == Some("k3s.cattle.io/v1, Kind=Addon");
    object
        .annotation("objectset.rio.cattle.io/owner-name")
        .filter(|_| is_addon)
}

/// The component that one of k3s's own manifests belongs to.
pub(crate) fn component_of_manifest(addon: &str) -> Option<Component> {
    Some(match addon {
        "ccm" | "rolebindings" => Component::ControlPlane,
        "coredns" => Component::CoreDns,
        "local-storage" => Component::LocalPath,
        "aggregated-metrics-reader"
        | "auth-delegator"
        | "auth-reader"
        | "metrics-apiservice"
        | "metrics-server-deployment"
        | "metrics-server-service"
        | "resource-reader" => Component::MetricsServer,
        _ => return None,
    })
}

pub fn select(objects: Vec<Object>, installation: &Installation) -> Selection {
    let has_traefik = objects
        .iter()
        .any(|object| object.resource == HELM_CHARTS && source_manifest(object) == Some("traefik"));
    let users = objects
        .iter()
        .filter(|object| has_traefik && needs_traefik(object));
    let traefik_users = Vec::from_iter(users.map(Object::to_string));
    let replaces_traefik = has_traefik && traefik_users.is_empty();
    // For each object, this is the component that it belongs to, or `None` if it is carried over.
    let mut components = Vec::from_iter(
        objects
            .iter()
            .map(|object| component_of(object, installation, replaces_traefik)),
    );
    // Each pass follows one level of ownership.
    loop {
        let has_marked_more = mark_dependents(&objects, &mut components);
        if !has_marked_more {
            break;
        }
    }
    let mut selection = Selection {
        traefik_users,
        ..Selection::default()
    };
    for (mut object, component) in objects.into_iter().zip(components) {
        if let Some(component) = component {
            selection.replaced.push((component, object));
        } else {
            adapt(&mut object, installation.storage.as_deref());
            selection.kept.push(object);
        }
    }
    selection
}

/// The replaced component that the object belongs to, or `None` if the object is carried over.
fn component_of(
    object: &Object,
    installation: &Installation,
    replaces_traefik: bool,
) -> Option<Component> {
    let of_distribution = match installation.distribution {
        Distribution::K3s => of_k3s(object, replaces_traefik),
        Distribution::Kubeadm => of_kubeadm(object),
    };
    of_distribution.or_else(|| is_of_control_plane(object).then_some(Component::ControlPlane))
}

fn of_kubeadm(object: &Object) -> Option<Component> {
    let id = object.to_string();
    let (_, component) = KUBEADM_OBJECTS.iter().find(|(known, _)| *known == id)?;
    Some(*component)
}

/// Whether the object belongs to the old control plane, in any distribution.
fn is_of_control_plane(object: &Object) -> bool {
    let is_of_kind = match object.resource.as_str() {
        // An APIService without a Service stands for an API that the API server serves itself.
        API_SERVICES => object.text("/spec/service/name").is_empty(),
        // An approved request would give an old kubelet a certificate of the new CA.
        "certificatesigningrequests.certificates.k8s.io" => {
            let signer = object.text("/spec/signerName");
            signer.starts_with("kubernetes.io/") && signer.contains("kubelet")
        }
        "clustertrustbundles.certificates.k8s.io" => object
            .text("/spec/signerName")
            .starts_with("kubernetes.io/"),
        // Such an IPAddress is the API server's record that a Service's cluster IP is allocated.
        "ipaddresses.networking.k8s.io" => object.text("/spec/parentRef/resource") == "services",
        "leases.coordination.k8s.io" => object.label("apiserver.kubernetes.io/identity").is_some(),
        // A mirror pod only represents a static pod, such as kubeadm's etcd.
        "pods" => object.annotation("kubernetes.io/config.mirror").is_some(),
        "secrets" => object.text("/type") == "bootstrap.kubernetes.io/token",
        _ => false,
    };
    // The API server maintains its default FlowSchemas and priority levels itself.
    let is_default_flow_control =
        object.annotation("apf.kubernetes.io/autoupdate-spec") == Some("true");
    // This policy and its binding block writes to the old cluster during the migration.
    let is_freeze_policy =
        object.group() == "admissionregistration.k8s.io" && object.name() == freeze::POLICY_NAME;
    is_of_kind
        || is_default_flow_control
        || is_freeze_policy
        || CONTROL_PLANE_OBJECTS.contains(&object.to_string().as_str())
}

/// The k3s component that the object belongs to, or `None` if the object is carried over.
fn of_k3s(object: &Object, replaces_traefik: bool) -> Option<Component> {
    // A CRD counts as part of the API group that it defines.
    let group = if object.resource == CRDS {
        object.text("/spec/group")
    } else {
        object.group()
    };
    let name = object.name();
    // k3s keeps its own state in these objects.
    let is_k3s_state = object.namespace() == "kube-system"
        && match object.plural() {
            "secrets" => name == "k3s-serving" || name.ends_with(".node-password.k3s"),
            "leases" | "configmaps" => {
                name == "k3s"
                    || name.starts_with("k3s-etcd")
                    || name == "k3s-cloud-controller-manager"
            }
            _ => false,
        };
    // The first match decides. Most components are recognized by an API group, a label or a name.
    // The rest are recognized by the k3s manifest that the object was applied from.
    if group == "helm.cattle.io"
        || object.annotation(OWNER_KIND) == Some("helm.cattle.io/v1, Kind=HelmChart")
    {
        Some(Component::HelmController)
    } else if group == "k3s.cattle.io" || is_k3s_state {
        Some(Component::ControlPlane)
    } else if object
        .label("svccontroller.k3s.cattle.io/svcname")
        .is_some()
    {
        Some(Component::ServiceLb)
    } else if replaces_traefik && is_of_traefik(object) {
        Some(Component::Traefik)
    } else if object.plural() == "storageclasses" {
        // k3s's StorageClass is carried over, because claims refer to it and Caravel's built-in
        // provisioner serves it.
        None
    } else {
        source_manifest(object).and_then(component_of_manifest)
    }
}

/// Whether the object is part of the Helm release of k3s's Traefik. Traefik's CRDs are in another
/// release, and are carried over.
fn is_of_traefik(object: &Object) -> bool {
    // Helm annotates each object of a release, and labels the Secrets that store the release.
    let is_in_release = object.annotation("meta.helm.sh/release-name") == Some("traefik")
        && object.annotation("meta.helm.sh/release-namespace") == Some("kube-system");
    let stores_release = object.label("owner") == Some("helm")
        && object.label("name") == Some("traefik")
        && object.namespace() == "kube-system";
    is_in_release || stores_release
}

fn needs_traefik(object: &Object) -> bool {
    let is_traefik_kind = matches!(object.group(), "traefik.io" | "traefik.containo.us");
    let is_traefik_config =
        object.resource == "helmchartconfigs.helm.cattle.io" && object.name() == "traefik";
    (is_traefik_kind && !is_of_traefik(object)) || is_traefik_config
}

/// Marks an object as replaced if all its owners are replaced, and an Endpoints object if its
/// Service is replaced. `components` has an entry for each object, which is `None` while the object
/// is carried over. Returns whether any entry changed.
fn mark_dependents(objects: &[Object], components: &mut [Option<Component>]) -> bool {
    let mut by_uid = BTreeMap::new();
    let mut replaced_services = BTreeMap::new();
    for (object, component) in objects.iter().zip(components.iter()) {
        if let Some(component) = *component {
            by_uid.insert(object.uid(), component);
            if object.resource == "services" {
                replaced_services.insert((object.namespace(), object.name()), component);
            }
        }
    }
    let mut has_marked = false;
    for (object, component) in objects.iter().zip(components) {
        if component.is_some() {
            continue;
        }
        *component = if object.resource == "endpoints" {
            replaced_services
                .get(&(object.namespace(), object.name()))
                .copied()
        } else {
            component_of_owners(object, &by_uid)
        };
        has_marked |= component.is_some();
    }
    has_marked
}

/// The component of the object's owners, or `None` if it has no owner or one that is carried over.
/// Of several components, the one that sorts first is returned.
fn component_of_owners(
    object: &Object,
    replaced_by_uid: &BTreeMap<&str, Component>,
) -> Option<Component> {
    let mut components = Vec::new();
    for owner in object.owners().iter() {
        let component = replaced_by_uid.get(text(owner, "/uid"))?;
        components.push(*component);
    }
    components.into_iter().min()
}

fn adapt(object: &mut Object, storage: Option<&Path>) {
    if let Some(Value::Array(finalizers)) = object.json.pointer_mut("/metadata/finalizers") {
        finalizers.retain(|finalizer| !K3S_FINALIZERS.iter().any(|name| finalizer == name));
    }
    match object.resource.as_str() {
        // Mark the Node as migrated, with the version of its old kubelet.
        "nodes" => {
            let version = object.text("/status/nodeInfo/kubeletVersion").to_owned();
            object.json["metadata"]["annotations"][MIGRATED_KUBELET] = version.into();
        }
        // Remove the token, so that the token controller issues one that is signed with the new
        // key.
        "secrets" if object.text("/type") == TOKEN_SECRET => {
            if let Some(Value::Object(data)) = object.json.get_mut("data") {
                data.remove("token");
            }
        }
        "persistentvolumes" => adapt_volume(object, storage),
        _ => {}
    }
}

/// Rewrites a volume's path from below k3s's directory of local volumes, `storage`, to Caravel's.
fn adapt_volume(volume: &mut Object, storage: Option<&Path>) {
    for source in ["local", "hostPath"] {
        let path = Path::new(volume.text(&format!("/spec/{source}/path")));
        let below = storage.and_then(|storage| path.strip_prefix(storage).ok());
        if let Some(below) = below.filter(|below| !below.as_os_str().is_empty()) {
            let moved = Path::new(CARAVEL_STORAGE).join(below);
            volume.json["spec"][source]["path"] = moved.display().to_string().into();
        }
    }
    // Earlier releases of local-path-provisioner did not record the volume's node. Without that
    // annotation, the volume's data would never be deleted.
    if volume.annotation(PROVISIONED_BY) == Some(LOCAL_PATH)
        && volume.annotation(SELECTED_NODE).is_none()
    {
        let node = volume
            .text("/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0")
            .to_owned();
        if !node.is_empty() {
            volume.json["metadata"]["annotations"][SELECTED_NODE] = node.into();
        }
    }
}

impl Selection {
    /// Turns off each built-in component that would compete with a carried-over add-on. `keys` is
    /// Caravel's configuration.
    pub fn add_settings(&self, distribution: Distribution, keys: &mut Mapping) {
        if !self.traefik_users.is_empty() {
            append(keys, "disable", "ingress".into());
        }
        let is_provisioner = |object: &Object| {
            let image = object.text("/spec/template/spec/containers/0/image");
            object.plural() == "deployments" && image.contains("local-path-provisioner")
        };
        if self.kept.iter().any(is_provisioner) {
            append(keys, "disable", "local-storage".into());
        }
        let has_proxy = self.replaced.iter().any(|(component, object)| {
            *component == Component::KubeProxy && object.plural() == "daemonsets"
        });
        // A kubeadm cluster without kube-proxy has something else that implements Services.
        if distribution == Distribution::Kubeadm && !has_proxy {
            keys.insert("disable-kube-proxy".into(), true.into());
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
