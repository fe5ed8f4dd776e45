//! The watch verb: streams every change after a revision, in order, until the client, a timeout or
//! the server ends it.
//!
//! It never drops a change: a watch that falls behind ends with an ERROR event (410), and the
//! client lists again. A slow client costs one batch of memory, since unread events stay in the
//! store's ring buffer.
//!
//! [`watch`] finds the first revision, subscribes to the store, and returns a [`Stream`] as the
//! response's body. The stream encodes each event as one *frame*, and sends the frames in batches.
//! `Stream::next` is its main loop, which runs whenever the client can take more data.
//!
//! Upstream: apiserver/pkg/endpoints/handlers/{watch,get}.go, apiserver/pkg/storage/cacher.

use crate::connection::body::{Body, BoxError, Footprint};
use crate::connection::coalescer::Coalescer;
use crate::connection::holder::Holder;
use crate::connection::outbox::{LongRunning, Seat};
use crate::connection::rare::poll_only_when_woken;
use crate::conversion::Converter;
use crate::encoding::{frame, respond};
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::offload;
use crate::request::options::refuse_invalid_options;
use crate::request::query::Query;
use crate::request::selection::Selection;
use bytes::{BufMut, Bytes, BytesMut};
use caravel_api::{ApiError, FieldError, Path, ResourceType, ResourceTypeRef, Revision};
use caravel_exporter::prometheus::IntCounter;
use caravel_exporter::{Guard, Observation, RequestMetrics};
use caravel_store::{Entry, Event, EventKind, Snapshot, Store, Watch, WatchError, WatchItem};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

mod converted;
mod definition;
mod form;

use definition::CrdWatch;
use form::EventEncoder;

/// Upstream's `--min-request-timeout`: a watch without a timeout lasts 1 to 2 times as long.
const MIN_TIMEOUT_SECONDS: u64 = 1800;
/// The most bytes of frames that are prepared ahead and sent in one write.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// Where a watch begins.
struct Start {
    /// The snapshot whose objects are sent first, as ADDED events.
    initial: Option<Snapshot>,
    /// The watch sends the changes after this revision.
    after: Revision,
    /// Whether a bookmark marks the end of those initial events.
    mark_end: bool,
}

/// The parts of the server that all watches share.
pub(crate) struct Watches {
    pub store: Store,
    pub converter: Arc<Converter>,
    /// Under load, briefly delays busy watches, so that each write carries several events.
    pub coalescer: Coalescer,
    pub metrics: RequestMetrics,
    pub shutting_down: CancellationToken,
}

/// Serves a watch.
pub(crate) async fn watch(
    watches: &Watches,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
) -> Result<Response<Body>, ApiError> {
    let selection = Selection::of(resource_type, context)?;
    let bookmarks = context.query.flag("allowWatchBookmarks");
    let start = find_start(watches, &context.query, bookmarks).await?;
    let range = selection.range(&context.info.namespace);
    let filter = selection.watch_filter();
    let encoder = EventEncoder::new(resource_type, context)?;
    let mut stream = Stream {
        holder: context.holder(),
        encoder,
        selection,
        bookmarks,
        ended: wait_for_watch_end(
            &watches.store,
            &watches.shutting_down,
            timeout(&context.query)?,
        ),
        initial: VecDeque::new(),
        end_mark: None,
        seat: None,
        ready: VecDeque::new(),
        ready_bytes: 0,
        cost_since_yield: 0,
        coalescer: watches.coalescer.clone(),
        paused_until: None,
        source: None,
        converter: crate::conversion::has_webhook(resource_type).then(|| watches.converter.clone()),
        crd_watch: CrdWatch::start(resource_type, &watches.store).await,
        sent: watches.metrics.watch_events(
            &resource_type.group,
            &resource_type.version,
            &resource_type.kind,
        ),
        _counted: count_as_long_running(watches, resource_type, context),
    };
    match watches
        .store
        .watch_where(range.clone(), filter, start.after)
        .await
    {
        Ok(source) => stream.source = Some(source),
        // The revision is too old. The client gets 200, with a single ERROR event.
        Err(WatchError::Gone) => {
            let current_revision = watches.store.snapshot().revision();
            stream.push_or_fail(Err(ApiError::too_old(start.after, current_revision)));
            return Ok(stream.response());
        }
        Err(WatchError::NotYet) => {
            return Err(ApiError::too_new(
                start.after,
                watches.store.snapshot().revision(),
            ));
        }
    }
    if let Some(snapshot) = &start.initial {
        stream.initial = stream
            .selection
            .find(snapshot, &range, usize::MAX)
            .await
            .into();
        stream.seat = Some(Seat::default());
        stream.end_mark = start.mark_end.then(|| snapshot.revision());
    }
    Ok(stream.response())
}

