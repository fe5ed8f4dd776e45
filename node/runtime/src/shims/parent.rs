//! The daemon's connection to the *parent*: the process that forks a shim for each container. The
//! shim then supervises that container. The parent is started on the first request, and is
//! restarted if it was killed.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;
use std::process::Stdio;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe;
use tokio::sync::Mutex;

use super::program;
use crate::host::{allocator, fds};

/// The padding in the parent's command line, in bytes. Each shim overwrites the padding with its
/// container's directory, so that `ps` shows which container the shim belongs to.
const TITLE_BYTES: usize = 256;

/// The socket to the parent, or `None` before the first request.
#[derive(Default)]
pub struct Parent(Mutex<Option<AsyncFd<OwnedFd>>>);

impl Parent {
    /// Asks the parent to fork a shim for the container in `dir`. Returns the pipe on which the shim reports.
    pub async fn fork(&self, program: &Path, dir: &Path) -> io::Result<pipe::Receiver> {
        let (reader, writer) = io::pipe()?;
        let request = |socket: &OwnedFd| {
            fds::send(
                socket,
                dir.as_os_str().as_encoded_bytes(),
                &[writer.as_raw_fd()],
            )
        };
        let mut running = self.0.lock().await;
        let is_sent = match &*running {
            Some(socket) => socket.async_io(Interest::WRITABLE, request).await.is_ok(),
            None => false,
        };
        if !is_sent {
            let socket = running.insert(start(program).await?);
            socket.async_io(Interest::WRITABLE, request).await?;
        }
        pipe::Receiver::from_owned_fd(reader.into())
    }
}

async fn start(program: &Path) -> io::Result<AsyncFd<OwnedFd>> {
    let (ours, theirs) = fds::message_pair()?;
    let mut command = program::command(program);
    command
        .args(["shim", "parent", &" ".repeat(TITLE_BYTES)])
        .env("_RJEM_MALLOC_CONF", allocator::SHIM_SETTINGS)
        .stdin(theirs)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // The parent detaches immediately, so this does not wait long.
    let status = command.status().await?;
    if !status.success() {
        return Err(io::Error::other(format!(
            "the shims' parent failed: {status}"
        )));
    }
    fds::set_nonblocking(&ours)?;
    fds::watch(ours)
}
