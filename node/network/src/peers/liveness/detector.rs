//! One node's failure detector: which peers to probe, and which are unreachable. It does no I/O.
//!
//! The detector counts unanswered probes and reads no clock, so a process that was paused does not
//! conclude from the pause that its peers were silent.
//!
//! - A *round* is one call of `Detector::round`, which returns the messages to send.
//! - The *neighbours* are the few peers that this node probes all the time.
//! - A *hint* tells a neighbour that some peer has stopped answering. The receiver forwards the
//!   hint and probes that peer itself. A hint alone never makes a peer unreachable.
//!
//! ```text
//! 1 probe is unanswered     the peer is suspect, and is probed by TCP too
//! 4 probes are unanswered   the neighbours get a hint
//! 6 probes are unanswered   the peer is unreachable, until it answers or its pods send traffic
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The minimum time between two calls of [`Detector::round`].
pub const ROUND: Duration = Duration::from_millis(250);
/// The number of peers that are always probed, and that get this node's hints.
const NEIGHBOURS: usize = 8;
/// Rounds between two probes of a neighbour that answers, or of an unreachable peer.
const PROBE_INTERVAL_ROUNDS: u64 = 2;
/// A peer is unreachable after this many consecutive unanswered probes.
const UNREACHABLE_AFTER: u32 = 6;
/// A hint is sent after each of these numbers of unanswered probes. The second and third hint,
/// about 5 and 15 s later, are for nodes that missed the first hint.
const HINT_AFTER: [u32; 3] = [4, 15, 35];
/// A hint counts as this many unanswered probes.
const HINT_WEIGHT: u32 = 2;
/// Further hints about the same peer are ignored for this many rounds, so that a hint does not
/// circulate forever.
const HINT_COOLDOWN_ROUNDS: u64 = 8;
/// The most hints that a node forwards in a burst without having confirmed them by its own probes.
/// A failed rack causes such a burst. This budget grows back by one hint each round.
const MAX_HINT_BURST: usize = 64;
/// The number of hints per round that are accepted from one peer, after a first burst of
/// `MAX_HINT_BURST`. An honest peer stays below this rate.
const HINTS_PER_SENDER: u64 = 2;
/// The maximum number of probes in one round, by the state of the peers.
const PROBE_BUDGETS: [(State, usize); 4] = [
    (State::Reachable, NEIGHBOURS),
    (State::Suspect, NEIGHBOURS + MAX_HINT_BURST),
    (State::Unreachable, 8),
    (State::Unknown, 8),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// An ICMP echo request. A peer that has missed one is also probed by TCP, and either answer counts.
    Probe {
        to: IpAddr,
        with_tcp: bool,
    },
    Hint {
        to: IpAddr,
        suspect: IpAddr,
    },
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// The peer has not answered yet, or not since [`Detector::on_other_traffic`]. A firewall may
    /// block the probes, so the peer does not count as unreachable.
    #[default]
    Unknown,
    Reachable,
    Suspect,
    Unreachable,
}

#[derive(Default)]
struct Peer {
    state: State,
    unanswered: u32,
    /// The first round in which a hint about this peer is accepted or sent again.
    next_hint_round: u64,
    /// Counts the hints from this peer, for the rate limit. The peer earns `HINTS_PER_SENDER` hints
    /// each round, and its hints are ignored while the counter is `MAX_HINT_BURST` or more above
    /// the earned total. A counter below that total is raised to it, so the peer cannot save up
    /// hints.
    hint_counter: u64,
}

pub struct Detector {
    own: IpAddr,
    peers: BTreeMap<IpAddr, Peer>,
    neighbours: Vec<IpAddr>,
    /// The round of each peer's next probe. Reachable peers that are not neighbours have no entry.
    due: BTreeMap<IpAddr, u64>,
    round: u64,
    /// The number of unconfirmed hints that this node may still forward.
    hint_budget: usize,
}

