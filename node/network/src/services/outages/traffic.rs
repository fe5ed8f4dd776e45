//! Follows the packet counters of the TCP connections with unreachable nodes. Pure.
//!
//! A *sample* is one pass over the conntrack table. The first of an outage is its *baseline*, and
//! later ones show which connections are silent, and which nodes are alive after all.
//!
//! Single packets keep a node's connections from being reset, but do not show that it is alive: if
//! only the path to it is cut, its retransmissions still arrive. That takes a new handshake, or
//! packets of one connection in more consecutive samples than TCP's back-off would fill.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::lost::{LostEnd, LostPods};
use crate::services::conntrack::{TcpFlow, TcpState, Tuple};

/// Retransmissions after 0.2, 0.6, 1.4, 3 and 6.2 s fill at most four samples of a second.
const STREAK: u8 = 5;
/// How long a packet prevents resets. Linux waits at most 120 s between retransmissions.
const PROTECTION: Duration = Duration::from_secs(130);

struct Known {
    end: LostEnd,
    /// The packets from the lost end, at the last sample.
    packets: Option<u64>,
    /// The number of consecutive samples in which packets have arrived.
    streak: u8,
    /// The time of the last sample in which packets have arrived.
    heard: Option<Duration>,
}

#[derive(Default)]
pub(in crate::services) struct Traffic {
    /// The nodes that have a baseline.
    nodes: BTreeSet<String>,
    /// The connections of the baselines, by their original tuple and their server.
    flows: HashMap<(Tuple, IpAddr), Known>,
    /// The nodes from which any packet has arrived since their baseline, with the time of that sample.
    heard: BTreeMap<Arc<str>, Duration>,
}

#[derive(Default)]
pub(in crate::services) struct Sample {
    /// When it is taken, since any fixed instant.
    pub time: Duration,
    /// The nodes with which packets pass in both directions.
    pub alive: BTreeSet<String>,
    /// The open connections whose lost end has sent nothing since the baseline or for
    /// [`PROTECTION`], and neither has another pod on its node.
    pub silent: Vec<(TcpFlow, LostEnd)>,
    /// The open connections on which no packet has been counted since the previous sample.
    pub idle: Vec<(TcpFlow, LostEnd)>,
}

impl Traffic {
    pub fn visit(&mut self, flow: &TcpFlow, lost: &LostPods, sample: &mut Sample) {
        // A client may reuse its port. The new connection has another server, or new counters.
        let key = (flow.original, flow.reply.source.ip());
        let known = self.flows.get_mut(&key);
        if let Some(known) = known.filter(|known| known.end.packets(flow) >= known.packets) {
            let packets = known.end.packets(flow);
            if std::mem::replace(&mut known.packets, packets) == packets {
                known.streak = 0;
            } else {
                known.streak = known.streak.saturating_add(1);
                known.heard = Some(sample.time);
            }
            if known.end.is_evidence && known.streak > 0 {
                self.heard.insert(known.end.node.clone(), sample.time);
            }
            if known.end.is_evidence && known.streak >= STREAK {
                sample.alive.insert(known.end.node.to_string());
            }
            if known.streak == 0 && flow.state == TcpState::Open {
                sample.idle.push((*flow, known.end.clone()));
                // Without counters, nothing shows that the connection is silent.
                if packets.is_some() && has_expired(known.heard, sample.time) {
                    sample.silent.push((*flow, known.end.clone()));
                }
            }
        } else if let Some(end) = lost.end(flow) {
            if self.nodes.contains(&*end.node) {
                if flow.is_assured && end.is_evidence {
                    sample.alive.insert(end.node.to_string());
                    self.heard.insert(end.node, sample.time);
                }
            } else if flow.state != TcpState::Connecting {
                let packets = end.packets(flow);
                let known = Known {
                    end,
                    packets,
                    streak: 0,
                    heard: None,
                };
                self.flows.insert(key, known);
            }
        }
    }

    /// Ends a sample of these nodes, after all flows have been visited.
    pub fn finish(&mut self, nodes: impl Iterator<Item = String>, sample: &mut Sample) {
        self.nodes.extend(nodes);
        let now = sample.time;
        sample
            .silent
            .retain(|(_, end)| has_expired(self.heard.get(&end.node).copied(), now));
    }

    /// Forgets the nodes whose outage is over.
    pub fn retain(&mut self, unreachable: &BTreeSet<String>) {
        if !self.nodes.is_subset(unreachable) {
            self.nodes.retain(|node| unreachable.contains(node));
            self.heard.retain(|node, _| unreachable.contains(&**node));
            self.flows
                .retain(|_, known| unreachable.contains(&*known.end.node));
            self.flows.shrink_to_fit();
        }
    }
}

fn has_expired(heard: Option<Duration>, now: Duration) -> bool {
    heard.is_none_or(|heard| now >= heard + PROTECTION)
}
