//! Bodies that are passed on as they arrive, within a limit of size and of silence.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep};

use crate::backlog::Backlog;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Cut {
    #[error("the body is too large")]
    TooLarge,
    #[error("the body stalled")]
    Stalled,
    #[error("the client is over its share of the buffers")]
    OverShare,
}

/// How the bodies of a request and its response are doing.
#[derive(Clone, Copy)]
pub(crate) struct Progress {
    pub last_frame: Instant,
    pub cut: Option<Cut>,
}

struct Limited {
    inner: Incoming,
    bytes_left: u64,
    timeout: Duration,
    /// Runs while the next frame is awaited.
    timer: Option<Pin<Box<Sleep>>>,
    progress: Arc<Mutex<Progress>>,
    backlog: Backlog,
}

pub(crate) fn text(text: &'static str) -> Body {
    Full::from(text)
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Keeps `held` until the body is dropped.
pub(crate) fn holding(body: Body, held: impl Send + 'static) -> Body {
    let body = body.map_err(move |error| {
        let _held = &held;
        error
    });
    body.boxed_unsync()
}

/// Fails at `deadline`, unless it has ended.
pub(crate) fn until(inner: Body, deadline: Instant) -> Body {
    Until(inner, Box::pin(tokio::time::sleep_until(deadline))).boxed_unsync()
}

struct Until(Body, Pin<Box<Sleep>>);

impl http_body::Body for Until {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.1.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err(Cut::Stalled.into())));
        }
        Pin::new(&mut self.0).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

pub(crate) fn limited(
    inner: Incoming,
    bytes: u64,
    timeout: Duration,
    progress: Arc<Mutex<Progress>>,
    backlog: Backlog,
) -> Body {
    let body = Limited {
        inner,
        bytes_left: bytes,
        timeout,
        timer: None,
        progress,
        backlog,
    };
    body.boxed_unsync()
}

impl Limited {
    fn note(&self, cut: Option<Cut>) {
        let last_frame = Instant::now();
        *self.progress.lock() = Progress { last_frame, cut };
    }

    fn cut(&self, why: Cut) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.note(Some(why));
        Poll::Ready(Some(Err(why.into())))
    }
}

impl http_body::Body for Limited {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.backlog.release();
        let Poll::Ready(mut frame) = Pin::new(&mut self.inner).poll_frame(context) else {
            let timeout = self.timeout;
            ready!(
                self.timer
                    .get_or_insert_with(|| Box::pin(sleep(timeout)))
                    .as_mut()
                    .poll(context)
            );
            return self.cut(Cut::Stalled);
        };
        self.timer = None;
        let data = frame
            .as_ref()
            .and_then(|frame| frame.as_ref().ok()?.data_ref());
        let Some(left) = self
            .bytes_left
            .checked_sub(data.map_or(0, |data| data.len() as u64))
        else {
            return self.cut(Cut::TooLarge);
        };
        self.bytes_left = left;
        if let Some(data) = frame
            .as_mut()
            .and_then(|frame| frame.as_mut().ok()?.data_mut())
        {
            let rest = self.inner.size_hint().upper();
            match self.backlog.attach(std::mem::take(data), rest) {
                Ok(charged) => *data = charged,
                Err(_) => return self.cut(Cut::OverShare),
            }
        }
        self.note(None);
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
