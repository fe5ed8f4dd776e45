//! Fills a node's offline cache, the copy of API objects that the node uses while it cannot reach
//! the API server. The objects are read as endless streams of changes. A failed read is retried,
//! and is never mistaken for a missing object.
//!
//! Each [`Source`], such as the list of Services or one Secret, fills one [`Section`] of the cache.
//! `Clients::follow` reads a source in one of four ways:
//!
//! - `watch` lists and watches objects.
//! - `poll` rereads one object of a kind that a node may not watch.
//! - `token` requests a service account token, and renews it.
//! - `feed` reads a *feed*, a streaming endpoint of Caravel's API server that sends one JSON update
//!   per line. NetworkPolicies and Ingress certificates each have a feed.

use std::future::ready;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_client::Api;
use caravel_codec::Codec;
use caravel_host::blocking;
use caravel_ingress_rules::feed::Update as CertificateUpdate;
use caravel_pod::policy_feed::{HEARTBEAT, Update as PolicyUpdate};
use futures::stream::{self, BoxStream};
use futures::{AsyncBufReadExt as _, StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ConfigMap, PersistentVolume, PersistentVolumeClaim, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::networking::v1::{IngressClass, ServiceCIDR};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{Metadata, Resource};
use kube::Client;
use kube::api::PostParams;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, Event};
use tokio::time::{sleep, timeout};

use crate::snapshot::{Change, Json, Section};
use crate::source::{PodRef, Source};
use crate::trim::{self, Trim};

const RETRY: Duration = Duration::from_secs(5);
/// The timeout for one read, and for opening a feed.
const READ_TIMEOUT: Duration = Duration::from_secs(65);
/// The polling period for kinds that a node may not watch. It is long because the fields that the
/// node needs are immutable.
const REREAD_PERIOD: Duration = Duration::from_secs(3600);
/// Tokens are renewed rarely, because each renewal rewrites the cache file, and even a fresh token
/// would not outlast a long outage.
const TOKEN_RENEWAL: Duration = Duration::from_secs(12 * 3600);
const PAGE_SIZE: u32 = 100;

pub(crate) type Changes = BoxStream<'static, Change>;

pub(crate) struct Clients {
    pub node: String,
    /// A client with the node's own credential.
    pub own: Client,
    /// A client with the Ingress proxy's credential, the only one that may read Ingress
    /// certificates.
    pub ingress: Client,
}

impl Clients {
    /// Returns the changes of `source`. The functions in `trim` remove the fields that the cache
    /// does not need.
    pub fn follow(&self, source: &Source) -> Changes {
        let own = self.own.clone();
        let paged = Config::default().page_size(PAGE_SIZE);
        let named = |name: &str| Config::default().fields(&format!("metadata.name={name}"));
        match source {
            Source::Pods => {
                let bound = paged.fields(&format!("spec.nodeName={}", self.node));
                self.watch(Api::all(own), bound, trim::pod)
            }
            Source::Services => {
                self.watch::<Service>(Api::all(own), paged, trim::without_last_applied)
            }
            Source::EndpointSlices => self.watch(Api::all(own), paged, trim::slice),
            Source::Nodes => self.watch(Api::all(own), paged, trim::node),
            Source::Ingresses => self.watch(Api::all(own), paged, trim::ingress),
            Source::ServiceCidrs => {
                self.watch::<ServiceCIDR>(Api::all(own), paged, trim::without_last_applied)
            }
            Source::IngressClasses => {
                self.watch::<IngressClass>(Api::all(own), paged, trim::ingress_class)
            }
            Source::TrustBundles => {
                self.watch::<ClusterTrustBundle>(Api::all(own), paged, trim::without_last_applied)
            }
            Source::ConfigMap(namespace, name) => {
                let api = Api::<ConfigMap>::namespaced(own, namespace);
                self.watch(api, named(name), trim::without_last_applied)
            }
            Source::Secret(namespace, name) => {
                let api = Api::<Secret>::namespaced(own, namespace);
                self.watch(api, named(name), trim::without_last_applied)
            }
            Source::Claim(pod, name) => {
                let is_bound = |claim: &PersistentVolumeClaim| {
                    let phase = claim
                        .status
                        .as_ref()
                        .and_then(|status| status.phase.as_deref());
                    phase == Some("Bound")
                };
                poll(Api::namespaced(own, &pod.namespace), name, is_bound)
            }
            // A volume is "held" while a restore or a move replaces its directory, so its path may
            // still change.
            Source::Volume(_, name) => poll::<PersistentVolume>(Api::all(own), name, |volume| {
                !caravel_backup::operation::is_held(volume)
            }),
            Source::RuntimeClass(name) => {
                let always_final = |_: &RuntimeClass| true;
                poll(Api::all(own), name, always_final)
            }
            Source::Token {
                pod,
                account,
                audience,
                seconds,
            } => token(own, pod, account, audience, *seconds),
            Source::Policies => feed(own, source.path(), policy_line),
            Source::IngressCertificates => {
                feed(self.ingress.clone(), source.path(), certificate_line)
            }
        }
    }

