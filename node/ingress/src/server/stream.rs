//! Wraps a client's byte stream for HTTP. It replays the bytes that were read to detect the HTTP
//! version, and writes HTTP/1.1's informational responses, which hyper's server cannot send.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use crate::informational::Informational;
use crate::socket::Io;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2";

pub(super) struct ClientStream {
    io: Box<dyn Io>,
    unread: Vec<u8>,
    unwritten: Vec<u8>,
    pub informational: Informational,
}

impl ClientStream {
    /// Reads the first bytes, and returns the stream and whether the client speaks HTTP/2.
    pub async fn detect(mut io: Box<dyn Io>) -> Option<(Self, bool)> {
        let mut unread = Vec::with_capacity(1024);
        while HTTP2_PREFACE.starts_with(&unread) {
            io.read_buf(&mut unread)
                .await
                .ok()
                .filter(|read| *read > 0)?;
        }
        let is_http2 = unread.starts_with(HTTP2_PREFACE);
        Some((
            Self {
                io,
                unread,
                unwritten: Vec::new(),
                informational: Informational::default(),
            },
            is_http2,
        ))
    }

    fn poll_unwritten(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(context, &self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unwritten = self.unwritten[written..].to_vec(),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.io).poll_read(context, buffer);
        }
        let (start, rest) = self
            .unread
            .split_at(self.unread.len().min(buffer.remaining()));
        buffer.put_slice(start);
        self.unread = rest.to_vec();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_unwritten(context))?;
        Pin::new(&mut self.io).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_unwritten(context))?;
        Pin::new(&mut self.io).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Writes the queued informational responses. That is safe here, because hyper flushes at the
    /// end of each poll, after it has written all earlier responses.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        for response in self.informational.take() {
            let status = response.status();
            let line = format!(
                "HTTP/1.1 {} {}\r\n",
                status.as_str(),
                status.canonical_reason().unwrap_or_default()
            );
            self.unwritten.extend(line.bytes());
            for (name, value) in response.headers() {
                self.unwritten
                    .extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
            }
            self.unwritten.extend(b"\r\n");
        }
        ready!(self.poll_unwritten(context))?;
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
