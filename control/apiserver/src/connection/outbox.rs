//! Counts the memory of responses until their clients have read them, for each connection, each holder and in all.
//!
//! A response's bytes are counted until their last copy is dropped, wherever hyper keeps them. One that makes no progress for
//! [`PATIENCE`] is ended. While more than [`total`] is in use, the largest holders' responses are ended sooner and their requests are
//! refused. Upstream: apiserver/pkg/storage/cacher/cache_watcher.go (`add`), apiserver/pkg/server/filters/timeout.go.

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
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Kept for all clients together, bytes; the present objects and the past of the watches' rings are not among them.
const ROOM: u64 = 256 << 20;
/// Kept for one client; who has more waiting is refused.
const CLIENT_ROOM: u64 = 64 << 20;
/// Who takes nothing for so long is gone, or stuck.
const PATIENCE: Duration = Duration::from_secs(60);
/// The same for the largest holders while the outbox is full, and while it is overfull by half.
const HURRY: Duration = Duration::from_secs(5);
const RUSH: Duration = Duration::from_secs(1);
/// An answer that does not last as long as its client likes has to be taken by then while there is no room.
const WHOLE: Duration = Duration::from_secs(60);
/// Bytes handed over at once: less is under way for one who stops, and what moves is seen sooner.
const PIECE: usize = 64 * 1024;
/// After this long, a list that waits for its client gives up its seat, so that slow readers cannot occupy a priority level.
const SEAT_PATIENCE: Duration = Duration::from_secs(1);
/// Responses are listed under this many locks, so that neither other cores nor a sweep make a request wait.
const SHARDS: usize = 32;

fn total() -> u64 {
    ROOM.min(memory::RESPONSES.bytes() as u64)
}

/// How long an answer may take, where that is not as long as it is large: an extension of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// As long as its client likes (a watch), if that takes what there is.
    Lasting,
    /// It is passed on from somewhere else, which waits with it. It is ended only if its holder is over its share.
    PassedOn,
}

/// A list's seat in its priority level: an extension of the response. It is held while the body is sent, which is most of a list's
/// cost. Otherwise any number of lists would be in progress, each with its buffers.
#[derive(Clone)]
pub(crate) struct Seat(pub Arc<dyn Send + Sync>);

/// One connection.
#[derive(Clone)]
pub(crate) struct Client {
    bytes: Arc<AtomicU64>,
    /// Ends the connection.
    pub end: CancellationToken,
}

impl Client {
    pub(crate) fn new(end: CancellationToken) -> Self {
        Self {
            bytes: Arc::default(),
            end,
        }
    }
}

/// All answers that are under way.
pub(crate) struct Outbox {
    begun: Instant,
    answers: [Mutex<Vec<Weak<ResponseState>>>; SHARDS],
    bytes: AtomicU64,
    full: AtomicBool,
    /// The largest holders at the last sweep, if the outbox was full.
    over_share: Mutex<HashSet<Holder>>,
    retry_after: Mutex<RetryAfter>,
}

/// The progress of one response towards its client.
struct ResponseState {
    outbox: Arc<Outbox>,
    client: Client,
    /// Ends what it is sent on alone: its HTTP/2 stream.
    stream: CancellationToken,
    begun: Instant,
    pace: Option<Pace>,
    holder: Holder,
    footprint: Footprint,
    bytes: AtomicU64,
    seat: Mutex<Option<Arc<dyn Send + Sync>>>,
    /// What was handed over and not taken.
    due: AtomicUsize,
    /// When something was taken last, or handed over first; milliseconds from the outbox's beginning.
    moved: AtomicU64,
}

impl Outbox {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            begun: Instant::now(),
            answers: Default::default(),
            bytes: AtomicU64::new(0),
            full: AtomicBool::new(false),
            over_share: Mutex::default(),
            retry_after: Mutex::default(),
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// # Errors
    /// 429 while so much is kept for others that nothing large should be begun.
    pub(crate) fn room(&self) -> Result<(), ApiError> {
        if self.full.load(Relaxed) {
            Err(self.retry_after.lock().reject())
        } else {
            Ok(())
        }
    }

