//! Tests whole exec and port-forward sessions, with SPDY and WebSocket, over in-memory connections.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::command::{Process, run_command};
use crate::spdy::{Connection, Decoder, Encoder, Frame};
use crate::{Outcome, StreamOptions, spdy, websocket};

const MINUTE: std::time::Duration = std::time::Duration::from_secs(60);
const ALL_STREAMS: StreamOptions = StreamOptions {
    stdin: true,
    stdout: true,
    stderr: true,
    tty: false,
};

// These select a SPDY protocol version that reports the outcome as a `Status`, and that supports
// resizing the terminal.
const REPORTS_STATUS: bool = true;
const SUPPORTS_RESIZE: bool = true;

// These are the IDs of the SPDY streams that the client opens for a command.
const ERROR_ID: u32 = 1;
const STDIN_ID: u32 = 3;
const STDOUT_ID: u32 = 5;
const STDERR_ID: u32 = 7;
const COMMAND_STREAMS: [(u32, &str); 4] = [
    (ERROR_ID, "error"),
    (STDIN_ID, "stdin"),
    (STDOUT_ID, "stdout"),
    (STDERR_ID, "stderr"),
];

/// Returns a process that echoes stdin to stdout, writes `err` to stderr, and exits with 3.
fn echo() -> Process {
    let (outside, inside) = tokio::io::duplex(1024);
    let (mut from, mut to) = tokio::io::split(inside);
    let (read, write) = tokio::io::split(outside);
    let exit = async move {
        let mut text = Vec::new();
        let _ = from.read_to_end(&mut text).await;
        let _ = to.write_all(&text).await;
        let _ = to.shutdown().await;
        Outcome::Exited(3)
    };
    Process {
        stdin: Some(Box::new(write)),
        stdout: Some(Box::new(read)),
        stderr: Some(Box::new(std::io::Cursor::new(b"err".to_vec()))),
        resize: None,
        exit: Box::pin(exit),
    }
}

/// A minimal SPDY client.
struct Client {
    io: DuplexStream,
    encoder: Encoder,
    decoder: Decoder,
    buffer: BytesMut,
}

impl Client {
    fn new(io: DuplexStream) -> Self {
        Client {
            io,
            encoder: Encoder::default(),
            decoder: Decoder::default(),
            buffer: BytesMut::new(),
        }
    }

    async fn send(&mut self, frame: Frame) {
        let bytes = self.encoder.encode(&frame).unwrap();
        self.io.write_all(&bytes).await.unwrap();
    }

    async fn open(&mut self, id: u32, headers: &[(&str, &str)]) {
        let headers = headers
            .iter()
            .map(|(k, v)| (k.to_string(), v.to_string()))
            .collect();
        self.send(Frame::Open {
            id,
            fin: false,
            headers,
        })
        .await;
    }

