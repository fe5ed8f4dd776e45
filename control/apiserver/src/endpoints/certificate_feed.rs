//! Streams to a node the certificates and keys of the built-in Ingresses, over one connection however many there are.
//!
//! Only to nodes: a role for all non-resource URLs, as monitoring often has, must not yield private keys.

use crate::connection::body::{Body, BoxError};
use crate::connection::outbox::Pace;
use crate::encoding::respond;
use crate::request::ask::Ask;
use crate::request::freshness;
use crate::server::ApiServer;
use bytes::Bytes;
use caravel_api::{ApiError, Kind, ObjectName, Revision};
use caravel_ingress_rules::feed::{HEARTBEAT, PATH, Update};
use caravel_ingress_rules::{CLASS, Table, certificate, is_built_in};
use caravel_store::{Snapshot, Store, Watch, WatchItem};
use futures::future::BoxFuture;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Lines are sent together up to this many bytes.
const BATCH: usize = 64 * 1024;
/// A stream lasts one to two times this many seconds; then the node is authorized again.
const LIFETIME: u64 = 1800;
/// After working out the wanted Secrets, a stream pauses for this many times as long.
const PAUSE: u32 = 100;

struct Feed {
    store: Store,
    ingresses: Watch,
    secrets: Watch,
    /// `None` after a change of the Ingresses.
    wanted: Option<HashSet<ObjectName>>,
    paused_until: Instant,
    sent: HashMap<ObjectName, Revision>,
    is_synced: bool,
    ended: BoxFuture<'static, ()>,
}

pub(crate) async fn serve(api: &ApiServer, ask: &Ask) -> Result<Response<Body>, ApiError> {
    if ask.user.as_node().is_none() {
        return Err(ApiError::forbidden_path(&ask.user.name, "get", PATH));
    }
    api.outbox.room()?;
    let snapshot = freshness::current(&api.store).await?;
    let class = snapshot.get::<IngressClass>(&ObjectName::cluster(CLASS));
    if !class
        .ok()
        .flatten()
        .is_some_and(|class| is_built_in(&class))
    {
        return Err(ApiError::not_found(IngressClass::row(), CLASS));
    }
    let watch = async |range| {
        let watch = api.store.watch(range, snapshot.revision()).await;
        watch.map_err(|_| ApiError::unavailable("the watch expired; try again"))
    };
    let lifetime = Duration::from_secs(LIFETIME + rand::random_range(0..LIFETIME));
    let feed = Feed {
        store: api.store.clone(),
        ingresses: watch(Ingress::row().prefix(None)).await?,
        secrets: watch(Secret::row().prefix(None)).await?,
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
        let lines = feed.difference()?;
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
                    let is_wanted = |wanted: &HashSet<_>| wanted.contains(&event.entry.key.object());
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
        let entry =
            |name: &ObjectName| snapshot.entry(&Secret::row().key(&name.namespace, &name.name));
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

fn wanted(snapshot: &Snapshot) -> HashSet<ObjectName> {
    let ingresses: Vec<_> = snapshot.all::<Ingress>(None).flatten().collect();
    let table = Table::build(ingresses.iter().map(AsRef::as_ref));
    table.secrets().cloned().collect()
}

fn write(out: &mut Vec<u8>, update: &Update) -> Option<()> {
    serde_json::to_writer(&mut *out, update).ok()?;
    out.push(b'\n');
    Some(())
}
