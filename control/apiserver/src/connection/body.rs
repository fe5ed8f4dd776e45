//! Reads request bodies within limits on size and time, and builds response bodies.
//!
//! At most [`MAX_BODY`] bytes of a request body are buffered. The bytes can be added to a
//! [`Charge`], which is the request's part of a memory pool that all clients share. If the pool is
//! full, the charges of the client that uses the most are refused or revoked.
//!
//! A list response holds references to the stored objects, and copies only one small piece of the
//! list at a time. This module never parses a body.

use crate::connection::inbox::Charge;
use crate::connection::retry_after::too_many_requests;
use bytes::{BufMut, Bytes, BytesMut};
use caravel_api::ApiError;
use futures::future::OptionFuture;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, Empty, Full};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// Any error of a body's source.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The body of requests and responses throughout the stack.
pub type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, BoxError>;

/// The maximum size of a request body in bytes, as upstream.
pub const MAX_BODY: usize = 3 * 1024 * 1024;
/// The most non-empty JSON objects in one body. Each object takes about 600 bytes once parsed,
/// however short its text is.
pub(crate) const MAX_OBJECTS: usize = 100_000;
/// The time within which a whole request body must arrive.
const BODY_DEADLINE: Duration = Duration::from_secs(30);
/// The most bytes of a rejected body that are read and discarded.
const MAX_DRAINED_BYTES: usize = 32 * 1024 * 1024;
const DRAIN_DEADLINE: Duration = Duration::from_secs(5);
/// The size of the pieces in which a list is sent.
const PIECE_BYTES: usize = 64 * 1024;

/// Why a body could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The body is larger than this limit.
    #[error("limit is {0}")]
    TooLarge(usize),
    /// The memory pool is full, and this client uses the most of it.
    #[error("the client's request bodies use too much memory")]
    OverShare,
    /// The body did not arrive in time.
    #[error("request body was not received within {} s", BODY_DEADLINE.as_secs())]
    Slow,
    /// The client disconnected or broke the framing.
    #[error("unexpected end of request body: {0}")]
    Interrupted(#[source] BoxError),
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::TooLarge(_) => Self::too_large(error),
            ReadError::OverShare => {
                let retry_after_seconds = 1;
                too_many_requests(retry_after_seconds)
            }
            ReadError::Slow => Self::new(408, "Timeout", error.to_string()),
            ReadError::Interrupted(_) => Self::bad_request(error.to_string()),
        }
    }
}

/// A response extension that says how much memory the response's body holds, not counting the
/// frames that the body has already yielded. The server uses it to limit the memory of responses
/// that clients are slow to read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    /// The bytes that only this response keeps in memory.
    pub retained: usize,
    /// The bytes of the stored objects that the response refers to. They cost nothing while they
    /// are current. But if the store replaces them, the response keeps them in memory.
    pub pinned: usize,
    /// Whether every frame counts towards the limit. Without this flag, a frame does not count if
    /// its buffer has other references, because other responses are assumed to share it.
    pub owns_frames: bool,
}

#[must_use]
pub fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

#[must_use]
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Attaches `guard` to a body. The guard is dropped when the body has been sent or abandoned.
pub(crate) fn with_guard<T: Send + Unpin + 'static>(body: Body, guard: T) -> Body {
    GuardedBody {
        body,
        _guard: guard,
    }
    .boxed_unsync()
}

/// A body that holds a guard until it is dropped.
struct GuardedBody<T> {
    body: Body,
    _guard: T,
}

impl<T: Unpin> http_body::Body for GuardedBody<T> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Reads a body to its end, within the limits.
///
/// # Errors
/// See [`ReadError`].
pub async fn read(body: Body) -> Result<Bytes, ReadError> {
    read_charged(body, None).await
}

/// Like [`read`], but adds the bytes to `charge` as they arrive.
pub(crate) async fn read_charged(
    mut body: Body,
    charge: Option<&mut Charge<'_>>,
) -> Result<Bytes, ReadError> {
    let read = read_within(&mut body, MAX_BODY, no_length_prefix, charge).await;
    if matches!(read, Err(ReadError::TooLarge(_) | ReadError::OverShare)) {
        // A client that is still sending its body may not read the error response. So the rest of
        // the body is read and discarded, within limits.
        let _ = tokio::time::timeout(DRAIN_DEADLINE, drain(&mut body)).await;
    }
    read
}

fn no_length_prefix(_first_bytes: &[u8]) -> Option<usize> {
    None
}

/// Reads a body of at most `limit` bytes. `announced` extracts the body's total size from its first
/// bytes, for a format with a length prefix such as gRPC.
pub(crate) async fn read_within(
    body: &mut Body,
    limit: usize,
    announced: fn(&[u8]) -> Option<usize>,
    charge: Option<&mut Charge<'_>>,
) -> Result<Bytes, ReadError> {
    if body.size_hint().lower() > limit as u64 {
        return Err(ReadError::TooLarge(limit));
    }
    let revoked = OptionFuture::from(charge.as_deref().map(Charge::revoked));
    tokio::select! {
        biased;
        read = collect(body, limit, announced, charge) => read,
        Some(()) = revoked => Err(ReadError::OverShare),
        () = tokio::time::sleep(BODY_DEADLINE) => Err(ReadError::Slow),
    }
}

