//! Wraps a client's byte stream, between the socket and the HTTP library (hyper or h2).
//!
//! When the library reads, it first gets the bytes that were read ahead, such as those from which
//! `detect` has told the HTTP version.
//!
//! With HTTP/1, the wrapper also writes two things that hyper's server cannot send:
//!
//! - `poll_flush` inserts informational (1xx) responses.
//! - `intercept_write` adds an explanation to hyper's empty 400 for a request that it cannot parse.
//!
//! Both put their bytes into `unwritten`, which is written out before hyper's next bytes.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::phase::StageTracker;
use crate::server::informational::Informational;
use crate::server::socket::Io;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2";
const UNPARSABLE: &str =
    "the request is not valid HTTP, or its target has a character that must be percent-encoded\n";

pub(super) struct ClientStream {
    io: Box<dyn Io>,
    /// Bytes that were read from `io`, but not yet passed to the HTTP library.
    pub unread: Vec<u8>,
    /// Bytes that this wrapper has generated. They must be written before the HTTP library's next
    /// bytes.
    unwritten: Vec<u8>,
    /// The queue of 1xx responses to write.
    pub informational: Informational,
    /// Tracks whether hyper is between two requests. It is set only for HTTP/1.
    pub stage_tracker: Option<Arc<StageTracker>>,
}

impl ClientStream {
    /// Reads the first bytes, and returns the stream and whether the client speaks HTTP/2.
    pub async fn detect(io: Box<dyn Io>) -> Option<(Self, bool)> {
        let mut stream = Self {
            io,
            unread: Vec::new(),
            unwritten: Vec::new(),
            informational: Informational::default(),
            stage_tracker: None,
        };
        // Read until the bytes differ from the preface, or go beyond it.
        while HTTP2_PREFACE.starts_with(&stream.unread) {
            poll_fn(|context| stream.poll_more(context)).await?;
        }
        let is_http2 = stream.unread.starts_with(HTTP2_PREFACE);
        Some((stream, is_http2))
    }

    /// Reads more bytes into `unread`, and holds no buffer while it waits. Yields `None` at the end
    /// of the stream.
    pub fn poll_more(&mut self, context: &mut Context<'_>) -> Poll<Option<()>> {
        let mut buffer = [0; 1024];
        let mut buffer = ReadBuf::new(&mut buffer);
        let read = ready!(Pin::new(&mut self.io).poll_read(context, &mut buffer));
        self.unread.extend_from_slice(buffer.filled());
        let has_ended = read.is_err() || buffer.filled().is_empty();
        Poll::Ready(if has_ended { None } else { Some(()) })
    }

    /// Records a write in `stage_tracker`. If `data` is hyper's empty 400 for an unparsable
    /// request, this queues a version with an explanatory body instead, and returns true.
    fn intercept_write(&mut self, data: &[u8]) -> bool {
        let Some(stage_tracker) = &self.stage_tracker else {
            return false;
        };
        // Between requests, only hyper's own responses are written.
        let is_between_requests = stage_tracker.note_write();
        if !is_between_requests {
            return false;
        }
        let Ok(head) = str::from_utf8(data) else {
            return false;
        };
        // The status follows the eight bytes of `HTTP/1.1`.
        if head.get(8..13) != Some(" 400 ") {
            return false;
        }
        let Some((start, end)) = head.split_once("Content-Length: 0") else {
            return false;
        };
        let length = UNPARSABLE.len();
        let fields = format!("Content-Type: text/plain; charset=utf-8\r\nContent-Length: {length}");
        self.unwritten
            .extend([start, &fields, end, UNPARSABLE].concat().bytes());
        true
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
            let read = Pin::new(&mut self.io).poll_read(context, buffer);
            // A read that finds no data after a response shows that the connection is idle.
            if read.is_pending()
                && let Some(stage_tracker) = &self.stage_tracker
            {
                stage_tracker.note_waiting_read();
            }
            return read;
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
        if self.intercept_write(data) {
            // Report `data` as written, because its replacement is queued.
            return Poll::Ready(Ok(data.len()));
        }
        ready!(self.poll_unwritten(context))?;
        Pin::new(&mut self.io).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(first) = data.first()
            && self.intercept_write(first)
        {
            return Poll::Ready(Ok(first.len()));
        }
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
        ready!(Pin::new(&mut self.io).poll_flush(context))?;
        if let Some(stage_tracker) = &self.stage_tracker {
            stage_tracker.note_flush();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
