//! The state of the simulated links between Raft replicas, which decides whether a message is lost,
//! delayed or duplicated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use caravel_store::Peer;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::Instant;

/// TCP's shortest retransmission timeout.
pub(super) const RETRANSMIT: Duration = Duration::from_millis(200);
/// The fraction of packets that a long-distance link loses.
const LOSS: f64 = 0.02;

/// How unreliable all links currently are.
#[derive(Clone, Debug)]
pub struct LinkQuality {
    /// The number of messages per thousand that are lost.
    pub lost: u32,
    /// The number of messages per thousand that are duplicated.
    pub doubled: u32,
    /// The number of messages per thousand that are delayed.
    pub delayed: u32,
    /// The longest delay of a delayed message.
    pub late: Duration,
}

impl LinkQuality {
    /// The conditions while no fault is active.
    pub const NORMAL: LinkQuality = LinkQuality {
        lost: 1,
        doubled: 10,
        delayed: 10,
        late: Duration::from_millis(150),
    };
}

pub struct Network {
    pub link_quality: LinkQuality,
    /// Whether replicas send appends as streams, and not as single requests.
    pub streams: bool,
    /// The round-trip time to each replica that is far away.
    pub distant: BTreeMap<u64, Duration>,
    /// The bandwidth, in bytes per second, of each slow link, by the ID of its replica.
    pub slow: BTreeMap<u64, u64>,
    /// The replicas whose incoming messages are held back.
    pub stalled_to: BTreeSet<u64>,
    /// The replicas whose outgoing messages are held back.
    pub stalled_from: BTreeSet<u64>,
    rng: StdRng,
    /// The receiving end of each running replica.
    pub(super) peers: BTreeMap<u64, Peer>,
    /// The links that are cut, as (sender, receiver).
    cut: BTreeSet<(u64, u64)>,
}

/// The outcome of sending one message.
pub(super) enum Delivery {
    Lost,
    /// The message arrives after the first delay. If the second delay is set, a duplicate arrives
    /// that long after the message was sent.
    After(Duration, Option<Duration>),
}

impl Network {
    pub fn new(rng: StdRng, streams: bool) -> Self {
        Network {
            link_quality: LinkQuality::NORMAL,
            streams,
            distant: BTreeMap::new(),
            slow: BTreeMap::new(),
            stalled_to: BTreeSet::new(),
            stalled_from: BTreeSet::new(),
            rng,
            peers: BTreeMap::new(),
            cut: BTreeSet::new(),
        }
    }

    pub fn join(&mut self, id: u64, peer: Peer) {
        self.peers.insert(id, peer);
    }

    pub fn leave(&mut self, id: u64) {
        self.peers.remove(&id);
    }

    pub fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    pub(super) fn is_open(&self, from: u64, to: u64) -> bool {
        !self.cut.contains(&(from, to))
    }

    pub(super) fn is_stalled(&self, from: u64, to: u64) -> bool {
        self.stalled_from.contains(&from) || self.stalled_to.contains(&to)
    }

    fn delay(&mut self) -> Duration {
        let micros = self.rng.random_range(100..2_000);
        let is_delayed = self.rng.random_range(0..1000) < self.link_quality.delayed;
        let longest = self.link_quality.late.as_micros() as u64;
        let more = if is_delayed {
            self.rng.random_range(0..=longest)
        } else {
            0
        };
        Duration::from_micros(micros + more)
    }

    /// The arrival time of a message that is sent now, counting only the distance between the two
    /// replicas. It includes jitter and up to two retransmissions.
    pub(super) fn arrival(&mut self, from: u64, to: u64) -> Instant {
        let Some(&round_trip) = self.distant.get(&from).max(self.distant.get(&to)) else {
            return Instant::now();
        };
        // The second retransmission waits twice as long as the first.
        let first_wait = round_trip + RETRANSMIT;
        let mut retransmissions = Duration::ZERO;
        for wait in [first_wait, first_wait * 2] {
            let is_lost = self.rng.random_bool(LOSS);
            if !is_lost {
                break;
            }
            retransmissions += wait;
        }
        Instant::now() + round_trip.mul_f64(self.rng.random_range(0.4..0.6)) + retransmissions
    }

    pub(super) fn delivery(&mut self) -> Delivery {
        if self.rng.random_range(0..1000) < self.link_quality.lost {
            return Delivery::Lost;
        }
        let delay = self.delay();
        let doubled = self.rng.random_range(0..1000) < self.link_quality.doubled;
        // The factor lets a duplicate arrive well after later messages.
        let second = doubled.then(|| delay + self.delay() + self.delay() * 20);
        Delivery::After(delay, second)
    }
}
