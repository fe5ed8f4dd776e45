//! A TCP connection to a client or a pod. The socket reports reads and blocked writes to its
//! [`Account`], which estimates the connection's memory use from them. The socket also passes the
//! account's *stall limit* to the kernel: the time for which the peer may stop reading before the
//! connection is closed.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::limits::shares::{Account, MAX_BUFFER_BYTES};
use crate::server::timeouts::{self, MIN_STALL_LIMIT};

/// Up to this size, copying the slices into one buffer for `send` is faster than `writev`.
const MAX_COPIED: usize = 1024;

pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

pub(crate) struct Socket {
    /// If set, a failed write counts as successful, unless the connection was upgraded. A backend
    /// may respond to an upload early and close the connection, and its response must still be
    /// read.
    pub ignores_write_errors: bool,
    stream: TcpStream,
    account: Arc<Account>,
    is_blocked: bool,
    /// The stall limit that was last set on the socket.
    stall_limit: Duration,
}

impl Socket {
    pub fn new(stream: TcpStream, account: Arc<Account>) -> Self {
        // Limit the unsent data. Otherwise the kernel would buffer megabytes for a peer that does
        // not read, and those buffers would count against the process's memory limit.
        _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_BUFFER_BYTES as u32);
        Self {
            stream,
            account,
            is_blocked: false,
            stall_limit: MIN_STALL_LIMIT,
            ignores_write_errors: false,
        }
    }

    /// Passes a changed stall limit to the kernel, and tells the account whether the write blocked.
    /// If write errors are ignored, a failed write is reported as `length` bytes written.
    fn after_write(
        &mut self,
        written: Poll<io::Result<usize>>,
        length: usize,
    ) -> Poll<io::Result<usize>> {
        let limit = self.account.stall_limit.get();
        if self.stall_limit != limit {
            self.stall_limit = limit;
            _ = timeouts::set_stall_limit(&socket2::SockRef::from(&self.stream), limit);
        }
        let is_blocked = written.is_pending();
        if self.is_blocked != is_blocked {
            self.is_blocked = is_blocked;
            self.account.set_blocked(is_blocked);
        }
        match written {
            Poll::Ready(Err(_)) if self.ignores_write_errors && !self.account.is_upgraded() => {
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
        self.account.note_received(buffer.filled().len() - before);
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
        self.after_write(written, data.len())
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
        self.after_write(written, length)
    }

    /// If this were false, hyper would copy frames into its own buffer, which the account does not
    /// count.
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

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::limits::shares::BackendLimits;

    #[tokio::test]
    async fn tcp_user_timeout_follows_the_longest_request_timeout_and_keepalive_stays_on() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = caravel_host::net::connect(listener.local_addr().unwrap());
        let stream = stream.await.unwrap();
        timeouts::detect_dead_peer(&socket2::SockRef::from(&stream)).unwrap();
        let mut socket = Socket::new(stream, BackendLimits::default().admit("a").unwrap());
        // Columns: a request's timeout, and the socket's `TCP_USER_TIMEOUT` afterwards, in seconds.
        // `TCP_USER_TIMEOUT` is a minute more than the longest request timeout so far, and at least
        // 120. It is unset after a very long request timeout.
        for (timeout, expected) in [
            (5, Some(120)),
            (600, Some(660)),
            (60, Some(660)),
            (86_400, None),
        ] {
            socket
                .account
                .stall_limit
                .extend_for(Duration::from_secs(timeout));
            socket.write_all(b"x").await.unwrap();
            let options = socket2::SockRef::from(&socket.stream);
            let limit = options.tcp_user_timeout().unwrap();
            assert_eq!(limit, expected.map(Duration::from_secs), "{timeout}");
            assert!(options.keepalive().unwrap());
        }
    }
}
