//! Request mirroring: sends a copy of a request to another Service, the *mirror*, and discards the
//! response. If the mirror is slow, the copy is aborted, so that the original request is not
//! delayed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use caravel_host::shares;
use http::Request;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::mpsc;

use crate::limits::shares::size_of_headers;
use crate::pool::{Pool, Target};
use crate::proxy::body::{Body, BoxError};
use crate::proxy::headers;
use crate::routing::destination::Destination;
use crate::spawn;

/// The memory limit for the heads and body chunks that mirrors have not read yet.
const MAX_MEMORY_BYTES: usize = 32 << 20;
/// The memory that is charged for one mirrored request, in addition to its head.
const TASK_COST: usize = 16 << 10;
/// The most body chunks that may wait for a mirror.
const MAX_QUEUED_CHUNKS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The memory pool for mirrored requests, shared between the routes' namespaces. Each mirrored
/// request holds a `Permit` for its bytes. The pool may revoke a permit to make room for a
/// namespace that uses less, which aborts that copy.
pub(crate) struct Mirrors(shares::Pool<String>);

type Permit = Arc<shares::Permit<String>>;

/// A message to the copy of a body. If the channel closes without `End`, data was lost.
enum Part {
    Chunk(Bytes),
    End,
}

impl Default for Mirrors {
    fn default() -> Self {
        Self(shares::Pool::new(MAX_MEMORY_BYTES))
    }
}

impl Mirrors {
    /// Mirrors `request`, which must already be prepared for its own backend. `pool` has the
    /// connections to backends. No copy is sent if the memory pool has no room.
    pub fn send(
        &self,
        pool: &Arc<Pool>,
        namespace: &str,
        to: &Destination<'_>,
        request: &mut Request<Body>,
    ) {
        let size = TASK_COST + size_of_headers(request.headers()) + request.uri().to_string().len();
        let Ok(permit) = self.0.take(namespace.to_owned(), size).map(Arc::new) else {
            return;
        };
        let (upstream, tls) = (to.upstream.read().clone(), to.tls.clone());
        let is_http2 = upstream.h2c || to.is_grpc;
        let mut copy = headers::mirrored(request);
        if !request.body().is_end_stream() {
            let (original, second) = tee(std::mem::take(request.body_mut()), &permit);
            (*request.body_mut(), *copy.body_mut()) = (original, second);
        }
        let (pool, namespace) = (pool.clone(), namespace.to_owned());
        let exchange = Box::pin(async move {
            let target = Target {
                is_http2,
                ..Target::new(&namespace, upstream.pods(), tls.as_ref())
            };
            let mut response = pool.send(&target, copy).await.ok()?;
            while response.frame().await?.is_ok() {}
            Some(())
        });
        spawn::connection(async move {
            tokio::select! {
                _ = tokio::time::timeout(TIMEOUT, exchange) => {}
                () = permit.revoked() => {}
            }
        });
    }
}

/// Splits a body into the one for the original request, and a copy for the mirror.
fn tee(inner: Body, permit: &Permit) -> (Body, Body) {
    let (sender, receiver) = mpsc::channel::<Part>(MAX_QUEUED_CHUNKS);
    let frames = futures::stream::unfold(
        (receiver, permit.clone()),
        async |(mut receiver, permit)| {
            let frame = match receiver.recv().await {
                Some(Part::Chunk(data)) => {
                    permit.shrink(data.len());
                    Ok(Frame::data(data))
                }
                Some(Part::End) => return None,
                None => Err(BoxError::from("the mirror has fallen behind")),
            };
            Some((frame, (receiver, permit)))
        },
    );
    let original = Tee {
        inner,
        copy: Some((sender, permit.clone())),
    };
    (
        original.boxed_unsync(),
        StreamBody::new(frames).boxed_unsync(),
    )
}

struct Tee {
    inner: Body,
    copy: Option<(mpsc::Sender<Part>, Permit)>,
}

impl Tee {
    /// Sends a chunk to the mirror, or the end of the body if `chunk` is `None`. The channel is
    /// closed after the end, or as soon as the memory pool or the channel is full.
    fn pass_on(&mut self, chunk: Option<&Bytes>) {
        let Some((sender, permit)) = &self.copy else {
            return;
        };
        let part = match chunk {
            // Copy the data. The original buffer counts against the client's memory limit until it
            // is dropped, and a slow mirror must not keep it alive.
            Some(data) => Part::Chunk(Bytes::copy_from_slice(data)),
            None => Part::End,
        };
        let has_memory = permit.grow(chunk.map_or(0, Bytes::len)).is_ok();
        let is_sent = has_memory && sender.try_send(part).is_ok();
        if !is_sent || chunk.is_none() {
            self.copy = None;
        }
    }
}

impl http_body::Body for Tee {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        match &frame {
            Some(Err(_)) => self.copy = None,
            Some(Ok(frame)) => self.pass_on(frame.data_ref()),
            None => self.pass_on(None),
        }
        if self.inner.is_end_stream() {
            self.pass_on(None);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_mirroring_copies_the_whole_body_or_fails_without_delaying_the_original() {
        for (frames, expected) in [
            // Nothing reads the copy until the original is complete, so the copy succeeds only if
            // all chunks and `Part::End` fit into the queue.
            (MAX_QUEUED_CHUNKS - 1, Some(MAX_QUEUED_CHUNKS - 1)),
            (MAX_QUEUED_CHUNKS + 1, None),
        ] {
            let permit = Arc::new(Mirrors::default().0.take(String::new(), 0).unwrap());
            let parts = (0..frames).map(|_| Ok::<_, BoxError>(Frame::data(Bytes::from("x"))));
            let (original, copy) = tee(
                StreamBody::new(futures::stream::iter(parts)).boxed_unsync(),
                &permit,
            );
            assert_eq!(original.collect().await.unwrap().to_bytes().len(), frames);
            assert_eq!(
                copy.collect().await.ok().map(|body| body.to_bytes().len()),
                expected
            );
        }
    }
}
