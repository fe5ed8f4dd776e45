//! Streams to a node what it needs to enforce NetworkPolicies: the policies, the labels of namespaces, and the labels, IP and
//! named ports of pods. Nodes may not watch other nodes' pods, and do not need to.
//!
//! While the cluster has no policy, only revisions are sent. The stream ends when that changes, and the node requests a new one.

use crate::connection::body::{Body, BoxError};
use crate::connection::outbox::Pace;
use crate::encoding::respond;
use crate::request::ask::Ask;
use crate::request::freshness;
use crate::server::ApiServer;
use bytes::Bytes;
use caravel_api::{ApiError, Kind};
use caravel_pod::policy_feed::{HEARTBEAT, Peer, Update};
use caravel_store::{Entry, Event, EventKind, Store, Watch, WatchItem};
use futures::future::BoxFuture;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Lines are sent together up to this many bytes.
const BATCH: usize = 64 * 1024;
/// Before `Synced` is repeated because one watch was ahead of the others.
const CATCH_UP: Duration = Duration::from_millis(5);
/// A stream lasts one to two times this many seconds; then the node is authorized again.
const LIFETIME: u64 = 1800;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Policies,
    Namespaces,
    Pods,
}

/// Pods come last, so that `Feed::fill` takes every earlier change of a policy before a pod's.
const SOURCES: [Source; 3] = [Source::Policies, Source::Namespaces, Source::Pods];

struct Feed {
    store: Store,
    node: Option<String>,
    has_policies: bool,
    initial: VecDeque<(Source, Arc<Entry>)>,
    /// In the order of `SOURCES`.
    watches: Vec<Watch>,
    /// When `Synced` is sent at the latest.
    due: Instant,
    ended: BoxFuture<'static, ()>,
    out: Vec<u8>,
}

pub(crate) async fn serve(api: &ApiServer, ask: &Ask) -> Result<Response<Body>, ApiError> {
    api.outbox.room()?;
    let snapshot = freshness::current(&api.store).await?;
    let lifetime = Duration::from_secs(LIFETIME + rand::random_range(0..LIFETIME));
    let mut feed = Feed {
        store: api.store.clone(),
        node: ask.user.as_node().map(str::to_owned),
        has_policies: snapshot.count(&NetworkPolicy::row().prefix(None)) > 0,
        initial: VecDeque::new(),
        watches: Vec::new(),
        due: Instant::now(),
        ended: crate::endpoints::verbs::watch::ended(api, lifetime),
        out: Vec::new(),
    };
    for source in SOURCES {
        let range = match source {
            Source::Policies => NetworkPolicy::row().prefix(None),
            Source::Namespaces => Namespace::row().prefix(None),
            Source::Pods => Pod::row().prefix(None),
        };
        if feed.has_policies {
            let entries = snapshot.list(&range).map(|entry| (source, entry.clone()));
            feed.initial.extend(entries);
        }
        let watch = api.store.watch(range, snapshot.revision()).await;
        let watch = watch.map_err(|_| ApiError::unavailable("the watch expired; try again"))?;
        feed.watches.push(watch);
    }
    let frames = futures::stream::unfold(feed, |mut feed| async move {
        let lines = feed.next().await?;
        Some((Ok::<_, BoxError>(Frame::data(lines)), feed))
    });
    let body = StreamBody::new(frames).boxed_unsync();
    let mut response = respond::stream(StatusCode::OK, "application/jsonl", body);
    response.extensions_mut().insert(Pace::Lasting);
    Ok(response)
}

/// In every method, `None` ends the stream. A node applies lines only once `Synced` follows them.
impl Feed {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            self.fill()?;
            if !self.out.is_empty() {
                return Some(std::mem::take(&mut self.out).into());
            }
            let [policies, namespaces, pods] = &mut self.watches[..] else {
                return None;
            };
            let (source, item) = tokio::select! {
                biased;
                () = &mut self.ended => return None,
                () = tokio::time::sleep_until(self.due) => continue,
                item = policies.next() => (Source::Policies, item),
                item = namespaces.next() => (Source::Namespaces, item),
                item = pods.next() => (Source::Pods, item),
            };
            if let WatchItem::Event(event) = item.ok()? {
                self.changed(source, &event)?;
            }
        }
    }

    /// Writes what is available, up to a batch.
    fn fill(&mut self) -> Option<()> {
        while let Some((source, entry)) = self.initial.pop_front() {
            self.write(&update(source, &entry, true)?)?;
            if self.out.len() >= BATCH {
                return Some(());
            }
        }
        for (index, source) in SOURCES.into_iter().enumerate() {
            while let Some(event) = self.watches[index].try_next().ok()? {
                self.changed(source, &event)?;
                if self.out.len() >= BATCH {
                    return Some(());
                }
            }
        }
        if self.due <= Instant::now() {
            let revision = self.watches.iter().map(Watch::progress).min()?;
            self.write(&Update::Synced(revision.0))?;
            // A pod may have been taken that is newer than what the other watches had read.
            let is_behind = self.watches.iter().any(|it| it.progress() > revision);
            self.due = Instant::now() + if is_behind { CATCH_UP } else { HEARTBEAT };
        }
        Some(())
    }

    fn changed(&mut self, source: Source, event: &Event) -> Option<()> {
        let (entry, exists) = (&event.entry, event.kind != EventKind::Deleted);
        if source == Source::Policies {
            let count = (self.store.snapshot()).count(&NetworkPolicy::row().prefix(None));
            if !self.has_policies || count == 0 {
                return None;
            }
        }
        // The node waits for this revision before it starts the pod.
        let mut is_due = source == Source::Pods && entry.meta.node == self.node;
        if self.has_policies {
            let new = update(source, entry, exists)?;
            let previous = event.previous.as_ref();
            let old = update(
                source,
                previous.unwrap_or(entry),
                previous.is_some() || !exists,
            )?;
            let is_same = match (&old, &new) {
                (Update::Pod(_, old), Update::Pod(_, new)) => old == new,
                (Update::Namespace(_, old), Update::Namespace(_, new)) => old == new,
                _ => false,
            };
            if !is_same {
                self.write(&new)?;
                is_due = true;
            }
        }
        if is_due {
            self.due = Instant::now();
        }
        Some(())
    }

    fn write(&mut self, update: &Update) -> Option<()> {
        serde_json::to_writer(&mut self.out, update).ok()?;
        self.out.push(b'\n');
        Some(())
    }
}

fn update(source: Source, entry: &Arc<Entry>, exists: bool) -> Option<Update> {
    let meta = &entry.meta;
    let key = format!("{}/{}", meta.namespace, meta.name);
    Some(match source {
        Source::Policies if exists => {
            Update::Policy(key, Some(serde_json::from_slice(&entry.json).ok()?))
        }
        Source::Policies => Update::Policy(key, None),
        Source::Namespaces => {
            Update::Namespace(meta.name.clone(), exists.then(|| meta.labels.clone()))
        }
        // A pod that cannot be decoded is nobody's peer, which allows less and never more.
        Source::Pods => {
            let pod = entry.decode::<Pod>().ok().filter(|_| exists);
            Update::Pod(key, pod.and_then(|pod| Peer::of(&pod)))
        }
    })
}
