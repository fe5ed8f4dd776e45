//! Streams to a node what it needs to enforce NetworkPolicies: the policies, the labels of
//! namespaces, whether the Ingress proxy stands in for Traefik, and the labels, IP and named ports
//! of pods. With this stream, a node needs no permission to watch other nodes' pods.
//!
//! The stream has one JSON line for each object or change. A `Synced(revision)` line says that all
//! changes up to that revision have been sent, and also serves as the heartbeat.
//!
//! `serve` opens one watch for each `Source`. `Stream::next` then alternates between `fill`, which
//! collects the lines that are ready, and waiting for an event or for the next `Synced` to be due.
//!
//! While the cluster has no policy, only `Synced` lines are sent. The stream ends when the first
//! policy is created or the last one is deleted, and the node then requests a new stream.

use bytes::Bytes;
use caravel_api::{ApiError, Kind, Revision};
use caravel_apiserver::Body;
use caravel_apiserver::extra::{Handler, Mount, Request, offload, stream_response};
use caravel_pod::policy_feed::{HEARTBEAT, PATH, Update};
use caravel_store::{Event, Store, Watch, WatchFilter, WatchItem};
use futures::FutureExt;
use futures::future::{BoxFuture, select_all};
use http::Response;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::{IngressClass, NetworkPolicy};
use std::time::Duration;
use tokio::time::Instant;

mod lines;

use lines::Initial;

/// Lines are sent together up to this many bytes.
const BATCH_BYTES: usize = 64 * 1024;
/// The delay before `Synced` is sent again, if it has not reached the revision that the node needs.
const CATCH_UP_DELAY: Duration = Duration::from_millis(5);
/// A stream lasts one to two times this many seconds. The node must then send a new request, so
/// that its authorization is checked again.
const MIN_LIFETIME_SECONDS: u64 = 1800;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Policies,
    Namespaces,
    Classes,
    /// All pods, but only the changes that matter to policies: those of labels, IPs and named
    /// ports.
    Peers,
    /// The pods on the requesting node. The node starts a pod only once the stream has reached the
    /// pod's revision, so a change to one of these pods makes a `Synced` due at once.
    OwnPods,
}

struct Stream {
    store: Store,
    has_policies: bool,
    /// The lines of the existing objects, until all of them have been sent.
    initial: Option<Initial>,
    /// `Stream::fill` reads the watches in this order. An event of `OwnPods` only makes a `Synced`
    /// due. That watch comes last, so that the other watches' pending lines are written first.
    watches: Vec<(Source, Watch)>,
    /// When the next `Synced` is due.
    next_synced_at: Instant,
    /// The revision of the latest change that the node is waiting for. A `Synced` can only name the
    /// revision of the slowest watch, which may be lower. It is then repeated until it catches up:
    ///
    /// ```text
    /// 0 ms  one watch delivers revision 105, and another is at 100   Synced(100)
    /// 5 ms  all watches are at 105                                   Synced(105)
    /// 5 s   nothing has changed, and the heartbeat is due            Synced(105)
    /// ```
    awaited_revision: Revision,
    /// Resolves when the stream's lifetime is over, or the server shuts down or loses its quorum.
    ended: BoxFuture<'static, ()>,
    /// The lines that are ready to be sent.
    out: Vec<u8>,
}

pub struct PolicyFeed {
    store: Store,
}

impl PolicyFeed {
    pub fn new(store: Store) -> Self {
        Self { store }
    }
}

#[async_trait::async_trait]
impl Handler for PolicyFeed {
    fn mount(&self) -> Mount {
        Mount::Path(PATH)
    }

