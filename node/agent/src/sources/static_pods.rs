//! Static pods, which come from this node's own manifests. The *source* of a manifest is a file in
//! a directory, or the response from a URL.
//!
//! A static pod's UID is a hash of its manifest, so a changed manifest is a different pod. The API
//! has only a read-only copy of the pod, the mirror pod. Follows `pkg/kubelet/config`.

pub(crate) mod mirror;
pub(crate) mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::annotation;
use caravel_node_state::pods::STATIC_UID_DIGITS;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::pod::steps::status_writer::MIRROR;

const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
/// The first hex digit of a static pod's UID says whether the pod came from the URL or from a file.
/// After a restart, the daemon needs the source of each pod that it finds in the runtime, and the
/// runtime does not record the source.
const URL_UID_PREFIX: char = 'e';
const FILE_UID_PREFIX: char = 'f';
/// The fields of a pod's spec that name API objects. Static pods may not use them.
const REFERENCES: [&str; 4] = [
    "imagePullSecrets",
    "resourceClaims",
    "serviceAccount",
    "serviceAccountName",
];
/// An allowlist for volumes, projected volumes and environment variables. Each row has the name of
/// a field, and the keys that a static pod may use in that field, separated by spaces. Any other
/// key may need an API object and is refused, including keys that Kubernetes adds later.
const ALLOWED_KEYS: [(&str, &str); 4] = [
    (
        "volumes",
        "name downwardAPI emptyDir hostPath image nfs projected",
    ),
    ("sources", "downwardAPI"),
    ("valueFrom", "fieldRef fileKeyRef resourceFieldRef"),
    ("envFrom", "prefix"),
];

/// The static pods that this node should run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DesiredPods {
    /// The pods, by UID.
    pub pods: BTreeMap<String, Arc<Pod>>,
    /// Whether the directory and each of its files have been read since the daemon started.
    pub is_directory_read: bool,
    /// Whether the URL has responded since the daemon started.
    pub is_url_read: bool,
}

impl DesiredPods {
    /// Whether this static pod's source has been read and does not contain the pod.
    pub fn is_removed(&self, uid: &str) -> bool {
        let is_read = if uid.starts_with(URL_UID_PREFIX) {
            self.is_url_read
        } else {
            self.is_directory_read
        };
        is_read && !self.pods.contains_key(uid)
    }