    /// Yields each complete list as one `Change::Replace`, and each later event as a `Change::Set`.
    fn watch<K>(&self, api: Api<K>, config: Config, trim: Trim<K>) -> Changes
    where
        K: Metadata<Ty = ObjectMeta> + Codec + Send + 'static,
    {
        let node = self.node.clone();
        // Returns an object's key and JSON. The JSON is `None` if `trim` leaves the object out.
        let entry = move |object: K| {
            let key = key_of(object.metadata());
            (key, blocking(|| trim(object, &node).map(encode)))
        };
        let mut listed = Section::new();
        let events = api.watcher(config).default_backoff();
        let changes = events.filter_map(move |event| {
            ready(match event {
                Ok(Event::Init) => {
                    listed.clear();
                    None
                }
                Ok(Event::InitApply(object)) => {
                    let (key, json) = entry(object);
                    if let Some(json) = json {
                        listed.insert(key, json);
                    }
                    None
                }
                Ok(Event::InitDone) => Some(Change::Replace(std::mem::take(&mut listed))),
                Ok(Event::Apply(object)) => {
                    let (key, json) = entry(object);
                    Some(Change::Set(key, json))
                }
                Ok(Event::Delete(object)) => Some(Change::Set(key_of(object.metadata()), None)),
                Err(error) => {
                    tracing::debug!(kind = K::KIND, %error, "the offline cache cannot watch");
                    None
                }
            })
        });
        changes.boxed()
    }
}

fn key_of(metadata: &ObjectMeta) -> String {
    match metadata.namespace() {
        "" => metadata.name().to_owned(),
        namespace => format!("{namespace}/{}", metadata.name()),
    }
}

fn encode<K: Metadata<Ty = ObjectMeta> + Codec>(mut object: K) -> Json {
    trim::clear_volatile_metadata(object.metadata_mut());
    Json::of_object(&object)
}

/// Repeats `read`, which returns a section and the time until the next read. A read that fails or
/// times out yields no change, and is repeated after `RETRY`.
fn repeat<F>(read: impl Fn() -> F + Send + 'static) -> Changes
where
    F: Future<Output = kube::Result<(Section, Duration)>> + Send + 'static,
{
    let reads = stream::unfold(Duration::ZERO, move |pause| {
        let reading = read();
        async move {
            sleep(pause).await;
            let (change, next_pause) = match timeout(READ_TIMEOUT, reading).await {
                Ok(Ok((section, next_pause))) => (Some(Change::Replace(section)), next_pause),
                Ok(Err(_)) | Err(_) => (None, RETRY),
            };
            Some((change, next_pause))
        }
    });
    reads.filter_map(ready).boxed()
}

/// Polls one object: every `RETRY` until `is_final` holds for it, and then every `REREAD_PERIOD`.
fn poll<K>(api: Api<K>, name: &str, is_final: fn(&K) -> bool) -> Changes
where
    K: Resource + Metadata<Ty = ObjectMeta> + Codec + Send + 'static,
{
    let shared = std::sync::Arc::new((api, name.to_owned()));
    repeat(move || {
        let shared = shared.clone();
        async move {
            let (api, name) = &*shared;
            let object = api.get_opt(name).await?;
            let pause = if object.as_ref().is_some_and(is_final) {
                REREAD_PERIOD
            } else {
                RETRY
            };
            let entry = object.map(|object| (key_of(object.metadata()), encode(object)));
            Ok((Section::from_iter(entry), pause))
        }
    })
}

fn token(client: Client, pod: &PodRef, account: &str, audience: &str, seconds: i64) -> Changes {
    let audiences = (!audience.is_empty()).then(|| audience.to_owned());
    let request = TokenRequest {
        spec: Some(TokenRequestSpec {
            audiences: Some(Vec::from_iter(audiences)),
            expiration_seconds: Some(seconds),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".into()),
                kind: Some("Pod".into()),
                name: Some(pod.name.clone()),
                uid: Some(pod.uid.clone()),
            }),
            ..TokenRequestSpec::default()
        }),
        ..TokenRequest::default()
    };
    let api = Api::<ServiceAccount>::namespaced(client, &pod.namespace);
    let shared = std::sync::Arc::new((api, account.to_owned(), request));
    repeat(move || {
        let shared = shared.clone();
        async move {
            let (api, account, request) = &*shared;
            let params = PostParams::default();
            let response = api.create_subresource("token", account, &params, request);
            let section = [(account.clone(), Json::of_object(&response.await?))];
            Ok((section.into(), TOKEN_RENEWAL))
        }
    })
}