impl Detector {
    pub fn new(own: IpAddr) -> Self {
        Self {
            own,
            peers: BTreeMap::new(),
            neighbours: Vec::new(),
            due: BTreeMap::new(),
            round: 0,
            hint_budget: MAX_HINT_BURST,
        }
    }

    /// Replaces the set of peers, and keeps the state of those that remain.
    pub fn set_peers(&mut self, addresses: impl Iterator<Item = IpAddr>) {
        let mut old = std::mem::take(&mut self.peers);
        self.peers = addresses
            .filter(|address| *address != self.own)
            .map(|address| (address, Peer::default()))
            .collect();
        self.neighbours = neighbours(self.own, &Vec::from_iter(self.peers.keys().copied()));
        self.due
            .retain(|address, _| self.peers.contains_key(address));
        for (address, peer) in &mut self.peers {
            *peer = old.remove(address).unwrap_or_default();
            if peer.state == State::Unknown || self.neighbours.contains(address) {
                self.due.entry(*address).or_insert(self.round);
            }
        }
    }

    /// Marks a peer as unreachable, because it was unreachable before this process restarted.
    pub fn restore_unreachable(&mut self, address: IpAddr) {
        if let Some(peer) = self
            .peers
            .get_mut(&address)
            .filter(|peer| peer.state == State::Unknown)
        {
            peer.state = State::Unreachable;
        }
    }

    pub fn unreachable(&self) -> impl Iterator<Item = IpAddr> {
        let probed = self.due.keys().copied();
        probed.filter(|address| self.peers[address].state == State::Unreachable)
    }

    /// Returns the peers whose probes seem to be blocked: they do not answer, but they do not count
    /// as unreachable either, because their state is unknown.
    pub fn blocked(&self) -> impl Iterator<Item = IpAddr> {
        self.due.keys().copied().filter(|address| {
            let peer = &self.peers[address];
            peer.state == State::Unknown && peer.unanswered >= UNREACHABLE_AFTER
        })
    }

    /// Stops treating a peer as unreachable, because other traffic shows that it is alive. A
    /// firewall evidently drops the probes, so the peer cannot become unreachable again until it
    /// has answered a probe.
    pub fn on_other_traffic(&mut self, address: IpAddr) {
        let peer = self.peers.get_mut(&address);
        if let Some(peer) = peer.filter(|peer| peer.state == State::Unreachable) {
            peer.state = State::Unknown;
            peer.unanswered = 0;
        }
    }

