//! A terminal's master side as an async stream. EIO means that the other side is closed, and is reported as the end of the stream.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use tokio::sync::oneshot;

use crate::host::fds;

/// An upper bound on what a terminal's buffers hold.
const MAX_BUFFERED_BYTES: usize = 128 * 1024;

pub struct Terminal {
    master: AsyncFd<OwnedFd>,
    mode: ReadMode,
}

enum ReadMode {
    Always,
    /// Read normally until the receiver resolves, which means that the process has exited, and
    /// then switch to `Rest`.
    Until(oneshot::Receiver<()>),
    /// Read only the output that is already buffered, and at most this many bytes, because a
    /// background process may keep writing.
    Rest(usize),
}

impl Terminal {
    pub fn new(fd: OwnedFd) -> io::Result<Terminal> {
        fds::set_nonblocking(&fd)?;
        Ok(Terminal {
            master: fds::watch(fd)?,
            mode: ReadMode::Always,
        })
    }

    /// Makes the stream end once `exited` resolves and the buffered output has been read, even if
    /// background jobs keep the terminal open. A login session behaves the same way.
    pub fn until(self, exited: oneshot::Receiver<()>) -> Terminal {
        Terminal {
            master: self.master,
            mode: ReadMode::Until(exited),
        }
    }
}

impl AsyncRead for Terminal {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let ReadMode::Until(exited) = &mut self.mode
            && Pin::new(exited).poll(cx).is_ready()
        {
            self.mode = ReadMode::Rest(MAX_BUFFERED_BYTES);
        }
        // After the exit, never wait. An empty read ends the stream, and `Rest(0)` keeps it ended.
        if let ReadMode::Rest(left) = self.mode {
            let room = buf.initialize_unfilled_to(left.min(buf.remaining()));
            let length = nix::unistd::read(&self.master, room).unwrap_or(0);
            buf.advance(length);
            self.mode = ReadMode::Rest(if length == 0 { 0 } else { left - length });
            return Poll::Ready(Ok(()));
        }
        loop {
            let mut guard = ready!(self.master.poll_read_ready(cx))?;
            let read = guard.try_io(|fd| {
                nix::unistd::read(fd, buf.initialize_unfilled()).map_err(io::Error::from)
            });
            match read {
                Ok(Ok(length)) => {
                    buf.advance(length);
                    return Poll::Ready(Ok(()));
                }
                Ok(Err(error)) if error.raw_os_error() == Some(libc::EIO) => {
                    return Poll::Ready(Ok(()));
                }
                Ok(Err(error)) => return Poll::Ready(Err(error)),
                Err(_would_block) => {}
            }
        }
    }
}

impl AsyncWrite for Terminal {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.master.poll_write_ready(cx))?;
            let written =
                guard.try_io(|fd| nix::unistd::write(fd.get_ref(), bytes).map_err(io::Error::from));
            if let Ok(result) = written {
                return Poll::Ready(result);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
