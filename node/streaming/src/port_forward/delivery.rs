//! Keeps a forwarded connection open after its session has ended, until the pod has received the
//! client's data. The kernel discards the unsent data of a closed socket if the pod writes to it, or
//! reads too slowly.
#![allow(unsafe_code)]

use std::os::fd::AsRawFd as _;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::sleep;

/// How long after the end of its session a connection waits for a pod that does not read.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a pod that has all the data may still write, or take to accept the connection.
pub(super) const LINGER: Duration = Duration::from_secs(10);
/// The pause after each piece of the pod's output that no client receives.
pub(super) const DISCARD_PAUSE: Duration = Duration::from_millis(10);
const POLL: Duration = Duration::from_secs(1);

/// Returns `LINGER` after the pod has received everything that was written, or once it has disconnected.
pub(super) async fn finish(socket: &TcpStream) {
    while socket.peer_addr().is_ok() && has_unacknowledged_data(socket) {
        sleep(POLL).await;
    }
    if socket.peer_addr().is_ok() {
        sleep(LINGER).await;
    }
}

fn has_unacknowledged_data(socket: &TcpStream) -> bool {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open, and this request writes one int.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    result == 0 && bytes > 0
}
