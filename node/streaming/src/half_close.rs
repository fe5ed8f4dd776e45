//! Shuts down the writing side of a connection that a WebSocket owns, and leaves the reading side
//! open.
//!
//! The client then sees EOF after the last byte. Closing both sides would reset the connection at
//! the client's next ping, and discard the data that the client has not read yet.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) struct HalfClose<S> {
    io: S,
    requested: Arc<AtomicBool>,
    closed: bool,
}

/// Makes the next flush shut the writing side down.
#[derive(Clone)]
pub(crate) struct HalfCloseTrigger(Arc<AtomicBool>);

impl HalfCloseTrigger {
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(crate) fn wrap<S>(io: S) -> (HalfClose<S>, HalfCloseTrigger) {
    let requested = Arc::new(AtomicBool::new(false));
    let trigger = HalfCloseTrigger(requested.clone());
    (
        HalfClose {
            io,
            requested,
            closed: false,
        },
        trigger,
    )
}

impl<S: AsyncRead + Unpin> AsyncRead for HalfClose<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HalfClose<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.closed {
            // Discard the write, because the WebSocket answers pings while it reads, and a
            // failed pong would fail the read.
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.requested.load(Ordering::Relaxed) {
            return self.poll_shutdown(cx);
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.closed {
            ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
            self.closed = true;
        }
        Poll::Ready(Ok(()))
    }
}
