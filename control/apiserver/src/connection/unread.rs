//! Drains the part of a request body that its handler did not read.
//!
//! Over HTTP/2, a stream is reset if its response is complete before its request. A client that is
//! still sending may then discard the response, as curl before version 8 does with "stream was not
//! closed cleanly". So the rest of the body is read first.
//!
//! Over HTTP/1.1, the connection can be reused only after the whole body has been read. So the rest
//! is read there too. If that fails, the response says `Connection: close`. If the client sent
//! `Expect: 100-continue`, nothing is read, because reading would tell the client to send a body
//! that is not wanted.

use crate::connection::body::{self, BoxError};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// The longest wait for the rest of the body. It is short because the client may not even be
/// authorized.
const DEADLINE: Duration = Duration::from_secs(1);

struct Rest {
    /// `None` once the body has been read to its end, or has failed.
    body: Option<body::Body>,
    /// Whether the handler began to read the body. If the handler then stopped, the body was too
    /// large or too slow, and an HTTP/1.1 connection is closed instead of being drained.
    begun: bool,
}

type Shared = Arc<Mutex<Rest>>;

/// The part of a request body that its handler may leave unread.
pub(crate) struct UnreadBody {
    rest: Option<Shared>,
    http1: bool,
    expects_continue: bool,
}

impl UnreadBody {
    /// Wraps the request's body, so that its unread part can be drained later.
    pub(crate) fn of(request: Request<body::Body>) -> (Request<body::Body>, Self) {
        let http1 = request.version() != Version::HTTP_2;
        let mut unread = Self {
            rest: None,
            http1,
            expects_continue: http1 && request.headers().contains_key(header::EXPECT),
        };
        if request.body().is_end_stream() {
            return (request, unread);
        }
        let (head, body) = request.into_parts();
        let shared = Arc::new(Mutex::new(Rest {
            body: Some(body),
            begun: false,
        }));
        let body = SharedBody(shared.clone()).boxed_unsync();
        unread.rest = Some(shared);
        (Request::from_parts(head, body), unread)
    }

    /// Reads and discards the rest, within limits. A body that is still being read, for example by
    /// a proxy to a node, is left alone. If an HTTP/1.1 body is not drained, `response` gets
    /// `Connection: close`.
    pub(crate) async fn drain(self, response: &mut Response<body::Body>) {
        // `into_inner` returns `None` while another reader still holds the body.
        let rest = self.rest.and_then(Arc::into_inner);
        let Some(Rest {
            body: Some(mut body),
            begun,
        }) = rest.map(Mutex::into_inner)
        else {
            return;
        };
        let skips_drain = self.expects_continue || (self.http1 && begun);
        let drained = if body.is_end_stream() {
            true
        } else if skips_drain {
            false
        } else {
            let reached_end = tokio::time::timeout(DEADLINE, body::drain(&mut body)).await;
            reached_end.unwrap_or(false)
        };
        if self.http1 && !drained {
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

struct SharedBody(Shared);

impl http_body::Body for SharedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut shared = self.0.lock();
        shared.begun = true;
        let Some(body) = shared.body.as_mut() else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            shared.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let shared = self.0.lock();
        shared.body.as_ref().is_none_or(|body| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let shared = self.0.lock();
        shared
            .body
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(0), |body| body.size_hint())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt as _;

    #[tokio::test(start_paused = true)]
    async fn an_http1_connection_is_reusable_or_announced_as_closing() {
        // Each case says whether the client sends `Expect: 100-continue`, whether it sends its
        // whole body, and whether the response closes the connection.
        for (expect, complete, closes) in [
            (false, true, false),
            (false, false, true),
            (true, true, true),
        ] {
            let first = futures::stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from("abc")))]);
            // An incomplete body waits for ever for one more frame.
            let frames = first.chain(futures::stream::pending().take(usize::from(!complete)));
            let mut request = Request::new(BodyExt::boxed_unsync(http_body_util::StreamBody::new(
                frames,
            )));
            if expect {
                request
                    .headers_mut()
                    .insert(header::EXPECT, HeaderValue::from_static("100-continue"));
            }
            let (request, unread) = UnreadBody::of(request);
            drop(request);
            let mut response = Response::new(body::full(""));
            unread.drain(&mut response).await;
            assert_eq!(
                response.headers().contains_key(header::CONNECTION),
                closes,
                "{expect} {complete}"
            );
        }
    }

    #[tokio::test]
    async fn a_body_that_is_still_read_is_left_to_its_reader() {
        let mut request = Request::new(body::full("abc"));
        *request.version_mut() = Version::HTTP_2;
        let (request, unread) = UnreadBody::of(request);
        unread.drain(&mut Response::new(body::full(""))).await;
        assert_eq!(body::read(request.into_body()).await.unwrap(), "abc");
    }
}