    /// Collects the data of each stream, until the server sends GOAWAY or closes.
    async fn read_remaining(&mut self) -> BTreeMap<u32, Vec<u8>> {
        let mut data: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        loop {
            while let Some(frame) = self.decoder.take(&mut self.buffer).unwrap() {
                match frame {
                    Frame::Data { id, bytes, .. } => {
                        data.entry(id).or_default().extend_from_slice(&bytes)
                    }
                    Frame::GoAway => return data,
                    _ => {}
                }
            }
            if self.io.read_buf(&mut self.buffer).await.unwrap() == 0 {
                return data;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn command_over_spdy() {
    let (client_io, server_io) = tokio::io::duplex(64 * 1024);
    let server = tokio::spawn(async move {
        let remote = spdy::command::open(
            Connection::serve(server_io),
            ALL_STREAMS,
            REPORTS_STATUS,
            SUPPORTS_RESIZE,
        )
        .await
        .unwrap();
        run_command(remote, Ok(echo())).await;
    });
    let mut client = Client::new(client_io);
    for (id, kind) in COMMAND_STREAMS {
        client.open(id, &[("streamtype", kind)]).await;
    }
    client.send(Frame::Ping(1)).await;
    client
        .send(Frame::Data {
            id: STDIN_ID,
            fin: false,
            bytes: Bytes::from_static(b"hello "),
        })
        .await;
    client
        .send(Frame::Data {
            id: STDIN_ID,
            fin: true,
            bytes: Bytes::from_static(b"you"),
        })
        .await;
    let data = client.read_remaining().await;
    drop(client);
    assert_eq!(
        (&data[&STDOUT_ID][..], &data[&STDERR_ID][..]),
        (&b"hello you"[..], &b"err"[..])
    );
    let status: serde_json::Value = serde_json::from_slice(&data[&ERROR_ID]).unwrap();
    assert_eq!(status["reason"], "NonZeroExitCode");
    assert_eq!(status["details"]["causes"][0]["message"], "3");
    server.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn command_over_websocket() {
    let (client_io, server_io) = tokio::io::duplex(64 * 1024);
    let dialect = websocket::Dialect {
        base64: false,
        close_signal: true,
        status: true,
    };
    let server = tokio::spawn(async move {
        let remote = websocket::open(server_io, ALL_STREAMS, dialect)
            .await
            .unwrap();
        run_command(remote, Ok(echo())).await;
    });
    let mut client = WebSocketStream::from_raw_socket(client_io, Role::Client, None).await;
    // The first byte is the channel: 0 is stdin, 1 stdout, 2 stderr and 3 the error channel. 255
    // closes the channel that follows it.
    client
        .send(Message::binary(&b"\x00hello"[..]))
        .await
        .unwrap();
    client
        .send(Message::binary(&b"\xff\x00"[..]))
        .await
        .unwrap();
    let mut data: BTreeMap<u8, Vec<u8>> = BTreeMap::new();
    while let Some(Ok(message)) = client.next().await {
        if let Message::Binary(bytes) = message {
            data.entry(bytes[0])
                .or_default()
                .extend_from_slice(&bytes[1..]);
        }
    }
    drop(client);
    assert_eq!((&data[&1][..], &data[&2][..]), (&b"hello"[..], &b"err"[..]));
    let status: serde_json::Value = serde_json::from_slice(&data[&3]).unwrap();
    assert_eq!(status["details"]["causes"][0]["reason"], "ExitCode");
    server.await.unwrap();
}

/// Returns a process that exits at once, while a child writes 100 kB to its stdout a minute later.
fn late_writer() -> Process {
    let (read, mut write) = tokio::io::duplex(1024);
    tokio::spawn(async move {
        tokio::time::sleep(MINUTE).await;
        write.write_all(&[7; 100_000]).await
    });
    Process {
        stdin: None,
        stdout: Some(Box::new(read)),
        stderr: None,
        resize: None,
        exit: Box::pin(std::future::ready(Outcome::Exited(0))),
    }
}

#[tokio::test(start_paused = true)]
async fn late_output_reaches_a_slow_websocket_client() {
    let (client_io, server_io) = tokio::io::duplex(8 * 1024);
    let dialect = websocket::Dialect {
        base64: false,
        close_signal: true,
        status: true,
    };
    let server = tokio::spawn(async move {
        let remote = websocket::open(server_io, ALL_STREAMS, dialect)
            .await
            .unwrap();
        run_command(remote, Ok(late_writer())).await;
    });
    let mut client = WebSocketStream::from_raw_socket(client_io, Role::Client, None).await;
    let (mut received, mut unsolicited_pongs) = (0, 0);
    loop {
        tokio::time::sleep(MINUTE).await;
        client.send(Message::Ping("ping".into())).await.unwrap();
        match client.next().await.unwrap().unwrap() {
            Message::Binary(bytes) if bytes[0] == 1 => received += bytes.len() - 1,
            Message::Pong(bytes) if bytes.is_empty() => unsolicited_pongs += 1,
            Message::Close(_) => break,
            _ => {}
        }
    }
    // The server sends a pong after every 64 KiB of output, to keep a slow client from timing out.
    assert_eq!((received, unsolicited_pongs), (100_000, 1));
    assert_eq!(client.get_mut().read(&mut [0]).await.unwrap(), 0);
    drop(client);
    server.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_spdy_client_may_ping_until_it_has_read_everything() {
    let (client_io, server_io) = tokio::io::duplex(1024 * 1024);
    let server = tokio::spawn(async move {
        let opened = spdy::command::open(
            Connection::serve(server_io),
            ALL_STREAMS,
            REPORTS_STATUS,
            SUPPORTS_RESIZE,
        );
        run_command(opened.await.unwrap(), Ok(late_writer())).await;
    });
    let mut client = Client::new(client_io);
    for (id, kind) in COMMAND_STREAMS {
        client.open(id, &[("streamtype", kind)]).await;
    }
    for _ in 0..10 {
        tokio::time::sleep(MINUTE).await;
        client.send(Frame::Ping(1)).await;
    }
    assert_eq!(client.read_remaining().await[&STDOUT_ID].len(), 100_000);
    drop(client);
    server.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_disconnect_cancels_the_process() {
    let (client_io, server_io) = tokio::io::duplex(1024);
    let dialect = websocket::Dialect {
        base64: false,
        close_signal: false,
        status: true,
    };
    let remote = websocket::open(server_io, ALL_STREAMS, dialect)
        .await
        .unwrap();
    let (alive, ended) = tokio::sync::oneshot::channel::<()>();
    let exit = Box::pin(async move {
        let _alive = alive;
        std::future::pending().await
    });
    drop(client_io);
    run_command(
        remote,
        Ok(Process {
            stdin: None,
            stdout: None,
            stderr: None,
            resize: None,
            exit,
        }),
    )
    .await;
    assert!(ended.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_opens_no_streams_times_out() {
    let (_client_io, server_io) = tokio::io::duplex(1024);
    let opened = spdy::command::open(
        Connection::serve(server_io),
        ALL_STREAMS,
        REPORTS_STATUS,
        SUPPORTS_RESIZE,
    )
    .await;
    assert!(matches!(opened, Err(crate::StreamError::NoStreams(_))));
}

#[tokio::test(start_paused = true)]
async fn half_closed_forwards_are_limited_and_end_with_their_session() {
    use crate::port_forward::MAX_FORWARDS;

    // No connection to the pod ever completes. Each running forward holds a clone of `dial`.
    let dial: Arc<dyn crate::Dial> =
        Arc::new(|_: u16| -> crate::Dialled { Box::pin(std::future::pending()) });
    // The buffer has room for all of the server's replies, which the client does not read.
    let (client_io, server_io) = tokio::io::duplex(1 << 20);
    let connection = Connection::serve(server_io);
    let serving = tokio::spawn(crate::port_forward::serve(connection, "p_ns", dial.clone()));
    let mut client = Client::new(client_io);
    let mut ids = (1..).step_by(2);
    for request in 0..=MAX_FORWARDS {
        for kind in ["error", "data"] {
            let (id, request) = (ids.next().unwrap(), request.to_string());
            let headers = [
                ("streamtype", kind),
                ("port", "80"),
                ("requestid", &request),
            ];
            client.open(id, &headers).await;
            let bytes = Bytes::new();
            client
                .send(Frame::Data {
                    id,
                    fin: true,
                    bytes,
                })
                .await;
        }
    }
    let ended = tokio::time::timeout(MINUTE, serving).await;
    let error = ended.unwrap().unwrap().unwrap_err().to_string();
    assert!(error.contains("too many forwarded connections"), "{error}");
    assert_eq!(Arc::strong_count(&dial), 1 + MAX_FORWARDS);
    tokio::time::sleep(MINUTE).await;
    assert_eq!(Arc::strong_count(&dial), 1);
}

#[tokio::test]
async fn a_slow_pod_gets_the_data_of_a_session_that_has_ended() {
    const PIECES: usize = 60;
    static PIECE: [u8; 16 << 10] = [0; _];
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let dial: Arc<dyn crate::Dial> = Arc::new(move |_: u16| -> crate::Dialled {
        Box::pin(tokio::net::TcpStream::connect(address))
    });
    let (client_io, server_io) = tokio::io::duplex(64 * 1024);
    let serving = tokio::spawn(crate::port_forward::serve(
        Connection::serve(server_io),
        "p_ns",
        dial,
    ));
    let mut client = Client::new(client_io);
    for (id, kind) in [(1, "error"), (3, "data")] {
        client
            .open(
                id,
                &[("streamtype", kind), ("port", "80"), ("requestid", "0")],
            )
            .await;
    }
    let (mut socket, _) = listener.accept().await.unwrap();
    for _ in 0..PIECES {
        let (id, fin, bytes) = (3, false, Bytes::from_static(&PIECE));
        client.send(Frame::Data { id, fin, bytes }).await;
    }
    drop(client);
    serving.await.unwrap().unwrap();
    // The pod greets a minute later, and only then reads.
    tokio::time::pause();
    tokio::time::sleep(MINUTE).await;
    tokio::time::resume();
    socket.write_all(b"ready").await.unwrap();
    let received = socket.read_to_end(&mut Vec::new()).await;
    assert_eq!(received.unwrap(), PIECES * PIECE.len());
}

#[tokio::test]
async fn forwarding_over_spdy() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let dial: Arc<dyn crate::Dial> = Arc::new(move |port: u16| -> crate::Dialled {
        Box::pin(async move {
            if port != 80 {
                return Err(std::io::Error::other("connection refused"));
            }
            tokio::net::TcpStream::connect(address).await
        })
    });
    let (client_io, server_io) = tokio::io::duplex(64 * 1024);
    let serving = tokio::spawn(async move {
        crate::port_forward::serve(Connection::serve(server_io), "p_ns", dial).await
    });
    let mut client = Client::new(client_io);
    // Streams 1 and 3 forward the open port 80. Streams 5 and 7 forward the closed port 81.
    for (id, kind, port, request) in [
        (1, "error", "80", "0"),
        (3, "data", "80", "0"),
        (5, "error", "81", "1"),
        (7, "data", "81", "1"),
    ] {
        client
            .open(
                id,
                &[("streamtype", kind), ("port", port), ("requestid", request)],
            )
            .await;
    }
    client
        .send(Frame::Data {
            id: 3,
            fin: true,
            bytes: Bytes::from_static(b"ping"),
        })
        .await;
    let (mut socket, _) = listener.accept().await.unwrap();
    let mut got = Vec::new();
    socket.read_to_end(&mut got).await.unwrap();
    assert_eq!(got, b"ping");
    socket.write_all(b"pong").await.unwrap();
    drop(socket);
    let mut data: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
    // Read until the server has finished all four streams.
    let mut finished = 0;
    while finished < 4 {
        while let Some(frame) = client.decoder.take(&mut client.buffer).unwrap() {
            if let Frame::Data { id, fin, bytes } = frame {
                data.entry(id).or_default().extend_from_slice(&bytes);
                finished += usize::from(fin);
            }
        }
        if finished < 4 {
            client.io.read_buf(&mut client.buffer).await.unwrap();
        }
    }
    assert_eq!(data[&3], b"pong");
    assert!(data[&1].is_empty());
    assert!(
        String::from_utf8_lossy(&data[&5])
            .contains("error forwarding port 81 to pod p_ns: connection refused")
    );
    drop(client);
    serving.await.unwrap().unwrap();
}
