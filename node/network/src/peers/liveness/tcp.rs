//! Sends TCP probes to the peer nodes that did not answer an ICMP probe, because a healthy machine
//! may ignore pings.
//!
//! The probe is a SYN, and its answer is a reset. The peer's nftables table `caravel` sends the
//! reset before the host's firewall can drop the SYN.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};

use caravel_net::node::PROBE_PORT;
use socket2::{Domain, Socket, Type};

use super::detector::Message;

/// The number of rounds for which a probe waits for its answer. A *round* is one call of
/// `Tcp::send`.
const TIMEOUT_ROUNDS: usize = 6;

pub struct Tcp {
    own: IpAddr,
    /// The unanswered probes of each round, the latest round first.
    pending: VecDeque<Vec<(IpAddr, Socket)>>,
}

impl Tcp {
    pub fn new(own: IpAddr) -> Self {
        Self {
            own,
            pending: VecDeque::new(),
        }
    }

    /// Sends the TCP probes among the messages of one round. A probe that cannot be sent counts as lost.
    pub fn send(&mut self, messages: &[Message]) {
        let mut probes = Vec::new();
        for message in messages {
            if let Message::Probe { to, with_tcp: true } = *message
                && let Ok(socket) = self.connect(to)
            {
                probes.push((to, socket));
            }
        }
        self.pending.push_front(probes);
        self.pending.truncate(TIMEOUT_ROUNDS);
    }

    /// Returns the peers that have answered since the last call.
    pub fn answers(&self) -> Vec<IpAddr> {
        let probes = self.pending.iter().flatten();
        let answered = probes.filter(|(_, socket)| take_reset(socket));
        answered.map(|(peer, _)| *peer).collect()
    }

    fn connect(&self, peer: IpAddr) -> io::Result<Socket> {
        let address = SocketAddr::new(peer, PROBE_PORT);
        let domain = Domain::for_address(address);
        let socket = Socket::new(domain, Type::STREAM.nonblocking(), None)?;
        socket.bind(&SocketAddr::new(self.own, 0).into())?;
        match socket.connect(&address.into()) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
            _ => Ok(socket),
        }
    }
}

/// Returns true if the connection was refused by a reset. It consumes the socket's error, so later
/// calls return false.
///
/// An ICMP error from a firewall on the path also refuses the connection, but says nothing about
/// the peer. Unlike a reset, an ICMP error appears in the socket's error queue.
fn take_reset(socket: &Socket) -> bool {
    let error = socket.take_error().ok().flatten();
    let mut buffer = [MaybeUninit::uninit()];
    error.is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        && socket
            .recv_with_flags(&mut buffer, libc::MSG_ERRQUEUE)
            .is_err()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use std::time::{Duration, Instant};

    #[test]
    fn only_a_reset_answers_a_probe() {
        if caravel_support::skip::without_root() {
            return;
        }
        let in_namespace = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let setup = "ip link set lo up && nft 'table ip t { chain c { type filter hook input priority 0; \
                ip daddr 127.0.0.2 drop; ip daddr 127.0.0.3 reject; }; }'";
            let status = Command::new("sh").args(["-c", setup]).status();
            assert!(status.unwrap().success());
            let [own, silent, rejected, alive] =
                [1, 2, 3, 4].map(|host| IpAddr::from([127, 0, 0, host]));
            let mut tcp = Tcp::new(own);
            tcp.send(&[silent, rejected, alive].map(|to| Message::Probe { to, with_tcp: true }));
            let deadline = Instant::now() + Duration::from_secs(60);
            let mut answers = Vec::new();
            while answers.is_empty() && Instant::now() < deadline {
                answers = tcp.answers();
            }
            assert_eq!(answers, [alive]);
            assert!(tcp.answers().is_empty());
        });
        in_namespace.join().unwrap();
    }
}
