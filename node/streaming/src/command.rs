//! The streams of an exec or attach session, independent of their transport, and the loop that
//! connects them to a process.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};

use crate::negotiate::{Accepted, Transport};
use crate::status::Outcome;
use crate::{StreamError, StreamOptions, spdy, websocket};

/// Columns and rows, as clients send them on the resize stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Size {
    // The JavaScript client sends the field names in lower case.
    #[serde(alias = "width")]
    pub width: u16,
    #[serde(alias = "height")]
    pub height: u16,
}

/// How long a client may take to open its streams.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an idle connection may stay open, like the kubelet's `streamingConnectionIdleTimeout`.
/// The timeout is long because socket buffers on the path hold megabytes, which a slow client takes
/// minutes to read.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Channel {
    Stdout,
    Stderr,
    Error,
}

pub(crate) type SendFuture = Pin<Box<dyn Future<Output = Result<(), StreamError>> + Send>>;

/// Sends output to the client, over either transport.
pub(crate) trait Outgoing: Send + Sync {
    fn send(&self, channel: Channel, bytes: Bytes) -> SendFuture;
    /// Closes all channels. The future completes when everything has been written.
    fn close(&self) -> SendFuture;
}

/// The client's side of an exec or attach.
pub struct RemoteCommand {
    pub(crate) stdin: Option<mpsc::Receiver<Bytes>>,
    pub(crate) resize: Option<mpsc::Receiver<Size>>,
    pub(crate) out: Arc<dyn Outgoing>,
    /// Becomes true when the client disconnects.
    pub(crate) disconnected: watch::Receiver<bool>,
    /// Whether the outcome is sent as a `Status` object, and not as text.
    pub(crate) as_status: bool,
    /// The task that reads from a WebSocket client. With SPDY, `out` owns that task.
    pub(crate) reader_task: Option<tokio::task::AbortHandle>,
}

impl Drop for RemoteCommand {
    fn drop(&mut self) {
        if let Some(reader_task) = &self.reader_task {
            reader_task.abort();
        }
    }
}

impl RemoteCommand {
    /// Waits for the upgraded connection and the client's streams.
    pub async fn open(
        upgrade: OnUpgrade,
        accepted: &Accepted,
        wanted: StreamOptions,
    ) -> Result<RemoteCommand, StreamError> {
        let io = TokioIo::new(upgrade.await?);
        match accepted.transport {
            Transport::WebSocket {
                base64,
                close_signal,
                status,
            } => {
                websocket::open(
                    io,
                    wanted,
                    websocket::Dialect {
                        base64,
                        close_signal,
                        status,
                    },
                )
                .await
            }
            Transport::Spdy { status } => {
                let connection = spdy::Connection::serve(io);
                // Resizing was added in version 3 of the protocol.
                let resizable = ["v3.", "v4.", "v5."]
                    .iter()
                    .any(|version| accepted.protocol.starts_with(version));
                spdy::command::open(connection, wanted, status, resizable).await
            }
            Transport::Tunnel => Err(StreamError::Protocol("a tunnel carries no command".into())),
        }
    }

    /// Waits up to `wait` for the client's first terminal size. A command that starts with the
    /// right size needs no redraw.
    pub async fn first_size(&mut self, wait: Duration) -> Option<Size> {
        let sizes = self.resize.as_mut()?;
        tokio::time::timeout(wait, sizes.recv())
            .await
            .ok()
            .flatten()
    }

    async fn finish(&self, outcome: &Outcome) {
        let report_and_close = async {
            let bytes = outcome.encode(self.as_status);
            if !bytes.is_empty() {
                self.out.send(Channel::Error, bytes.into()).await?;
            }
            self.out.close().await?;
            // Wait for the client to disconnect. If the server closed the connection first, the
            // client could lose output that it has not read.
            let _ = self
                .disconnected
                .clone()
                .wait_for(|disconnected| *disconnected)
                .await;
            Ok::<(), StreamError>(())
        };
        // Ignore errors, which only mean that the client has disconnected.
        let _ = tokio::time::timeout(IDLE_TIMEOUT, report_and_close).await;
    }
}

/// The local end of the streams: a running process.
pub struct Process {
    pub stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    pub stdout: Option<Box<dyn AsyncRead + Send + Unpin>>,
    pub stderr: Option<Box<dyn AsyncRead + Send + Unpin>>,
    pub resize: Option<mpsc::Sender<Size>>,
    /// Completes when the process exits. It is dropped if the client disconnects first.
    pub exit: Pin<Box<dyn Future<Output = Outcome> + Send>>,
}

/// Copies the streams until the process has exited and its output is drained, and then reports the
/// outcome to the client. Returns early if the client disconnects. If `process` is `Err`, the
/// process could not be started, and that outcome is reported.
pub async fn run_command(mut remote: RemoteCommand, process: Result<Process, Outcome>) {
    let process = match process {
        Ok(process) => process,
        Err(outcome) => return remote.finish(&outcome).await,
    };
    let Process {
        stdin,
        stdout,
        stderr,
        resize,
        exit,
    } = process;
    let input = copy_stdin(remote.stdin.take(), stdin);
    let sizes = apply_sizes(remote.resize.take(), resize);
    let output = async {
        tokio::join!(
            copy_output(stdout, Channel::Stdout, &*remote.out),
            copy_output(stderr, Channel::Stderr, &*remote.out),
        )
    };
    // `work` drives all four streams, and completes when the process and its output have ended.
    let work = async {
        let exit_and_output = async {
            let (outcome, _) = tokio::join!(exit, output);
            outcome
        };
        tokio::select! {
            outcome = exit_and_output => outcome,
            ((), ()) = async { tokio::join!(input, sizes) } => {
                // `input` and `sizes` never complete. This branch only keeps them running.
                std::future::pending().await
            }
        }
    };
    let mut disconnected = remote.disconnected.clone();
    let outcome = tokio::select! {
        outcome = work => outcome,
        // Returning drops `exit`, which tells the process's owner that the client has left.
        _ = disconnected.wait_for(|disconnected| *disconnected) => return,
    };
    remote.finish(&outcome).await;
}

async fn copy_stdin(
    from: Option<mpsc::Receiver<Bytes>>,
    to: Option<Box<dyn AsyncWrite + Send + Unpin>>,
) {
    if let (Some(mut from), Some(mut to)) = (from, to) {
        while let Some(bytes) = from.recv().await {
            if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
                break;
            }
        }
        let _ = to.shutdown().await;
        drop(to);
        // Discard further input, so that a client that keeps sending is not blocked.
        while from.recv().await.is_some() {}
    }
    std::future::pending().await
}

async fn apply_sizes(from: Option<mpsc::Receiver<Size>>, to: Option<mpsc::Sender<Size>>) {
    if let Some(mut from) = from {
        while let Some(size) = from.recv().await {
            if let Some(to) = &to {
                let _ = to.send(size).await;
            }
        }
    }
    std::future::pending().await
}

async fn copy_output(
    from: Option<Box<dyn AsyncRead + Send + Unpin>>,
    channel: Channel,
    to: &dyn Outgoing,
) {
    let Some(mut from) = from else { return };
    let mut buffer = vec![0u8; 16 * 1024];
    loop {
        match from.read(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(length) => {
                if to
                    .send(channel, Bytes::copy_from_slice(&buffer[..length]))
                    .await
                    .is_err()
                {
                    return;
                }
            }
        }
    }
}
