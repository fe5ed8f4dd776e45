//! Limits the memory of responses that clients have not read yet. The [`Outbox`] charges that
//! memory to a *holder*: a user, the namespace of a service account, or the address of an anonymous
//! client. A response uses three kinds of memory:
//!
//! - Its *frames*, the chunks that its body yields. Each counts until hyper has written it.
//! - *Retained* bytes, such as a list's converted items. They count until the body is dropped.
//! - *Old revisions*: objects that the store has replaced, but that a slow list still refers to
//!   (*pins*). Only the store knows their total size, so the caller of [`Outbox::sweep`] passes it.
//!
//! Once a second, [`Outbox::sweep`] aborts the responses that have made no progress for
//! [`STALL_TIMEOUT`]. The outbox is *full* while more than [`total_limit`] bytes are in use. A
//! holder is then *over its share* if it has at least half as many unread bytes as the largest
//! holder. Such a holder's stalled responses are aborted sooner, and its requests get 429.
//!
//! ```text
//! namespace a has 280 MiB unread: it gets 429, and its stalled responses are aborted after 5 s
//! namespace b has 2 MiB unread: it is served, and may stall for 60 s
//! ```
//!
//! Upstream: apiserver/pkg/storage/cacher/cache_watcher.go (`add`), apiserver/pkg/server/filters/timeout.go.

use crate::connection::body::{Body, BoxError, Footprint};
use crate::connection::holder::Holder;
use crate::connection::retry_after::{RetryAfter, too_many_requests};
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_host::memory;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The limit for all clients together, in bytes. Objects that are still in the store or in the
/// watch history do not count.
const MAX_TOTAL_BYTES: u64 = 256 << 20;
/// The limit for one connection. With more unread bytes, its requests get 429.
const MAX_CONNECTION_BYTES: u64 = 64 << 20;
/// A response is aborted if its client reads nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The stall timeout for a holder that is over its share.
const STALL_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(5);
/// The stall timeout for such a holder while the outbox has over 150% of its limit.
const STALL_TIMEOUT_WHEN_OVERFULL: Duration = Duration::from_secs(1);
/// The time in which a holder that is over its share must read a whole response. It does not apply
/// to watches and proxied responses, which are marked as [`LongRunning`].
const RESPONSE_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(60);
/// The most bytes that are handed to hyper at once. With small pieces, hyper buffers less for a
/// stalled client, and a slow client's progress is noticed sooner.
const PIECE_BYTES: usize = 64 * 1024;
/// After this long, a response that waits for its client gives up its seat of API Priority and
/// Fairness, so that slow readers cannot occupy a priority level.
const SEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// The list of responses is split into this many shards, each with its own lock. A request then
/// rarely waits for another request or for a sweep.
const SHARDS: usize = 32;

fn total_limit() -> u64 {
    MAX_TOTAL_BYTES.min(memory::RESPONSES.bytes() as u64)
}

/// A response extension that marks a response of unlimited duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LongRunning {
    /// A watch or similar stream, which stays open as long as its client keeps reading.
    Watch,
    /// A proxied response, such as a pod's log. A slow client only slows down the backend, so the
    /// response is aborted only if its holder is over its share.
    Proxied,
}

/// A response extension that holds the request's seat in its priority level while a list, or the
/// initial objects of a watch, are sent. Sending is most of their cost, and otherwise any number of
/// them could be in progress, each with its own buffers. The seat is freed with the last clone.
#[derive(Clone, Default)]
pub(crate) struct Seat(Arc<Mutex<Option<Box<dyn Send>>>>);

impl Seat {
    pub(crate) fn hold(&self, permit: impl Send + 'static) {
        *self.0.lock() = Some(Box::new(permit));
    }

    pub(crate) fn free(&self) {
        let permit = self.0.lock().take();
        drop(permit);
    }
}

/// One client connection, which all its responses share.
#[derive(Clone)]
pub(crate) struct Connection {
    unread_bytes: Arc<AtomicU64>,
    /// Cancelling this token closes the connection.
    pub close: CancellationToken,
}

impl Connection {
    pub(crate) fn new(close: CancellationToken) -> Self {
        Self {
            unread_bytes: Arc::default(),
            close,
        }
    }
}

