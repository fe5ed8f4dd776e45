//! Detects that the leader's process has exited, without waiting for an election timeout.
//!
//! A leader sends log entries and snapshots to a follower in streams. When such a stream breaks,
//! the follower *probes* the leader by connecting to the leader's peer port. If the process was
//! killed, its kernel refuses the connection, and the follower starts an election at once. A
//! machine that is switched off or partitioned only goes silent, which still takes an election
//! timeout to detect.

use crate::listener::LeaderProbes;
use caravel_store::Peer;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How many times a probe tries to connect. An exiting process closes its sockets one by one, so
/// its port may still be open at first.
const PROBE_ATTEMPTS: usize = 5;
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// The timeout of each attempt. A refusal takes one round trip.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the streams that this server receives from leaders.
#[derive(Clone)]
pub(crate) struct LeaderStreams {
    /// This server's own Raft replica.
    peer: Peer,
    /// The IDs of the servers that are being probed. Several streams break at once, and one probe is enough.
    probing: Arc<Mutex<BTreeSet<u64>>>,
    /// Runs the probes as background tasks.
    probes: LeaderProbes,
}

/// A guard that lives as long as one stream. Dropping it before `end` starts a probe.
pub(crate) struct LeaderStream {
    leader_streams: LeaderStreams,
    /// The ID of the sending server.
    from: u64,
    /// Whether the stream ended normally: it was complete, or this server rejected it.
    ended: AtomicBool,
}

impl LeaderStreams {
    pub fn new(peer: Peer, probes: LeaderProbes) -> Self {
        Self {
            peer,
            probing: Arc::default(),
            probes,
        }
    }

    /// Returns the guard for a new stream from the server with the ID `from`.
    pub fn from(&self, from: u64) -> LeaderStream {
        LeaderStream {
            leader_streams: self.clone(),
            from,
            ended: AtomicBool::new(false),
        }
    }
}

impl LeaderStream {
    pub fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }
}

impl Drop for LeaderStream {
    fn drop(&mut self) {
        if self.ended.load(Ordering::Acquire) {
            return;
        }
        if !self.leader_streams.probing.lock().insert(self.from) {
            return;
        }
        let probe = LeaderProbe {
            probing: self.leader_streams.probing.clone(),
            leader_id: self.from,
        };
        let peer = self.leader_streams.peer.clone();
        self.leader_streams.probes.begin(probe_leader(peer, probe));
    }
}

/// A guard that marks a server as being probed. Dropping the guard clears the mark, even if the
/// probe never ran.
struct LeaderProbe {
    probing: Arc<Mutex<BTreeSet<u64>>>,
    leader_id: u64,
}

impl Drop for LeaderProbe {
    fn drop(&mut self) {
        self.probing.lock().remove(&self.leader_id);
    }
}

async fn probe_leader(peer: Peer, probe: LeaderProbe) {
    let leader_id = probe.leader_id;
    for _ in 0..PROBE_ATTEMPTS {
        let Some(leader) = peer.leader().filter(|leader| leader.id == leader_id) else {
            return;
        };
        if refuses(&leader.address).await {
            tracing::info!(
                leader = leader_id,
                "the leader's process has exited: starting an election"
            );
            return peer.leader_ended(leader_id).await;
        }
        sleep(PROBE_PAUSE).await;
    }
}

/// Whether a connection to `address` is refused, which means that the machine is up and nothing listens there.
async fn refuses(address: &str) -> bool {
    match timeout(PROBE_TIMEOUT, caravel_host::net::connect(address)).await {
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
        Ok(Ok(_)) | Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_store::Store;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    #[tokio::test]
    async fn a_leader_has_at_most_one_probe_running() {
        let probes = LeaderProbes::new(CancellationToken::new());
        let store = Store::memory().await.unwrap();
        let leader_streams = LeaderStreams::new(store.peer(), probes.clone());
        // Streams from the servers 9 and 8 break. Only each server's first break starts a probe.
        for (leader_id, running_probes) in [(9, 1), (9, 1), (8, 2), (9, 2)] {
            drop(leader_streams.from(leader_id));
            assert_eq!(probes.count(), running_probes);
        }
        while probes.count() > 0 {
            tokio::task::yield_now().await;
        }
        let ended = leader_streams.from(9);
        ended.end();
        drop(ended);
        assert_eq!(probes.count(), 0);
        drop(leader_streams.from(9));
        assert_eq!(
            probes.count(),
            1,
            "the leader is probed again after the first probe"
        );
    }

    #[tokio::test]
    async fn only_a_port_that_nobody_listens_on_refuses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert!(!refuses(&address).await);
        drop(listener);
        assert!(refuses(&address).await);
    }
}
