//! Streams to a node the certificates and keys of the built-in Ingresses, over one connection however many there are.
//!
//! Only to nodes: a role for all non-resource URLs, as monitoring often has, must not yield private keys.

use crate::connection::body::{Body, BoxError};
use crate::connection::outbox::Pace;
use crate::encoding::respond;
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::offload;
use crate::server::ApiServer;
use bytes::Bytes;
use caravel_api::{ApiError, Kind, ObjectName, Revision};
use caravel_codec::splice;
use caravel_ingress_rules::feed::{HEARTBEAT, PATH, Update};
use caravel_ingress_rules::{CLASS, Table, certificate, is_built_in};
use caravel_store::{Entry, Event, Snapshot, Store, View, Watch, WatchFilter, WatchItem};
use futures::future::BoxFuture;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Lines are sent together up to this many bytes.
const BATCH: usize = 64 * 1024;
/// A stream lasts one to two times this many seconds; then the node is authorized again.
const LIFETIME: u64 = 1800;
/// After working out the wanted Secrets, a stream pauses for this many times as long.
const PAUSE: u32 = 100;
/// Of checking that a Secret is unchanged, as [`offload`] counts.
const COST_PER_SECRET: usize = 32;

struct Feed {
    store: Store,
    ingresses: Watch,
    secrets: Watch,
    /// `None` after a change of the Ingresses.
    wanted: Option<Arc<HashSet<ObjectName>>>,
    paused_until: Instant,
    sent: HashMap<ObjectName, Revision>,
    is_synced: bool,
    ended: BoxFuture<'static, ()>,
}

pub(crate) async fn serve(
    api: &ApiServer,
    context: &RequestContext,
) -> Result<Response<Body>, ApiError> {
    if context.user.as_node().is_none() {
        return Err(ApiError::forbidden_path(&context.user.name, "get", PATH));
    }
    api.outbox.room()?;
    let snapshot = freshness::current(&api.store).await?;
    let class = snapshot.get::<IngressClass>(&ObjectName::cluster(CLASS));
    if !class
        .ok()
        .flatten()
        .is_some_and(|class| is_built_in(&class))
    {
        return Err(ApiError::not_found(IngressClass::resource_type(), CLASS));
    }
    let watch = async |range, filter| {
        let watch = api
            .store
            .watch_where(range, filter, snapshot.revision())
            .await;
        watch.map_err(|_| ApiError::unavailable("the watch expired; try again"))
    };
    let lifetime = Duration::from_secs(LIFETIME + rand::random_range(0..LIFETIME));
    let certificates = WatchFilter::default().when("has certificate", has_certificate);
    let feed = Feed {
        store: api.store.clone(),
        ingresses: watch(
            Ingress::resource_type().prefix(None),
            WatchFilter::default(),
        )
        .await?,
        secrets: watch(Secret::resource_type().prefix(None), certificates).await?,
        wanted: None,
        paused_until: Instant::now(),
        sent: HashMap::new(),
        is_synced: false,
        ended: crate::endpoints::verbs::watch::ended(api, lifetime),
    };
    let frames = futures::stream::unfold(feed, |mut feed| async move {
        if feed.is_synced {
            feed.changed().await?;
        }
        let cost = match &feed.wanted {
            Some(wanted) => wanted.len() * COST_PER_SECRET,
            None => offload::MEDIUM,
        };
        let lines = offload::run(cost, || feed.difference()).await?;
        Some((Ok::<_, BoxError>(Frame::data(lines)), feed))
    });
    let body = StreamBody::new(frames).boxed_unsync();
    let mut response = respond::stream(StatusCode::OK, "application/jsonl", body);
    response.extensions_mut().insert(Pace::Lasting);
    Ok(response)
}

/// In every method, `None` ends the stream.
impl Feed {
    /// Waits for a change that may matter, or for the next heartbeat.
    async fn changed(&mut self) -> Option<()> {
        let mut due = Instant::now() + HEARTBEAT;
        loop {
            tokio::select! {
                biased;
                () = &mut self.ended => return None,
                () = sleep_until(due) => return Some(()),
                item = self.ingresses.next() => if let WatchItem::Event(_) = item.ok()? {
                    (self.wanted, due) = (None, due.min(self.paused_until));
                },
                item = self.secrets.next() => if let WatchItem::Event(event) = item.ok()? {
                    let is_wanted = |wanted: &Arc<HashSet<_>>| wanted.contains(&event.entry.key.object());
                    if self.wanted.as_ref().is_some_and(is_wanted) {
                        due = due.min(self.paused_until);
                    }
                },
            }
        }
    }

    /// One batch of what the node lacks.
    fn difference(&mut self) -> Option<Bytes> {
        let (snapshot, started, mut out) = (self.store.snapshot(), Instant::now(), Vec::new());
        let wanted = self.wanted.get_or_insert_with(|| wanted(&snapshot));
        let entry = |name: &ObjectName| {
            snapshot.entry(&Secret::resource_type().key(&name.namespace, &name.name))
        };
        for (name, _) in self
            .sent
            .extract_if(|name, _| !wanted.contains(name) || entry(name).is_none())
        {
            write(&mut out, &Update::Removed(name))?;
        }
        self.is_synced = false;
        for (name, entry) in wanted.iter().filter_map(|name| Some((name, entry(name)?))) {
            if out.len() >= BATCH {
                return Some(out.into());
            }
            if self.sent.insert(name.clone(), entry.revision) != Some(entry.revision) {
                let secret = entry.decode::<Secret>().unwrap_or_default();
                let pem = certificate::pem(&secret).unwrap_or_default();
                let ([chain, key], name) = (
                    pem.map(|it| String::from_utf8_lossy(it).into()),
                    name.clone(),
                );
                write(&mut out, &Update::Secret { name, chain, key })?;
            }
        }
        write(&mut out, &Update::Synced)?;
        (self.is_synced, self.paused_until) = (true, Instant::now() + started.elapsed() * PAUSE);
        Some(out.into())
    }
}

/// Any other change of a wanted Secret is sent with the next heartbeat.
fn has_certificate(event: &Event) -> bool {
    let mut versions = std::iter::once(&event.entry).chain(&event.previous);
    versions.any(|secret| splice::find(&secret.json, &["data", "tls.crt"]).is_some())
}

/// The Secrets that the Ingresses use: computed by the first stream that needs them after a change, and shared by all.
#[derive(Clone, Default)]
struct UsedSecrets(OnceLock<Arc<HashSet<ObjectName>>>);

impl View for UsedSecrets {
    type Kind = Ingress;

    fn add(&mut self, _: &Arc<Entry>) {
        self.0.take();
    }

    fn remove(&mut self, _: &Arc<Entry>) {
        self.0.take();
    }
}

fn wanted(snapshot: &Snapshot) -> Arc<HashSet<ObjectName>> {
    let used = snapshot.view::<UsedSecrets>();
    let compute = || {
        let ingresses: Vec<_> = snapshot.all::<Ingress>(None).flatten().collect();
        let table = Table::build(ingresses.iter().map(AsRef::as_ref));
        Arc::new(table.secrets().cloned().collect())
    };
    used.0.get_or_init(compute).clone()
}

fn write(out: &mut Vec<u8>, update: &Update) -> Option<()> {
    serde_json::to_writer(&mut *out, update).ok()?;
    out.push(b'\n');
    Some(())
}