    /// Refuses a holder that is over its share with 429.
    pub(crate) fn admit(&self, holder: &Holder) -> Result<(), ApiError> {
        if self.is_over(0) && !self.full.swap(true, Relaxed) {
            // A burst must not go on until the next sweep.
            self.sweep(0);
        }
        if self.full.load(Relaxed) && self.over_share.lock().contains(holder) {
            return Err(self.retry_after.lock().reject());
        }
        Ok(())
    }

    /// The same response, counted from now on. `stream` ends it. A client with too many unread bytes gets 429 instead.
    pub(crate) fn send(
        self: &Arc<Self>,
        mut response: Response<Body>,
        client: &Client,
        stream: CancellationToken,
    ) -> Result<Response<Body>, ApiError> {
        let seat = response.extensions_mut().remove::<Seat>();
        let pace = response.extensions().get().copied();
        if response.body().is_end_stream() {
            return Ok(response);
        }
        if client.bytes.load(Relaxed) > CLIENT_ROOM {
            return Err(too_many_requests(1));
        }
        let mut footprint: Footprint = response.extensions_mut().remove().unwrap_or_default();
        footprint.owns_frames |= pace == Some(Pace::PassedOn);
        let answer = Arc::new(ResponseState {
            outbox: self.clone(),
            client: client.clone(),
            stream,
            begun: Instant::now(),
            pace,
            holder: response.extensions_mut().remove().unwrap_or_default(),
            footprint,
            bytes: AtomicU64::new(0),
            seat: Mutex::new(seat.map(|seat| seat.0)),
            due: AtomicUsize::new(0),
            moved: AtomicU64::new(0),
        });
        let shard = &self.answers[caravel_host::random::range(0..SHARDS)];
        shard.lock().push(Arc::downgrade(&answer));
        Ok(response.map(|body| {
            let sending = TrackedBody {
                body,
                rest: Bytes::new(),
                kept: None,
                due: None,
                _retained: FrameMemory::new(&answer, footprint.retained),
                answer,
            };
            sending.boxed_unsync()
        }))
    }

    /// Whether more is kept than there is room for, with the bytes that readers keep of the past.
    pub(crate) fn is_over(&self, past: u64) -> bool {
        self.bytes.load(Relaxed) + past > total()
    }