/// Completes at the timeout, at shutdown, or when the server loses its quorum. A watch creates this
/// future once, so that it sets no timer for each event.
pub(crate) fn wait_for_watch_end(
    store: &Store,
    shutting_down: &CancellationToken,
    timeout: Duration,
) -> BoxFuture<'static, ()> {
    let (shutting_down, mut contact) = (shutting_down.clone(), store.contact());
    let deadline = tokio::time::sleep(timeout);
    poll_only_when_woken(async move {
        tokio::select! {
            () = deadline => {}
            () = shutting_down.cancelled() => {}
            // The client resumes from the same revision on a server that has a quorum.
            _ = contact.wait_for(|in_touch| !in_touch) => {}
        }
    })
    .boxed()
}

fn count_as_long_running(
    watches: &Watches,
    resource_type: &ResourceType,
    context: &RequestContext,
) -> Guard {
    watches.metrics.long_running(&Observation {
        verb: "WATCH",
        group: &resource_type.group,
        version: &resource_type.version,
        resource: &resource_type.plural,
        subresource: "",
        scope: if context.info.namespace.is_empty() {
            "cluster"
        } else {
            "namespace"
        },
        code: 200,
        dry_run: false,
        took: Duration::ZERO,
    })
}

fn timeout(query: &Query) -> Result<Duration, ApiError> {
    let given = query.number("timeoutSeconds").map_err(|text| {
        ApiError::bad_request(format!(
            "strconv.ParseInt: parsing {text:?}: invalid syntax"
        ))
    })?;
    let seconds = given
        .and_then(|seconds| u64::try_from(seconds).ok())
        .filter(|seconds| *seconds > 0);
    Ok(Duration::from_secs(seconds.unwrap_or_else(|| {
        MIN_TIMEOUT_SECONDS + caravel_host::random::range(0..MIN_TIMEOUT_SECONDS)
    })))
}

/// Validates the query, and decides where the watch begins:
///
/// ```text
/// sendInitialEvents  resourceVersion  initial events        then the changes after
/// absent             absent or 0      yes                   their snapshot
/// absent             7                no                    revision 7
/// false              absent or 0      no                    this server's current revision
/// false              7                no                    revision 7
/// true               any              yes, with a bookmark  their snapshot
/// ```
///
/// The bookmark is sent only if the client allows `bookmarks`.
async fn find_start(watches: &Watches, query: &Query, bookmarks: bool) -> Result<Start, ApiError> {
    let version = query.text("resourceVersion");
    let send_initial = query
        .get("sendInitialEvents")
        .map(|_| query.flag("sendInitialEvents"));
    validate_version_match(send_initial, query.text("resourceVersionMatch"))?;
    let revision = version
        .map(super::read::parse_version)
        .transpose()?
        .unwrap_or_default();
    let mark_end = send_initial == Some(true) && bookmarks;
    if send_initial == Some(false) {
        let after = if revision == Revision(0) {
            watches.store.snapshot().revision()
        } else {
            revision
        };
        return Ok(Start {
            initial: None,
            after,
            mark_end,
        });
    }
    if revision != Revision(0) && send_initial.is_none() {
        return Ok(Start {
            initial: None,
            after: revision,
            mark_end,
        });
    }
    let snapshot = match version {
        None => freshness::current(&watches.store).await?,
        Some(_) => freshness::at_least(&watches.store, revision).await?,
    };
    Ok(Start {
        after: snapshot.revision(),
        initial: Some(snapshot),
        mark_end,
    })
}

