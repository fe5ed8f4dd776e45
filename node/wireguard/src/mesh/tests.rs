//! Tests how nodes find paths to their WireGuard peers, on a simulated network with NATs, delay and
//! loss. Each host has a [`Mesh`], which pings its peers directly or through another host, a
//! *relay*.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::message::RELAY_HEADER;

const STEP: Duration = Duration::from_millis(50);
/// The port on which every host listens. A NAT maps it to a random public port.
const PORT: u16 = 1;

struct Host {
    key: PrivateKey,
    mesh: Mesh,
    is_behind_nat: bool,
    is_server: bool,
    is_up: bool,
    /// A NAT's public port for each destination.
    mappings: BTreeMap<SocketAddr, u16>,
    /// How often this host has discarded its sessions with a peer, because the peer had lost them.
    resets: usize,
}

impl Host {
    /// The public port at which this host receives from `source`. A host behind NAT receives only
    /// from an address to which it has sent.
    fn port_open_to(&self, source: SocketAddr) -> Option<u16> {
        if self.is_behind_nat {
            self.mappings.get(&source).copied()
        } else {
            Some(PORT)
        }
    }
}

#[derive(Clone)]
struct Packet {
    arrival: Duration,
    from: SocketAddr,
    to: SocketAddr,
    datagram: Vec<u8>,
}

struct Network {
    hosts: Vec<Host>,
    now: Duration,
    in_flight: VecDeque<Packet>,
    delay: Duration,
    loss: f64,
    random: StdRng,
    sent: usize,
}

fn public(host: usize, port: u16) -> SocketAddr {
    ([192, 0, 2, host as u8], port).into()
}

impl Network {
    /// Creates a network from a letter for each host: `p` is public, `s` is a public control-plane
    /// server, and `n` is behind NAT. Every host behind NAT has the same private address.
    fn new(kinds: &str) -> Self {
        let host = |kind| {
            let key = PrivateKey::generate();
            Host {
                mesh: Mesh::new(key.clone()),
                key,
                is_behind_nat: kind == 'n',
                is_server: kind == 's',
                is_up: true,
                mappings: BTreeMap::new(),
                resets: 0,
            }
        };
        let mut network = Self {
            hosts: kinds.chars().map(host).collect(),
            now: Duration::ZERO,
            in_flight: VecDeque::new(),
            delay: Duration::ZERO,
            loss: 0.0,
            random: StdRng::seed_from_u64(1),
            sent: 0,
        };
        network.configure_all();
        network
    }

    fn configure_all(&mut self) {
        self.configure(|_| true);
    }

    /// Tells the hosts that `is_member` selects that they are the whole cluster.
    fn configure(&mut self, is_member: impl Fn(usize) -> bool) {
        let peer = |(index, host): (usize, &Host)| config::Peer {
            name: index.to_string(),
            key: host.mesh.public_key,
            endpoints: vec![if host.is_behind_nat {
                ([10, 0, 0, 2], PORT).into()
            } else {
                public(index, PORT)
            }],
            allowed_ips: Vec::new(),
            is_server: host.is_server,
        };
        let members = self
            .hosts
            .iter()
            .enumerate()
            .filter(|(index, _)| is_member(*index));
        let peers = Vec::from_iter(members.map(peer));
        for (index, host) in self.hosts.iter_mut().enumerate() {
            if is_member(index) {
                host.mesh.configure(&peers);
            }
        }
    }

    /// Sends a datagram from the host `from`. A NAT chooses a random port for each destination.
    fn send(&mut self, from: usize, to: SocketAddr, datagram: Vec<u8>) {
        let host = &mut self.hosts[from];
        let port = if host.is_behind_nat {
            let mapping = host.mappings.entry(to);
            *mapping.or_insert_with(|| self.random.random_range(2..60_000))
        } else {
            PORT
        };
        self.sent += 1;
        let is_lost = self.random.random_bool(self.loss);
        if !is_lost {
            self.in_flight.push_back(Packet {
                arrival: self.now + self.delay,
                from: public(from, port),
                to,
                datagram,
            });
        }
    }

