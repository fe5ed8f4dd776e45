//! One node's failure detector: which peers to probe, and which are unreachable. It does no I/O.
//!
//! The caller calls [`Detector::round`] periodically, and sends the messages that it returns. The
//! detector counts unanswered probes and reads no clock, so a process that was paused does not
//! conclude from the pause that its peers were silent.
//!
//! A node constantly probes only a few peers, its *neighbours*. When a peer stops answering, the
//! node sends its neighbours a *hint* about that peer. They forward the hint, and probe the peer
//! themselves. A hint alone never makes a peer unreachable.
//!
//! ```text
//! 1 probe is unanswered     the peer is suspect, and is probed by TCP too
//! 4 probes are unanswered   the neighbours get a hint
//! 6 probes are unanswered   the peer is unreachable, until it answers or its pods send traffic
//! ```

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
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
/// A peer that is probed because of a hint starts with this many unanswered probes.
const HINT_WEIGHT: u32 = 2;
/// Further hints about the same peer are ignored for this many rounds, so that a hint does not
/// circulate forever.
const HINT_COOLDOWN_ROUNDS: u64 = 8;
/// The size of a burst of hints, such as a failed rack causes. It limits both the hints that are
/// accepted from one peer, and the hints that this node forwards.
const MAX_HINT_BURST: usize = 64;
/// The sustained number of hints per round that are accepted from one peer. An honest peer stays
/// below this rate.
const HINTS_PER_SENDER: u64 = 2;

/// The number of probes that may still be sent in this round, by the state of the probed peer.
struct ProbeBudget {
    reachable: usize,
    suspect: usize,
    unreachable: usize,
    unknown: usize,
}

impl ProbeBudget {
    fn full() -> Self {
        Self {
            reachable: NEIGHBOURS,
            suspect: NEIGHBOURS + MAX_HINT_BURST,
            unreachable: 8,
            unknown: 8,
        }
    }

    /// Takes one probe from the budget, and returns false if none is left.
    fn try_spend(&mut self, state: State) -> bool {
        let left = match state {
            State::Reachable => &mut self.reachable,
            State::Suspect => &mut self.suspect,
            State::Unreachable => &mut self.unreachable,
            State::Unknown => &mut self.unknown,
        };
        if *left == 0 {
            return false;
        }
        *left -= 1;
        true
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// An ICMP echo request. A peer that has missed one is also probed by TCP, and either answer
    /// counts.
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
    /// The tokens that this peer has spent on hints or has let lapse, since the first round.
    spent_hint_tokens: u64,
}

impl Peer {
    /// Counts a hint from this peer, and returns false if it exceeds the rate limit. The limit is a
    /// token bucket that holds `MAX_HINT_BURST` tokens, and gains `HINTS_PER_SENDER` in each round.
    fn try_spend_hint_token(&mut self, current_round: u64) -> bool {
        let earned_tokens = current_round * HINTS_PER_SENDER;
        if self.spent_hint_tokens >= earned_tokens + MAX_HINT_BURST as u64 {
            return false;
        }
        // Tokens that do not fit in the bucket lapse, so a quiet peer cannot save them up.
        self.spent_hint_tokens = self.spent_hint_tokens.max(earned_tokens) + 1;
        true
    }

    /// Judges the peer by the probes that it has not answered so far.
    fn update_state(&mut self) {
        if self.state == State::Reachable && self.unanswered > 0 {
            self.state = State::Suspect;
        } else if self.state == State::Suspect && self.unanswered >= UNREACHABLE_AFTER {
            self.state = State::Unreachable;
        }
    }

