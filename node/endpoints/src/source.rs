//! Reads Services, EndpointSlices and Nodes for the DNS server or the Ingress proxy. The node's
//! agent (the kubelet's counterpart, in the node daemon) receives these objects from an API server
//! as one stream, the *feed*, and normally passes them on through a Unix socket. While the agent is
//! down or has no feed, this process watches the API server itself.
//!
//! Only one of the two sources is read at a time, and each begins with full lists. `Reader` opens
//! both sources, and `Switch` selects one of them:
//!
//! 1. At first, it reads only the socket.
//! 2. If the agent sends `Unavailable`, or is silent for 5 to 10 s, the watches start. The socket
//!    is still read, to learn when the feed is back.
//! 3. When the agent sends `Ready`, the watches stop, and the agent sends full lists.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use caravel_client::Api;
use caravel_codec::Codec;
use caravel_feed::Kind;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use kube::runtime::watcher::{Config, Event};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use crate::cache::events;
use crate::message::Message;
use crate::update::Update;

/// Lists are paged, because a page is held in memory and each object may be a megabyte.
const PAGE_SIZE: u32 = 100;
/// The watches start once the agent has been silent for a random time between `GRACE` and twice
/// that. That is longer than a restart of the agent takes.
const GRACE: Duration = Duration::from_secs(5);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct Source {
    /// The agent's [`SOCKET`](crate::SOCKET).
    pub socket: PathBuf,
    pub client: kube::Client,
}

impl Source {
    /// Returns an endless stream of updates for `kinds`.
    pub fn updates(&self, kinds: &'static [Kind]) -> BoxStream<'static, Update> {
        let reader = Reader {
            source: self.clone(),
            kinds,
            highest_revision: Arc::default(),
        };
        let switch = Switch {
            agent: reader.clone().agent_signals(),
            watches: None,
            grace: caravel_host::random::range(GRACE..=GRACE * 2),
            reader,
        };
        stream::unfold(switch, Switch::next).boxed()
    }
}

/// An update from either source, or news about the agent.
enum Signal {
    /// The agent is running, and has no update. This restarts the timeout for its silence.
    Alive,
    /// The agent has no feed, so the watches must start.
    Unavailable,
    /// The agent has a feed, so the watches must stop.
    Ready,
    Update(Update),
}

/// Switches between the agent's stream and the watches.
struct Switch {
    reader: Reader,
    agent: BoxStream<'static, Signal>,
    watches: Option<BoxStream<'static, Update>>,
    grace: Duration,
}

impl Switch {
    async fn next(mut self) -> Option<(Update, Self)> {
        loop {
            let signal = match &mut self.watches {
                None => match timeout(self.grace, self.agent.next()).await {
                    Ok(signal) => signal,
                    Err(_elapsed) => Some(Signal::Unavailable),
                },
                Some(watches) => tokio::select! {
                    signal = self.agent.next() => signal,
                    update = watches.next() => update.map(Signal::Update),
                },
            };
            match signal? {
                Signal::Update(update) => return Some((update, self)),
                Signal::Ready => {
                    tracing::info!("reading Services from the node daemon");
                    self.watches = None;
                }
                Signal::Unavailable if self.watches.is_none() => {
                    tracing::info!(
                        "the node daemon is down or has no feed: watching Services on the API server"
                    );
                    // An agent that was only paused would continue its old stream, but each source
                    // must begin with full lists. A new connection makes it send them.
                    self.agent = self.reader.clone().agent_signals();
                    self.watches = Some(self.reader.watches());
                }
                Signal::Unavailable | Signal::Alive => {}
            }
        }
    }
}

#[derive(Clone)]
struct Reader {
    source: Source,
    kinds: &'static [Kind],
    /// The highest revision (resourceVersion) that the watches have seen.
    highest_revision: Arc<AtomicU64>,
}

struct Connection {
    socket: BufReader<UnixStream>,
    /// Whether the agent has sent `Ready`, and waits for `highest_revision` as the reply. It lets
    /// its feed catch up to that revision, so that its lists undo nothing that the watches saw.
    owes_revision: bool,
}

impl Reader {
    /// Returns the stream of the agent's messages. It reconnects after any error.
    fn agent_signals(self) -> BoxStream<'static, Signal> {
        let signals = stream::unfold((self, None), |(reader, mut connection)| async move {
            loop {
                match reader.read(connection.take()).await {
                    Ok((signal, connection)) => return Some((signal, (reader, Some(connection)))),
                    Err(_) => sleep(RECONNECT_DELAY).await,
                }
            }
        });
        signals.boxed()
    }

    /// Reads one message from the agent, and connects first if `connection` is `None`.
    async fn read(&self, connection: Option<Connection>) -> io::Result<(Signal, Connection)> {
        let mut connection = match connection {
            Some(connection) => connection,
            None => Connection {
                socket: BufReader::new(UnixStream::connect(&self.source.socket).await?),
                owes_revision: false,
            },
        };
        if connection.owes_revision {
            // The watches have stopped by now. Reset the value, so that the next reply covers only
            // the watches that run later.
            let revision = self.highest_revision.swap(0, Relaxed);
            connection.socket.write_u64(revision).await?;
        }
        // A list arrives faster than it is decoded, so the read below might never wait. Yield,
        // because the same task may also have to serve queries.
        tokio::task::yield_now().await;
        let mut buffer = Vec::new();
        let signal = match Message::read(&mut connection.socket, &mut buffer).await? {
            Message::Unavailable => Signal::Unavailable,
            Message::Ready => Signal::Ready,
            Message::Event(kind, event) if self.kinds.contains(&kind) => {
                Update::decode(kind, event).map_or(Signal::Alive, Signal::Update)
            }
            Message::Event(..) | Message::Heartbeat => Signal::Alive,
        };
        connection.owes_revision = matches!(signal, Signal::Ready);
        Ok((signal, connection))
    }

    fn watches(&self) -> BoxStream<'static, Update> {
        let each = self.kinds.iter().map(|kind| match kind {
            Kind::Service => self.watch(Update::Service),
            Kind::EndpointSlice => self.watch(Update::Slice),
            Kind::Node => self.watch(Update::Node),
        });
        stream::select_all(each).boxed()
    }

    /// Watches one kind on the API server, and records its revisions in `highest_revision`.
    fn watch<K>(&self, into_update: fn(Box<Event<K>>) -> Update) -> BoxStream<'static, Update>
    where
        K: k8s_openapi::Resource + kube::Resource + Codec + Send + 'static,
    {
        let highest_revision = self.highest_revision.clone();
        let watcher = Api::<K>::all(self.source.client.clone())
            .watcher(Config::default().page_size(PAGE_SIZE));
        let updates = events(watcher).map(move |event| {
            if let Event::InitApply(object) | Event::Apply(object) | Event::Delete(object) = &event
            {
                let version = object.meta().resource_version.as_deref();
                let revision = version.and_then(|text| text.parse().ok()).unwrap_or(0);
                highest_revision.fetch_max(revision, Relaxed);
            }
            into_update(Box::new(event))
        });
        updates.boxed()
    }
}

#[cfg(test)]
mod tests;
