//! Gives the authenticators and authorizers of `caravel_auth` access to one snapshot of the store,
//! by implementing their view traits.
//!
//! An object that cannot be decoded counts as absent, which can only reduce access.

use caravel_api::{Kind, ObjectMetaExt};
use caravel_auth::authn::BoundObject;
use caravel_auth::bootstrap_token::{self, BootstrapToken};
use caravel_auth::join::SECRET_NAMESPACE;
use caravel_auth::rbac::{subject_terms, user_terms};
use caravel_auth::{IdentityView, NodeView, RbacView, UserInfo};
use caravel_store::{Entry, Index, Snapshot};
use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, ServiceAccount,
};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use std::sync::Arc;

// Both indexes list the bindings by *term*: a key that names one subject, such as `group dev`.
static CLUSTER_BINDINGS: Index<ClusterRoleBinding> =
    Index::new(|binding| subject_terms(binding.subjects.as_deref().unwrap_or_default(), ""));

static BINDINGS: Index<RoleBinding> = Index::new(|binding| {
    let namespace = binding.metadata.namespace();
    subject_terms(binding.subjects.as_deref().unwrap_or_default(), namespace)
});

fn decoded<K: Kind>(entry: &Arc<Entry>) -> Option<Arc<K>> {
    let object = entry
        .decode()
        .inspect_err(|error| tracing::error!(%error, "cannot decode an access control object"));
    object.ok()
}

/// A snapshot, from which RBAC objects, pods and service accounts are looked up.
pub(crate) struct View<'a>(pub &'a Snapshot);

impl View<'_> {
    fn get<K: Kind>(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        decoded(&self.0.entry(&K::resource_type().key(namespace, name))?)
    }

    /// The bindings whose subjects include the user or one of their groups, sorted by name.
    fn bindings<K: Kind>(
        &self,
        index: &'static Index<K>,
        namespace: Option<&str>,
        user: &UserInfo,
    ) -> Vec<Arc<K>> {
        let found = user_terms(user).flat_map(|term| self.0.lookup(index, namespace, &term));
        let mut entries: Vec<_> = found.collect();
        entries.sort_unstable_by_key(|entry| &entry.key);
        entries.dedup_by_key(|entry| &entry.key);
        entries.into_iter().filter_map(decoded).collect()
    }

    /// The UID and the deletion time of an object that a service account token is bound to.
    fn token_target<K: Kind>(&self, namespace: &str, name: &str) -> Option<BoundObject> {
        let meta = &self.0.entry(&K::resource_type().key(namespace, name))?.meta;
        Some(BoundObject {
            uid: meta.uid.to_string(),
            deleted: meta
                .deletion
                .and_then(|at| u64::try_from(at.as_second()).ok()),
        })
    }
}

impl RbacView for View<'_> {
    fn cluster_role(&self, name: &str) -> Option<Arc<ClusterRole>> {
        self.get("", name)
    }

    fn role(&self, namespace: &str, name: &str) -> Option<Arc<Role>> {
        self.get(namespace, name)
    }

    fn cluster_role_bindings(&self, user: &UserInfo) -> Vec<Arc<ClusterRoleBinding>> {
        self.bindings(&CLUSTER_BINDINGS, None, user)
    }

    fn role_bindings(&self, namespace: &str, user: &UserInfo) -> Vec<Arc<RoleBinding>> {
        self.bindings(&BINDINGS, Some(namespace), user)
    }
}

impl NodeView for View<'_> {
    fn any_pod_on(&self, node: &str, namespace: Option<&str>, test: &dyn Fn(&Pod) -> bool) -> bool {
        let pod_keys = Pod::resource_type().prefix(namespace);
        let on_node = self.0.on_node_in(node, &pod_keys);
        on_node.filter_map(decoded::<Pod>).any(|pod| test(&pod))
    }

    fn pod_on(&self, node: &str, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let entry = self.0.entry(&Pod::resource_type().key(namespace, name))?;
        let meta = &entry.meta;
        if meta.node.as_deref() != Some(node) || meta.namespace != namespace {
            return None;
        }
        decoded(&entry)
    }

    fn uid_of_node(&self, node: &str) -> Option<String> {
        let key = Node::resource_type().key("", node);
        Some(self.0.entry(&key)?.meta.uid.to_string())
    }

    fn uid_of_service_account(&self, namespace: &str, name: &str) -> Option<String> {
        self.service_account_uid(namespace, name)
    }

    /// The `spec.nodeName` of the object that the request names.
    fn node_of(&self, request: &caravel_auth::Attributes<'_>) -> Option<String> {
        let resource_type = caravel_api::kinds::by_resource(request.group, "v1", request.resource)?;
        self.0
            .entry(&resource_type.key(request.namespace, request.name))?
            .meta
            .node
            .clone()
    }

    /// The CSI source of a PersistentVolumeClaim's volume. It is returned only if `volume_of_claim`
    /// accepts the volume.
    fn csi_source(
        &self,
        namespace: &str,
        claim: &str,
    ) -> Option<k8s_openapi::api::core::v1::CSIPersistentVolumeSource> {
        let volume_name = self.volume_of_claim(namespace, claim)?;
        let volume = self.get::<PersistentVolume>("", &volume_name)?;
        volume.spec.as_ref()?.csi.clone()
    }

    fn audiences_of_driver(&self, name: &str) -> Vec<String> {
        let driver = self.get::<k8s_openapi::api::storage::v1::CSIDriver>("", name);
        let requests = driver
            .iter()
            .flat_map(|driver| &driver.spec.token_requests)
            .flatten();
        requests.map(|request| request.audience.clone()).collect()
    }

    /// The name of a PersistentVolumeClaim's volume. It is returned only if the volume's `claimRef`
    /// points back to the claim, because a user can name any volume in a claim.
    fn volume_of_claim(&self, namespace: &str, name: &str) -> Option<String> {
        let claim = self.get::<PersistentVolumeClaim>(namespace, name)?;
        let volume_name = claim.spec.as_ref()?.volume_name.as_ref()?;
        let volume = self.get::<PersistentVolume>("", volume_name)?;
        let claim_ref = volume.spec.as_ref()?.claim_ref.as_ref()?;
        if claim_ref.uid != claim.metadata.uid {
            return None;
        }
        volume.metadata.name.clone()
    }
}

impl IdentityView for View<'_> {
    fn service_account_uid(&self, namespace: &str, name: &str) -> Option<String> {
        self.get::<ServiceAccount>(namespace, name)?
            .metadata
            .uid
            .clone()
    }

    fn pod(&self, namespace: &str, name: &str) -> Option<BoundObject> {
        self.token_target::<Pod>(namespace, name)
    }

    fn secret(&self, namespace: &str, name: &str) -> Option<BoundObject> {
        self.token_target::<Secret>(namespace, name)
    }

    fn node(&self, name: &str) -> Option<BoundObject> {
        self.token_target::<Node>("", name)
    }

    fn bootstrap_token(&self, id: &str) -> Option<BootstrapToken> {
        let secret = self.get::<Secret>(SECRET_NAMESPACE, &bootstrap_token::secret_name(id))?;
        BootstrapToken::from_secret(&secret)
    }
}
