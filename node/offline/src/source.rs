//! Decides what a node's offline cache holds: a few lists, and whatever the node's pods refer to.
//! The node runs its pods from that cache while no API server is reachable. This module does no
//! I/O.
//!
//! A [`Source`] is something to cache: a list, a single object or a token. Its objects form one
//! *section* of the cached [`Snapshot`].

use std::collections::BTreeSet;

use caravel_api::ObjectMetaExt;
use caravel_ingress_rules::{is_built_in, node_selector};
use k8s_openapi::Resource;
use k8s_openapi::api::authentication::v1::TokenRequestSpec;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ConfigMap, Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, ServiceCIDR};
use k8s_openapi::api::node::v1::RuntimeClass;

use crate::snapshot::{Snapshot, core_path};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Source {
    Pods,
    Services,
    EndpointSlices,
    Nodes,
    /// The node's NetworkPolicies.
    Policies,
    ServiceCidrs,
    Ingresses,
    IngressClasses,
    IngressCertificates,
    TrustBundles,
    /// A ConfigMap, by namespace and name.
    ConfigMap(String, String),
    Secret(String, String),
    /// A PersistentVolumeClaim, identified by the pod that uses it and by the claim's name. Claims
    /// are not watched, so the cache would miss that a claim was deleted and created again.
    /// Including the pod makes this a new source for each new pod, so that the claim is read again.
    Claim(PodRef, String),
    /// A PersistentVolume, identified by the pod that uses it and by the volume's name. It is also
    /// read again for each new pod, because restoring or moving a volume changes its directory.
    Volume(PodRef, String),
    RuntimeClass(String),
    Token {
        pod: PodRef,
        account: String,
        /// The token's audience, or empty for the API server's default.
        audience: String,
        seconds: i64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PodRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// The sources without which no pod can start. The cache file is not written until each has been
/// read.
pub(crate) const ESSENTIAL: [Source; 5] = [
    Source::Pods,
    Source::Services,
    Source::EndpointSlices,
    Source::Nodes,
    Source::Policies,
];

impl Source {
    /// Returns the API path, which is the key of the source's section.
    pub fn path(&self) -> String {
        match self {
            Self::Pods => list_path::<Pod>(),
            Self::Services => list_path::<Service>(),
            Self::EndpointSlices => list_path::<EndpointSlice>(),
            Self::Nodes => list_path::<Node>(),
            Self::Policies => caravel_pod::policy_feed::PATH.into(),
            Self::ServiceCidrs => list_path::<ServiceCIDR>(),
            Self::Ingresses => list_path::<Ingress>(),
            Self::IngressClasses => list_path::<IngressClass>(),
            Self::IngressCertificates => caravel_ingress_rules::feed::PATH.into(),
            Self::TrustBundles => list_path::<ClusterTrustBundle>(),
            Self::ConfigMap(namespace, name) => object_path::<ConfigMap>(namespace, name),
            Self::Secret(namespace, name) => object_path::<Secret>(namespace, name),
            Self::Claim(pod, name) => object_path::<PersistentVolumeClaim>(&pod.namespace, name),
            Self::Volume(_, name) => format!("{}/{name}", list_path::<PersistentVolume>()),
            Self::RuntimeClass(name) => format!("{}/{name}", list_path::<RuntimeClass>()),
            Self::Token {
                pod,
                account,
                audience,
                seconds,
            } => {
                let path = object_path::<ServiceAccount>(&pod.namespace, account) + "/token";
                token_path(&path, &pod.uid, audience, *seconds)
            }
        }
    }

    pub fn dns_settings() -> Self {
        let (namespace, name) = caravel_dns::CONFIG_MAP;
        Self::ConfigMap(namespace.into(), name.into())
    }
}

fn list_path<K: Resource>() -> String {
    let prefix = if K::GROUP.is_empty() { "api" } else { "apis" };
    format!("/{prefix}/{}/{}", K::API_VERSION, K::URL_PATH_SEGMENT)
}

/// Returns the path of a namespaced object in the core group.
fn object_path<K: Resource>(namespace: &str, name: &str) -> String {
    core_path(K::URL_PATH_SEGMENT, namespace, name)
}

fn token_path(path: &str, uid: &str, audience: &str, seconds: i64) -> String {
    format!("{path}?pod={uid}&seconds={seconds}&audience={audience}")
}

/// Returns the key of the section that holds the response to a TokenRequest posted to `path`.
pub(crate) fn requested_token(path: &str, spec: &TokenRequestSpec) -> Option<String> {
    let uid = spec.bound_object_ref.as_ref()?.uid.as_ref()?;
    let audience = spec.audiences.as_deref().unwrap_or_default().join(",");
    Some(token_path(path, uid, &audience, spec.expiration_seconds?))
}

/// Returns the sources to cache. The set grows as sections arrive: a pod names a claim, and the
/// claim names a volume.
pub(crate) fn wanted(snapshot: &Snapshot, node: &str) -> BTreeSet<Source> {
    let mut sources = BTreeSet::from(ESSENTIAL);
    sources.extend([
        Source::ServiceCidrs,
        Source::Ingresses,
        Source::IngressClasses,
        Source::dns_settings(),
    ]);
    if serves_ingresses(snapshot, node) {
        sources.insert(Source::IngressCertificates);
    }
    for pod in snapshot.objects::<Pod>(&Source::Pods.path()) {
        sources.extend(references(&pod));
    }
    let mut volumes = Vec::new();
    for source in &sources {
        if let Source::Claim(pod, _) = source {
            for claim in snapshot.objects::<PersistentVolumeClaim>(&source.path()) {
                let name = claim.spec.and_then(|spec| spec.volume_name);
                let name = name.filter(|name| !name.is_empty());
                volumes.extend(name.map(|name| Source::Volume(pod.clone(), name)));
            }
        }
    }
    sources.extend(volumes);
    sources
}

/// Whether there are Ingresses, and a built-in IngressClass selects the node.
fn serves_ingresses(snapshot: &Snapshot, node: &str) -> bool {
    let node_labels = || {
        let json = snapshot.0.get(&Source::Nodes.path())?.get(node)?;
        let own: Node = caravel_codec::from_slice(json.text().as_bytes()).ok()?;
        own.metadata.labels
    };
    let ingresses = snapshot.0.get(&Source::Ingresses.path());
    let mut classes = snapshot.objects::<IngressClass>(&Source::IngressClasses.path());
    ingresses.is_some_and(|all| !all.is_empty())
        && classes.any(|class| {
            is_built_in(&class) && node_selector(&class).matches(&node_labels().unwrap_or_default())
        })
}

fn references(pod: &Pod) -> Vec<Source> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let owner = PodRef {
        namespace: pod.metadata.namespace().into(),
        name: pod.metadata.name().into(),
        uid: pod.metadata.uid().into(),
    };
    let mut needs = caravel_volumes::needs(pod);
    for container in caravel_pod::spec::containers(spec) {
        let (config_maps, secrets) = caravel_volumes::env_needs(container);
        needs.config_maps.extend(config_maps);
        needs.secrets.extend(secrets);
    }
    let pull_secrets = spec.image_pull_secrets.iter().flatten();
    needs
        .secrets
        .extend(pull_secrets.map(|secret| secret.name.clone()));
    let is_named = |name: &String| !name.is_empty();
    let account = spec.service_account_name.clone().filter(is_named);

    let mut sources = Vec::new();
    for name in needs.config_maps.into_iter().filter(is_named) {
        sources.push(Source::ConfigMap(owner.namespace.clone(), name));
    }
    for name in needs.secrets.into_iter().filter(is_named) {
        sources.push(Source::Secret(owner.namespace.clone(), name));
    }
    for name in needs.claims {
        sources.push(Source::Claim(owner.clone(), name));
    }
    for token in needs.tokens {
        sources.push(Source::Token {
            pod: owner.clone(),
            account: account.clone().unwrap_or_else(|| "default".into()),
            audience: token.audience,
            seconds: token.expiration_seconds,
        });
    }
    if needs.trust_bundles {
        sources.push(Source::TrustBundles);
    }
    let class = spec.runtime_class_name.clone().filter(is_named);
    sources.extend(class.map(Source::RuntimeClass));
    sources
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn the_cache_holds_what_the_pods_refer_to() {
        let pod = json!({"metadata": {"namespace": "a", "name": "p", "uid": "u"}, "spec": {
            "runtimeClassName": "gvisor",
            "imagePullSecrets": [{"name": "pull"}, {"name": ""}],
            "initContainers": [{"name": "i", "envFrom": [{"configMapRef": {"name": "env"}}]}],
            "containers": [{"name": "c", "env": [{"name": "K", "valueFrom": {"secretKeyRef": {"name": "key", "key": "k"}}}]}],
            "volumes": [
                {"name": "d", "persistentVolumeClaim": {"claimName": "data"}},
                {"name": "t", "projected": {"sources": [{"serviceAccountToken": {"path": "t", "expirationSeconds": 600}}]}},
            ],
        }});
        let snapshot = from_value(json!({
            "/api/v1/pods": {"a/p": pod},
            "/api/v1/namespaces/a/persistentvolumeclaims/data": {"a/data": {"spec": {"volumeName": "pv"}}},
            "/api/v1/namespaces/a/persistentvolumeclaims/unused": {"a/unused": {"spec": {"volumeName": "other"}}},
        }));
        let always = wanted(&Snapshot::default(), "n");
        let all = wanted(&snapshot.unwrap(), "n");
        assert_eq!(
            Vec::from_iter(all.difference(&always).map(Source::path)),
            [
                "/api/v1/namespaces/a/configmaps/env",
                "/api/v1/namespaces/a/secrets/key",
                "/api/v1/namespaces/a/secrets/pull",
                "/api/v1/namespaces/a/persistentvolumeclaims/data",
                "/api/v1/persistentvolumes/pv",
                "/apis/node.k8s.io/v1/runtimeclasses/gvisor",
                "/api/v1/namespaces/a/serviceaccounts/default/token?pod=u&seconds=600&audience=",
            ]
        );
        assert!(!all.contains(&Source::IngressCertificates));
    }

    #[test]
    fn a_new_pod_reads_its_volume_again() {
        let pod = |uid: &str| {
            json!({"metadata": {"namespace": "a", "name": uid, "uid": uid}, "spec": {
                "containers": [], "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}],
            }})
        };
        let snapshot = from_value(json!({
            "/api/v1/pods": {"a/old": pod("old"), "a/new": pod("new")},
            "/api/v1/namespaces/a/persistentvolumeclaims/data": {"a/data": {"spec": {"volumeName": "pv"}}},
        }));
        let mut sources = wanted(&snapshot.unwrap(), "n");
        sources.retain(|source| matches!(source, Source::Volume(..)));
        assert_eq!(sources.len(), 2);
    }
}
