//! The ConfigMaps, Secrets and tokens that this node's pods use. They are fetched on demand, and
//! fetched again when they change.
//!
//! - `of_volumes` reads and watches the objects of a pod's volumes.
//! - `of_environment` reads the objects of a container's environment, without a watch.
//! - `token` reuses a token for four fifths of its lifetime, as the kubelet's token manager does.
//!
//! An object counts as absent only if the API server responds with 404. Any other failure is an
//! error.

mod environments;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_node_state::api::{Api, code};
use caravel_volumes::{FetchedObjects, Needs, Source, TokenFailure, TokenRequest};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::authentication::v1::{
    BoundObjectReference, TokenRequest as ApiTokenRequest, TokenRequestSpec,
};
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, Secret, ServiceAccount};
use kube::api::PostParams;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::watch_manager::{self, Key, Kind, WatchManager};
use crate::config::offline::{CachedObjects, OfflineMode};
use environments::{Environments, FALLBACK_TIMEOUT};

/// The ConfigMap with the cluster's CA. Every namespace has it, and every pod with a token mounts it.
const ROOT_CA: &str = "kube-root-ca.crt";
/// How often a pod's ClusterTrustBundles are read again.
const BUNDLES_PERIOD: SignedDuration = SignedDuration::from_secs(60);

pub(crate) struct ObjectCache {
    api: Api,
    /// A local, read-only copy of API objects, for use during an outage of the API servers.
    offline_cache: Option<CachedObjects>,
    watches: WatchManager,
    /// The objects that were last read for each container's environment, for use during an outage.
    environments: Environments,
    /// The service account tokens, by pod UID and request.
    tokens: Mutex<BTreeMap<(String, TokenRequest), Token>>,
    /// When each pod with a ClusterTrustBundle volume must read the bundles again, by UID.
    bundles_due: Mutex<BTreeMap<String, Timestamp>>,
}

struct Token {
    text: String,
    renew_at: Timestamp,
}

/// The behaviour if the API server does not respond.
#[derive(Clone, Copy, Default)]
struct Fallback<'a> {
    /// A request timeout that is shorter than usual.
    timeout: Option<Duration>,
    /// The offline cache, to read the object from instead.
    cache: Option<&'a CachedObjects>,
}

/// A request that failed for any reason other than 404.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to get {kind} \"{name}\": {}",
    caravel_node_state::api::message(source)
)]
pub(crate) struct FetchError {
    pub kind: &'static str,
    pub name: String,
    pub source: Box<kube::Error>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("{}", caravel_node_state::api::message(.0))]
    Request(Box<kube::Error>),
    #[error("the API server's response has no token")]
    Missing,
}

impl ObjectCache {
    pub fn new(api: Api, offline: OfflineMode) -> Self {
        Self {
            api,
            // In the mode `Standby`, `api` talks to the API servers, and the offline cache is the
            // fallback. In the mode `Active`, `api` itself reads from that cache.
            offline_cache: match offline {
                OfflineMode::Standby(cache) => Some(cache),
                OfflineMode::Disabled | OfflineMode::Active(_) => None,
            },
            watches: WatchManager::default(),
            environments: Environments::default(),
            tokens: Mutex::default(),
            bundles_due: Mutex::default(),
        }
    }

    /// Fetches the objects of the pod's volumes. A failed request is recorded in the result, and
    /// fails only the volumes that need it. The caller must retry after a failure, because
    /// [`Self::stale`] reports only changes of an object, not failed reads.
    pub async fn of_volumes(&self, pod: &Pod) -> FetchedObjects {
        let needs = caravel_volumes::needs(pod);
        let uid = pod.metadata.uid();
        // Start the watches before reading, so that no change is missed in between.
        let watched_keys = keys_to_watch(pod, &needs);
        self.watches.hold(&self.api, uid, &watched_keys);
        for key in &watched_keys {
            // The read below returns at least the revision that the watch has seen so far. So only
            // a newer revision will make the pod's volumes stale.
            self.watches.record_used(uid, key, self.watches.newest(key));
        }
        let tokens = needs.tokens.into_iter().map(|request| async move {
            let token = self.token(pod, request.clone()).await;
            (
                request,
                token.map_err(|error| TokenFailure(Arc::new(error))),
            )
        });
        // The first error is not needed, because `objects.failures` has all of them.
        let ((mut objects, _), tokens) = tokio::join!(
            fetch(
                &self.api,
                Fallback::default(),
                pod,
                needs.config_maps,
                needs.secrets
            ),
            futures::future::join_all(tokens)
        );
        for key in &watched_keys {
            // The read may have returned a revision that the watch has not seen yet. Record that
            // revision, or its arrival on the watch would make the pod stale for no reason.
            if let Some(revision) = revision_of(&objects, key) {
                self.watches.record_used(uid, key, revision);
            }
        }
        objects.tokens.extend(tokens);
        if needs.trust_bundles {
            let bundles = caravel_client::Api::all(self.api.client());
            match self.api.request(bundles.list(&Default::default())).await {
                Ok(all) => objects.trust_bundles = all.items,
                Err(error) => {
                    let cause = caravel_node_state::api::message(&error);
                    let message = format!("failed to list ClusterTrustBundles: {cause}");
                    objects.failures.insert(Source::TrustBundles, message);
                }
            }
            let due = caravel_api::time::local() + BUNDLES_PERIOD;
            self.bundles_due.lock().insert(uid.to_owned(), due);
        }
        objects
    }