/// Checks that `sendInitialEvents` and `resourceVersionMatch=NotOlderThan` are only used together.
fn validate_version_match(
    send_initial: Option<bool>,
    version_match: Option<&str>,
) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    let path = Path::new("resourceVersionMatch");
    match (send_initial, version_match) {
        (None, Some(_)) => {
            errors.push(FieldError::forbidden(
                &path,
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ));
        }
        (Some(_), None) => {
            errors.push(FieldError::forbidden(
                &Path::new("sendInitialEvents"),
                "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
            ));
        }
        (Some(_), Some(other)) if other != "NotOlderThan" => {
            errors.push(FieldError::not_supported(&path, other, &["NotOlderThan"]));
        }
        _ => {}
    }
    refuse_invalid_options("ListOptions", errors)
}

/// The type with which a watch reports `event`, or `None` if the watch skips the event. An object
/// that starts to match the selectors is added, and one that stops matching them is deleted.
fn event_kind_for(selection: &Selection, event: &Event) -> Option<EventKind> {
    if selection.is_everything() {
        return Some(event.kind);
    }
    let matches_now = event.kind != EventKind::Deleted && selection.matches(&event.entry);
    let matched_before = match event.kind {
        EventKind::Added => false,
        EventKind::Modified => event
            .previous
            .as_ref()
            .is_some_and(|previous| selection.matches(previous)),
        EventKind::Deleted => selection.matches(&event.entry),
    };
    match (matched_before, matches_now) {
        (false, false) => None,
        (false, true) => Some(EventKind::Added),
        (true, true) => Some(EventKind::Modified),
        (true, false) => Some(EventKind::Deleted),
    }
}

/// The state of one watch response.
struct Stream {
    /// The user, namespace or client address that the encoding work is charged to.
    holder: Holder,
    encoder: EventEncoder,
    /// The request's label and field selectors.
    selection: Selection,
    bookmarks: bool,
    /// The future from [`wait_for_watch_end`].
    ended: BoxFuture<'static, ()>,
    /// The initial objects that are not encoded yet.
    initial: VecDeque<Arc<Entry>>,
    /// The revision of the bookmark that follows the initial objects, until it is queued.
    end_mark: Option<Revision>,
    /// The request's seat in its priority level, until the initial objects are sent.
    seat: Option<Seat>,
    /// The frames that are encoded, but not sent yet.
    ready: VecDeque<Bytes>,
    /// The bytes in `ready`. Further events stay in the store's ring buffer, which all watches share.
    ready_bytes: usize,
    /// The work done since this task last yielded. Work is measured in bytes of JSON to decode.
    cost_since_yield: usize,
    coalescer: Coalescer,
    /// The time until which the coalescer delays the next write. Until then, events accumulate in
    /// the store's ring buffer.
    paused_until: Option<Instant>,
    /// `None` once the watch has ended. The frames in `ready` are still sent.
    source: Option<Watch>,
    /// For a custom resource, the watch on its CRD. A change of the CRD ends this watch.
    crd_watch: Option<CrdWatch>,
    /// Set if a conversion webhook converts the objects.
    converter: Option<Arc<Converter>>,
    /// The metric of sent events.
    sent: IntCounter,
    /// Counts this watch in the metric of long-running requests, until it is dropped.
    _counted: Guard,
}

