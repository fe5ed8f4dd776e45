//! Tests many failure detectors together in simulated time, with delayed and lost packets.
//!
//! Each node's detector *probes* a few neighbours by ICMP, and also by TCP once a probe is lost.
//! When a peer stops answering, the detector sends its neighbours a *hint*, so that they probe that
//! peer too. Times are in milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Detector, Message, ROUND};

enum Event {
    /// The detector's timer fires.
    Round,
    /// The node with this index has answered a probe.
    Answer(usize),
    /// A hint arrives, with its sender's index and the address of the suspected peer.
    Hint(usize, IpAddr),
}

struct Cluster {
    nodes: Vec<Detector>,
    /// The pending events by millisecond, each with the node at which it happens.
    events: BTreeMap<u64, Vec<(usize, Event)>>,
    now: u64,
    random: StdRng,
    /// The probability that a message is lost.
    loss: f64,
    dead: BTreeSet<usize>,
    /// Nodes whose kernel answers probes but whose detector does not run, because the daemon is
    /// frozen or is from a release without a detector.
    frozen: BTreeSet<usize>,
    /// Whether all nodes drop ICMP, which carries the hints too.
    blocks_icmp: bool,
    /// The number of messages that were sent during the current `run`.
    sent: usize,
    ever_unreachable: BTreeSet<usize>,
}

fn address(node: usize) -> IpAddr {
    Ipv4Addr::from_bits(node as u32).into()
}

fn index(address: IpAddr) -> usize {
    caravel_net::number(address) as usize
}

impl Cluster {
    fn new(size: usize) -> Self {
        let mut cluster = Self {
            nodes: (0..size).map(|node| Detector::new(address(node))).collect(),
            events: BTreeMap::new(),
            now: 0,
            random: StdRng::seed_from_u64(size as u64),
            loss: 0.0,
            dead: BTreeSet::new(),
            frozen: BTreeSet::new(),
            blocks_icmp: false,
            sent: 0,
            ever_unreachable: BTreeSet::new(),
        };
        for node in 0..size {
            cluster.nodes[node].set_peers((0..size).map(address));
            let start = cluster.random.random_range(0..500);
            cluster.schedule(start, node, Event::Round);
        }
        cluster
    }

    /// Returns a cluster in which every node has had an answer from every other.
    fn settled(size: usize) -> Self {
        let mut cluster = Self::new(size);
        for node in &mut cluster.nodes {
            (0..size).for_each(|peer| node.answered(address(peer)));
        }
        cluster.run(1000);
        cluster
    }

    fn schedule(&mut self, delay: u64, node: usize, event: Event) {
        self.events
            .entry(self.now + delay)
            .or_default()
            .push((node, event));
    }

    /// Advances the time, and returns the average number of messages per node in that period.
    fn run(&mut self, milliseconds: u64) -> usize {
        let end = self.now + milliseconds;
        while let Some(entry) = self.events.first_entry().filter(|entry| *entry.key() < end) {
            self.now = *entry.key();
            for (node, event) in entry.remove() {
                self.handle(node, event);
            }
        }
        self.now = end;
        std::mem::take(&mut self.sent) / self.nodes.len()
    }

    fn handle(&mut self, node: usize, event: Event) {
        if matches!(event, Event::Round) {
            self.schedule(ROUND.as_millis() as u64, node, Event::Round);
        }
        let messages = match event {
            Event::Answer(from) => return self.nodes[node].answered(address(from)),
            _ if self.dead.contains(&node) || self.frozen.contains(&node) => return,
            Event::Hint(from, suspect) => self.nodes[node].on_hint(address(from), suspect),
            Event::Round => {
                self.ever_unreachable
                    .extend(self.nodes[node].unreachable().map(index));
                self.nodes[node].round()
            }
        };
        self.sent += messages.len();
        for message in messages {
            let delay = self.random.random_range(1..20);
            let is_blocked =
                self.blocks_icmp && !matches!(message, Message::Probe { with_tcp: true, .. });
            match message {
                _ if is_blocked || self.random.random_bool(self.loss) => {}
                Message::Probe { to, .. } if self.dead.contains(&index(to)) => {}
                Message::Probe { to, .. } => {
                    self.schedule(2 * delay, node, Event::Answer(index(to)))
                }
                Message::Hint { to, suspect } => {
                    self.schedule(delay, index(to), Event::Hint(node, suspect))
                }
            }
        }
    }

    fn assert_exactly_the_dead_are_unreachable(&self) {
        for (node, detector) in self.nodes.iter().enumerate() {
            if !self.dead.contains(&node) && !self.frozen.contains(&node) {
                let found = BTreeSet::from_iter(detector.unreachable().map(index));
                assert_eq!(found, self.dead, "node {node} of {}", self.nodes.len());
            }
        }
    }
}

#[test]
fn all_nodes_notice_a_death_at_a_cost_that_does_not_grow_with_the_cluster() {
    // Columns: the number of nodes, and the milliseconds within which all must notice the death.
    for (size, limit) in [(2, 2000), (9, 2000), (10, 2750), (100, 2750), (1000, 2750)] {
        let mut cluster = Cluster::settled(size);
        let messages_per_node = cluster.run(1000);
        assert!(messages_per_node <= 16, "{size}");
        cluster.dead.insert(size / 2);
        let messages_per_node = cluster.run(limit);
        assert!(messages_per_node <= 64, "{size}");
        cluster.assert_exactly_the_dead_are_unreachable();
        cluster.dead.clear();
        cluster.run(600);
        cluster.assert_exactly_the_dead_are_unreachable();
    }
}