    /// Fetches the objects that a container's environment refers to. Most containers refer to none.
    /// During an outage of the API servers, the objects come from the offline cache, or else from
    /// the previous read for this container.
    pub async fn of_environment(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<FetchedObjects, FetchError> {
        self.read_environment(pod, container, self.offline_cache.as_ref())
            .await
    }

    async fn read_environment(
        &self,
        pod: &Pod,
        container: &Container,
        cache: Option<&CachedObjects>,
    ) -> Result<FetchedObjects, FetchError> {
        let (maps, secrets) = caravel_volumes::env_needs(container);
        if maps.is_empty() && secrets.is_empty() {
            return Ok(FetchedObjects::default());
        }
        let uid = pod.metadata.uid();
        // If an earlier read is remembered, give up on the API server sooner.
        let timeout = self
            .environments
            .has(uid, &container.name)
            .then_some(FALLBACK_TIMEOUT);
        let fallback = Fallback { timeout, cache };
        let (objects, error) = fetch(&self.api, fallback, pod, maps, secrets).await;
        let fetched = match error {
            Some(error) => Err(error),
            None => Ok(objects),
        };
        // Remember a success. During an outage, fall back to the remembered objects.
        self.environments.resolve(uid, &container.name, fetched)
    }

    /// Reads and remembers the objects that the containers' environments refer to, for a pod that
    /// was started before the daemon restarted. Its containers can then restart during an outage of
    /// the API servers.
    pub async fn recall_environments(&self, pod: &Pod) {
        if !has_ever_run(pod) {
            return;
        }
        let containers = pod.spec.iter().flat_map(caravel_pod::spec::containers);
        let reads =
            Vec::from_iter(containers.map(|container| self.read_environment(pod, container, None)));
        // Errors are ignored here: starting a container reads the objects again, and reports failures.
        let _ = tokio::time::timeout(FALLBACK_TIMEOUT, futures::future::join_all(reads)).await;
    }

    /// Whether an object has changed since the pod's volumes were written from it.
    pub fn stale(&self, uid: &str) -> bool {
        self.watches.stale(uid)
    }

    /// Returns the `Notify` that is triggered when the pod's volumes become stale. The pod's task
    /// waits on it.
    pub fn waker(&self, uid: &str) -> Arc<Notify> {
        self.watches.waker(uid)
    }

    /// When the first of the pod's tokens or trust bundles is due for renewal.
    pub fn renewal(&self, uid: &str) -> Option<Timestamp> {
        self.tokens
            .lock()
            .iter()
            .filter(|((pod_uid, _), _)| pod_uid == uid)
            .map(|(_, token)| token.renew_at)
            .chain(self.bundles_due.lock().get(uid).copied())
            .min()
    }

    pub fn forget(&self, uid: &str) {
        self.watches.release(&self.api, uid);
        self.environments.forget(uid);
        self.bundles_due.lock().remove(uid);
        self.tokens.lock().retain(|(pod_uid, _), _| pod_uid != uid);
    }

    pub async fn token(&self, pod: &Pod, request: TokenRequest) -> Result<String, TokenError> {
        let key = (pod.metadata.uid().to_owned(), request.clone());
        let now = caravel_api::time::local();
        if let Some(token) = self.tokens.lock().get(&key)
            && token.renew_at > now
        {
            return Ok(token.text.clone());
        }
        let text = self.create_token(pod, &request).await?;
        // Use the requested lifetime, because the expiry time in the response is on the server's
        // clock.
        let reuse_for = SignedDuration::from_secs(request.expiration_seconds * 4 / 5);
        let token = Token {
            text: text.clone(),
            renew_at: now.saturating_add(reuse_for).unwrap_or(now),
        };
        self.tokens.lock().insert(key, token);
        Ok(text)
    }

    /// Asks the API server for a token of the pod's service account that is bound to the pod.
    async fn create_token(&self, pod: &Pod, request: &TokenRequest) -> Result<String, TokenError> {
        let account = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.service_account_name.clone())
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "default".into());
        let body = ApiTokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: Some(if request.audience.is_empty() {
                    Vec::new()
                } else {
                    vec![request.audience.clone()]
                }),
                expiration_seconds: Some(request.expiration_seconds),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".into()),
                    kind: Some("Pod".into()),
                    name: pod.metadata.name.clone(),
                    uid: Some(pod.metadata.uid().to_owned()),
                }),
                ..TokenRequestSpec::default()
            }),
            ..ApiTokenRequest::default()
        };
        let accounts = self
            .api
            .namespaced::<ServiceAccount>(pod.metadata.namespace());
        let response = self
            .api
            .request(accounts.create_subresource("token", &account, &PostParams::default(), &body))
            .await
            .map_err(|error| TokenError::Request(Box::new(error)))?;
        response
            .status
            .and_then(|status| status.token)
            .ok_or(TokenError::Missing)
    }
}