impl Stream {
    fn response(self) -> Response<Body> {
        let media_type = frame::media_type(self.encoder.encoding);
        // The response keeps the initial objects in memory, even if the store replaces them. The
        // footprint declares those bytes.
        let footprint = Footprint {
            pinned: self.initial.iter().map(|entry| entry.json.len()).sum(),
            ..Footprint::default()
        };
        let seat = self.seat.clone();
        let frames = futures::stream::unfold(self, |mut stream| async move {
            let batch = stream.next().await?;
            // `Frame` is a chunk of the HTTP body. It carries a whole batch of event frames.
            Some((Ok::<_, BoxError>(Frame::data(batch)), stream))
        });
        let mut response = respond::stream(
            StatusCode::OK,
            media_type,
            StreamBody::new(frames).boxed_unsync(),
        );
        response.extensions_mut().insert(LongRunning::Watch);
        response.extensions_mut().insert(footprint);
        if let Some(seat) = seat {
            response.extensions_mut().insert(seat);
        }
        response
    }

    fn push(&mut self, frame: Bytes) {
        self.ready_bytes += frame.len();
        self.ready.push_back(frame);
    }

    /// Queues a frame. For an error, it queues an ERROR event and ends the watch.
    fn push_or_fail(&mut self, frame: Result<Bytes, ApiError>) {
        let frame = frame.unwrap_or_else(|error| {
            self.source = None;
            self.initial.clear();
            self.end_mark = None;
            frame::error(self.encoder.encoding, &error)
        });
        self.push(frame);
    }

    /// Queues the next batch of initial events, and after the last one the bookmark that marks
    /// their end. Returns whether any frame is queued.
    async fn queue_initial(&mut self) -> bool {
        while self.ready_bytes < MAX_BATCH_BYTES
            && let Some(entry) = self.initial.pop_front()
        {
            let cost = self.encoder.cost(&entry);
            let encode = || self.encoder.initial(&entry);
            let frame = offload::run_for(self.holder.clone(), cost, encode).await;
            self.push_or_fail(frame);
            self.spend(cost).await;
        }
        if self.initial.is_empty() {
            self.initial.shrink_to_fit();
        }
        if self.ready_bytes < MAX_BATCH_BYTES
            && let Some(revision) = self.end_mark.take()
        {
            let ends_initial_events = true;
            let mark = self.encoder.bookmark(revision, ends_initial_events);
            self.push_or_fail(mark);
        }
        !self.ready.is_empty()
    }