    async fn serve(&self, request: Request<'_>) -> Result<Response<Body>, ApiError> {
        request.check_response_memory()?;
        let snapshot = request.current_snapshot().await?;
        let lifetime = Duration::from_secs(
            MIN_LIFETIME_SECONDS + caravel_host::random::range(0..MIN_LIFETIME_SECONDS),
        );
        let policies = NetworkPolicy::resource_type().prefix(None);
        let pods = Pod::resource_type().prefix(None);
        let has_policies = snapshot.count(&policies) > 0;
        let unfiltered = WatchFilter::default;
        // Each source has the key range to watch, and a filter for its events.
        let mut sources = vec![(Source::Policies, policies, unfiltered())];
        if has_policies {
            sources.push((
                Source::Namespaces,
                Namespace::resource_type().prefix(None),
                unfiltered(),
            ));
            let classes = IngressClass::resource_type().prefix(None);
            sources.push((Source::Classes, classes, unfiltered()));
            // A pod's event passes the filter if it produces a line. The string names the filter.
            let changes_peer = |event: &Event| lines::of_event::<Pod>(event).is_some();
            sources.push((
                Source::Peers,
                pods.clone(),
                unfiltered().when("changes peer", changes_peer),
            ));
        }
        if let Some(node) = request.user().as_node() {
            sources.push((Source::OwnPods, pods, unfiltered().node(node)));
        }
        let mut watches = Vec::new();
        for (source, range, filter) in sources {
            let watch = self
                .store
                .watch_where(range, filter, snapshot.revision())
                .await;
            let watch = watch.map_err(|_| ApiError::unavailable("the watch expired; try again"))?;
            watches.push((source, watch));
        }
        if has_policies {
            // Encoding the existing objects is costly, so wait for a permit for large work.
            offload::reserve(offload::LARGE).await;
        }
        let feed = Stream {
            store: self.store.clone(),
            has_policies,
            initial: has_policies.then(|| Initial::of(&snapshot)),
            watches,
            next_synced_at: Instant::now(),
            awaited_revision: snapshot.revision(),
            ended: request.expiry(lifetime),
            out: Vec::new(),
        };
        let batches = futures::stream::unfold(feed, |mut feed| async move {
            let lines = feed.next().await?;
            Some((lines, feed))
        });
        Ok(stream_response("application/jsonl", batches))
    }
}

/// In every method, `None` ends the stream. Ending at any point is safe, because a node applies
/// lines only once a `Synced` follows them.
impl Stream {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            self.fill()?;
            if !self.out.is_empty() {
                return Some(std::mem::take(&mut self.out).into());
            }
            let waits = self
                .watches
                .iter_mut()
                .map(|(source, watch)| Box::pin(async move { (*source, watch.next().await) }));
            let (source, item) = tokio::select! {
                biased;
                () = &mut self.ended => return None,
                () = tokio::time::sleep_until(self.next_synced_at) => continue,
                first = select_all(waits).map(|(first, ..)| first) => first,
            };
            if let WatchItem::Event(event) = item.ok()? {
                self.handle_event(source, &event)?;
            }
        }
    }

    /// Appends the available lines to `out`, up to about `BATCH_BYTES` bytes. The existing
    /// objects come first, then the events that the watches have queued, and then `Synced`.
    fn fill(&mut self) -> Option<()> {
        // `write` returns true if it has filled the batch, and may have more lines.
        if let Some(initial) = &mut self.initial
            && initial.write(&mut self.out, BATCH_BYTES)
        {
            return Some(());
        }
        self.initial = None;
        for index in 0..self.watches.len() {
            while let Some(event) = self.watches[index].1.try_next().ok()? {
                self.handle_event(self.watches[index].0, &event)?;
                if self.out.len() >= BATCH_BYTES {
                    return Some(());
                }
            }
        }
        if self.next_synced_at <= Instant::now() {
            let revision = self
                .watches
                .iter()
                .map(|(_, watch)| watch.progress())
                .min()?;
            self.out.extend(lines::encode(&Update::Synced(revision.0))?);
            let is_behind = revision < self.awaited_revision;
            self.next_synced_at =
                Instant::now() + if is_behind { CATCH_UP_DELAY } else { HEARTBEAT };
        }
        Some(())
    }

    /// Appends the event's line, if it has one, and makes a `Synced` due if the node needs one.
    fn handle_event(&mut self, source: Source, event: &Event) -> Option<()> {
        let line = match source {
            Source::Policies => {
                let count = self
                    .store
                    .snapshot()
                    .count(&NetworkPolicy::resource_type().prefix(None));
                let is_first_created = !self.has_policies;
                let is_last_deleted = count == 0;
                // The stream would need other watches now, so the node must request a new one.
                if is_first_created || is_last_deleted {
                    return None;
                }
                lines::of_event::<NetworkPolicy>(event)
            }
            Source::Namespaces => lines::of_event::<Namespace>(event),
            Source::Classes => lines::of_event::<IngressClass>(event),
            Source::Peers => lines::of_event::<Pod>(event),
            Source::OwnPods => None,
        };
        if let Some(line) = line {
            self.out.extend_from_slice(line);
        }
        if line.is_some() || source == Source::OwnPods {
            self.next_synced_at = Instant::now();
            self.awaited_revision = self.awaited_revision.max(event.revision);
        }
        Some(())
    }
}
