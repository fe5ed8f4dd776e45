//! A TCP connection to a client or a pod. It reports reads and blocked writes to its account, which
//! estimates the buffers of hyper and rustls from them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::shares::{Account, MAX_BUFFER};

/// Up to this size, a copy and `send` cost less than `writev`.
const MAX_COPIED: usize = 1024;

pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

pub(crate) struct Socket {
    /// Whether to ignore write errors. A backend may respond to an upload early and close, and its
    /// response must still be read.
    pub reads_after_reset: bool,
    stream: TcpStream,
    account: Arc<Account>,
    is_blocked: bool,
}

impl Socket {
    pub fn new(stream: TcpStream, account: Arc<Account>) -> Self {
        // Limit unsent data, or the kernel would buffer megabytes for a peer that does not read,
        // which count against the process's memory limit.
        _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_BUFFER as u32);
        Self {
            stream,
            account,
            is_blocked: false,
            reads_after_reset: false,
        }
    }

    fn wrote(
        &mut self,
        written: Poll<io::Result<usize>>,
        length: usize,
    ) -> Poll<io::Result<usize>> {
        let is_blocked = written.is_pending();
        if std::mem::replace(&mut self.is_blocked, is_blocked) != is_blocked {
            self.account.set_blocked(is_blocked);
        }
        match written {
            Poll::Ready(Err(_)) if self.reads_after_reset && !self.account.is_upgraded() => {
                Poll::Ready(Ok(length))
            }
            written => written,
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.account.received(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, data);
        self.wrote(written, data.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = data {
            return self.poll_write(context, only);
        }
        let length = data.iter().map(|slice| slice.len()).sum();
        if length <= MAX_COPIED {
            let mut buffer = [0; MAX_COPIED];
            let length = io::Write::write_vectored(&mut &mut buffer[..], data)?;
            return self.poll_write(context, &buffer[..length]);
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, data);
        self.wrote(written, length)
    }

    /// If this were false, hyper would copy frames into its own buffer, which is not charged.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