    fn apply(&mut self, host: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(hop, probe) => {
                    let datagram = hop
                        .envelope
                        .map_or(probe.clone(), |envelope| envelope.wrap(&probe));
                    self.send(host, hop.endpoint.remote, datagram);
                }
                Effect::Reset(_) => self.hosts[host].resets += 1,
                Effect::Rerouted(_) => {}
            }
        }
    }

    /// Hands a datagram to the host at `to`, which handles it or relays it.
    fn deliver(&mut self, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) {
        let is_recipient = |(index, host): &(usize, &mut Host)| {
            let port = host.port_open_to(from);
            host.is_up && port.is_some_and(|port| public(*index, port) == to)
        };
        let Some((index, host)) = self.hosts.iter_mut().enumerate().find(is_recipient) else {
            return;
        };
        // A relayed datagram starts with an `Envelope`, which names its sender and its recipient.
        let (reply_envelope, probe) = match Envelope::first(&datagram) {
            Some((envelope, _)) if envelope.to != host.mesh.id => {
                if let Some(next) = host.mesh.forward(envelope, from) {
                    self.send(index, next.remote, datagram);
                }
                return;
            }
            Some((envelope, wrapped)) => (Some(envelope.reversed()), &wrapped[RELAY_HEADER..]),
            None => (None, &datagram[..]),
        };
        let reply_hop = Hop {
            endpoint: from.into(),
            envelope: reply_envelope,
        };
        let effects = host.mesh.receive(self.now, probe, reply_hop);
        self.apply(index, effects);
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.step();
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        for index in 0..self.hosts.len() {
            if self.hosts[index].is_up {
                let effects = self.hosts[index].mesh.tick(self.now);
                self.apply(index, effects);
            }
        }
        while let Some(packet) = self
            .in_flight
            .pop_front_if(|packet| packet.arrival <= self.now)
        {
            self.deliver(packet.from, packet.to, packet.datagram);
        }
    }

    /// Describes a host's paths with one character for each peer: `d` for a direct path, the
    /// relay's number, or `-` for none.
    fn paths(&self, host: usize) -> String {
        let path = |peer: PeerStatus| match peer.path {
            Some(Path::Direct(_)) => "d".to_owned(),
            Some(Path::Relayed(relay)) => relay,
            None => "-".to_owned(),
        };
        self.hosts[host]
            .mesh
            .status()
            .into_iter()
            .map(path)
            .collect()
    }

    /// The `paths` of all hosts, separated by spaces.
    fn all_paths(&self) -> String {
        Vec::from_iter((0..self.hosts.len()).map(|host| self.paths(host))).join(" ")
    }
}

#[test]
fn a_path_is_direct_if_one_end_is_reachable() {
    // `expected` has one word for each host, in the format of `Network::paths`. In `dd d0 d0`,
    // host 0 reaches both peers directly, and hosts 1 and 2 reach each other through host 0.
    for (kinds, expected) in [
        ("pp", "d d"),
        ("pn", "d d"),
        ("nn", "- -"),
        ("pnn", "dd d0 d0"),
        // The hosts behind NAT reach each other through host 3, the only public one.
        ("nnnp", "33d 33d 33d ddd"),
    ] {
        let mut network = Network::new(kinds);
        network.run(3);
        assert_eq!(network.all_paths(), expected, "{kinds}");
    }
}

#[test]
fn only_an_address_that_answers_is_verified() {
    let mut network = Network::new("ppn");
    network.run(3);
    let status = network.hosts[0].mesh.status();
    let verified = Vec::from_iter(status.into_iter().map(|peer| peer.verified));
    // Host 1 answers at the address that it publishes. Host 2 publishes only its private address.
    assert_eq!(verified, [[public(1, PORT)].into(), [].into()]);
}

#[test]
fn a_dead_relay_is_replaced_and_a_new_nat_mapping_is_learned() {
    let mut network = Network::new("ppnn");
    network.run(3);
    // Host 2's peers are 0, 1 and 3, so the third character is its path to host 3.
    let relay: usize = network.paths(2)[2..].parse().unwrap();
    network.hosts[relay].is_up = false;
    network.run(7);
    let other_relay = if relay == 0 { 1 } else { 0 };
    for host in [2, 3] {
        assert_eq!(network.paths(host)[2..], other_relay.to_string());
    }
    // Host 2's NAT forgets its mappings. The remaining relay must learn the new port.
    network.hosts[2].mappings.clear();
    network.run(3);
    let mapped = public(2, network.hosts[2].mappings[&public(other_relay, PORT)]);
    let hop = network.hosts[other_relay]
        .mesh
        .hop(network.hosts[2].mesh.id);
    assert_eq!(hop.unwrap().endpoint.remote, mapped);
}

