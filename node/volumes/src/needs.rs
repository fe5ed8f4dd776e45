//! Lists the API objects that a Pod's volumes and environment refer to. The caller fetches them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::storage::claims_of;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, PersistentVolume, PersistentVolumeClaim, Pod, Secret,
};

use crate::error::Cause;

const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// A service account token that a projected volume needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenRequest {
    /// An empty audience means the API server.
    pub audience: String,
    /// The requested lifetime.
    pub expiration_seconds: i64,
}

/// The objects that must be fetched before a Pod's volumes can be set up, all in the Pod's
/// namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    /// ConfigMaps by name.
    pub config_maps: BTreeSet<String>,
    /// Secrets by name.
    pub secrets: BTreeSet<String>,
    /// PersistentVolumeClaims by name.
    pub claims: BTreeSet<String>,
    /// Tokens of the Pod's service account.
    pub tokens: BTreeSet<TokenRequest>,
    /// Whether a volume projects a ClusterTrustBundle.
    pub trust_bundles: bool,
}

/// An object, or a list of objects, that is fetched for a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A ConfigMap by name.
    ConfigMap(String),
    /// A Secret by name.
    Secret(String),
    /// All ClusterTrustBundles.
    TrustBundles,
}

/// Why the request for a token failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error(transparent)]
pub struct TokenFailure(pub Arc<dyn std::error::Error + Send + Sync>);

/// The fetched objects. An object that is missing here does not exist in the cluster, unless
/// `failures` lists it.
#[derive(Debug, Clone, Default)]
pub struct FetchedObjects {
    /// ConfigMaps by name.
    pub config_maps: BTreeMap<String, Arc<ConfigMap>>,
    /// Secrets by name.
    pub secrets: BTreeMap<String, Arc<Secret>>,
    /// Claims by name, each with the volume that it is bound to.
    pub claims: BTreeMap<String, Claimed>,
    /// The paths at which CSI drivers have published volumes, by volume name in the Pod.
    pub published: BTreeMap<String, std::path::PathBuf>,
    /// Each token, or the error of requesting it.
    pub tokens: BTreeMap<TokenRequest, Result<String, TokenFailure>>,
    /// All ClusterTrustBundles of the cluster.
    pub trust_bundles: Vec<k8s_openapi::api::certificates::v1::ClusterTrustBundle>,
    /// The error of each request that failed.
    pub failures: BTreeMap<Source, String>,
}

impl FetchedObjects {
    /// Fails if `source` could not be fetched. Treating that as "not found" would empty an optional
    /// volume.
    pub(crate) fn check_fetched(&self, source: &Source) -> Result<(), Cause> {
        match self.failures.get(source) {
            Some(error) => Err(Cause::Fetch(error.clone())),
            None => Ok(()),
        }
    }
}

/// A claim and its volume.
#[derive(Debug, Clone)]
pub struct Claimed {
    pub claim: Arc<PersistentVolumeClaim>,
    /// `None` while the claim is unbound.
    pub volume: Option<Arc<PersistentVolume>>,
}

/// Returns the names of the ConfigMaps and of the Secrets that the container's environment refers
/// to.
pub fn env_needs(container: &Container) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut maps, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    for source in container.env_from.iter().flatten() {
        maps.extend(source.config_map_ref.as_ref().map(|r| r.name.clone()));
        secrets.extend(source.secret_ref.as_ref().map(|r| r.name.clone()));
    }
    for source in container
        .env
        .iter()
        .flatten()
        .filter_map(|v| v.value_from.as_ref())
    {
        maps.extend(source.config_map_key_ref.as_ref().map(|r| r.name.clone()));
        secrets.extend(source.secret_key_ref.as_ref().map(|r| r.name.clone()));
    }
    (maps, secrets)
}

/// Lists the objects and tokens that the Pod's volumes need.
pub fn needs(pod: &Pod) -> Needs {
    let mut needs = Needs {
        claims: claims_of(pod).collect(),
        ..Needs::default()
    };
    for volume in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()) {
        if let Some(source) = &volume.config_map {
            needs.config_maps.insert(source.name.clone());
        }
        if let Some(name) = volume.secret.as_ref().and_then(|s| s.secret_name.clone()) {
            needs.secrets.insert(name);
        }
        for projection in volume
            .projected
            .iter()
            .flat_map(|p| p.sources.iter().flatten())
        {
            if let Some(config_map) = &projection.config_map {
                needs.config_maps.insert(config_map.name.clone());
            }
            if let Some(secret) = &projection.secret {
                needs.secrets.insert(secret.name.clone());
            }
            needs.trust_bundles |= projection.cluster_trust_bundle.is_some();
            if let Some(token) = &projection.service_account_token {
                needs.tokens.insert(token_request(token));
            }
        }
    }
    needs
}

/// Builds the token request for a `serviceAccountToken` projection.
pub(crate) fn token_request(
    token: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection,
) -> TokenRequest {
    TokenRequest {
        audience: token.audience.clone().unwrap_or_default(),
        expiration_seconds: token.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS),
    }
}