/// Reads and discards up to [`MAX_DRAINED_BYTES`] bytes. Returns whether it reached the end of the
/// body.
pub(crate) async fn drain(body: &mut Body) -> bool {
    let mut left = MAX_DRAINED_BYTES;
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            return false;
        };
        let size = frame.data_ref().map_or(0, Bytes::len);
        match left.checked_sub(size) {
            Some(rest) => left = rest,
            None => return false,
        }
    }
    true
}

/// Joins the frames of a body, and checks `limit` and grows `charge` after each frame. The caller,
/// [`read_within`], enforces the deadline.
async fn collect(
    body: &mut Body,
    limit: usize,
    announced: fn(&[u8]) -> Option<usize>,
    mut charge: Option<&mut Charge<'_>>,
) -> Result<Bytes, ReadError> {
    let length = body.size_hint().upper();
    let length = length.and_then(|length| usize::try_from(length).ok());
    // The first frame is kept apart, so that a body of one frame is returned without a copy.
    let mut first: Option<Bytes> = None;
    let mut more = BytesMut::new();
    while let Some(frame) = body.frame().await {
        // A frame without data holds trailers, which are ignored.
        let Ok(data) = frame.map_err(ReadError::Interrupted)?.into_data() else {
            continue;
        };
        let received = first.as_ref().map_or(0, Bytes::len) + more.len() + data.len();
        // The total size comes from the body's length prefix, or else from `Content-Length`.
        let expected = announced(first.as_ref().unwrap_or(&data)).or(length);
        if received.max(expected.unwrap_or(0)) > limit {
            return Err(ReadError::TooLarge(limit));
        }
        if let Some(charge) = &mut charge {
            // A body of unknown size is assumed to be as large as the limit allows.
            let charged = charge.add(data.len(), received, expected.unwrap_or(limit));
            charged.await.map_err(|_| ReadError::OverShare)?;
        }
        match &first {
            None => first = Some(data),
            Some(_) => more.put(data),
        }
    }
    let first = first.unwrap_or_default();
    if more.is_empty() {
        return Ok(first);
    }
    let mut all = BytesMut::with_capacity(first.len() + more.len());
    all.put(first);
    all.put(more);
    Ok(all.freeze())
}

/// The body of a list response. Its parts refer to the stored objects without copying them, and are
/// joined into frames of up to [`PIECE_BYTES`] bytes as the body is polled.
pub struct ListBody {
    parts: VecDeque<Bytes>,
    /// The number of bytes that remain to be sent.
    left: u64,
    /// The number of bytes of the first part that were already sent.
    offset: usize,
}

impl ListBody {
    #[must_use]
    pub fn new(parts: Vec<Bytes>) -> Self {
        let parts = VecDeque::from(parts);
        let left = parts.iter().map(|part| part.len() as u64).sum();
        Self {
            parts,
            left,
            offset: 0,
        }
    }
}

impl http_body::Body for ListBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if this.left == 0 {
            return Poll::Ready(None);
        }
        let mut piece = BytesMut::with_capacity(
            PIECE_BYTES.min(usize::try_from(this.left).unwrap_or(PIECE_BYTES)),
        );
        while let Some(part) = this.parts.front() {
            let room = PIECE_BYTES - piece.len();
            let rest = &part[this.offset..];
            if rest.len() <= room {
                piece.put_slice(rest);
                this.parts.pop_front();
                this.offset = 0;
            } else {
                piece.put_slice(&rest[..room]);
                this.offset += room;
                break;
            }
        }
        this.left -= piece.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(piece.freeze()))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listing_is_joined_in_pieces() {
        let item = Bytes::from(vec![b'x'; 50_000]);
        let [open, comma, close] = ["[", ",", "]"].map(Bytes::from);
        let list = ListBody::new(vec![
            open,
            item.clone(),
            comma.clone(),
            item.clone(),
            comma,
            item,
            close,
        ]);
        // There are three items, two commas and two brackets.
        assert_eq!(list.size_hint().exact(), Some(150_004));
        let all = list.collect().await.unwrap().to_bytes();
        assert_eq!(all.len(), 150_004);
        assert_eq!(
            (all[0], all[50_001], all[100_002], all[150_003]),
            (b'[', b',', b',', b']')
        );
    }

    #[tokio::test]
    async fn a_body_over_the_size_limit_is_rejected() {
        assert!(matches!(
            read(full(vec![0; MAX_BODY + 1])).await,
            Err(ReadError::TooLarge(_))
        ));
        assert_eq!(read(full("abc")).await.unwrap(), "abc");
    }
}