#[test]
fn a_dead_rack_is_noticed_despite_loss_and_frozen_daemons() {
    let mut cluster = Cluster::settled(200);
    cluster.loss = 0.02;
    cluster.dead.extend(20..60);
    cluster.frozen.extend((0..200).step_by(10));
    cluster.run(3000);
    cluster.assert_exactly_the_dead_are_unreachable();
}

#[test]
fn a_node_that_missed_the_hint_gets_another() {
    let mut cluster = Cluster::settled(100);
    cluster.dead.insert(50);
    cluster.frozen.extend(0..10);
    cluster.run(3000);
    cluster.frozen.clear();
    cluster.run(5000);
    cluster.assert_exactly_the_dead_are_unreachable();
}

#[test]
fn loss_and_pauses_make_no_node_unreachable() {
    let mut cluster = Cluster::settled(30);
    cluster.loss = 0.05;
    for frozen in [0..10, 0..30, 0..0] {
        cluster.frozen = frozen.collect();
        cluster.run(60_000);
    }
    assert_eq!(cluster.ever_unreachable, [].into());
}

#[test]
fn with_pings_blocked_only_dead_nodes_become_unreachable() {
    for size in [2, 9] {
        let mut cluster = Cluster::settled(size);
        cluster.blocks_icmp = true;
        cluster.run(60_000);
        assert_eq!(cluster.ever_unreachable, [].into());
        cluster.dead.insert(1);
        cluster.run(2250);
        cluster.assert_exactly_the_dead_are_unreachable();
        cluster.dead.clear();
        cluster.run(600);
        cluster.assert_exactly_the_dead_are_unreachable();
    }
}

#[test]
fn a_peer_restored_as_unreachable_recovers_although_pings_are_blocked() {
    let mut cluster = Cluster::new(2);
    cluster.blocks_icmp = true;
    // Node 0 has restarted, and remembers that node 1 was unreachable.
    cluster.nodes[0].restore_unreachable(address(1));
    cluster.run(600);
    cluster.assert_exactly_the_dead_are_unreachable();
}

#[test]
fn a_death_is_noticed_although_pings_were_blocked_from_the_start() {
    let mut cluster = Cluster::new(3);
    cluster.blocks_icmp = true;
    cluster.run(2000);
    cluster.dead.insert(1);
    cluster.run(2250);
    cluster.assert_exactly_the_dead_are_unreachable();
}

#[test]
fn a_peer_with_other_traffic_counts_as_firewalled_until_it_answers_a_probe() {
    let mut detector = Detector::new(address(0));
    detector.set_peers((0..2).map(address));
    // Runs some rounds without answers, and returns the numbers of unreachable peers and of peers
    // whose probes seem to be blocked by a firewall.
    let counts_after_silence = |detector: &mut Detector| {
        (0..40).for_each(|_| drop(detector.round()));
        (detector.unreachable().count(), detector.blocked().count())
    };
    assert_eq!(counts_after_silence(&mut detector), (0, 1));
    for _ in 0..2 {
        detector.answered(address(1));
        // This call has no effect, because the peer has just answered and is not unreachable.
        detector.on_other_traffic(address(1));
        assert_eq!(counts_after_silence(&mut detector), (1, 0));
        // Now the peer is unreachable, so the same call makes it count as firewalled instead.
        detector.on_other_traffic(address(1));
        assert_eq!(counts_after_silence(&mut detector), (0, 1));
    }
}

#[test]
fn a_peer_is_unreachable_only_if_it_has_answered_before() {
    let mut cluster = Cluster::new(30);
    cluster.dead.insert(3);
    cluster.run(60_000);
    assert_eq!(cluster.ever_unreachable, [].into());
    cluster.dead.clear();
    cluster.run(33_000);
    cluster.dead.insert(3);
    cluster.run(2750);
    cluster.assert_exactly_the_dead_are_unreachable();
}

#[test]
fn false_hints_cause_bounded_probing_and_hide_no_death() {
    let mut cluster = Cluster::settled(100);
    // A hint from an address outside the cluster is ignored.
    assert_eq!(cluster.nodes[1].on_hint(address(100), address(2)), []);
    for second in 0..12 {
        if second == 5 {
            cluster.dead.insert(99);
        }
        // Node 0 sends each node a hint about each node, in another order every second.
        for receiver in 0..100 {
            for position in 0..100 {
                let suspect = address((position + second * 8) % 100);
                cluster.schedule(0, receiver, Event::Hint(0, suspect));
            }
        }
        // The nodes react with a burst of messages in the first second, and send few after that.
        let max_messages_per_node = if second == 0 { 750 } else { 120 };
        assert!(cluster.run(1000) <= max_messages_per_node);
    }
    cluster.assert_exactly_the_dead_are_unreachable();
    assert_eq!(cluster.ever_unreachable, [99].into());
}

#[test]
fn a_peer_stays_unreachable_until_it_answers_or_is_removed() {
    let mut detector = Detector::new(address(0));
    detector.set_peers((0..4).map(address));
    (1..4).for_each(|peer| detector.restore_unreachable(address(peer)));
    detector.answered(address(1));
    detector.set_peers((0..3).map(address));
    detector.round();
    assert_eq!(Vec::from_iter(detector.unreachable()), [address(2)]);
}