    /// The delay of the next probe if the current one is not answered.
    fn rounds_until_next_probe(&self) -> u64 {
        match self.state {
            State::Reachable | State::Suspect => 1,
            State::Unreachable => PROBE_INTERVAL_ROUNDS,
            // The delay doubles after every fourth probe, up to 128 rounds.
            State::Unknown => {
                let doublings = (self.unanswered / 4).min(7);
                2_u64.pow(doublings)
            }
        }
    }
}

pub struct Detector {
    own: IpAddr,
    peers: BTreeMap<IpAddr, Peer>,
    neighbours: Vec<IpAddr>,
    /// The round of each peer's next probe. Reachable peers that are not neighbours have no entry.
    next_probe: BTreeMap<IpAddr, u64>,
    current_round: u64,
    /// The number of other nodes' hints that this node may still forward. It grows back by one in
    /// each round.
    forwarding_budget: usize,
}

impl Detector {
    pub fn new(own: IpAddr) -> Self {
        Self {
            own,
            peers: BTreeMap::new(),
            neighbours: Vec::new(),
            next_probe: BTreeMap::new(),
            current_round: 0,
            forwarding_budget: MAX_HINT_BURST,
        }
    }

    /// Replaces the set of peers, and keeps the state of those that remain.
    pub fn set_peers(&mut self, addresses: impl Iterator<Item = IpAddr>) {
        let mut old = std::mem::take(&mut self.peers);
        self.peers = addresses
            .filter(|address| *address != self.own)
            .map(|address| (address, Peer::default()))
            .collect();
        let sorted_addresses = Vec::from_iter(self.peers.keys().copied());
        self.neighbours = choose_neighbours(self.own, &sorted_addresses);
        self.next_probe
            .retain(|address, _| self.peers.contains_key(address));
        for (address, peer) in &mut self.peers {
            *peer = old.remove(address).unwrap_or_default();
            if peer.state == State::Unknown || self.neighbours.contains(address) {
                self.next_probe
                    .entry(*address)
                    .or_insert(self.current_round);
            }
        }
    }

    /// Marks a peer as unreachable, because it was unreachable before this process restarted.
    pub fn restore_unreachable(&mut self, address: IpAddr) {
        if let Some(peer) = self.peers.get_mut(&address)
            && peer.state == State::Unknown
        {
            peer.state = State::Unreachable;
        }
    }

    pub fn unreachable(&self) -> impl Iterator<Item = IpAddr> {
        let probed = self.next_probe.keys().copied();
        probed.filter(|address| self.peers[address].state == State::Unreachable)
    }

    /// Returns the peers whose probes seem to be blocked: they do not answer, but they do not count
    /// as unreachable either, because their state is unknown.
    pub fn blocked(&self) -> impl Iterator<Item = IpAddr> {
        self.next_probe.keys().copied().filter(|address| {
            let peer = &self.peers[address];
            peer.state == State::Unknown && peer.unanswered >= UNREACHABLE_AFTER
        })
    }

    /// Stops treating a peer as unreachable, because other traffic shows that it is alive. A
    /// firewall evidently drops the probes, so the peer cannot become unreachable again until it
    /// has answered a probe.
    pub fn on_other_traffic(&mut self, address: IpAddr) {
        if let Some(peer) = self.peers.get_mut(&address)
            && peer.state == State::Unreachable
        {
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
                self.next_probe
                    .insert(from, self.current_round + PROBE_INTERVAL_ROUNDS);
            } else {
                self.next_probe.remove(&from);
            }
        }
    }

    /// Handles a hint: starts to probe `suspect`, and returns the hints to forward.
    pub fn on_hint(&mut self, from: IpAddr, suspect: IpAddr) -> Vec<Message> {
        let Some(sender) = self.peers.get_mut(&from) else {
            return Vec::new();
        };
        let is_within_rate_limit = sender.try_spend_hint_token(self.current_round);
        if !is_within_rate_limit {
            return Vec::new();
        }
        let Some(peer) = self.peers.get_mut(&suspect) else {
            return Vec::new();
        };
        let was_hinted_recently = self.current_round < peer.next_hint_round;
        if was_hinted_recently {
            return Vec::new();
        }
        // Probe the suspect from the next round on, unless it is being probed already.
        if let Entry::Vacant(not_probed) = self.next_probe.entry(suspect) {
            not_probed.insert(self.current_round);
            peer.unanswered = HINT_WEIGHT;
        }
        // Dropping a true hint here only delays the news. This node now probes `suspect`, and if no
        // answer comes, it sends a hint of its own, which needs no budget.
        if self.forwarding_budget == 0 {
            return Vec::new();
        }
        self.forwarding_budget -= 1;
        self.hints_about(suspect)
    }

