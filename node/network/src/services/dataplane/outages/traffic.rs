//! Tracks the packet counters of TCP connections to and from pods on unreachable nodes, to find the
//! connections that may be reset. This module does no I/O.
//!
//! A *sample* is one pass over the conntrack table. The first sample of a node's outage is its
//! *baseline*, with which later samples are compared. The comparison can show two things:
//!
//! - The node still sends packets. Its connections are then not reset for a while.
//! - The node is *alive*: packets pass in both directions. That takes a new handshake or a steady
//!   stream of packets, because a node that receives nothing still sends a few retransmissions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::lost::{LostEnd, LostPods};
use crate::services::dataplane::conntrack::{TcpFlow, TcpState, Tuple};

/// A node is alive if one connection has packets in this many consecutive samples. Samples are a
/// second apart, and TCP retransmits after 0.2, 0.6, 1.4, 3 and 6.2 s, so retransmissions appear in
/// at most four in a row.
const ALIVE_STREAK: u8 = 5;
/// How long a packet prevents resets. Linux waits at most 120 s between retransmissions.
const RESET_HOLD_OFF: Duration = Duration::from_secs(130);

struct TrackedFlow {
    /// The connection's *lost end*, which is the one on the unreachable node.
    end: LostEnd,
    /// The number of packets from the lost end at the last sample, or `None` if the kernel does not
    /// count them.
    packets: Option<u64>,
    /// The number of consecutive samples in which packets have arrived.
    streak: u8,
    /// The time of the last sample in which packets have arrived.
    last_heard: Option<Duration>,
}

impl TrackedFlow {
    /// Whether `flow` is still the tracked connection. A lower packet counter shows that the client
    /// has reused its port for a new one.
    fn is_same_connection(&self, flow: &TcpFlow) -> bool {
        self.end.packets(flow) >= self.packets
    }

    /// Compares the packet counter of `flow` with that of the previous sample, and stores it.
    fn update(&mut self, flow: &TcpFlow, now: Duration) {
        let packets = self.end.packets(flow);
        if packets == self.packets {
            self.streak = 0;
        } else {
            self.streak = self.streak.saturating_add(1);
            self.last_heard = Some(now);
        }
        self.packets = packets;
    }
}

#[derive(Default)]
pub(in crate::services) struct Traffic {
    /// The nodes that have a baseline.
    nodes: BTreeSet<String>,
    /// The connections of the baselines, by their original tuple and their server's IP.
    flows: HashMap<(Tuple, IpAddr), TrackedFlow>,
    /// The nodes from which any packet has arrived since their baseline, with the time of that sample.
    node_last_heard: BTreeMap<Arc<str>, Duration>,
}

#[derive(Default)]
pub(in crate::services) struct Sample {
    /// The time of the sample, measured from any fixed instant.
    pub time: Duration,
    /// The nodes with which packets pass in both directions.
    pub alive: BTreeSet<String>,
    /// The open connections that may be reset, because no pod on their unreachable node has been
    /// heard for [`RESET_HOLD_OFF`]. Packets from before the baseline do not count.
    pub silent: Vec<(TcpFlow, LostEnd)>,
    /// The open connections on which no packet has been counted since the previous sample. They
    /// include those in `silent`, which have been quiet for longer.
    pub idle: Vec<(TcpFlow, LostEnd)>,
}

impl Traffic {
    /// Adds one conntrack entry to the sample, if its connection has a lost end. A connection of
    /// the baseline is judged by its packet counter, and a newer one by its handshake.
    pub fn visit(&mut self, flow: &TcpFlow, lost: &LostPods, sample: &mut Sample) {
        let key = (flow.original, flow.reply.source.ip());
        if let Some(tracked) = self.flows.get_mut(&key)
            && tracked.is_same_connection(flow)
        {
            // The connection is in its node's baseline.
            tracked.update(flow, sample.time);
            // New packets also count for the whole node. The exception is a `hostNetwork` pod on
            // the built-in network, whose packets take another path than those of other pods.
            if tracked.end.shows_pod_network_works && tracked.streak > 0 {
                self.node_last_heard
                    .insert(tracked.end.node.clone(), sample.time);
            }
            if tracked.end.shows_pod_network_works && tracked.streak >= ALIVE_STREAK {
                sample.alive.insert(tracked.end.node.to_string());
            }
            if tracked.streak == 0 && flow.state == TcpState::Open {
                sample.idle.push((*flow, tracked.end.clone()));
                // Without counters, nothing shows that the connection is silent.
                if tracked.packets.is_some() && is_hold_off_over(tracked.last_heard, sample.time) {
                    sample.silent.push((*flow, tracked.end.clone()));
                }
            }
        } else if let Some(end) = lost.lost_end_of(flow) {
            let has_baseline = self.nodes.contains(&*end.node);
            if has_baseline {
                // The connection is newer than the baseline, so a completed handshake shows that
                // the node is alive. Conntrack marks such a flow as assured.
                if flow.is_assured && end.shows_pod_network_works {
                    sample.alive.insert(end.node.to_string());
                    self.node_last_heard.insert(end.node, sample.time);
                }
            } else if flow.state != TcpState::Connecting {
                // The node has no baseline yet, and the connection becomes a part of it.
                let packets = end.packets(flow);
                let tracked = TrackedFlow {
                    end,
                    packets,
                    streak: 0,
                    last_heard: None,
                };
                self.flows.insert(key, tracked);
            }
        }
    }

    /// Ends a sample of these nodes, after all flows have been visited. From now on, each of them
    /// has a baseline. `visit` judged each connection alone, so this removes a connection from
    /// `silent` if another pod on its node was heard recently.
    pub fn finish(&mut self, nodes: impl Iterator<Item = String>, sample: &mut Sample) {
        self.nodes.extend(nodes);
        let now = sample.time;
        sample
            .silent
            .retain(|(_, end)| is_hold_off_over(self.node_last_heard.get(&end.node).copied(), now));
    }

    /// Forgets the nodes whose outage is over.
    pub fn retain(&mut self, unreachable: &BTreeSet<String>) {
        if !self.nodes.is_subset(unreachable) {
            self.nodes.retain(|node| unreachable.contains(node));
            self.node_last_heard
                .retain(|node, _| unreachable.contains(&**node));
            self.flows
                .retain(|_, tracked| unreachable.contains(&*tracked.end.node));
            self.flows.shrink_to_fit();
        }
    }
}

fn is_hold_off_over(last_heard: Option<Duration>, now: Duration) -> bool {
    last_heard.is_none_or(|last_heard| now >= last_heard + RESET_HOLD_OFF)
}
