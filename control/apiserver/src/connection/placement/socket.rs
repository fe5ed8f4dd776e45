//! A client's TCP socket, which can move between two Tokio runtimes. A connection that only renews
//! a node's Lease runs on a dedicated thread, and all others run on the main runtime. When the
//! connection moves, the socket registers itself with the new runtime, so that its I/O events do
//! not depend on the previous runtime, which may be busy.
//!
//! Bytes that are read while no request is open belong to a TLS handshake or to unfinished request
//! headers. The socket charges them to the connection's [`Slot`], which limits their memory.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::Placement;
use crate::connection::activity::Activity;
use crate::connection::slots::Slot;

pub(crate) struct Socket {
    /// The socket, or `None` if registering it with the new runtime failed.
    stream: Option<TcpStream>,
    /// Says which runtime the connection runs on now.
    placement: Arc<Placement>,
    /// Whether `stream` is registered with the dedicated thread's runtime.
    is_dedicated: bool,
    slot: Arc<Slot>,
    /// Says whether the connection has an open request.
    activity: Arc<Activity>,
}

impl Socket {
    pub(crate) fn new(
        stream: TcpStream,
        placement: Arc<Placement>,
        slot: Arc<Slot>,
        activity: Arc<Activity>,
    ) -> Self {
        Self {
            stream: Some(stream),
            placement,
            is_dedicated: false,
            slot,
            activity,
        }
    }

    /// The stream, registered with the current runtime.
    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let is_dedicated = self.placement.is_dedicated();
        let has_moved = is_dedicated != self.is_dedicated;
        if has_moved && let Some(stream) = self.stream.take() {
            // `from_std` registers the socket with the runtime that calls it.
            self.stream = Some(TcpStream::from_std(stream.into_std()?)?);
            self.is_dedicated = is_dedicated;
        }
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        Ok(Pin::new(stream))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(self.stream()?.poll_read(context, buffer))?;
        if self.activity.is_idle() {
            let charged = self.slot.read_head(buffer.filled().len() - before);
            charged.map_err(|_| io::Error::other("too many unfinished request headers"))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(context)
    }
}
