//! The timeouts that apply to a whole connection of the Ingress proxy, to a client or to a pod.
//!
//! A connection's *stall limit* is how long its peer may stop reading before the connection is
//! closed. The limit grows with the longest timeout of any request that the connection has carried.
//! A request is therefore never aborted by the kernel or by an unanswered HTTP/2 ping before the
//! request's own timeout expires.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use socket2::{Socket, TcpKeepalive};

/// How long a peer may leave data unread, beyond the request's own timeout.
pub(crate) const STALL_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// The smallest stall limit, which is the default request timeout plus `STALL_GRACE_PERIOD`. It is
/// also the time that keepalive probes take to find a dead peer.
pub(crate) const MIN_STALL_LIMIT: Duration = Duration::from_secs(120);
/// Linux gives up on data that is not acknowledged after about this time (`tcp_retries2`).
const KERNEL_RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// How long a connection's peer may read nothing.
#[derive(Default)]
pub(crate) struct StallLimit {
    /// The longest timeout of a request, in seconds.
    longest: AtomicU32,
}

impl StallLimit {
    /// Raises the limit as far as a request with this timeout needs.
    pub fn extend_for(&self, timeout: Duration) {
        let seconds = u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX);
        if seconds > self.longest.load(Relaxed) {
            self.longest.fetch_max(seconds, Relaxed);
        }
    }

    pub fn get(&self) -> Duration {
        let longest = Duration::from_secs(self.longest.load(Relaxed).into());
        (longest + STALL_GRACE_PERIOD).max(MIN_STALL_LIMIT)
    }
}

/// Makes the kernel close the connection if its peer vanishes. Accepted sockets inherit these
/// options from their listener.
pub(crate) fn detect_dead_peer(socket: &Socket) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(MIN_STALL_LIMIT / 2)
        .with_interval(MIN_STALL_LIMIT / 8)
        .with_retries(4);
    socket.set_tcp_keepalive(&probes)?;
    set_stall_limit(socket, MIN_STALL_LIMIT)
}

/// Sets `TCP_USER_TIMEOUT`, or clears it if the limit exceeds `KERNEL_RETRANSMIT_TIMEOUT`.
///
/// A long `TCP_USER_TIMEOUT` would keep dead connections open, because it also overrides the
/// keepalive probes. So a long limit is left to the proxy's own timers.
pub(crate) fn set_stall_limit(socket: &Socket, limit: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(limit).filter(|limit| *limit <= KERNEL_RETRANSMIT_TIMEOUT))
}
