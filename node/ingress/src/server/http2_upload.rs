//! The body of an HTTP/2 request. Flow control capacity is returned to the client as the body is
//! read.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, header};
use http_body::{Body, Frame, SizeHint};

use crate::proxy::body::BoxError;

pub(super) struct Upload {
    stream: RecvStream,
    /// The `Content-Length`. h2 fails the stream if the body's actual length differs.
    length: Option<u64>,
    /// The number of bytes that have been read so far.
    read: usize,
    /// The largest `read` among the connection's uploads. The connection watches it, and enlarges
    /// its flow control windows for a large upload.
    uploaded: Arc<AtomicUsize>,
}

impl Upload {
    pub fn new(stream: RecvStream, headers: &HeaderMap, uploaded: Arc<AtomicUsize>) -> Self {
        let length = headers
            .get(header::CONTENT_LENGTH)
            .and_then(|length| length.to_str().ok()?.parse().ok());
        Self {
            stream,
            length,
            read: 0,
            uploaded,
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(data) = ready!(self.stream.poll_data(context)?) else {
            let trailers = ready!(self.stream.poll_trailers(context)?);
            return Poll::Ready(trailers.map(Frame::trailers).map(Ok));
        };
        _ = self.stream.flow_control().release_capacity(data.len());
        self.read = self.read.saturating_add(data.len());
        self.uploaded.fetch_max(self.read, Relaxed);
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let left = self
            .length
            .map(|length| length.saturating_sub(self.read as u64));
        left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
