//! The runtime's background work: waiting for processes, running blocking work on dedicated threads, and relaying an attached container's
//! streams.

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{broadcast, mpsc, oneshot};

use crate::protocol;
use crate::runtime::{RuntimeError, Size};
use crate::state::{ContainerExit, Exit, Process};

/// How long a detaching client still gets output, such as the response to its last input.
const LINGER: std::time::Duration = std::time::Duration::from_secs(1);

/// Runs blocking work on a new thread that exits afterwards. Some of this work leaves the host's namespaces, which a Tokio thread must
/// never do.
pub async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (send, receive) = oneshot::channel();
    caravel_host::spawn_thread("runtime-edge", move || {
        let _ = send.send(work());
    })?;
    receive
        .await
        .map_err(|_| io::Error::other("the thread panicked"))?
}

/// Resolves when the process has exited.
pub async fn end_of(process: Process) {
    if let Ok(Some(fd)) = process.pidfd()
        && let Ok(fd) = crate::host::fds::watch(fd)
    {
        let _ = fd.readable().await;
    }
}

/// Spawns a task that waits for the shim to exit, which follows its container's exit. The task then runs `check` and sends `hint`.
pub fn hint_at_end(
    shim: Process,
    check: impl FnOnce() + Send + 'static,
    hint: ContainerExit,
    to: broadcast::Sender<ContainerExit>,
) {
    caravel_host::spawn(async move {
        end_of(shim).await;
        caravel_host::blocking(check);
        // It is fine if there is no receiver, because the exit is recorded in the files.
        let _ = to.send(hint);
    });
}

/// The relay's ends of the streams and channels of an attach session.
pub struct Carried {
    pub stdin: Option<DuplexStream>,
    /// The container's stdin stays open when the client closes its own, so that closes the session.
    pub detaches: bool,
    pub resize: mpsc::Receiver<Size>,
    pub stdout: DuplexStream,
    pub stderr: DuplexStream,
    pub exit: oneshot::Sender<Result<i32, RuntimeError>>,
}

/// Spawns the relay between the shim's socket and the session. It stops when the shim closes the socket, or the caller drops the session.
pub fn carry(socket: UnixStream, carried: Carried) {
    let (from, to) = socket.into_split();
    let Carried {
        stdin,
        detaches,
        resize,
        stdout,
        stderr,
        mut exit,
    } = carried;
    caravel_host::spawn(async move {
        let end = tokio::select! {
            end = forward_output(from, stdout, stderr) => end,
            () = async {
                let _kept = forward_input(to, stdin, resize, detaches).await;
                match detaches {
                    true => tokio::time::sleep(LINGER).await,
                    false => std::future::pending().await,
                }
            } => Ok(0),
            () = exit.closed() => return,
        };
        let _ = exit.send(end);
    });
}

async fn forward_output(
    mut from: OwnedReadHalf,
    mut stdout: DuplexStream,
    mut stderr: DuplexStream,
) -> Result<i32, RuntimeError> {
    let mut buffer = Vec::new();
    let read = |source| RuntimeError::Io {
        what: "reading from the shim".into(),
        source,
    };
    loop {
        while let Some((kind, payload)) = protocol::take(&mut buffer)
            .map_err(|error| RuntimeError::Refused(format!("shim: {error:?}")))?
        {
            // Write errors are ignored, so that a caller that has dropped one stream still gets the other.
            match kind {
                protocol::STDOUT => drop(stdout.write_all(&payload).await),
                protocol::STDERR => drop(stderr.write_all(&payload).await),
                protocol::EXIT => {
                    let exit: Exit = serde_json::from_slice(&payload)
                        .map_err(|error| RuntimeError::Refused(format!("shim: {error}")))?;
                    return Ok(exit.code);
                }
                _ => {}
            }
        }
        if from.read_buf(&mut buffer).await.map_err(read)? == 0 {
            return Err(RuntimeError::Refused(
                "the shim closed the connection".into(),
            ));
        }
    }
}

/// Forwards stdin and terminal sizes to the shim. It returns the socket when it is done, because closing that would detach.
async fn forward_input(
    mut to: OwnedWriteHalf,
    mut stdin: Option<DuplexStream>,
    mut resize: mpsc::Receiver<Size>,
    detaches: bool,
) -> OwnedWriteHalf {
    let mut buffer = vec![0u8; 16 * 1024];
    let mut resizable = true;
    loop {
        let typed = async {
            match &mut stdin {
                Some(stdin) => stdin.read(&mut buffer).await,
                None => std::future::pending().await,
            }
        };
        let frame = tokio::select! {
            read = typed => match read {
                Ok(0) | Err(_) => {
                    stdin = None;
                    protocol::frame(protocol::CLOSE_STDIN, &[])
                }
                Ok(length) => protocol::frame(protocol::STDIN, &buffer[..length]),
            },
            size = resize.recv(), if resizable => match size {
                Some(size) => protocol::frame(protocol::RESIZE, &protocol::size_payload(size)),
                None => {
                    resizable = false;
                    continue;
                }
            },
        };
        if to.write_all(&frame).await.is_err() || (stdin.is_none() && (detaches || !resizable)) {
            return to;
        }
    }
}

/// Applies terminal sizes until the sender is dropped.
pub fn resize(terminal: OwnedFd, mut sizes: mpsc::Receiver<Size>) {
    caravel_host::spawn(async move {
        while let Some(size) = sizes.recv().await {
            let _ = crate::host::fds::resize(&terminal, size);
        }
    });
}
