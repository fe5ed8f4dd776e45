//! The timeouts of a whole connection, to a client or to a pod. They follow the longest timeout of the requests that it has carried, so
//! that neither the kernel nor a ping ends a request that the manual lets wait.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use socket2::{Socket, TcpKeepalive};

/// How long a peer may leave data unread, beyond the request's own timeout.
pub(crate) const STALL: Duration = Duration::from_secs(60);
/// The stall limit with the default timeout. It is also the time that keepalive probes take to find a dead peer.
pub(crate) const UNRESPONSIVE: Duration = Duration::from_secs(120);
/// Linux gives up on data that is not acknowledged after about this time (`tcp_retries2`).
const KERNEL_LIMIT: Duration = Duration::from_secs(15 * 60);

/// How long a connection's peer may read nothing.
#[derive(Default)]
pub(crate) struct StallLimit {
    /// The longest timeout of a request, in seconds.
    longest: AtomicU32,
}

impl StallLimit {
    pub fn follow(&self, timeout: Duration) {
        let seconds = u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX);
        if seconds > self.longest.load(Relaxed) {
            self.longest.fetch_max(seconds, Relaxed);
        }
    }

    pub fn get(&self) -> Duration {
        let longest = Duration::from_secs(self.longest.load(Relaxed).into());
        (longest + STALL).max(UNRESPONSIVE)
    }
}

/// Makes the kernel close the connection if its peer vanishes. Accepted sockets inherit this from their listener.
pub(crate) fn detect_dead_peer(socket: &Socket) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(UNRESPONSIVE / 2)
        .with_interval(UNRESPONSIVE / 8)
        .with_retries(4);
    socket.set_tcp_keepalive(&probes)?;
    set_stall_limit(socket, UNRESPONSIVE)
}

/// `TCP_USER_TIMEOUT` does not tell a peer that reads nothing from one that has vanished, and it overrides the count of keepalive
/// probes. So a long limit is left to the proxy's own timers, and the kernel's defaults then still find a dead peer.
pub(crate) fn set_stall_limit(socket: &Socket, limit: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(limit).filter(|limit| *limit <= KERNEL_LIMIT))
}
