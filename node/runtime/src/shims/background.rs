//! The container runtime's background work: waiting for processes, running blocking work on
//! dedicated threads, and relaying an attached container's streams. A *shim* is the process that
//! supervises one container.

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{broadcast, mpsc, oneshot};

use crate::runtime::{RuntimeError, Size};
use crate::shim::protocol;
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
pub async fn wait_for_exit(process: Process) {
    if let Ok(Some(fd)) = process.pidfd()
        && let Ok(fd) = crate::host::fds::watch(fd)
    {
        let _ = fd.readable().await;
    }
}

/// Spawns a task that waits for the shim to exit, which it does after its container has exited. The
/// task then runs `clean_up`, which may block, and sends `notification`.
pub fn notify_on_exit(
    shim: Process,
    clean_up: impl FnOnce() + Send + 'static,
    notification: ContainerExit,
    to: broadcast::Sender<ContainerExit>,
) {
    caravel_host::spawn(async move {
        wait_for_exit(shim).await;
        caravel_host::blocking(clean_up);
        // It is fine if there is no receiver, because the exit is recorded in the files.
        let _ = to.send(notification);
    });
}

/// The relay's ends of the streams and channels of an attach session.
pub struct RelayEnds {
    pub stdin: Option<DuplexStream>,
    /// Whether the session ends when the client closes its stdin. It is set if the container's own
    /// stdin stays open. The container then keeps running, so its exit cannot end the session.
    pub detaches_on_eof: bool,
    pub resize: mpsc::Receiver<Size>,
    pub stdout: DuplexStream,
    pub stderr: DuplexStream,
    pub exit: oneshot::Sender<Result<i32, RuntimeError>>,
}

/// Spawns the relay between the shim's socket and the session. The relay stops when the shim closes
/// the socket, or the caller drops the session.
pub fn spawn_relay(socket: UnixStream, ends: RelayEnds) {
    let (from_shim, to_shim) = socket.into_split();
    let RelayEnds {
        stdin,
        detaches_on_eof,
        resize,
        stdout,
        stderr,
        mut exit,
    } = ends;
    caravel_host::spawn(async move {
        let result = tokio::select! {
            // The container has exited, or the connection to the shim has failed.
            result = forward_output(from_shim, stdout, stderr) => result,
            // The input has ended. A client that detaches now gets the exit code 0 after `LINGER`.
            // Any other client keeps waiting for the first branch.
            () = async {
                let _kept_open = forward_input(to_shim, stdin, resize, detaches_on_eof).await;
                match detaches_on_eof {
                    true => tokio::time::sleep(LINGER).await,
                    false => std::future::pending().await,
                }
            } => Ok(0),
            // The caller has dropped the session.
            () = exit.closed() => return,
        };
        let _ = exit.send(result);
    });
}

/// Copies the container's output from the shim to the session, and returns the exit code.
async fn forward_output(
    mut from_shim: OwnedReadHalf,
    mut stdout: DuplexStream,
    mut stderr: DuplexStream,
) -> Result<i32, RuntimeError> {
    let mut buffer = Vec::new();
    let read_error = |source| RuntimeError::Io {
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
        if from_shim.read_buf(&mut buffer).await.map_err(read_error)? == 0 {
            return Err(RuntimeError::Refused(
                "the shim closed the connection".into(),
            ));
        }
    }
}

/// Forwards stdin and terminal sizes to the shim. Returns the socket when the input has ended,
/// because closing the socket would end the session before the output has arrived.
async fn forward_input(
    mut to_shim: OwnedWriteHalf,
    mut stdin: Option<DuplexStream>,
    mut resize: mpsc::Receiver<Size>,
    detaches_on_eof: bool,
) -> OwnedWriteHalf {
    let mut buffer = vec![0u8; 16 * 1024];
    // `stdin` becomes `None`, and `resizable` becomes false, when the caller closes that input.
    let mut resizable = true;
    loop {
        let input = async {
            match &mut stdin {
                Some(stdin) => stdin.read(&mut buffer).await,
                None => std::future::pending().await,
            }
        };
        let frame = tokio::select! {
            read = input => match read {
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
        // A client that stays attached after the end of its stdin may still resize the terminal.
        let is_last_frame = stdin.is_none() && (detaches_on_eof || !resizable);
        if to_shim.write_all(&frame).await.is_err() || is_last_frame {
            return to_shim;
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
