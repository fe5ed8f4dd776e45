//! The server side of one SPDY connection, with a reader task, a writer task, and its streams. The
//! number of streams and their buffers are bounded. As in Go's `moby/spdystream`, a stream that is
//! not read blocks the whole connection.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::frame::{Decoder, Encoder, Frame};
use super::headers::Headers;
use crate::{StreamError, spawn};

const MAX_STREAMS: usize = 512;
/// The capacity of each stream's queue of incoming frames, and of the outgoing queue.
const QUEUED_FRAMES: usize = 64;
const REFUSED_STREAM: u32 = 3;
/// The largest payload of an outgoing data frame.
const MAX_DATA_FRAME: usize = 16 * 1024;

enum WriteRequest {
    Frame(Frame),
    /// Sends GOAWAY after all earlier frames, shuts down the writing side, and then reports
    /// completion on this channel.
    Close(oneshot::Sender<()>),
}

pub struct Stream {
    pub id: u32,
    pub headers: Headers,
    /// The data from the client. The channel closes when the client finishes or resets the stream,
    /// or disconnects.
    pub incoming: mpsc::Receiver<Bytes>,
    pub writer: StreamWriter,
}

#[derive(Clone)]
pub struct StreamWriter {
    id: u32,
    out: mpsc::Sender<WriteRequest>,
}

impl StreamWriter {
    pub async fn send(&self, mut bytes: Bytes) -> Result<(), StreamError> {
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(MAX_DATA_FRAME));
            self.frame(Frame::Data {
                id: self.id,
                fin: false,
                bytes: piece,
            })
            .await?;
        }
        Ok(())
    }

    pub async fn finish(&self) -> Result<(), StreamError> {
        self.frame(Frame::Data {
            id: self.id,
            fin: true,
            bytes: Bytes::new(),
        })
        .await
    }

    async fn frame(&self, frame: Frame) -> Result<(), StreamError> {
        self.out
            .send(WriteRequest::Frame(frame))
            .await
            .map_err(|_| StreamError::Gone)
    }
}

pub struct Connection {
    pub streams: mpsc::Receiver<Stream>,
    /// Becomes true when the client disconnects.
    pub disconnected: watch::Receiver<bool>,
    closer: Closer,
}

/// Owns the connection's tasks, and aborts them when dropped.
pub struct Closer {
    out: mpsc::Sender<WriteRequest>,
    tasks: [AbortHandle; 2],
}

impl Drop for Closer {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Closer {
    /// Closes the writing side. The future completes when everything has been written.
    pub fn close(&self) -> impl Future<Output = Result<(), StreamError>> + Send + 'static {
        let out = self.out.clone();
        async move {
            let (done, wait) = oneshot::channel();
            out.send(WriteRequest::Close(done))
                .await
                .map_err(|_| StreamError::Gone)?;
            wait.await.map_err(|_| StreamError::Gone)
        }
    }
}

impl Connection {
    pub fn serve<S: AsyncRead + AsyncWrite + Send + 'static>(io: S) -> Connection {
        let (read, write) = tokio::io::split(io);
        let (out, requests) = mpsc::channel(QUEUED_FRAMES);
        let (opened, streams) = mpsc::channel(MAX_STREAMS);
        let (disconnect_sender, disconnected) = watch::channel(false);
        let reader =
            spawn::client_reader(read_frames(read, opened, out.clone()), disconnect_sender);
        let writer = spawn::task(write_frames(write, requests));
        Connection {
            streams,
            disconnected,
            closer: Closer {
                out,
                tasks: [reader, writer],
            },
        }
    }

    /// Returns the new streams, the disconnect signal, and the `Closer` that keeps the connection
    /// open.
    pub fn split(self) -> (mpsc::Receiver<Stream>, watch::Receiver<bool>, Closer) {
        (self.streams, self.disconnected, self.closer)
    }
}

async fn write_frames<S: AsyncRead + AsyncWrite + Send>(
    mut io: WriteHalf<S>,
    mut requests: mpsc::Receiver<WriteRequest>,
) {
    let mut encoder = Encoder::default();
    while let Some(request) = requests.recv().await {
        match request {
            WriteRequest::Frame(frame) => {
                let Ok(bytes) = encoder.encode(&frame) else {
                    return;
                };
                if io.write_all(&bytes).await.is_err()
                    || (requests.is_empty() && io.flush().await.is_err())
                {
                    return;
                }
            }
            WriteRequest::Close(done) => {
                if let Ok(bytes) = encoder.encode(&Frame::GoAway) {
                    let _ = io.write_all(&bytes).await;
                }
                let _ = io.shutdown().await;
                let _ = done.send(());
                return;
            }
        }
    }
}

async fn read_frames<S: AsyncRead + AsyncWrite + Send>(
    mut io: ReadHalf<S>,
    opened: mpsc::Sender<Stream>,
    out: mpsc::Sender<WriteRequest>,
) {
    let mut decoder = Decoder::default();
    let mut buffer = BytesMut::new();
    // The sending end of each open stream's `incoming` channel, by stream ID.
    let mut streams: HashMap<u32, mpsc::Sender<Bytes>> = HashMap::new();
    loop {
        loop {
            let frame = match decoder.take(&mut buffer) {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(%error, "ending a SPDY connection");
                    return;
                }
            };
            match frame {
                Frame::Open { id, fin, headers } => {
                    // Streams whose handler has exited do not count, although the client still sees
                    // them as open.
                    streams.retain(|_, sender| !sender.is_closed());
                    if streams.len() >= MAX_STREAMS {
                        let reset = Frame::Reset {
                            id,
                            status: REFUSED_STREAM,
                        };
                        if out.send(WriteRequest::Frame(reset)).await.is_err() {
                            return;
                        }
                        continue;
                    }
                    let (sender, incoming) = mpsc::channel(QUEUED_FRAMES);
                    if !fin {
                        streams.insert(id, sender);
                    }
                    if out
                        .send(WriteRequest::Frame(Frame::Reply { id }))
                        .await
                        .is_err()
                    {
                        return;
                    }
                    let writer = StreamWriter {
                        id,
                        out: out.clone(),
                    };
                    let _ = opened
                        .send(Stream {
                            id,
                            headers,
                            incoming,
                            writer,
                        })
                        .await;
                }
                Frame::Data { id, fin, bytes } => {
                    if let Some(sender) = streams.get(&id)
                        && !bytes.is_empty()
                    {
                        let _ = sender.send(bytes).await;
                    }
                    if fin {
                        streams.remove(&id);
                    }
                }
                Frame::Reset { id, .. } => drop(streams.remove(&id)),
                // Pings with odd IDs originate from the client, and must be echoed.
                Frame::Ping(id) if id % 2 == 1 => {
                    // Ignore errors: after the writing side is shut down, the client still pings
                    // while it reads.
                    let _ = out.send(WriteRequest::Frame(Frame::Ping(id))).await;
                }
                Frame::Ping(_) | Frame::Reply { .. } | Frame::GoAway | Frame::Other(_) => {}
            }
        }
        match io.read_buf(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
    }
}