fn has_ever_run(pod: &Pod) -> bool {
    let Some(status) = &pod.status else {
        return false;
    };
    let init = status.init_container_statuses.iter().flatten();
    let main = status.container_statuses.iter().flatten();
    init.chain(main)
        .any(|container| container.container_id.is_some())
}

/// The objects to watch for the pod. The cluster's CA is left out, because every pod has it and it never changes.
fn keys_to_watch(pod: &Pod, needs: &Needs) -> BTreeSet<Key> {
    let key = |kind, name: &String| Key {
        kind,
        namespace: pod.metadata.namespace().to_owned(),
        name: name.clone(),
    };
    let maps = needs.config_maps.iter().filter(|name| *name != ROOT_CA);
    maps.map(|name| key(Kind::ConfigMap, name))
        .chain(needs.secrets.iter().map(|name| key(Kind::Secret, name)))
        .collect()
}

fn revision_of(objects: &FetchedObjects, key: &Key) -> Option<u64> {
    let metadata = match key.kind {
        Kind::ConfigMap => &objects.config_maps.get(&key.name)?.metadata,
        Kind::Secret => &objects.secrets.get(&key.name)?.metadata,
    };
    Some(watch_manager::parse_revision(
        metadata.resource_version.as_deref(),
    ))
}

/// Returns the objects that could be fetched, and the first error.
async fn fetch(
    api: &Api,
    fallback: Fallback<'_>,
    pod: &Pod,
    maps: BTreeSet<String>,
    secrets: BTreeSet<String>,
) -> (FetchedObjects, Option<FetchError>) {
    let namespace = pod.metadata.namespace();
    let maps = maps
        .into_iter()
        .map(|name| get::<ConfigMap>(api, fallback, namespace, name, "configmap"));
    let secrets = secrets
        .into_iter()
        .map(|name| get::<Secret>(api, fallback, namespace, name, "secret"));
    let (maps, secrets) = tokio::join!(
        futures::future::join_all(maps),
        futures::future::join_all(secrets)
    );
    let mut errors = Vec::new();
    let mut objects = FetchedObjects {
        config_maps: existing(maps, Source::ConfigMap, &mut errors),
        secrets: existing(secrets, Source::Secret, &mut errors),
        ..FetchedObjects::default()
    };
    for (source, error) in &errors {
        objects.failures.insert(source.clone(), error.to_string());
    }
    (objects, errors.into_iter().next().map(|(_, error)| error))
}

/// Returns the objects that exist by name, and adds the failed requests to `errors`.
fn existing<K>(
    results: Vec<Result<Named<K>, FetchError>>,
    source: fn(String) -> Source,
    errors: &mut Vec<(Source, FetchError)>,
) -> BTreeMap<String, Arc<K>> {
    let mut objects = BTreeMap::new();
    for result in results {
        match result {
            Ok((name, Some(object))) => {
                objects.insert(name, object);
            }
            Ok((_, None)) => {}
            Err(error) => errors.push((source(error.name.clone()), error)),
        }
    }
    objects
}

/// An object's name, and the object if it exists.
type Named<K> = (String, Option<Arc<K>>);

/// Whether no API server responded, or the server is overloaded or failing.
fn is_outage(error: &kube::Error) -> bool {
    code(error).is_none_or(|code| code == 429 || code >= 500)
}

/// Reads one object from the API server or, during an outage, from the fallback's cache.
async fn get<K>(
    api: &Api,
    fallback: Fallback<'_>,
    namespace: &str,
    name: String,
    kind: &'static str,
) -> Result<Named<K>, FetchError>
where
    K: k8s_openapi::Resource<Scope = k8s_openapi::NamespaceResourceScope> + caravel_codec::Codec,
{
    let objects = api.namespaced::<K>(namespace);
    let request = api.request(objects.get(&name));
    let response = tokio::time::timeout(fallback.timeout.unwrap_or(Duration::MAX), request).await;
    let timed_out = |_| {
        Err(kube::Error::Service(
            "the API server did not respond in time".into(),
        ))
    };
    match response.unwrap_or_else(timed_out) {
        Ok(object) => Ok((name, Some(Arc::new(object)))),
        Err(error) if code(&error) == Some(404) => Ok((name, None)),
        Err(error) => {
            // `cache.0` is the lookup function. It returns `None` if it knows nothing of the
            // object.
            if is_outage(&error)
                && let Some(cache) = fallback.cache
                && let Some(cached) = cache.0(K::URL_PATH_SEGMENT, namespace, &name)
            {
                let Some(json) = cached else {
                    // The cache knows that the object does not exist.
                    return Ok((name, None));
                };
                let decoded =
                    caravel_host::blocking(|| caravel_codec::from_slice::<K>(json.as_bytes()));
                if let Ok(object) = decoded {
                    return Ok((name, Some(Arc::new(object))));
                }
            }
            Err(FetchError {
                kind,
                name,
                source: Box::new(error),
            })
        }
    }
}