/// The effect of one line of a feed on the feed's section. A section stores lines verbatim, and
/// the string is the line's key in the section.
enum Line {
    Set(String),
    Remove(String),
    /// The lines so far describe the complete, current state.
    Synced,
    Ignored,
}

/// Classifies a line of the NetworkPolicy feed. Lines about pods are ignored: the node knows its
/// own pods, and the addresses of other nodes' pods will be outdated by the time the cache is used.
fn policy_line(line: &str) -> serde_json::Result<Line> {
    let (key, exists) = match serde_json::from_str(line)? {
        PolicyUpdate::Policy(key, policy) => (key, policy.is_some()),
        PolicyUpdate::Namespace(name, labels) => (name, labels.is_some()),
        PolicyUpdate::Pod(..) => return Ok(Line::Ignored),
        PolicyUpdate::Synced(_) => return Ok(Line::Synced),
    };
    Ok(if exists {
        Line::Set(key)
    } else {
        Line::Remove(key)
    })
}

fn certificate_line(line: &str) -> serde_json::Result<Line> {
    let key = |name: caravel_api::ObjectName| format!("{}/{}", name.namespace, name.name);
    Ok(match serde_json::from_str(line)? {
        CertificateUpdate::Secret { name, .. } => Line::Set(key(name)),
        CertificateUpdate::Removed(name) => Line::Remove(key(name)),
        CertificateUpdate::Synced => Line::Synced,
    })
}

type Parse = fn(&str) -> serde_json::Result<Line>;

/// Follows a feed, and reopens it one second after it fails or is closed.
fn feed(client: Client, path: String, parse: Parse) -> Changes {
    let attempts = stream::repeat_with(move || {
        let changes = stream::once(open_feed(client.clone(), path.clone(), parse)).try_flatten();
        // `scan` ends the stream at the first `None`, which is the first error.
        let until_error = changes.scan((), |(), change| {
            let log = |error: &_| tracing::debug!(%error, "the offline cache cannot read a feed");
            ready(change.inspect_err(log).ok())
        });
        // This stream yields nothing, and ends after a second.
        let pause = stream::once(sleep(Duration::from_secs(1))).filter_map(|()| ready(None));
        until_error.chain(pause)
    });
    attempts.flatten().boxed()
}

/// Opens the feed once. The stream yields the whole section at the first `Synced` line, and at each
/// later one if the section has changed.
async fn open_feed(
    client: Client,
    path: String,
    parse: Parse,
) -> anyhow::Result<BoxStream<'static, anyhow::Result<Change>>> {
    let request = http::Request::get(path).body(Vec::new())?;
    let body = timeout(READ_TIMEOUT, client.request_stream(request)).await??;
    // `needs_yield` starts as true, so that even an empty section is yielded once.
    let needs_yield = true;
    let start = (body.lines().boxed(), Section::new(), needs_yield);
    let changes = stream::try_unfold(start, move |state| async move {
        let (mut lines, mut section, mut needs_yield) = state;
        // The server sends heartbeats, so a feed that stays silent has failed.
        while let Some(line) = timeout(HEARTBEAT * 3, lines.next()).await? {
            let line = line?;
            tokio::task::coop::consume_budget().await;
            match caravel_host::blocking_if_large(line.len(), || parse(&line))? {
                Line::Set(key) => {
                    section.insert(key, Json::parse(line)?);
                    needs_yield = true;
                }
                Line::Remove(key) => {
                    section.remove(&key);
                    needs_yield = true;
                }
                Line::Synced if needs_yield => {
                    let change = Change::Replace(section.clone());
                    needs_yield = false;
                    return Ok(Some((change, (lines, section, needs_yield))));
                }
                Line::Synced | Line::Ignored => {}
            }
        }
        Ok(None)
    });
    Ok(changes.boxed())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use caravel_backup::operation::{Operation, Phase, Request};
    use kube::client::Body;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_volume_is_read_again_while_its_path_may_change() {
        // `expected` is the number of reads. A move can change the path while it is `Switching`.
        for (phase, expected) in [(Phase::Switching, 2), (Phase::Succeeded, 1)] {
            let mut volume = PersistentVolume::default();
            Operation {
                phase,
                ..Operation::new(1, Request::Move, "n")
            }
            .write_to(&mut volume);
            let json = caravel_codec::to_vec(&volume);
            let service = tower::service_fn(move |_: http::Request<Body>| {
                let response = http::Response::new(Body::from(json.clone()));
                ready(Ok::<_, Infallible>(response))
            });
            let client = Client::new(service, "default");
            let clients = Clients {
                node: "n".into(),
                own: client.clone(),
                ingress: client,
            };
            let pod = PodRef {
                namespace: "a".into(),
                name: "db".into(),
                uid: "1".into(),
            };
            let changes = clients.follow(&Source::Volume(pod, "pv".into()));
            let reads = changes.take_until(sleep(RETRY * 3 / 2)).count().await;
            assert_eq!(reads, expected, "{phase:?}");
        }
    }
}