/// Tracks all responses that are being sent. A response passes through these steps:
///
/// 1. [`Outbox::admit`] may refuse the request before its handler runs.
/// 2. [`Outbox::send`] registers a [`ResponseState`], and wraps the body in a [`TrackedBody`].
/// 3. That body splits each frame into pieces for hyper. Each [`Piece`] holds two guards:
///    [`ChargedBytes`] counts the frame's bytes, and [`PendingData`] marks the response as waiting.
/// 4. hyper drops a piece once it has written it. Dropping the guards records the progress and,
///    after the frame's last piece, releases the bytes.
/// 5. [`Outbox::sweep`] reads those counts, and aborts the responses that are stuck.
pub(crate) struct Outbox {
    created: Instant,
    responses: [Mutex<Vec<Weak<ResponseState>>>; SHARDS],
    unread_bytes: AtomicU64,
    is_full: AtomicBool,
    /// The holders that were over their share at the last sweep.
    over_share: Mutex<HashSet<Holder>>,
    /// Builds the 429 errors, whose `Retry-After` grows while requests keep being rejected.
    retry_after: Mutex<RetryAfter>,
}

/// The progress of one response towards its client.
struct ResponseState {
    outbox: Arc<Outbox>,
    connection: Connection,
    /// Aborts only this response's HTTP/2 stream.
    stream: CancellationToken,
    sending_since: Instant,
    long_running: Option<LongRunning>,
    holder: Holder,
    /// The handler's estimate of the retained and the pinned bytes, and whether the frames count
    /// even if their buffers are shared (`owns_frames`).
    footprint: Footprint,
    unread_bytes: AtomicU64,
    seat: Option<Seat>,
    /// The number of live [`PendingData`] guards. Above zero, the response waits for its client.
    pending: AtomicUsize,
    /// When the client last read a piece, or when the response began to wait for the client, in
    /// milliseconds after `Outbox::created`.
    last_progress: AtomicU64,
}

