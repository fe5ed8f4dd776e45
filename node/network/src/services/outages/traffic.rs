//! Follows the packet counters of the TCP connections with unreachable nodes. Pure.
//!
//! A *sample* is one pass over the conntrack table. The first of an outage is its *baseline*, and
//! later ones show which connections are silent, and which nodes are alive after all.
//!
//! Single packets keep a node's connections from being reset, but do not show that it is alive: if
//! only the path to it is cut, its retransmissions still arrive. That takes a new handshake, or
//! packets of one connection in more consecutive samples than TCP's back-off would fill.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use super::lost::{LostEnd, LostPods};
use crate::services::conntrack::{TcpFlow, TcpState, Tuple};

/// Retransmissions after 0.2, 0.6, 1.4, 3 and 6.2 s fill at most four samples of a second.
const STREAK: u8 = 5;

struct Known {
    end: LostEnd,
    /// The packets from the lost end, at the last sample.
    packets: Option<u64>,
    /// The number of consecutive samples in which packets have arrived.
    streak: u8,
    is_silent: bool,
}

#[derive(Default)]
pub(in crate::services) struct Traffic {
    /// The nodes that have a baseline.
    nodes: BTreeSet<String>,
    /// The connections of the baselines, by their original tuple and their server.
    flows: HashMap<(Tuple, IpAddr), Known>,
    /// The nodes from which any packet has arrived since their baseline.
    heard: BTreeSet<Arc<str>>,
}

#[derive(Default)]
pub(in crate::services) struct Sample {
    /// The nodes with which packets pass in both directions.
    pub alive: BTreeSet<String>,
    /// The open connections whose lost end has sent nothing since the baseline, and neither has
    /// another pod on its node.
    pub silent: Vec<(TcpFlow, LostEnd)>,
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
                known.is_silent = false;
            }
            if known.end.is_evidence && known.streak > 0 {
                self.heard.insert(known.end.node.clone());
            }
            if known.end.is_evidence && known.streak >= STREAK {
                sample.alive.insert(known.end.node.to_string());
            }
            if known.is_silent && flow.state == TcpState::Open {
                sample.silent.push((*flow, known.end.clone()));
            }
        } else if let Some(end) = lost.end(flow) {
            if self.nodes.contains(&*end.node) {
                if flow.is_assured && end.is_evidence {
                    sample.alive.insert(end.node.to_string());
                    self.heard.insert(end.node);
                }
            } else if flow.state != TcpState::Connecting {
                let packets = end.packets(flow);
                let known = Known {
                    end,
                    packets,
                    streak: 0,
                    // Without counters, nothing shows that the connection is silent.
                    is_silent: packets.is_some(),
                };
                self.flows.insert(key, known);
            }
        }
    }

    /// Ends a sample of these nodes, after all flows have been visited.
    pub fn finish(&mut self, nodes: impl Iterator<Item = String>, sample: &mut Sample) {
        self.nodes.extend(nodes);
        sample
            .silent
            .retain(|(_, end)| !self.heard.contains(&end.node));
    }

    /// Forgets the nodes whose outage is over.
    pub fn retain(&mut self, unreachable: &BTreeSet<String>) {
        if !self.nodes.is_subset(unreachable) {
            self.nodes.retain(|node| unreachable.contains(node));
            self.heard.retain(|node| unreachable.contains(&**node));
            self.flows
                .retain(|_, known| unreachable.contains(&*known.end.node));
            self.flows.shrink_to_fit();
        }
    }
}