    /// The next bytes to send, or `None` at the end. Each pass of the loop either returns queued
    /// frames, or queues more.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            // 1. Send the frames that are already queued.
            let frames = self.ready.len();
            if let Some(batch) = self.next_batch() {
                self.sent.inc_by((frames - self.ready.len()) as u64);
                return Some(batch);
            }
            // 2. Queue more initial objects, if any are left. `convert_initial` handles kinds with
            // a conversion webhook, and `queue_initial` all others.
            if self.convert_initial().await || self.queue_initial().await {
                continue;
            }
            if let Some(seat) = self.seat.take() {
                seat.free();
            }
            // 3. Pause if the coalescer asked for that, and then wait for an item from the store.
            if let Some(tick) = self.paused_until.take() {
                tokio::time::sleep_until(tick).await;
            }
            let item = self.wait_for_item().await?;
            // 4. Queue the item. With a conversion webhook, items are sent one by one.
            if self.converter.is_some() {
                Box::pin(self.queue_converted_item(item)).await;
                continue;
            }
            self.queue_item(item).await;
            // 5. Fill the batch with the events that are available without waiting.
            while let Some(event) = self.next_event_for_batch() {
                self.queue_item(event.map(WatchItem::Event)).await;
            }
            // 6. Tell the coalescer of the coming write, which may cause a pause in step 3. A full
            // batch means that the watch is behind, so it is not delayed.
            if (1..MAX_BATCH_BYTES).contains(&self.ready_bytes) {
                self.paused_until = self.coalescer.wrote(Instant::now());
            }
        }
    }

    /// Waits for the store's next item. Returns `None` if the watch ends first.
    async fn wait_for_item(&mut self) -> Option<Result<WatchItem, caravel_store::Gone>> {
        let source = self.source.as_mut()?;
        let crd_watch = self.crd_watch.as_mut();
        let crd_changed = async {
            match crd_watch {
                Some(crd_watch) => crd_watch.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = crd_changed => None,
            () = &mut self.ended => None,
            item = source.next() => Some(item),
        }
    }

    /// Takes an event that is available without waiting, unless the batch is full or the CRD has
    /// changed.
    fn next_event_for_batch(&mut self) -> Option<Result<Arc<Event>, caravel_store::Gone>> {
        if self.ready_bytes >= MAX_BATCH_BYTES {
            return None;
        }
        if self.crd_watch.as_mut().is_some_and(CrdWatch::has_changed) {
            return None;
        }
        let source = self.source.as_mut()?;
        source.try_next().transpose()
    }

    /// Joins the ready frames into one batch of up to [`MAX_BATCH_BYTES`] bytes. A single frame is
    /// not copied.
    fn next_batch(&mut self) -> Option<Bytes> {
        let first = self.pop()?;
        let fits = |next: &Bytes, size: usize| size + next.len() <= MAX_BATCH_BYTES;
        if self
            .ready
            .front()
            .is_none_or(|next| !fits(next, first.len()))
        {
            return Some(first);
        }
        let mut batch =
            BytesMut::with_capacity(MAX_BATCH_BYTES.min(first.len() + self.ready_bytes));
        batch.put(first);
        while let Some(next) = self.ready.front() {
            if !fits(next, batch.len()) {
                break;
            }
            if let Some(next) = self.pop() {
                batch.put(next);
            }
        }
        Some(batch.freeze())
    }

    fn pop(&mut self) -> Option<Bytes> {
        let frame = self.ready.pop_front()?;
        self.ready_bytes -= frame.len();
        Some(frame)
    }

    /// Adds `cost` to `cost_since_yield`, and yields to other tasks after a few milliseconds' worth
    /// of work.
    async fn spend(&mut self, cost: usize) {
        self.cost_since_yield += cost;
        if self.cost_since_yield >= offload::MEDIUM {
            self.cost_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Queues the frame for an event, a bookmark or an error from the store. Costly encoding runs
    /// off the async workers.
    async fn queue_item(&mut self, item: Result<WatchItem, caravel_store::Gone>) {
        let cost = match &item {
            Ok(WatchItem::Event(event)) => {
                self.coalescer.record_event(event.seen);
                // The selectors are matched against both the previous and the new object.
                let previous = event
                    .previous
                    .iter()
                    .map(|entry| self.selection.cost(entry));
                self.encoder.shared_cost(event)
                    + self.selection.cost(&event.entry)
                    + previous.sum::<usize>()
            }
            _ => 0,
        };
        if cost < offload::MEDIUM {
            self.encode(item);
        } else {
            offload::run_for(self.holder.clone(), cost, || self.encode(item)).await;
        }
        self.spend(cost).await;
    }

    fn encode(&mut self, item: Result<WatchItem, caravel_store::Gone>) {
        let frame = match item {
            Ok(WatchItem::Event(event)) => match event_kind_for(&self.selection, &event) {
                None => return,
                // The type is unchanged, so the frame may be shared with other watches.
                Some(kind) if kind == event.kind => self.encoder.shared(&event),
                // The object left the selection, so send its previous state with the revision of this change.
                Some(EventKind::Deleted) => {
                    let last = event
                        .previous
                        .as_ref()
                        .unwrap_or(&event.entry)
                        .encoded()
                        .at(event.revision);
                    self.encoder
                        .frame(EventKind::Deleted, &last, event.revision)
                }
                // The object entered the selection, so a modification is sent as ADDED.
                Some(kind) => {
                    let entry = &event.entry;
                    self.encoder.frame(kind, &entry.json, entry.revision)
                }
            },
            // `Progress` carries only a revision that the watch has reached. It becomes a bookmark.
            Ok(WatchItem::Progress(revision)) if self.bookmarks => {
                let ends_initial_events = false;
                self.encoder.bookmark(revision, ends_initial_events)
            }
            Ok(WatchItem::Progress(_)) => return,
            Err(gone) => Err(ApiError::gone(format!("too old resource version: {gone}"))),
        };
        self.push_or_fail(frame);
    }
}
