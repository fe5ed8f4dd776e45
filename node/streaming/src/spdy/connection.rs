//! The server side of one SPDY connection, with a reader task, a writer task, and its streams. The
//! number of streams and their buffers are bounded. As in Go's `moby/spdystream`, a stream that is
//! not read blocks the whole connection.
//!
//! Channels connect the two tasks to the code that handles the streams:
//!
//! ```text
//! socket -> read_frames -> Connection::streams   each stream that the client opens
//!                       -> Stream::incoming      that stream's data
//! StreamWriter, Closer and read_frames -> the queue `out` -> write_frames -> socket
//! ```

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
/// SPDY's status code for resetting a stream that the server does not accept.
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
                if io.write_all(&bytes).await.is_err() {
                    return;
                }
                // Flush only once no further frame is queued.
                if requests.is_empty() && io.flush().await.is_err() {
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
    let mut dispatcher = Dispatcher {
        incoming_senders: HashMap::new(),
        opened,
        out,
    };
    loop {
        match decoder.take(&mut buffer) {
            Ok(Some(frame)) => {
                if dispatcher.dispatch(frame).await.is_err() {
                    return;
                }
            }
            // The buffer holds no complete frame.
            Ok(None) => match io.read_buf(&mut buffer).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            },
            Err(error) => {
                tracing::debug!(%error, "ending a SPDY connection");
                return;
            }
        }
    }
}

/// Passes the client's frames to their streams, and answers its control frames.
struct Dispatcher {
    /// The sending end of each open stream's `incoming` channel, by stream ID.
    incoming_senders: HashMap<u32, mpsc::Sender<Bytes>>,
    opened: mpsc::Sender<Stream>,
    out: mpsc::Sender<WriteRequest>,
}

impl Dispatcher {
    /// Fails if a new stream cannot be answered, because the writer task has ended.
    async fn dispatch(&mut self, frame: Frame) -> Result<(), StreamError> {
        match frame {
            Frame::Open { id, fin, headers } => self.open_stream(id, fin, headers).await?,
            Frame::Data { id, fin, bytes } => {
                if let Some(sender) = self.incoming_senders.get(&id)
                    && !bytes.is_empty()
                {
                    let _ = sender.send(bytes).await;
                }
                if fin {
                    self.incoming_senders.remove(&id);
                }
            }
            Frame::Reset { id, .. } => {
                self.incoming_senders.remove(&id);
            }
            // Pings with odd IDs originate from the client, and must be echoed.
            Frame::Ping(id) if id % 2 == 1 => {
                // Ignore errors: after the writing side is shut down, the client still pings while
                // it reads.
                let _ = self.answer(Frame::Ping(id)).await;
            }
            Frame::Ping(_) | Frame::Reply { .. } | Frame::GoAway | Frame::Other(_) => {}
        }
        Ok(())
    }

    /// Accepts a stream that the client opens, or refuses it if there are too many.
    async fn open_stream(
        &mut self,
        id: u32,
        fin: bool,
        headers: Headers,
    ) -> Result<(), StreamError> {
        // Streams whose handler has exited do not count, although the client still sees them as
        // open.
        self.incoming_senders
            .retain(|_, sender| !sender.is_closed());
        if self.incoming_senders.len() >= MAX_STREAMS {
            let reset = Frame::Reset {
                id,
                status: REFUSED_STREAM,
            };
            return self.answer(reset).await;
        }
        let (sender, incoming) = mpsc::channel(QUEUED_FRAMES);
        // With `fin`, the client will send no data. `sender` is then dropped, which closes
        // `incoming`.
        if !fin {
            self.incoming_senders.insert(id, sender);
        }
        self.answer(Frame::Reply { id }).await?;
        let writer = StreamWriter {
            id,
            out: self.out.clone(),
        };
        let stream = Stream {
            id,
            headers,
            incoming,
            writer,
        };
        let _ = self.opened.send(stream).await;
        Ok(())
    }

    async fn answer(&self, frame: Frame) -> Result<(), StreamError> {
        let sent = self.out.send(WriteRequest::Frame(frame)).await;
        sent.map_err(|_| StreamError::Gone)
    }
}
