//! What answers keep in memory until their clients take it: bounded for each client and for all, and who takes nothing is given up.
//!
//! An answer's bytes are counted until their last copy is gone, wherever hyper keeps them. One of which nothing was taken for
//! [`PATIENCE`] ends; while more than [`ROOM`] is kept in all, who waits longest goes sooner and lists are refused for a moment. A
//! watch that ends so begins again at the revision that its client has seen. Upstream: apiserver/pkg/storage/cacher/cache_watcher.go
//! (`add`), apiserver/pkg/server/filters/timeout.go. What comes from a node (logs, exec) keeps nothing here and may wait.

use crate::connection::body::{Body, BoxError};
use crate::encoding::respond;
use crate::request::retry_after::{RetryAfter, too_many_requests};
use bytes::Bytes;
use caravel_api::ApiError;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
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
/// The same while there is no room.
const HURRY: Duration = Duration::from_secs(5);
/// An answer that does not last as long as its client likes has to be taken by then while there is no room.
const WHOLE: Duration = Duration::from_secs(60);
/// Bytes handed over at once: less is under way for one who stops, and what moves is seen sooner.
const PIECE: usize = 64 * 1024;
/// After this long, a list that waits for its client gives up its seat, so that slow readers cannot occupy a priority level.
const SEAT_PATIENCE: Duration = Duration::from_secs(1);
/// Responses are listed under this many locks, so that neither other cores nor a sweep make a request wait.
const SHARDS: usize = 32;

/// How long an answer may take, where that is not as long as it is large: an extension of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// As long as its client likes (a watch), if that takes what there is.
    Lasting,
    /// It is passed on from somewhere else, which waits with it.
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
    pub(crate) fn new() -> Self {
        Self {
            bytes: Arc::default(),
            end: CancellationToken::new(),
        }
    }
}

/// All answers that are under way.
pub(crate) struct Outbox {
    begun: Instant,
    answers: [Mutex<Vec<Weak<ResponseState>>>; SHARDS],
    bytes: AtomicU64,
    full: AtomicBool,
    retry_after: Mutex<RetryAfter>,
}