    /// Whether the static pod with this UID must give way to another one of its name. That is known
    /// even if some source has not been read.
    pub fn is_replaced(&self, uid: &str, namespace: &str, name: &str) -> bool {
        let mut all = self.pods.values().map(|pod| &pod.metadata);
        !self.pods.contains_key(uid)
            && all.any(|other| other.namespace() == namespace && other.name() == name)
    }
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum InvalidPod {
    #[error("remove the annotation {MIRROR}")]
    IsMirror,
    #[error("a static pod may not refer to objects of the API, as {0} does")]
    Reference(String),
}

/// Turns a manifest's pod into the static pod that runs on this node. `source` is `file` or `http`.
///
/// For example, a file's pod `web` becomes `web-node1` on the node `node1`. Its UID is `f` followed
/// by the start of a hash of its name, source, metadata and spec.
fn for_node(mut pod: Pod, node: &str, source: &str) -> Result<Pod, InvalidPod> {
    if annotation(&pod.metadata, MIRROR).is_some() {
        return Err(InvalidPod::IsMirror);
    }
    let spec = pod
        .spec
        .as_ref()
        .map(caravel_codec::to_value)
        .unwrap_or_default();
    // Refuse a pod that refers to an API object. An empty string or list refers to nothing.
    let is_set = |field: &&str| {
        spec.get(field).is_some_and(|value| {
            value != "" && value.as_array().is_none_or(|items| !items.is_empty())
        })
    };
    if let Some(field) = REFERENCES.into_iter().find(is_set) {
        return Err(InvalidPod::Reference(field.to_owned()));
    }
    if let Some(field) = first_forbidden_key(&spec, None) {
        return Err(InvalidPod::Reference(field.to_owned()));
    }
    let name = format!("{}-{node}", pod.metadata.name());
    let identity = serde_json::json!([
        name,
        source,
        pod.metadata.namespace,
        pod.metadata.labels,
        pod.metadata.annotations,
        spec
    ]);
    let mut uid = hex::encode(Sha256::digest(identity.to_string()));
    let prefix = if source == "http" {
        URL_UID_PREFIX
    } else {
        FILE_UID_PREFIX
    };
    uid.insert(0, prefix);
    uid.truncate(STATIC_UID_DIGITS);
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.extend([
        (SOURCE_ANNOTATION.into(), source.into()),
        (HASH_ANNOTATION.into(), uid.clone()),
    ]);
    (pod.metadata.name, pod.metadata.uid, pod.status) = (Some(name), Some(uid), None);
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = Some(node.to_owned());
    // Tolerate every `NoExecute` taint, because evicting the mirror would not stop the pod.
    spec.tolerations.get_or_insert_default().push(Toleration {
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        ..Toleration::default()
    });
    Ok(pod)
}

/// Searches `value` recursively, and returns the first key that `ALLOWED_KEYS` forbids. `allowed`
/// lists the keys that `value` itself may have, or is `None` if it may have any key.
///
/// For example, in `{"volumes": [{"name": "a", "secret": {}}]}` the row `volumes` applies to each
/// item of that list. The row allows `name` but not `secret`, so the result is `secret`.
fn first_forbidden_key<'a>(value: &'a Value, allowed: Option<&str>) -> Option<&'a str> {
    match value {
        Value::Array(items) => items
            .iter()
            .find_map(|item| first_forbidden_key(item, allowed)),
        Value::Object(members) => members.iter().find_map(|(name, member)| {
            if allowed.is_some_and(|allowed| allowed.split(' ').all(|field| field != name)) {
                return Some(name.as_str());
            }
            let inner = ALLOWED_KEYS.iter().find(|(field, _)| field == name);
            first_forbidden_key(member, inner.map(|(_, allowed)| *allowed))
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_node_state::pods::is_static;
    use serde_json::json;

    fn static_pod(container: Value, node: &str) -> Result<Pod, InvalidPod> {
        let pod = json!({"metadata": {"name": "web"}, "spec": {"nodeSelector": {"secret": "yes"}, "containers": [container]}});
        for_node(serde_json::from_value(pod).unwrap(), node, "file")
    }

    #[test]
    fn the_uid_follows_the_manifest_and_the_node() {
        let uid = |image, node| {
            static_pod(json!({"name": "c", "image": image}), node)
                .unwrap()
                .metadata
                .uid
                .unwrap()
        };
        assert!(is_static(&uid("a", "n")) && !is_static("0b1c2d3e-0000-4000-8000-000000000000"));
        assert_eq!(uid("a", "n"), uid("a", "n"));
        assert_ne!(uid("a", "n"), uid("b", "n"));
        assert_ne!(uid("a", "n"), uid("a", "m"));
    }

    #[test]
    fn a_pod_counts_as_removed_only_once_its_own_source_was_read() {
        let wanted = DesiredPods {
            is_directory_read: true,
            ..DesiredPods::default()
        };
        let uid = |source| {
            let pod = for_node(Pod::default(), "n", source).unwrap();
            pod.metadata.uid.unwrap()
        };
        assert!(wanted.is_removed(&uid("file")) && !wanted.is_removed(&uid("http")));
    }

    #[test]
    fn the_error_names_the_field_that_refers_to_an_api_object() {
        let refusal = static_pod(
            json!({"name": "c", "envFrom": [{"configMapRef": {"name": "m"}}]}),
            "n",
        );
        assert!(refusal.unwrap_err().to_string().contains("configMapRef"));
    }

    #[test]
    fn volumes_and_variables_that_need_an_api_object_are_refused() {
        let projected =
            |source: &str| json!({"volumes": [{"projected": {"sources": [{source: {}}]}}]});
        let variable =
            |source: &str| json!({"initContainers": [{"env": [{"valueFrom": {source: {}}}]}]});
        for (spec, refused) in [
            (
                json!({"volumes": [{"name": "a", "hostPath": {}}], "resourceClaims": []}),
                None,
            ),
            (projected("downwardAPI"), None),
            (variable("fieldRef"), None),
            (variable("secretKeyRef"), Some("secretKeyRef")),
            (projected("clusterTrustBundle"), Some("clusterTrustBundle")),
            (projected("podCertificate"), Some("podCertificate")),
            (json!({"volumes": [{"csi": {}}]}), Some("csi")),
            (json!({"resourceClaims": [{}]}), Some("resourceClaims")),
            (
                json!({"serviceAccountName": "a"}),
                Some("serviceAccountName"),
            ),
        ] {
            let pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            let refusal = refused.map(|field| InvalidPod::Reference(field.into()));
            assert_eq!(for_node(pod, "n", "file").err(), refusal);
        }
    }
}