    /// Runs one round, and returns the messages to send. The caller must first pass every answer
    /// that has arrived to `answered`.
    pub fn round(&mut self) -> Vec<Message> {
        self.current_round += 1;
        self.forwarding_budget = MAX_HINT_BURST.min(self.forwarding_budget + 1);
        let mut messages = Vec::new();
        let mut probe_budget = ProbeBudget::full();
        for to in self.due_peers() {
            let Some(peer) = self.peers.get_mut(&to) else {
                continue;
            };
            peer.update_state();
            if !probe_budget.try_spend(peer.state) {
                // The peer stays due for the next round.
                continue;
            }
            let next_round = self.current_round + peer.rounds_until_next_probe();
            let needs_hint = peer.state != State::Unknown && HINT_AFTER.contains(&peer.unanswered);
            let with_tcp = peer.unanswered > 0 || peer.state == State::Unreachable;
            // Count this probe as unanswered in advance. If an answer comes, `answered` resets the
            // count and reschedules the next probe.
            peer.unanswered = peer.unanswered.saturating_add(1);
            self.next_probe.insert(to, next_round);
            messages.push(Message::Probe { to, with_tcp });
            if needs_hint {
                messages.extend(self.hints_about(to));
            }
        }
        messages
    }

    /// Returns the peers whose probe is due: first the neighbours, and then the others. In both
    /// groups, the longest overdue come first.
    fn due_peers(&self) -> Vec<IpAddr> {
        let mut due: Vec<IpAddr> = Vec::new();
        for (address, round) in &self.next_probe {
            if *round <= self.current_round {
                due.push(*address);
            }
        }
        due.sort_by_key(|address| {
            let is_not_neighbour = !self.neighbours.contains(address);
            // Among equals, the addresses above this node's come first, so that nodes which start
            // together do not all probe the same peers.
            let is_below_own = *address < self.own;
            (is_not_neighbour, self.next_probe[address], is_below_own)
        });
        due
    }

    /// Returns hints about `suspect` for the neighbours, and starts the cooldown for such hints.
    fn hints_about(&mut self, suspect: IpAddr) -> Vec<Message> {
        let do_all_probe_each_other = self.peers.len() <= NEIGHBOURS;
        if do_all_probe_each_other {
            return Vec::new();
        }
        let Some(peer) = self.peers.get_mut(&suspect) else {
            return Vec::new();
        };
        let was_hinted_recently = self.current_round < peer.next_hint_round;
        if was_hinted_recently {
            return Vec::new();
        }
        peer.next_hint_round = self.current_round + HINT_COOLDOWN_ROUNDS;
        let others = self.neighbours.iter().filter(|to| **to != suspect);
        others.map(|&to| Message::Hint { to, suspect }).collect()
    }
}

/// Picks the peers at geometrically growing distances, in both directions on the ring of sorted
/// addresses. Every node is then probed by equally many nodes, not all in its own rack, and a hint
/// reaches all nodes in a few hops. With 100 peers, the distances are 1, 4, 11 and 30 upwards, and
/// 2, 7, 18 and 50 downwards.
fn choose_neighbours(own: IpAddr, peers: &[IpAddr]) -> Vec<IpAddr> {
    if peers.len() <= NEIGHBOURS {
        return peers.to_vec();
    }
    let first_above = peers.partition_point(|address| *address < own);
    let half_ring = (peers.len() / 2) as f64;
    let neighbour = |index: usize| {
        // The exponent grows to 1, so the last neighbour is half the ring away.
        let exponent = (index + 1) as f64 / NEIGHBOURS as f64;
        let geometric_distance = half_ring.powf(exponent) as usize;
        // The minimum keeps the neighbours of one direction distinct in a small cluster.
        let min_distance = index / 2 + 1;
        let distance = geometric_distance.max(min_distance);
        let is_upwards = index.is_multiple_of(2);
        let position = if is_upwards {
            first_above + distance - 1
        } else {
            first_above + peers.len() - distance
        };
        peers[position % peers.len()]
    };
    (0..NEIGHBOURS).map(neighbour).collect()
}
