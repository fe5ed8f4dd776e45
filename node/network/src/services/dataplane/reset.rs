//! Redirects or resets the TCP connections to and from pods on unreachable nodes, so that the other
//! ends do not hang (ADR 89). A connection's *lost end* is on the unreachable node, and its other
//! end is the *survivor*.
//!
//! [`Outages`] decides when each [`Action`] is due, and this module performs it:
//!
//! | When | Action | Effect |
//! |---|---|---|
//! | The rules avoid the node | `Redirect` | An unanswered SYN picks another endpoint. |
//! | Throughout the outage | `Sample` | Conntrack's packet counters are read. |
//! | After 8 s | `Reset` | The *silent* connections are reset. |
//! | The Node is deleted | `ResetAll` | The *idle* connections are reset. |
//! | The node has returned | `Verify` | Connections that a pod has forgotten are reset. |
//!
//! A connection is idle if its lost end has sent nothing since the previous sample. It is silent
//! if, in addition, no packet from any pod on that node was seen recently.
//!
//! A valid reset needs a sequence number that only the survivor knows, so it takes three steps:
//!
//! 1. The lost end's address is added to the nftables set `lost`, and the conntrack entry is
//!    deleted.
//! 2. The survivor is sent a forged SYN-ACK, to which it replies with a challenge ACK (RFC 5961).
//! 3. That ACK counts as a new flow to an address in `lost`, so a rule rejects it with a TCP reset,
//!    whose sequence number comes from the ACK.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use caravel_net::Family;
use ipnet::IpNet;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::conntrack::{self, TcpFlow, TcpState, Tuple};
use super::outages::last_endpoints::LastEndpoints;
use super::outages::lost::LostPods;
use super::outages::traffic::{Sample, Traffic};
use super::outages::{Action, Outages, RangesByNode};
use crate::kernel::raw;
use crate::nftables::syntax::Syntax as _;
use crate::services::{Catalog, Firewall as _, Nft, NodeProperties, RuleDiff};

/// The inputs of [`Connections::handle_outages`].
pub struct Cluster<'a> {
    /// The Services and their EndpointSlices.
    pub catalog: &'a Catalog,
    /// This node's properties, which include the unreachable nodes.
    pub machine: &'a NodeProperties,
    /// Returns a node's pod ranges, or `None` if the Node was deleted.
    pub ranges_of: &'a dyn Fn(&str) -> Option<Vec<IpNet>>,
    /// Returns all EndpointSlices. The catalog lacks those of headless Services.
    pub slices: &'a dyn Fn() -> Vec<Arc<EndpointSlice>>,
}

/// The result of [`Connections::handle_outages`].
#[derive(Default)]
pub struct OutageOutcome {
    /// The nodes that count as unreachable, but whose pods still exchange packets with this node.
    pub alive: BTreeSet<String>,
    /// Whether any connection was reset. A reset changes the set `lost`, and so the nftables table.
    pub has_reset_connections: bool,
}

/// The connections with the pods of unreachable nodes.
#[derive(Default)]
pub struct Connections {
    /// Tracks the unreachable nodes, and decides which action is due for each.
    outages: Outages,
    /// The connections' packet counters from earlier samples.
    traffic: Traffic,
    first_sample: Option<Instant>,
}

impl Connections {
    /// Returns the interval at which to call [`Self::handle_outages`], or `None` without outages.
    pub fn period(&self) -> Option<Duration> {
        self.outages.period(Instant::now())
    }

    /// Performs the actions that are due now. The Service rules must already avoid the unreachable
    /// nodes. `has_new_rules` says whether those rules have just changed.
    pub fn handle_outages(&mut self, cluster: &Cluster<'_>, has_new_rules: bool) -> OutageOutcome {
        let unreachable = &cluster.machine.unreachable_nodes;
        let plan = self.outages.plan(
            unreachable,
            cluster.ranges_of,
            has_new_rules,
            Instant::now(),
        );
        let mut outcome = OutageOutcome::default();
        for (&action, nodes) in &plan {
            let lost_pods = || LostPods::new(nodes, cluster.catalog, cluster.machine);
            let result = match action {
                Action::Redirect => redirect(&lost_pods()),
                // A reset needs a fresh sample, so this arm also performs `Reset` and `ResetAll`.
                Action::Sample => self.sample(&lost_pods(), nodes).and_then(|sample| {
                    let connections = connections_to_reset(&sample, &plan, cluster);
                    outcome.alive = sample.alive;
                    outcome.has_reset_connections = !connections.is_empty();
                    reset(&connections)
                }),
                // A plan with one of these always has a `Sample` too, which performs them above.
                Action::Reset | Action::ResetAll => Ok(()),
                Action::Verify => verify(&lost_pods()),
            };
            if let Err(error) = result {
                tracing::warn!(%error, ?action, "connections to unreachable nodes may hang");
            }
        }
        self.traffic.retain(unreachable);
        outcome
    }

    /// Reads the packet counters of the connections with these nodes, and compares them with the
    /// earlier samples.
    fn sample(&mut self, lost_pods: &LostPods, nodes: &RangesByNode) -> io::Result<Sample> {
        let mut sample = Sample {
            time: self.first_sample.get_or_insert_with(Instant::now).elapsed(),
            ..Sample::default()
        };
        for_each_flow(|flow| {
            self.traffic.visit(flow, lost_pods, &mut sample);
        })?;
        self.traffic.finish(nodes.keys().cloned(), &mut sample);
        Ok(sample)
    }
}