    /// Records an answer to a probe.
    pub fn answered(&mut self, from: IpAddr) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.state = State::Reachable;
            peer.unanswered = 0;
            if self.neighbours.contains(&from) {
                self.due.insert(from, self.round + PROBE_INTERVAL_ROUNDS);
            } else {
                self.due.remove(&from);
            }
        }
    }

    /// Handles a hint: starts to probe `suspect`, and returns the hints to forward. While
    /// `hint_budget` is used up, for example by false hints, nothing is forwarded. The neighbours
    /// then get a hint only if this node's own probes of `suspect` go unanswered.
    pub fn on_hint(&mut self, from: IpAddr, suspect: IpAddr) -> Vec<Message> {
        let Some(sender) = self.peers.get_mut(&from) else {
            return Vec::new();
        };
        let allowance = self.round * HINTS_PER_SENDER;
        if sender.hint_counter >= allowance + MAX_HINT_BURST as u64 {
            return Vec::new();
        }
        sender.hint_counter = sender.hint_counter.max(allowance) + 1;
        let Some(peer) = self
            .peers
            .get_mut(&suspect)
            .filter(|peer| peer.next_hint_round <= self.round)
        else {
            return Vec::new();
        };
        self.due.entry(suspect).or_insert_with(|| {
            peer.unanswered = HINT_WEIGHT;
            self.round
        });
        if self.hint_budget == 0 {
            return Vec::new();
        }
        self.hint_budget -= 1;
        self.hints_about(suspect)
    }

    /// Runs one round, and returns the messages to send. The caller must first pass every answer
    /// that has arrived to `answered`.
    pub fn round(&mut self) -> Vec<Message> {
        self.round += 1;
        self.hint_budget = MAX_HINT_BURST.min(self.hint_budget + 1);
        let mut messages = Vec::new();
        let mut budgets = PROBE_BUDGETS;
        let mut queue = Vec::from_iter(self.due.iter().map(|(address, due)| (*due, *address)));
        // The neighbours come first, and then the longest overdue peers. Among equals, the
        // addresses above this node's come first, so that nodes which start together do not all
        // probe the same ones.
        queue.sort_by_key(|(due, to)| (!self.neighbours.contains(to), *due, *to < self.own));
        for (due, to) in queue {
            let Some(peer) = self.peers.get_mut(&to).filter(|_| due <= self.round) else {
                continue;
            };
            peer.state = match (peer.state, peer.unanswered) {
                (State::Reachable, 1..) => State::Suspect,
                (State::Suspect, UNREACHABLE_AFTER..) => State::Unreachable,
                (state, _) => state,
            };
            let Some((_, left @ 1..)) = budgets.iter_mut().find(|(state, _)| *state == peer.state)
            else {
                continue;
            };
            *left -= 1;
            let pause = match peer.state {
                State::Reachable | State::Suspect => 1,
                State::Unreachable => PROBE_INTERVAL_ROUNDS,
                // Back off exponentially, to at most 128 rounds.
                State::Unknown => 1 << (peer.unanswered / 4).min(7),
            };
            let needs_hint = peer.state != State::Unknown && HINT_AFTER.contains(&peer.unanswered);
            let with_tcp = peer.unanswered > 0 || peer.state == State::Unreachable;
            peer.unanswered = peer.unanswered.saturating_add(1);
            self.due.insert(to, self.round + pause);
            messages.push(Message::Probe { to, with_tcp });
            if needs_hint {
                messages.extend(self.hints_about(to));
            }
        }
        messages
    }

    /// Returns hints about `suspect` for the neighbours. Returns none if such hints were sent in
    /// the last `HINT_COOLDOWN_ROUNDS` rounds, or if the cluster is so small that all nodes probe
    /// each other.
    fn hints_about(&mut self, suspect: IpAddr) -> Vec<Message> {
        let is_needed = self.peers.len() > NEIGHBOURS;
        let peer = self.peers.get_mut(&suspect);
        let Some(peer) = peer.filter(|peer| is_needed && peer.next_hint_round <= self.round) else {
            return Vec::new();
        };
        peer.next_hint_round = self.round + HINT_COOLDOWN_ROUNDS;
        let others = self.neighbours.iter().filter(|to| **to != suspect);
        others.map(|&to| Message::Hint { to, suspect }).collect()
    }
}

/// Picks the peers at geometrically growing distances, in both directions on the ring of sorted
/// addresses. Every node is then probed by equally many nodes, not all in its own rack, and a hint
/// reaches all nodes in a few hops.
fn neighbours(own: IpAddr, peers: &[IpAddr]) -> Vec<IpAddr> {
    if peers.len() <= NEIGHBOURS {
        return peers.to_vec();
    }
    let next = peers.partition_point(|address| *address < own);
    let neighbour = |index: usize| {
        let distance =
            ((peers.len() / 2) as f64).powf((index + 1) as f64 / NEIGHBOURS as f64) as usize;
        // Even indexes count upwards from this node, and odd ones downwards.
        let skipped = (index / 2).max(distance - 1);
        let offset = if index.is_multiple_of(2) {
            skipped
        } else {
            peers.len() - 1 - skipped
        };
        peers[(next + offset) % peers.len()]
    };
    (0..NEIGHBOURS).map(neighbour).collect()
}
