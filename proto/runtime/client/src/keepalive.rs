//! TCP keepalive that detects within seconds that the path to a server is dead, for example because
//! a NAT has lost its connection table. The probes also keep the NAT's entry alive.
//!
//! Packet loss looks the same as a dead path, so fast probes could close a healthy connection. Fast
//! probes are therefore used only for connections through NAT and for tunnels. A tunnel is a
//! connection that a node keeps open so that servers can reach the node.

use socket2::{SockRef, Socket, TcpKeepalive};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::sync::watch;

const FAST_IDLE_TIME: Duration = Duration::from_secs(3);
const FAST_INTERVAL: Duration = Duration::from_secs(1);
const FAST_RETRIES: u32 = 5;
/// How long sent data may stay unacknowledged. It allows four retransmissions with a round trip of
/// 400 ms.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(8);

/// The keepalive for connections without NAT. It detects a rebooted server, which answers a probe
/// with a TCP reset, and it tolerates two minutes of packet loss.
const SLOW_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(15))
    .with_retries(9);

/// The source address that a server sees on this machine's connections. If that differs from the
/// socket's own address, there is a NAT in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    #[default]
    Unknown,
    /// The server is of an earlier release, which does not report the address.
    NotReported,
    Address(IpAddr),
}

/// Enables slow keepalive on a connection to a server, and switches to fast keepalive if `source`
/// reveals NAT. `is_daemon` is true for a connection of the node's own daemon, and false for a
/// pod's connection, which may carry bulk data.
pub(crate) async fn adapt_to_nat(
    socket: &Socket,
    mut source: watch::Receiver<Source>,
    is_daemon: bool,
) -> io::Result<()> {
    socket.set_tcp_keepalive(&SLOW_KEEPALIVE)?;
    let known = source.wait_for(|source| *source != Source::Unknown).await;
    let Ok(Source::Address(seen)) = known.map(|source| *source) else {
        return Ok(());
    };
    let own = socket.local_addr()?.as_socket();
    if own.is_some_and(|own| own.ip().to_canonical() == seen) {
        Ok(())
    } else if is_daemon {
        enable_fast_with_user_timeout(socket)
    } else {
        enable_fast(socket)
    }
}

/// Enables fast keepalive, which closes an idle connection if the server does not answer probes.
pub(crate) fn enable_fast(stream: &impl AsFd) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(FAST_IDLE_TIME)
        .with_interval(FAST_INTERVAL)
        .with_retries(FAST_RETRIES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Like `enable_fast`, but the connection is also closed if sent data stays unacknowledged. That
/// timeout fires too if the peer's receive window stays full, so do not use this for bulk data,
/// such as a tunnel or the input of an `exec`.
fn enable_fast_with_user_timeout(stream: &impl AsFd) -> io::Result<()> {
    enable_fast(stream)?;
    SockRef::from(stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn only_connections_through_nat_have_short_deadlines() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let [own, router] =
            [[127, 0, 0, 1], [192, 0, 2, 1]].map(|octets| Source::Address(octets.into()));
        // `expected` is whether keepalive is fast, and whether unacknowledged data times out.
        for (source, is_daemon, expected) in [
            (own, true, (false, false)),
            (own, false, (false, false)),
            (Source::NotReported, true, (false, false)),
            (router, true, (true, true)),
            (router, false, (true, false)),
        ] {
            let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let socket = SockRef::from(&stream);
            let seen = watch::Sender::default();
            let mut configuring = Box::pin(adapt_to_nat(&socket, seen.subscribe(), is_daemon));
            assert!((&mut configuring).now_or_never().is_none());
            seen.send_replace(source);
            configuring.await.unwrap();
            let has_timeout = socket.tcp_user_timeout().unwrap().is_some();
            assert!(socket.keepalive().unwrap());
            let found = (
                socket.tcp_keepalive_time().unwrap() == FAST_IDLE_TIME,
                has_timeout,
            );
            assert_eq!(found, expected, "{source:?} {is_daemon}");
        }
    }
}
