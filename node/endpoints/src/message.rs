//! The messages in which the node's agent relays its *feed* over a Unix socket. The feed is the
//! stream of Services, EndpointSlices and Nodes that the agent gets from an API server. The
//! socket's clients are the DNS server and the Ingress proxy.
//!
//! A message has one byte for the message type, one byte for the object's kind, a 32-bit length and
//! the object's JSON.
//!
//! During an upgrade, a process of the previous release reads these messages. A change of their
//! format therefore needs a new socket name.

use std::io::{self, ErrorKind};

use caravel_feed::Kind;
use kube::runtime::watcher::Event;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The socket's file name, in the working directories of the DNS server and of the Ingress proxy.
pub const SOCKET: &str = "feed.sock";
const MAX_JSON: usize = 8 << 20;

pub(crate) enum Message<'a> {
    Heartbeat,
    /// The agent has no feed, so the client must watch the API server itself.
    Unavailable,
    /// The agent has a feed. The client stops its watches, and replies with the highest revision
    /// that those watches saw, as a 64-bit number. The agent then sends all objects of each kind.
    Ready,
    Event(Kind, Event<&'a [u8]>),
}

impl<'a> Message<'a> {
    pub async fn write(self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let (header, json): ([u8; 2], &[u8]) = match self {
            Self::Heartbeat => ([b'H', 0], &[]),
            Self::Unavailable => ([b'U', 0], &[]),
            Self::Ready => ([b'R', 0], &[]),
            Self::Event(kind, Event::Init) => ([b'[', kind as u8], &[]),
            Self::Event(kind, Event::InitApply(json)) => ([b'I', kind as u8], json),
            Self::Event(kind, Event::InitDone) => ([b']', kind as u8], &[]),
            Self::Event(kind, Event::Apply(json)) => ([b'A', kind as u8], json),
            Self::Event(kind, Event::Delete(json)) => ([b'D', kind as u8], json),
        };
        socket.write_all(&header).await?;
        socket.write_u32(json.len() as u32).await?;
        socket.write_all(json).await
    }

    pub async fn read(
        socket: &mut (impl AsyncRead + Unpin),
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<Self> {
        let message_type = socket.read_u8().await?;
        let kind = Kind::from_byte(socket.read_u8().await?).ok_or(ErrorKind::InvalidData)?;
        let length = socket.read_u32().await? as usize;
        if length > MAX_JSON {
            return Err(ErrorKind::InvalidData.into());
        }
        buffer.resize(length, 0);
        socket.read_exact(buffer).await?;
        let json = &buffer[..];
        Ok(match message_type {
            b'H' => Self::Heartbeat,
            b'U' => Self::Unavailable,
            b'R' => Self::Ready,
            b'[' => Self::Event(kind, Event::Init),
            b'I' => Self::Event(kind, Event::InitApply(json)),
            b']' => Self::Event(kind, Event::InitDone),
            b'A' => Self::Event(kind, Event::Apply(json)),
            b'D' => Self::Event(kind, Event::Delete(json)),
            _ => return Err(ErrorKind::InvalidData.into()),
        })
    }
}