#[test]
fn paths_hold_under_delay_and_loss_at_a_low_rate_of_probes() {
    let mut network = Network::new("pnn");
    (network.delay, network.loss) = (Duration::from_millis(200), 0.02);
    network.run(10);
    let sent = network.sent;
    for _ in 0..300 {
        network.run(1);
        assert_eq!(network.all_paths(), "dd d0 d0");
    }
    // All hosts together send fewer than 15 datagrams a second.
    assert!(network.sent - sent < 300 * 15, "{}", network.sent - sent);
}

#[test]
fn a_restarted_peer_is_reset_once() {
    let mut network = Network::new("pnn");
    network.run(3);
    // Host 1 restarts. Each of the other two hosts must reset it exactly once.
    network.hosts[1].mesh = Mesh::new(network.hosts[1].key.clone());
    network.configure_all();
    network.run(3);
    assert_eq!(network.all_paths(), "dd d0 d0");
    assert_eq!(
        Vec::from_iter(network.hosts.iter().map(|host| host.resets)),
        [1, 0, 1]
    );
}

#[test]
fn a_deleted_node_is_neither_answered_nor_relayed() {
    let mut network = Network::new("pnn");
    network.run(3);
    network.configure(|host| host != 2);
    network.run(10);
    // Hosts 0 and 1 now have one peer each. Host 2 still knows both of them, but gets no answer.
    assert_eq!(network.all_paths(), "d d --");
    network.configure_all();
    network.run(5);
    assert_eq!(network.all_paths(), "dd d0 d0");
    assert_eq!(
        network.hosts[2].resets, 2,
        "the recreated node resets both peers"
    );
}

#[test]
fn a_control_plane_server_is_preferred_as_relay_once_it_is_up() {
    let mut network = Network::new("psnn");
    network.hosts[1].is_up = false;
    network.run(3);
    // Host 2 reaches host 3 through host 0 at first, and later through the server, host 1.
    assert_eq!(network.paths(2), "d-0");
    network.hosts[1].is_up = true;
    network.run(15);
    assert_eq!(network.paths(2), "dd1");
}

#[test]
fn a_datagram_with_a_forged_sender_is_not_relayed() {
    let mut network = Network::new("ppp");
    network.run(3);
    let [from, to] = [1, 2].map(|host| network.hosts[host].mesh.id);
    let forwards = |source| network.hosts[0].mesh.forward(Envelope { from, to }, source);
    assert_eq!(forwards(public(1, PORT)), Some(public(2, PORT).into()));
    let stranger = public(9, PORT);
    assert_eq!(forwards(stranger), None);
}

#[test]
fn only_an_address_from_which_a_peer_has_sent_is_a_peer_source() {
    let mut network = Network::new("ppn");
    network.run(3);
    // Host 2 is behind NAT, and does not publish its public address. There is no host 9.
    for (host, expected) in [(1, true), (2, true), (9, false)] {
        let ip = public(host, PORT).ip();
        assert_eq!(network.hosts[0].mesh.is_peer_source(ip), expected, "{ip}");
    }
}

#[test]
fn a_replayed_pong_keeps_no_path_alive() {
    let mut network = Network::new("pp");
    network.delay = STEP;
    // Record the traffic, and replay it after host 1 has been down for 20 seconds.
    let mut recorded = Vec::new();
    while network.now < Duration::from_secs(3) {
        network.step();
        recorded.extend(network.in_flight.iter().cloned());
    }
    network.hosts[1].is_up = false;
    network.run(20);
    for packet in recorded {
        network.deliver(packet.from, packet.to, packet.datagram);
    }
    assert_eq!(network.paths(0), "-");
}

#[test]
fn a_peer_with_a_low_order_key_is_rejected() {
    // The all-zero key is a low-order point of Curve25519, which gives a predictable secret.
    let weak = config::Peer {
        name: "weak".into(),
        key: PublicKey([0; 32]),
        endpoints: Vec::new(),
        allowed_ips: Vec::new(),
        is_server: false,
    };
    let accepted = Mesh::new(PrivateKey::generate()).configure(&[weak]);
    assert_eq!(accepted, []);
}
