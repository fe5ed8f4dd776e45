//! Wrappers for streamed HTTP bodies. The main one, [`limited`], aborts a body that exceeds one of
//! three limits:
//!
//! - The size limit applies to the body's total length.
//! - The memory limit applies to the data that the proxy buffers for one client. A request's body
//!   is charged to that limit in advance, until it is first read. From then on, a body is charged
//!   only while its frames wait to be written.
//! - The idle timeout expires if neither the request's nor the response's body has made progress.
//!   So a long download keeps a quiet upload alive.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::limits::backlog::Backlog;
use crate::server::timeouts::STALL_GRACE_PERIOD;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;

/// Why a body was aborted.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum AbortReason {
    #[error("the body is too large")]
    TooLarge,
    #[error("the body stalled")]
    Stalled,
    /// The client has exceeded its memory limit.
    #[error("the client is over its share of the buffers")]
    OverShare,
    #[error("the body is malformed or incomplete")]
    Broken,
}

/// The progress of one request and its response, which their bodies share for the idle timeout.
#[derive(Clone, Copy)]
pub(crate) struct Progress {
    /// When a head or a frame last passed, in either direction.
    pub last_frame: Instant,
    pub has_response: bool,
    /// Whether the proxy is waiting for the body's sender, rather than for its receiver. If no
    /// response arrives in time, `backend.rs` reads this to blame the client or the backend.
    pub awaits_sender: bool,
    /// Why a body was aborted, if one was.
    pub abort_reason: Option<AbortReason>,
}

impl Progress {
    pub fn note_response(&mut self) {
        self.last_frame = Instant::now();
        self.has_response = true;
    }
}

pub(crate) struct Limits {
    pub remaining_bytes: u64,
    /// The idle timeout.
    pub timeout: Duration,
    pub progress: Arc<Mutex<Progress>>,
    /// Charges the body's buffered data to the client's memory limit.
    pub memory: Backlog,
    /// Whether this is a request's body, whose trailers are dropped. Some backends merge trailers
    /// into the headers, which would bypass the proxy's checks and edits of those headers.
    pub is_request: bool,
}

/// Wraps a body so that it enforces `limits`, and keeps `guard` until it is dropped.
pub(crate) fn limited(
    inner: impl http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
    limits: Limits,
    guard: impl Unpin + Send + 'static,
) -> Body {
    Limited {
        inner,
        limits,
        waiting_since: None,
        timer: None,
        delayed_error: None,
        _guard: guard,
    }
    .boxed_unsync()
}

/// A body that enforces its [`Limits`].
struct Limited<B, T> {
    inner: B,
    limits: Limits,
    /// When the wait for the next frame began.
    waiting_since: Option<Instant>,
    /// The idle timer. Its deadline is extended only when it fires, which saves a reset for every
    /// frame.
    timer: Option<Pin<Box<Sleep>>>,
    /// An error to return from the next poll.
    delayed_error: Option<BoxError>,
    /// Guards that must live as long as the body.
    _guard: T,
}

impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin, T: Unpin> http_body::Body
    for Limited<B, T>
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(error) = self.delayed_error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let next = ready!(self.poll_within_limits(context));
        // An error that is not an `AbortReason` comes from the inner body, and counts as `Broken`.
        let abort_reason = next
            .as_ref()
            .err()
            .map(|error| error.downcast_ref().copied().unwrap_or(AbortReason::Broken));
        let mut progress = self.limits.progress.lock();
        *progress = Progress {
            last_frame: Instant::now(),
            awaits_sender: false,
            abort_reason,
            ..*progress
        };
        drop(progress);
        if matches!(abort_reason, Some(AbortReason::Broken)) {
            // Delay the error by one poll, so that the connection can first write its buffered
            // data. An immediate error would discard that data.
            self.delayed_error = next.err();
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(next.transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.delayed_error.is_none() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin, T> Limited<B, T> {
    /// Completes once no data has passed in either direction for the length of the timeout.
    fn poll_idle_timeout(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let limits = &self.limits;
        let since = *self.waiting_since.get_or_insert_with(|| {
            limits.progress.lock().awaits_sender = true;
            Instant::now()
        });
        let timer =
            (self.timer).get_or_insert_with(|| Box::pin(sleep_until(since + limits.timeout)));
        loop {
            ready!(timer.as_mut().poll(context));
            let progress = *limits.progress.lock();
            let mut deadline = since.max(progress.last_frame) + limits.timeout;
            // Once the response has begun, the request's body gets extra time, for two reasons. A
            // client may leave the response unread for that long, which can hold up its upload too.
            // And if the backend falls silent, the response's body should time out first.
            if limits.is_request && progress.has_response {
                deadline += STALL_GRACE_PERIOD;
            }
            // If data has passed since the timer was set, the deadline has moved. Set it again.
            if deadline <= timer.deadline() {
                return Poll::Ready(());
            }
            timer.as_mut().reset(deadline);
        }
    }

    /// Returns the next frame, once it has passed the size limit and the client's memory limit.
    fn poll_within_limits(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, BoxError>> {
        // The body is now being read, so its advance charge ends. Later calls do nothing.
        self.limits.memory.release_advance_charge();
        let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(context) else {
            return self
                .poll_idle_timeout(context)
                .map(|()| Err(AbortReason::Stalled.into()));
        };
        self.waiting_since = None;
        let limits = &mut self.limits;
        let mut frame = frame.transpose().map_err(Into::<BoxError>::into)?;
        // A request's trailers are replaced by the end of the body.
        frame = frame.filter(|frame| frame.is_data() || !limits.is_request);
        if let Some(data) = frame.as_mut().and_then(Frame::data_mut) {
            limits.remaining_bytes = limits
                .remaining_bytes
                .checked_sub(data.len() as u64)
                .ok_or(AbortReason::TooLarge)?;
            let max_remaining = self.inner.size_hint().upper();
            let charged = limits
                .memory
                .charge_frame(std::mem::take(data), max_remaining);
            *data = charged.map_err(|_| AbortReason::OverShare)?;
        }
        Poll::Ready(Ok(frame))
    }
}

/// Wraps a body so that it fails if it is still being read at `deadline`.
pub(crate) fn with_deadline(inner: Body, deadline: Instant) -> Body {
    let timer = Box::pin(sleep_until(deadline));
    WithDeadline { inner, timer }.boxed_unsync()
}

struct WithDeadline {
    inner: Body,
    timer: Pin<Box<Sleep>>,
}

impl http_body::Body for WithDeadline {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.timer.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err(AbortReason::Stalled.into())));
        }
        Pin::new(&mut self.inner).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Keeps `guard` until the body is dropped.
pub(crate) fn with_guard(body: Body, guard: impl Send + 'static) -> Body {
    // The closure changes nothing. It exists only to own the guard.
    let body = body.map_err(move |error| {
        let _guard = &guard;
        error
    });
    body.boxed_unsync()
}

/// Returns an empty body, without allocating.
pub(crate) fn empty() -> Body {
    Body::default()
}

pub(crate) fn full(data: impl Into<Bytes>) -> Body {
    Full::new(data.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Copies the request without its body.
pub(crate) fn head_of(request: &Request<Body>) -> Request<Body> {
    let mut copy = Request::new(empty());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy
}