    /// Ends the answers that are not taken. To be called each second.
    pub(crate) fn sweep(&self, past: u64) -> usize {
        let full = self.is_over(past);
        self.full.store(full, Relaxed);
        let mut answers = Vec::new();
        for shard in &self.answers {
            shard.lock().retain(|answer| {
                let answer = answer.upgrade();
                let lives = answer.is_some();
                answers.extend(answer);
                lives
            });
        }
        answers.iter().for_each(|answer| answer.free_seat_if_slow());
        let over_share = if full {
            largest_holders(&answers, past)
        } else {
            HashSet::new()
        };
        let is_overfull = self.bytes.load(Relaxed) > total() + total() / 2;
        let hurry = if is_overfull { RUSH } else { HURRY };
        answers
            .retain(|answer| answer.is_stuck(over_share.contains(&answer.holder).then_some(hurry)));
        *self.over_share.lock() = over_share;
        answers.iter().for_each(|answer| answer.give_up());
        answers.len()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The holders with at least half as much as the largest. `past` is the size of the superseded objects that responses still pin.
fn largest_holders(answers: &[Arc<ResponseState>], past: u64) -> HashSet<Holder> {
    let mut holdings = HashMap::<&Holder, (u64, u64)>::new();
    for answer in answers {
        let (bytes, pinned) = holdings.entry(&answer.holder).or_default();
        *bytes += answer.bytes.load(Relaxed);
        if answer.due.load(Relaxed) > 0 {
            *pinned += answer.footprint.pinned as u64;
        }
    }
    let size = |(bytes, pinned): &(u64, u64)| bytes + past.min(*pinned);
    let largest = holdings.values().map(size).max().unwrap_or(0);
    holdings.retain(|_, holding| 2 * size(holding) >= largest.max(1));
    holdings.into_keys().cloned().collect()
}

impl ResponseState {
    fn free_seat_if_slow(&self) {
        if self.due.load(Relaxed) > 0 && self.begun.elapsed() >= SEAT_PATIENCE {
            let seat = self.seat.lock().take();
            drop(seat);
        }
    }

    /// `hurry` is the patience for a holder that is over its share.
    fn is_stuck(&self, hurry: Option<Duration>) -> bool {
        if hurry.is_none() && self.pace == Some(Pace::PassedOn) {
            return false;
        }
        let unmoved = match self.due.load(Relaxed) {
            0 => 0,
            _ => self.outbox.now().saturating_sub(self.moved.load(Relaxed)),
        };
        Duration::from_millis(unmoved) >= hurry.unwrap_or(PATIENCE)
            || (hurry.is_some() && self.pace.is_none() && self.begun.elapsed() > WHOLE)
    }

    /// Its stream first; what a finished stream left behind goes with the connection.
    fn give_up(&self) {
        if self.stream.is_cancelled() {
            self.client.end.cancel();
        } else {
            self.stream.cancel();
        }
    }
}

/// The memory that one frame of a response holds.
struct FrameMemory {
    answer: Arc<ResponseState>,
    bytes: u64,
}

impl FrameMemory {
    fn new(answer: &Arc<ResponseState>, bytes: usize) -> Arc<Self> {
        let bytes = bytes as u64;
        answer.bytes.fetch_add(bytes, Relaxed);
        answer.outbox.bytes.fetch_add(bytes, Relaxed);
        answer.client.bytes.fetch_add(bytes, Relaxed);
        Arc::new(Self {
            answer: answer.clone(),
            bytes,
        })
    }
}

impl Drop for FrameMemory {
    fn drop(&mut self) {
        self.answer.bytes.fetch_sub(self.bytes, Relaxed);
        self.answer.outbox.bytes.fetch_sub(self.bytes, Relaxed);
        self.answer.client.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// Data that the client has not read yet.
struct PendingData(Arc<ResponseState>);

impl PendingData {
    fn new(answer: &Arc<ResponseState>) -> Self {
        if answer.due.fetch_add(1, Relaxed) == 0 {
            answer.moved.store(answer.outbox.now(), Relaxed);
        }
        Self(answer.clone())
    }
}

impl Drop for PendingData {
    fn drop(&mut self) {
        self.0.moved.store(self.0.outbox.now(), Relaxed);
        self.0.due.fetch_sub(1, Relaxed);
    }
}

/// A part of a frame, on its way; dropped when the last of it was written.
struct Piece {
    bytes: Bytes,
    _kept: Arc<FrameMemory>,
    _due: PendingData,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A response body whose memory and progress are tracked.
struct TrackedBody {
    body: Body,
    /// Of the last frame, what was not handed over yet.
    rest: Bytes,
    kept: Option<Arc<FrameMemory>>,
    /// From when a piece is handed over until the next one is asked for: where it is copied, it says nothing itself.
    due: Option<PendingData>,
    _retained: Arc<FrameMemory>,
    answer: Arc<ResponseState>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.due = None;
        if self.rest.is_empty() {
            self.kept = None;
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                other => return Poll::Ready(other),
            };
            match frame.into_data() {
                Ok(data) if data.is_empty() => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            // What others have as well (an event, for all who watch) costs nothing more.
            let is_own = self.answer.footprint.owns_frames || self.rest.is_unique();
            let bytes = if is_own { self.rest.len() } else { 0 };
            self.kept = Some(FrameMemory::new(&self.answer, bytes));
        }
        let size = self.rest.len().min(PIECE);
        let piece = self.rest.split_to(size);
        self.due = Some(PendingData::new(&self.answer));
        let piece = match &self.kept {
            None => piece,
            Some(kept) => Bytes::from_owner(Piece {
                bytes: piece,
                _kept: kept.clone(),
                _due: PendingData::new(&self.answer),
            }),
        };
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.len() as u64;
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
