//! Relays Services, EndpointSlices and Nodes from the node agent to the node's DNS server or
//! Ingress proxy, through a Unix socket. The agent receives them from an API server in one stream,
//! the *feed*. While there is no feed, the socket's clients watch the API server themselves.
//!
//! A client first gets a snapshot of all objects (a `Table`), and then only the differences.
//! Nothing is queued for a slow client: it skips to the latest table. A connection looks like this:
//!
//! ```text
//! relay    Ready                          the agent has a feed
//! client   50                             the highest revision from the client's own watches
//! relay    Init, InitApply..., InitDone   the whole table, once the feed has reached revision 50
//! relay    Apply, Delete...               the differences, after each change
//! relay    Heartbeat                      after each batch of events, and every 2 s when idle
//! ```

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::time::Duration;

use caravel_feed::{Kind, Table};
use caravel_host::blocking;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::message::{Message, SOCKET};
use crate::update::events_between;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The connection limit. A client process needs two connections, and so does its replacement while
/// both run.
const MAX_CLIENTS: usize = 8;
/// A client that takes longer than this to read one update is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the relay waits for the feed to reach a client's revision, so that the client does not
/// go back to older data. The wait needs a limit, because the feed skips irrelevant writes and so
/// may never reach that revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Default)]
pub enum FeedState {
    #[default]
    Stopped,
    /// The agent is waiting for the feed's first batch.
    Connecting,
    /// The API server offers no feed, so the agent uses watches.
    Unavailable,
    Synced(Table),
}

#[derive(Debug, thiserror::Error)]
#[error("listen on {}: {source}", directory.join(SOCKET).display())]
pub struct RelayError {
    directory: PathBuf,
    source: io::Error,
}

#[derive(Clone)]
pub struct Relay {
    /// The client's working directory, whose permissions keep other users from connecting to the
    /// socket.
    pub directory: PathBuf,
    /// The kinds to relay: those that the client is also authorized to watch on the API server.
    pub kinds: &'static [Kind],
    pub state: watch::Receiver<FeedState>,
}

impl Relay {
    /// Serves clients. Returns only on an error.
    pub async fn run(self) -> Result<(), RelayError> {
        let failed = |source| RelayError {
            directory: self.directory.clone(),
            source,
        };
        let listener = blocking(|| self.bind()).map_err(failed)?;
        let mut clients = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if clients.len() < MAX_CLIENTS => {
                    clients.push(self.clone().serve(accepted.map_err(failed)?.0));
                }
                Some(result) = clients.next() => tracing::debug!(?result, "a client of the feed socket disconnected"),
            }
        }
    }

    fn bind(&self) -> io::Result<UnixListener> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o750)
            .create(&self.directory)?;
        // Bind through the descriptor, because the directory's path may be too long for a socket
        // address.
        let directory = File::open(&self.directory)?;
        let path = format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd());
        // An earlier agent may have left its socket behind.
        drop(fs::remove_file(&path));
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        Ok(listener)
    }

    async fn serve(mut self, socket: UnixStream) -> io::Result<()> {
        let mut socket = BufWriter::new(socket);
        let mut sent = None;
        loop {
            sent = timeout(SEND_TIMEOUT, self.send(&mut socket, sent)).await??;
            // Wait for a change. After a timeout, the next `send` writes only its final message.
            if let Ok(changed) = timeout(HEARTBEAT_INTERVAL, self.state.changed()).await {
                changed.map_err(io::Error::other)?;
            }
        }
    }

    /// Sends the current state to a client that has the table `sent`, and returns the client's new
    /// table.
    async fn send(
        &mut self,
        socket: &mut BufWriter<UnixStream>,
        sent: Option<Table>,
    ) -> io::Result<Option<Table>> {
        let mut state = self.state.borrow_and_update().clone();
        if sent.is_none() && matches!(state, FeedState::Synced(_)) {
            // The client replies to `Ready` with the highest revision that it has seen in its own
            // watches.
            Message::Ready.write(socket).await?;
            socket.flush().await?;
            let seen = socket.read_u64().await?;
            let is_caught_up = |state: &FeedState| match state {
                FeedState::Synced(table) => table.revision >= seen,
                // The agent has lost its feed, so there is nothing to wait for.
                _ => true,
            };
            drop(timeout(CATCH_UP_TIMEOUT, self.state.wait_for(is_caught_up)).await);
            state = self.state.borrow_and_update().clone();
        }
        // Returning no table makes the client start again with `Ready` when the feed is back.
        let (final_message, table) = match state {
            FeedState::Stopped => return Err(io::ErrorKind::NotConnected.into()),
            FeedState::Connecting => (Message::Heartbeat, None),
            FeedState::Unavailable => (Message::Unavailable, None),
            FeedState::Synced(table) => {
                for &kind in self.kinds {
                    for event in events_between(sent.as_ref(), &table, kind) {
                        Message::Event(kind, event).write(socket).await?;
                    }
                }
                (Message::Heartbeat, Some(table))
            }
        };
        final_message.write(socket).await?;
        socket.flush().await?;
        Ok(table)
    }
}