/// Selects the connections that `plan` says to reset, in the form that [`reset`] takes. A *tuple*
/// is the source and destination of the packets in one direction.
fn connections_to_reset(
    sample: &Sample,
    plan: &BTreeMap<Action, RangesByNode>,
    cluster: &Cluster<'_>,
) -> Vec<(Tuple, Tuple)> {
    let is_due = |action, node: &str| {
        plan.get(&action)
            .is_some_and(|nodes| nodes.contains_key(node))
    };
    let mut due = Vec::new();
    for (action, flows) in [
        (Action::Reset, &sample.silent),
        (Action::ResetAll, &sample.idle),
    ] {
        due.extend(flows.iter().filter(|(_, end)| is_due(action, &end.node)));
    }
    if due.is_empty() {
        return Vec::new();
    }
    // `Reset` spares a connection to a Service's last endpoint, because its client has nowhere else
    // to connect. The source of a flow's replies is the endpoint that serves the connection.
    let servers = due.iter().map(|(flow, _)| flow.reply.source.ip()).collect();
    let last_endpoints = LastEndpoints::new(
        &servers,
        &(cluster.slices)(),
        cluster.catalog,
        cluster.machine,
    );
    due.retain(|(flow, end)| is_due(Action::ResetAll, &end.node) || !last_endpoints.contains(flow));
    let tuples = due
        .iter()
        .map(|(flow, end)| (flow.original, end.survivor(flow)));
    tuples.collect()
}

/// Deletes the conntrack entries of unanswered SYNs, so that a retransmission picks a new endpoint.
fn redirect(lost_pods: &LostPods) -> io::Result<()> {
    conntrack::delete_tcp_flows_if(|flow| {
        flow.state == TcpState::Connecting && lost_pods.lost_end_of(flow).is_some()
    })
}

/// Resets the connections. Each is given as two tuples: that of its first packet, which identifies
/// the conntrack entry, and that of the packets that its survivor sends.
fn reset(connections: &[(Tuple, Tuple)]) -> io::Result<()> {
    if connections.is_empty() {
        return Ok(());
    }
    let (originals, survivors): (HashSet<Tuple>, Vec<Tuple>) = connections.iter().copied().unzip();
    // Fill the set `lost` first, or a retransmission would recreate the conntrack entry.
    Nft.apply(&add_to_lost_set_script(&survivors))
        .map_err(io::Error::other)?;
    conntrack::delete_tcp_flows_if(|flow| originals.contains(&flow.original))?;
    tracing::info!(
        count = survivors.len(),
        "reset connections to unreachable nodes"
    );
    provoke_acks(&survivors)
}

/// Checks the connections with a node that is reachable again, by making each survivor send an ACK.
/// A pod that no longer knows the connection replies with a reset.
fn verify(lost_pods: &LostPods) -> io::Result<()> {
    let mut survivors = Vec::new();
    for_each_flow(|flow| {
        if flow.state == TcpState::Open
            && let Some(end) = lost_pods.lost_end_of(flow)
        {
            survivors.push(end.survivor(flow));
        }
    })?;
    provoke_acks(&survivors)
}

/// Visits all TCP flows in conntrack, and deletes none.
fn for_each_flow(mut visit: impl FnMut(&TcpFlow)) -> io::Result<()> {
    conntrack::delete_tcp_flows_if(|flow| {
        visit(flow);
        false
    })
}

/// Builds the script that adds the addresses of the connections' lost ends to the set `lost`.
fn add_to_lost_set_script(survivors: &[Tuple]) -> RuleDiff {
    let destinations = BTreeSet::from_iter(survivors.iter().map(|tuple| tuple.destination.ip()));
    let mut script = String::new();
    for ip in destinations {
        // Only deleting and re-adding an element renews its timeout. The first `add` keeps the
        // `delete` from failing if the element is missing.
        for verb in ["add", "delete", "add"] {
            script += &format!(
                "{verb} element {} caravel lost {{ {ip} }}\n",
                Family::of(ip).ip()
            );
        }
    }
    RuleDiff { script }
}

/// Sends each survivor a forged SYN-ACK from its peer, which makes it send a challenge ACK.
fn provoke_acks(survivors: &[Tuple]) -> io::Result<()> {
    for family in Family::BOTH {
        let mut tuples = survivors
            .iter()
            .filter(|tuple| family.has(tuple.source.ip()))
            .peekable();
        if tuples.peek().is_some() {
            let socket = raw::socket(family.unspecified(), libc::IPPROTO_RAW.into())?;
            for tuple in tuples {
                // If this fails, the connection is reset when the survivor next sends.
                let _ = socket.send_to(
                    &syn_ack(tuple.destination, tuple.source),
                    &SocketAddr::new(tuple.source.ip(), 0).into(),
                );
            }
        }
    }
    Ok(())
}

/// Builds a SYN-ACK with its IP header. Conntrack creates no flow for such a packet, so NAT does
/// not change it.
fn syn_ack(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    const TCP: u8 = 6;
    const LENGTH: u8 = 20;
    const HOPS: u8 = 64;
    let addresses = [raw::octets(from.ip()), raw::octets(to.ip())].concat();
    let mut segment = [0; LENGTH as usize];
    segment[..2].copy_from_slice(&from.port().to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    // The header's length of five words, and the flags SYN and ACK.
    segment[12..14].copy_from_slice(&[0x50, 0x12]);
    // The checksum also covers a pseudo-header: the addresses, the protocol and the length.
    let checksum = raw::checksum(&[&addresses[..], &[0, TCP, 0, LENGTH], &segment].concat());
    segment[16..18].copy_from_slice(&checksum);
    // The kernel fills in the length and the checksum of an IPv4 header.
    let header: &[u8] = match to {
        SocketAddr::V4(_) => &[0x45, 0, 0, 0, 0, 0, 0, 0, HOPS, TCP, 0, 0],
        SocketAddr::V6(_) => &[0x60, 0, 0, 0, 0, LENGTH, TCP, HOPS],
    };
    [header, &addresses, &segment].concat()
}