/// The progress of one response towards its client.
struct ResponseState {
    outbox: Arc<Outbox>,
    client: Client,
    /// Ends what it is sent on alone: its HTTP/2 stream.
    stream: CancellationToken,
    begun: Instant,
    lasting: bool,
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
            retry_after: Mutex::default(),
        })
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

    /// The same response, counted from now on. `stream` ends it.
    pub(crate) fn send(
        self: &Arc<Self>,
        mut response: Response<Body>,
        client: &Client,
        stream: CancellationToken,
    ) -> Response<Body> {
        let seat = response.extensions_mut().remove::<Seat>();
        let pace = response.extensions().get().copied();
        if pace == Some(Pace::PassedOn) || response.body().is_end_stream() {
            return response;
        }
        if client.bytes.load(Relaxed) > CLIENT_ROOM {
            return respond::error(
                &too_many_requests(1),
                crate::request::negotiate::Accepted::default(),
            );
        }
        let answer = Arc::new(ResponseState {
            outbox: self.clone(),
            client: client.clone(),
            stream,
            begun: Instant::now(),
            lasting: pace == Some(Pace::Lasting),
            seat: Mutex::new(seat.map(|seat| seat.0)),
            due: AtomicUsize::new(0),
            moved: AtomicU64::new(0),
        });
        let shard = &self.answers[rand::random_range(0..SHARDS)];
        shard.lock().push(Arc::downgrade(&answer));
        response.map(|body| {
            let sending = TrackedBody {
                body,
                rest: Bytes::new(),
                kept: None,
                due: None,
                answer,
            };
            sending.boxed_unsync()
        })
    }

    /// Whether more is kept than there is room for, with the bytes that readers keep of the past.
    pub(crate) fn is_over(&self, past: u64) -> bool {
        self.bytes.load(Relaxed) + past > ROOM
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
        answers.retain(|answer| answer.is_stuck(full));
        answers.iter().for_each(|answer| answer.give_up());
        answers.len()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl ResponseState {
    fn free_seat_if_slow(&self) {
        if self.due.load(Relaxed) > 0 && self.begun.elapsed() >= SEAT_PATIENCE {
            let seat = self.seat.lock().take();
            drop(seat);
        }
    }

    fn is_stuck(&self, full: bool) -> bool {
        let unmoved = match self.due.load(Relaxed) {
            0 => 0,
            _ => self.outbox.now().saturating_sub(self.moved.load(Relaxed)),
        };
        let patience = if full { HURRY } else { PATIENCE };
        Duration::from_millis(unmoved) >= patience
            || (full && !self.lasting && self.begun.elapsed() > WHOLE)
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
    fn new(answer: &Arc<ResponseState>, frame: &Bytes) -> Arc<Self> {
        // What others have as well (an event, for all who watch) costs nothing more.
        let bytes = if frame.is_unique() {
            frame.len() as u64
        } else {
            0
        };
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
            self.kept = Some(FrameMemory::new(&self.answer, &self.rest));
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
mod tests {
    use super::*;
    use http::StatusCode;

    const MB: usize = 1 << 20;

    struct Sent {
        body: Body,
        client: Client,
        stream: CancellationToken,
    }

    fn send(outbox: &Arc<Outbox>, client: &Client, size: usize, pace: Option<Pace>) -> Sent {
        let mut response = respond::plain(StatusCode::OK, "text/plain", vec![b'x'; size].into());
        if let Some(pace) = pace {
            response.extensions_mut().insert(pace);
        }
        let stream = CancellationToken::new();
        let response = outbox.send(response, client, stream.clone());
        Sent {
            body: response.into_body(),
            client: client.clone(),
            stream,
        }
    }

    async fn piece(sent: &mut Sent) -> Bytes {
        sent.body
            .frame()
            .await
            .unwrap()
            .unwrap()
            .into_data()
            .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_nothing_is_given_up_first_its_stream_then_its_connection() {
        let outbox = Outbox::new();
        let client = Client::new();
        let mut stuck = send(&outbox, &client, MB, None);
        let mut slow = send(&outbox, &client, MB, None);
        let mut follows = send(&outbox, &client, MB, Some(Pace::PassedOn));
        let idle = send(&outbox, &client, MB, Some(Pace::Lasting));
        let (held, mut taken) = (piece(&mut stuck).await, piece(&mut slow).await);
        assert_eq!(
            (held.len(), outbox.bytes.load(Relaxed)),
            (PIECE, 2 * MB as u64)
        );
        let passed = piece(&mut follows).await;
        for ended in [0, 1, 1] {
            tokio::time::advance(Duration::from_secs(31)).await;
            taken = piece(&mut slow).await;
            assert_eq!(outbox.sweep(0), ended);
            assert_eq!(stuck.stream.is_cancelled(), ended > 0);
        }
        assert!(stuck.client.end.is_cancelled());
        assert!(!slow.stream.is_cancelled() && !idle.stream.is_cancelled());
        drop((held, taken, passed, stuck, slow, idle));
        assert_eq!(outbox.bytes.load(Relaxed), 0);
        assert_eq!(outbox.sweep(0), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_holds_its_seat_until_it_is_sent_or_its_client_is_slow() {
        let (outbox, client, seats) = (Outbox::new(), Client::new(), Arc::new(()));
        let taken = || Arc::strong_count(&seats) - 1;
        let [mut slow, fast, mut paced] = [(); 3].map(|()| {
            let mut response = respond::plain(StatusCode::OK, "text/plain", vec![0; MB].into());
            response.extensions_mut().insert(Seat(seats.clone()));
            let response = outbox.send(response, &client, CancellationToken::new());
            response.into_body()
        });
        let _unread = slow.frame().await;
        outbox.sweep(0);
        assert_eq!(taken(), 3);
        drop(fast.collect().await);
        assert_eq!(taken(), 2);
        tokio::time::advance(SEAT_PATIENCE).await;
        outbox.sweep(0);
        assert_eq!(
            taken(),
            1,
            "it is not the client that the last one waits for"
        );
        while paced.frame().await.is_some() {}
        drop(paced);
        assert_eq!(taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn all_together_and_each_have_a_bound() {
        let outbox = Outbox::new();
        let greedy = Client::new();
        let mut sent = Vec::new();
        // One client gets no more than its share, whatever it asks for.
        let refused = loop {
            let mut answer = send(&outbox, &greedy, 20 * MB, None);
            if answer.body.size_hint().exact() != Some(20 * MB as u64) {
                break piece(&mut answer).await;
            }
            let first = piece(&mut answer).await;
            sent.push((answer, first));
        };
        assert!(String::from_utf8_lossy(&refused).contains("TooManyRequests"));
        assert_eq!(sent.len(), 4);
        assert!(outbox.sweep(0) == 0 && outbox.room().is_ok());
        // What lists keep of the past counts as well. Those who move go on.
        tokio::time::advance(HURRY).await;
        sent[0].1 = piece(&mut sent[0].0).await;
        assert_eq!(outbox.sweep(ROOM), 3);
        assert_eq!(outbox.room().unwrap_err().code, 429);
        assert!(!sent[0].0.stream.is_cancelled());
        sent.truncate(1);
        assert_eq!(outbox.sweep(0), 0);
        assert!(outbox.room().is_ok());
    }
}
