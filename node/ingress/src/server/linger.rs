//! Lingering close: reads and discards the rest of a refused upload. Many clients read no response
//! until they have sent everything. Closing the connection earlier would cause a TCP reset, and
//! they would never see the response (RFC 9112, 9.6). The timeouts are those of nginx.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::limits::shares::Account;
use crate::proxy::body::{Body, BoxError};
use crate::spawn;

/// The time limit for draining.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Draining stops when the client sends nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory that is charged to the client for the task that drains a body.
const TASK_COST: usize = 2 << 10;

/// Receives the rest of a request's body if the body is dropped before it was read to its end.
pub(super) struct UnreadBody(oneshot::Receiver<Body>);

/// A body that sends its remainder to [`UnreadBody`] when it is dropped.
struct ReturnedOnDrop {
    inner: Body,
    /// The channel to [`UnreadBody`], or `None` once the body has ended.
    return_to: Option<oneshot::Sender<Body>>,
}

impl UnreadBody {
    /// Wraps `inner`. Returns the body to pass on, and the receiver of its unread rest.
    pub fn watch(inner: Body) -> (Body, Self) {
        let (return_to, unread) = oneshot::channel();
        (
            ReturnedOnDrop {
                inner,
                return_to: Some(return_to),
            }
            .boxed_unsync(),
            Self(unread),
        )
    }

    pub fn was_dropped_before_end(&self) -> bool {
        !self.0.is_empty()
    }

    /// Drains the body in the background, now or once the backend stops reading it.
    pub fn discard(mut self, account: &Arc<Account>) {
        // A closed, empty channel means that the body was read to its end.
        if !self.was_dropped_before_end()
            && matches!(self.0.try_recv(), Err(oneshot::error::TryRecvError::Closed))
        {
            return;
        }
        let Ok(charge) = account.charge(TASK_COST) else {
            return;
        };
        spawn::serving(account.clone(), async move {
            if let Ok(mut body) = self.0.await {
                let frames = async {
                    while let Ok(Some(Ok(_))) = timeout(IDLE_TIMEOUT, body.frame()).await {}
                };
                _ = timeout(DRAIN_TIMEOUT, frames).await;
            }
            drop(charge);
        });
    }
}

/// Drains a connection whose last response has been sent, and then closes it.
pub(super) async fn close(mut stream: impl AsyncRead + Unpin) {
    let mut buffer = vec![0; 8 << 10];
    let reads =
        async { while let Ok(Ok(1..)) = timeout(IDLE_TIMEOUT, stream.read(&mut buffer)).await {} };
    _ = timeout(DRAIN_TIMEOUT, reads).await;
}

impl http_body::Body for ReturnedOnDrop {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
            self.return_to = None;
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

impl Drop for ReturnedOnDrop {
    fn drop(&mut self) {
        if let Some(return_to) = self.return_to.take()
            && !self.inner.is_end_stream()
        {
            _ = return_to.send(std::mem::take(&mut self.inner));
        }
    }
}
