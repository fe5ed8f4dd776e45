//! The failure detector: whether a follower hears its leader, and whether a leader hears a quorum (ADR 72).
//!
//! A peer may be silent for the configured timeout plus a multiple of its measured round trip. The
//! detector's results can only delay messages and votes, so a wrong result cannot make Raft unsafe.
//!
//! A leader measures the round trips of its requests, and a follower estimates them from the
//! arrival of heartbeats. For example, with the default timeout of 495 ms:
//!
//! ```text
//! a heartbeat is sent every 65 ms, but heartbeats arrive 300 ms apart
//! round trip:   300 - 65        =  235 ms
//! timeout:      495 + 6 * 235   = 1905 ms
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::OnceLock;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{TypeConfig, Vote};
use crate::store::config::Timing;

/// A peer's round trip is the median of this many samples, so that an outage does not make the peer
/// look far away.
const SAMPLES: usize = 5;
/// A peer's timeout is extended by this many round trips, enough for a heartbeat that TCP retransmits twice.
const ROUND_TRIPS: u32 = 6;
/// A peer is *distant* if this many of its round trips in a row each took at least
/// [`DISTANT_ROUND_TRIP`]. A nearby peer that is merely busy does not count, because some of its
/// responses are quick.
const DISTANT_SAMPLES: u32 = 20;
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(50);

#[derive(Default)]
struct PeerState {
    round_trips: VecDeque<Duration>,
    slow_in_a_row: u32,
    responded: Option<Instant>,
    /// When the peer's last heartbeat arrived, if the peer is or was the leader.
    heartbeat: Option<Instant>,
}

impl PeerState {
    fn sample(&mut self, round_trip: Duration) {
        let round_trip = round_trip.min(Timing::MAX_ALLOWANCE);
        self.round_trips.truncate(SAMPLES - 1);
        self.round_trips.push_front(round_trip);
        self.slow_in_a_row = if round_trip < DISTANT_ROUND_TRIP {
            0
        } else {
            self.slow_in_a_row.saturating_add(1)
        };
    }

    fn round_trip(&self) -> Duration {
        let mut sorted = Vec::from_iter(self.round_trips.iter().copied());
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }
}

#[derive(Default)]
struct State {
    peers: BTreeMap<u64, PeerState>,
    leader_heard: Option<Instant>,
    leader_exited: bool,
    /// While log entries wait to be flushed: the index of the last flushed entry, and when that
    /// index was first observed.
    disk_stall_start: Option<(u64, Instant)>,
}

pub(crate) struct Detector {
    pub timing: Timing,
    /// Raft's metrics, which include the current membership. They are set once Raft has started.
    pub metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    pub me: u64,
    state: Mutex<State>,
}

impl Detector {
    pub fn new(me: u64, timing: Timing) -> Self {
        Detector {
            timing,
            metrics: OnceLock::new(),
            me,
            state: Mutex::default(),
        }
    }

    /// Records that `peer` has responded. `sent` is the time of the request. It is `None` for a
    /// request that may have been too large to measure the round trip.
    pub fn record_response(&self, peer: u64, sent: Option<Instant>) {
        let mut state = self.state.lock();
        let peer = state.peers.entry(peer).or_default();
        peer.responded = Some(Instant::now());
        if let Some(sent) = sent {
            peer.sample(sent.elapsed());
        }
    }

    /// Estimates the round trip from the arrival of a heartbeat. A leader has one heartbeat in
    /// flight for each follower, so a long round trip delays the next heartbeat. The estimate is
    /// the time between two heartbeats, less the configured interval.
    pub fn record_heartbeat(&self, leader: u64) {
        let mut state = self.state.lock();
        let peer = state.peers.entry(leader).or_default();
        if let Some(previous) = peer.heartbeat.replace(Instant::now()) {
            peer.sample(previous.elapsed().saturating_sub(self.timing.heartbeat));
        }
    }

    /// Records that this replica has accepted a request from a leader.
    pub fn record_leader(&self) {
        let mut state = self.state.lock();
        state.leader_heard = Some(Instant::now());
        state.leader_exited = false;
    }

    /// Records that the leader's process has exited. The leader counts as failed until the next
    /// request from a leader arrives.
    pub fn record_leader_exit(&self) {
        self.state.lock().leader_exited = true;
    }

    /// Returns how long the flushed index has been stuck at `flushed` while entries up to `last` wait to be written.
    pub fn disk_stall(&self, flushed: u64, last: u64) -> Duration {
        let mut state = self.state.lock();
        // The timer runs only while entries wait, and restarts whenever the flushed index changes.
        if flushed >= last {
            state.disk_stall_start = None;
            return Duration::ZERO;
        }
        let since = match state.disk_stall_start {
            Some((index, since)) if index == flushed => since,
            _ => Instant::now(),
        };
        state.disk_stall_start = Some((flushed, since));
        since.elapsed()
    }

    /// The time since a leader's last request, if there was one.
    pub fn leader_silence(&self) -> Option<Duration> {
        self.state.lock().leader_heard.map(|at| at.elapsed())
    }