impl Outbox {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            created: Instant::now(),
            responses: Default::default(),
            unread_bytes: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            over_share: Mutex::default(),
            retry_after: Mutex::default(),
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.unread_bytes.load(Relaxed)
    }

    /// Whether the unread bytes and the old revisions together exceed the total limit.
    pub(crate) fn exceeds_limit(&self, old_revision_bytes: u64) -> bool {
        self.unread_bytes.load(Relaxed) + old_revision_bytes > total_limit()
    }

    /// Checks that a large response may be started.
    ///
    /// # Errors
    /// 429 while the outbox is full.
    pub(crate) fn check_capacity(&self) -> Result<(), ApiError> {
        if self.is_full.load(Relaxed) {
            Err(self.retry_after.lock().reject())
        } else {
            Ok(())
        }
    }

    /// Refuses a holder that is over its share with 429.
    pub(crate) fn admit(&self, holder: &Holder) -> Result<(), ApiError> {
        // Only the periodic sweep is told the size of the old revisions.
        let old_revision_bytes = 0;
        if self.exceeds_limit(old_revision_bytes) {
            let was_full = self.is_full.swap(true, Relaxed);
            if !was_full {
                // Sweep now, so that a burst of requests is refused without waiting for the next
                // periodic sweep.
                self.sweep(old_revision_bytes);
            }
        }
        if self.is_full.load(Relaxed) && self.over_share.lock().contains(holder) {
            return Err(self.retry_after.lock().reject());
        }
        Ok(())
    }

    /// Starts to track a response, which `stream` can abort. A connection with too many unread
    /// bytes gets 429 instead.
    pub(crate) fn send(
        self: &Arc<Self>,
        mut response: Response<Body>,
        connection: &Connection,
        stream: CancellationToken,
    ) -> Result<Response<Body>, ApiError> {
        let seat = response.extensions_mut().remove::<Seat>();
        let long_running = response.extensions().get().copied();
        if response.body().is_end_stream() {
            return Ok(response);
        }
        if connection.unread_bytes.load(Relaxed) > MAX_CONNECTION_BYTES {
            return Err(too_many_requests(1));
        }
        let mut footprint: Footprint = response.extensions_mut().remove().unwrap_or_default();
        footprint.owns_frames |= long_running == Some(LongRunning::Proxied);
        let state = Arc::new(ResponseState {
            outbox: self.clone(),
            connection: connection.clone(),
            stream,
            sending_since: Instant::now(),
            long_running,
            holder: response.extensions_mut().remove().unwrap_or_default(),
            footprint,
            unread_bytes: AtomicU64::new(0),
            seat,
            pending: AtomicUsize::new(0),
            last_progress: AtomicU64::new(0),
        });
        let shard = &self.responses[caravel_host::random::range(0..SHARDS)];
        shard.lock().push(Arc::downgrade(&state));
        Ok(response.map(|body| {
            let sending = TrackedBody {
                body,
                rest_of_frame: Bytes::new(),
                frame_charge: None,
                pending: None,
                _retained_charge: ChargedBytes::new(&state, footprint.retained),
                state,
            };
            sending.boxed_unsync()
        }))
    }

    /// Aborts the stalled responses, and returns their number. Call it once a second.
    pub(crate) fn sweep(&self, old_revision_bytes: u64) -> usize {
        let is_full = self.exceeds_limit(old_revision_bytes);
        self.is_full.store(is_full, Relaxed);
        let responses = self.unfinished_responses();
        responses.iter().for_each(|state| state.free_seat_if_slow());
        let over_share = if is_full {
            holders_over_share(&responses, old_revision_bytes)
        } else {
            HashSet::new()
        };
        let is_overfull = self.unread_bytes.load(Relaxed) > total_limit() + total_limit() / 2;
        let short_timeout = if is_overfull {
            STALL_TIMEOUT_WHEN_OVERFULL
        } else {
            STALL_TIMEOUT_WHEN_FULL
        };
        let is_stuck = |state: &Arc<ResponseState>| {
            let is_over_share = over_share.contains(&state.holder);
            state.is_stuck(is_over_share.then_some(short_timeout))
        };
        let stuck: Vec<_> = responses.into_iter().filter(is_stuck).collect();
        *self.over_share.lock() = over_share;
        stuck.iter().for_each(|state| state.abort());
        stuck.len()
    }

    /// Returns the responses that are still being sent, and forgets the finished ones.
    fn unfinished_responses(&self) -> Vec<Arc<ResponseState>> {
        let mut responses = Vec::new();
        for shard in &self.responses {
            shard.lock().retain(|state| match state.upgrade() {
                Some(state) => {
                    responses.push(state);
                    true
                }
                None => false,
            });
        }
        responses
    }

    fn elapsed_millis(&self) -> u64 {
        u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The holders with at least half as many bytes as the largest holder.
fn holders_over_share(
    responses: &[Arc<ResponseState>],
    old_revision_bytes: u64,
) -> HashSet<Holder> {
    #[derive(Default)]
    struct Usage {
        unread: u64,
        pinned: u64,
    }
    let mut usage = HashMap::<&Holder, Usage>::new();
    for state in responses {
        let holder_usage = usage.entry(&state.holder).or_default();
        holder_usage.unread += state.unread_bytes.load(Relaxed);
        if state.pending.load(Relaxed) > 0 {
            holder_usage.pinned += state.footprint.pinned as u64;
        }
    }
    // Only the total size of the old revisions is known, and not who pins them. So each holder is
    // charged for the objects that its waiting responses pin, up to that total.
    let size = |usage: &Usage| usage.unread + old_revision_bytes.min(usage.pinned);
    let largest = usage.values().map(size).max().unwrap_or(0);
    usage.retain(|_, holder_usage| 2 * size(holder_usage) >= largest.max(1));
    usage.into_keys().cloned().collect()
}

impl ResponseState {
    fn free_seat_if_slow(&self) {
        if self.pending.load(Relaxed) > 0
            && self.sending_since.elapsed() >= SEAT_TIMEOUT
            && let Some(seat) = &self.seat
        {
            seat.free();
        }
    }

    /// Whether the response must be aborted. `short_timeout` is set if its holder is over its
    /// share, and then replaces the normal stall timeout.
    fn is_stuck(&self, short_timeout: Option<Duration>) -> bool {
        let is_over_share = short_timeout.is_some();
        if !is_over_share && self.long_running == Some(LongRunning::Proxied) {
            return false;
        }
        let stalled_for = match self.pending.load(Acquire) {
            // The response waits for its own data, such as a watch's next event, and not for the
            // client.
            0 => 0,
            _ => self
                .outbox
                .elapsed_millis()
                .saturating_sub(self.last_progress.load(Relaxed)),
        };
        let is_stalled =
            Duration::from_millis(stalled_for) >= short_timeout.unwrap_or(STALL_TIMEOUT);
        let has_deadline = is_over_share && self.long_running.is_none();
        is_stalled || (has_deadline && self.sending_since.elapsed() > RESPONSE_TIMEOUT_WHEN_FULL)
    }

    /// Resets the stream, or closes the connection if an earlier reset has not freed the response.
    fn abort(&self) {
        if self.stream.is_cancelled() {
            self.connection.close.cancel();
        } else {
            self.stream.cancel();
        }
    }
}

/// A guard that counts bytes as unread, for a response, for its connection and for the outbox.
struct ChargedBytes {
    state: Arc<ResponseState>,
    bytes: u64,
}

impl ChargedBytes {
    fn new(state: &Arc<ResponseState>, bytes: usize) -> Arc<Self> {
        let bytes = bytes as u64;
        state.unread_bytes.fetch_add(bytes, Relaxed);
        state.outbox.unread_bytes.fetch_add(bytes, Relaxed);
        state.connection.unread_bytes.fetch_add(bytes, Relaxed);
        Arc::new(Self {
            state: state.clone(),
            bytes,
        })
    }
}

impl Drop for ChargedBytes {
    fn drop(&mut self) {
        self.state.unread_bytes.fetch_sub(self.bytes, Relaxed);
        self.state
            .outbox
            .unread_bytes
            .fetch_sub(self.bytes, Relaxed);
        self.state
            .connection
            .unread_bytes
            .fetch_sub(self.bytes, Relaxed);
    }
}

/// A guard that marks a response as waiting for its client. Dropping it records progress.
struct PendingData(Arc<ResponseState>);

impl PendingData {
    fn new(state: &Arc<ResponseState>) -> Self {
        // Store the time before raising the count. Otherwise a sweep could see the new count with
        // an old time, and abort a response that has only begun to wait.
        if state.pending.load(Relaxed) == 0 {
            state
                .last_progress
                .store(state.outbox.elapsed_millis(), Relaxed);
        }
        state.pending.fetch_add(1, Release);
        Self(state.clone())
    }
}

impl Drop for PendingData {
    fn drop(&mut self) {
        self.0
            .last_progress
            .store(self.0.outbox.elapsed_millis(), Relaxed);
        self.0.pending.fetch_sub(1, Relaxed);
    }
}

/// A part of a frame that was handed to hyper. It is dropped when its last byte has been written.
struct Piece {
    bytes: Bytes,
    _frame_charge: Arc<ChargedBytes>,
    _pending: PendingData,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A response body whose memory and progress are tracked.
struct TrackedBody {
    body: Body,
    /// The part of the current frame that was not handed to hyper yet.
    rest_of_frame: Bytes,
    frame_charge: Option<Arc<ChargedBytes>>,
    /// Marks the response as waiting for its client, from handing a piece to hyper until the next
    /// poll. The piece's own guard is not enough: hyper may copy a piece and drop it before the
    /// client has read it.
    pending: Option<PendingData>,
    _retained_charge: Arc<ChargedBytes>,
    state: Arc<ResponseState>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // hyper is ready for more data, so it has passed the previous piece on.
        self.pending = None;
        // Fetch the next frame once the last one is used up.
        if self.rest_of_frame.is_empty() {
            self.frame_charge = None;
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                other => return Poll::Ready(other),
            };
            match frame.into_data() {
                Ok(data) if data.is_empty() => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(data) => self.rest_of_frame = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            // A buffer with other references is assumed to be shared, like an event for all
            // watchers. It is counted only if the response is known to own its frames.
            let is_unshared = self.state.footprint.owns_frames || self.rest_of_frame.is_unique();
            let bytes = if is_unshared {
                self.rest_of_frame.len()
            } else {
                0
            };
            self.frame_charge = Some(ChargedBytes::new(&self.state, bytes));
        }
        let size = self.rest_of_frame.len().min(PIECE_BYTES);
        let piece = self.rest_of_frame.split_to(size);
        self.pending = Some(PendingData::new(&self.state));
        let piece = match &self.frame_charge {
            None => piece,
            Some(charge) => Bytes::from_owner(Piece {
                bytes: piece,
                _frame_charge: charge.clone(),
                _pending: PendingData::new(&self.state),
            }),
        };
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest_of_frame.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest_of_frame.len() as u64;
        let hint = self.body.size_hint();
        let mut all = SizeHint::new();
        if let Some(upper) = hint.upper() {
            all.set_upper(upper + rest);
        }
        all.set_lower(hint.lower() + rest);
        all
    }
}

#[cfg(test)]
mod tests;
