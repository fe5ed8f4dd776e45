//! The body of a pod's response, with the connection that delivers it.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use super::{http1, http2};
use crate::limits::shares::Account;
use crate::telemetry::busy::OpenRequest;

pub(crate) struct PodBody {
    /// This field is declared first so that it is dropped before `link`. Dropping `link` checks
    /// whether the connection can be reused.
    pub(super) incoming: Incoming,
    pub(super) link: Link,
    pub pod: SocketAddr,
    /// The memory accounting of the connection to the pod.
    pub account: Arc<Account>,
    /// Counts the request as open on its pod until the body is dropped.
    pub(super) _open: OpenRequest,
}

/// The pooled HTTP/1.1 connection or the HTTP/2 stream on which the body arrives.
pub(super) enum Link {
    Http1(http1::Lease),
    Http2 { _stream: Arc<http2::Stream> },
}

impl Body for PodBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Self { incoming, link, .. } = &mut *self;
        let mut frame = |context: &mut Context<'_>| Pin::new(&mut *incoming).poll_frame(context);
        // An HTTP/1.1 connection has no task of its own, so `drive` polls it along with the body.
        match link {
            Link::Http1(lease) => lease.drive(context, frame),
            Link::Http2 { .. } => frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}