    pub fn round_trip(&self, peer: u64) -> Duration {
        let state = self.state.lock();
        state
            .peers
            .get(&peer)
            .map(PeerState::round_trip)
            .unwrap_or_default()
    }

    /// The round trip of each distant peer.
    pub fn distant(&self) -> BTreeMap<u64, Duration> {
        let state = self.state.lock();
        let distant = state
            .peers
            .iter()
            .filter(|(_, peer)| peer.slow_in_a_row >= DISTANT_SAMPLES);
        distant.map(|(id, peer)| (*id, peer.round_trip())).collect()
    }

    /// The time that the most distant peer adds to a timeout. It is zero if no peer is distant.
    pub fn allowance(&self) -> Duration {
        let farthest = self.distant().into_values().max().unwrap_or_default();
        Timing::MAX_ALLOWANCE.min(farthest * ROUND_TRIPS)
    }

    /// How long `peer` may be silent. `election_max` is the configured timeout.
    pub fn timeout(&self, peer: u64) -> Duration {
        self.timing.election_max + Timing::MAX_ALLOWANCE.min(self.round_trip(peer) * ROUND_TRIPS)
    }

    /// Whether the time `at` is within the timeout of `peer`.
    fn is_recent(&self, peer: u64, at: Option<Instant>) -> bool {
        // The first comparison avoids computing the median in nearly every call.
        at.map(|at| at.elapsed())
            .is_some_and(|age| age < self.timing.election_max || age < self.timeout(peer))
    }

    /// Whether `peer` still responds to heartbeats, which a follower with a hung disk does not. The
    /// limit here is a request's deadline, which is longer than any peer's `timeout`.
    pub fn responds(&self, peer: u64) -> bool {
        let responded = self
            .state
            .lock()
            .peers
            .get(&peer)
            .and_then(|state| state.responded);
        responded.is_some_and(|at| at.elapsed() < self.timing.deadline())
    }

    /// Whether this replica's `vote` names a live leader: either this replica, while it has a
    /// quorum, or another replica that was heard from recently.
    pub fn has_leader(&self, vote: Vote) -> bool {
        let leader = vote.leader_id.node_id;
        if leader == self.me {
            return vote.committed && self.has_quorum();
        }
        let state = self.state.lock();
        let heard = state.leader_heard.filter(|_| !state.leader_exited);
        drop(state);
        vote.committed && self.is_recent(leader, heard)
    }

    /// Whether a quorum responds to this replica. This is true until Raft has started, because the
    /// voters are not known before that.
    pub fn has_quorum(&self) -> bool {
        self.metrics.get().is_none_or(|metrics| {
            self.hears_majorities(
                metrics
                    .borrow_watched()
                    .membership_config
                    .get_joint_config(),
            )
        })
    }

    /// Whether a majority of each voter set responds. There are two sets during a membership
    /// change.
    fn hears_majorities(&self, configs: &[BTreeSet<u64>]) -> bool {
        let last_response = |id: u64| self.state.lock().peers.get(&id)?.responded;
        let is_heard = |id: u64| id == self.me || self.is_recent(id, last_response(id));
        configs.iter().all(|voters| {
            let heard = voters.iter().filter(|&&id| is_heard(id)).count();
            heard * 2 > voters.len()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn distance_lengthens_the_timeout_and_an_outage_does_not() {
        // Each case has the intervals between heartbeats (normally 65), and the resulting timeout,
        // in milliseconds.
        for (gaps, timeout) in [
            (&[][..], 495),
            (&[65, 65, 65], 495),
            // Two outages do not move the median of five samples, but three slow samples do.
            (&[65, 65, 9000, 65, 9000], 495),
            (&[65, 65, 65, 65, 300, 300, 300], 1905),
            (&[300, 300, 300, 65, 65, 65], 495),
            // Distance adds at most three seconds.
            (&[9000; 5], 3495),
        ] {
            let detector = Detector::new(1, Timing::default());
            detector.record_heartbeat(2);
            for gap in gaps {
                advance(Duration::from_millis(*gap)).await;
                detector.record_heartbeat(2);
            }
            assert_eq!(detector.timeout(2).as_millis(), timeout, "{gaps:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quorum_is_a_majority_of_each_voter_set() {
        let alone: &[&[u64]] = &[&[1]];
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        // Each case has the voter sets, the peers that respond to replica 1, and whether that is a
        // quorum. Replica 1 counts itself in each set that it belongs to.
        for (configs, responding, expected) in [
            (alone, &[][..], true),
            (three, &[], false),
            (three, &[2], true),
            (three, &[4], false),
            (joint, &[2, 3], false),
            (joint, &[2, 5], true),
            (&[&[2, 3]], &[2], false),
        ] {
            let detector = Detector::new(1, Timing::default());
            // All peers respond once, but those responses are too old a second later.
            (2..=5).for_each(|id| detector.record_response(id, None));
            advance(Duration::from_secs(1)).await;
            responding
                .iter()
                .for_each(|id| detector.record_response(*id, None));
            let sets = Vec::from_iter(configs.iter().map(|ids| ids.iter().copied().collect()));
            assert_eq!(
                detector.hears_majorities(&sets),
                expected,
                "{configs:?} {responding:?}"
            );
        }
    }
}
