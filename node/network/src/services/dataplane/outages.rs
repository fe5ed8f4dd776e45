//! Schedules the actions on the TCP connections to and from the pods of an unreachable node. Pure.
//!
//! An *outage* begins when a node stops answering this node's probes. A *sample* reads the packet
//! counters of all connections from conntrack, and a connection is *silent* if the samples show no
//! packets from the unreachable node. [`Action`] describes the steps:
//!
//! - From the start, connections are sampled, and the connections that are still in their handshake
//!   are redirected to another endpoint.
//! - After 8 s, silent connections are reset.
//! - If the node returns, the remaining connections are tested after 5 s and after 30 s.

#[cfg(test)]
mod flow_tests;
pub(crate) mod last_endpoints;
pub(crate) mod lost;
pub(crate) mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;

/// The delay before a reset. With the time that it takes to detect an outage added, connections
/// survive an interruption of about 10 s.
const RESET_AFTER: Duration = Duration::from_secs(8);
/// How long redirects continue. By then the node's pods have been removed from their Services.
const REDIRECT_FOR: Duration = Duration::from_secs(120);
/// When to verify connections after a node has returned. A rebooted machine needs time to give its
/// pods their addresses again.
const VERIFY_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(30)];
/// The minimum time between two samples, each of which dumps the conntrack table.
const MIN_PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    /// Deletes the conntrack entries of unanswered SYNs, so that a retransmission picks a new
    /// endpoint.
    Redirect,
    /// Samples the packet counters of the connections. `Reset` and `ResetAll` need the counters, so
    /// they are always planned together with a `Sample`.
    Sample,
    /// Resets the silent connections whose client has another endpoint to connect to.
    Reset,
    /// Resets every connection that gets no packets. It is planned when the Node was deleted.
    ResetAll,
    /// Makes each client send a TCP segment. A pod that has lost the connection replies with a
    /// reset.
    Verify,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Unreachable,
    /// The node answers again. `verified` counts the `Verify` actions so far.
    Returned {
        verified: usize,
    },
}

struct Outage {
    phase: Phase,
    /// When the node became unreachable, or returned.
    since: Instant,
    ranges: Vec<IpNet>,
}

/// The pod ranges of each node, by node name.
pub(crate) type Ranges = BTreeMap<String, Vec<IpNet>>;

#[derive(Default)]
pub(crate) struct Outages {
    nodes: BTreeMap<String, Outage>,
    /// Whether the Service rules have changed since the last redirect, so that another redirect is
    /// due.
    is_redirect_pending: bool,
    last_sample: Option<Instant>,
}

impl Outages {
    /// Returns the nodes for each action that is due. `ranges_of` returns a node's pod ranges, or
    /// `None` for a deleted Node. `has_new_rules` says whether the Service rules have just changed.
    pub fn plan(
        &mut self,
        unreachable: &BTreeSet<String>,
        ranges_of: impl Fn(&str) -> Option<Vec<IpNet>>,
        has_new_rules: bool,
        now: Instant,
    ) -> BTreeMap<Action, Ranges> {
        for node in unreachable {
            let known = self.nodes.get(node);
            if known.is_none_or(|outage| outage.phase != Phase::Unreachable) {
                let outage = Outage {
                    phase: Phase::Unreachable,
                    since: now,
                    ranges: ranges_of(node).unwrap_or_default(),
                };
                self.nodes.insert(node.clone(), outage);
            }
        }
        let is_recent = |node: &String| now < self.nodes[node].since + REDIRECT_FOR;
        self.is_redirect_pending =
            (self.is_redirect_pending || has_new_rules) && unreachable.iter().any(is_recent);
        let next_sample = self.last_sample.zip(self.period(now));
        let is_sample_due = !unreachable.is_empty()
            && next_sample.is_none_or(|(last, period)| now >= last + period);
        let is_redirect_due = is_sample_due && std::mem::take(&mut self.is_redirect_pending);
        if is_sample_due {
            self.last_sample = Some(now);
        }
        let mut plan = BTreeMap::<_, Ranges>::new();
        self.nodes.retain(|node, outage| {
            let Outage {
                phase,
                since,
                ranges,
            } = outage;
            let mut add = |action, is_due: bool| {
                if is_due {
                    let nodes = plan.entry(action).or_default();
                    nodes.insert(node.clone(), ranges.clone());
                }
            };
            match phase {
                Phase::Unreachable if unreachable.contains(node) => {
                    add(
                        Action::Redirect,
                        is_redirect_due && now < *since + REDIRECT_FOR,
                    );
                    add(Action::Sample, is_sample_due);
                    add(Action::Reset, is_sample_due && now >= *since + RESET_AFTER);
                }
                Phase::Unreachable if ranges_of(node).is_none() => {
                    add(Action::Sample, true);
                    add(Action::ResetAll, true);
                    return false;
                }
                Phase::Unreachable => {
                    *phase = Phase::Returned { verified: 0 };
                    *since = now;
                }
                Phase::Returned { verified } if now >= *since + VERIFY_AFTER[*verified] => {
                    add(Action::Verify, true);
                    *verified += 1;
                    return *verified < VERIFY_AFTER.len();
                }
                Phase::Returned { .. } => {}
            }
            true
        });
        plan
    }

    /// Returns the interval at which to call `plan`, or `None` if nothing is left to do. The
    /// interval grows with the age of the latest outage.
    pub fn period(&self, now: Instant) -> Option<Duration> {
        let period = |outage: &Outage| match (now - outage.since).as_secs() {
            _ if self.is_redirect_pending => MIN_PERIOD,
            0..15 => MIN_PERIOD,
            15..600 => Duration::from_secs(10),
            _ => Duration::from_secs(60),
        };
        self.nodes.values().map(period).min()
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Redirect, Reset, ResetAll, Sample, Verify};
    use super::*;

    #[test]
    fn deleting_an_unreachable_node_resets_its_connections() {
        let ranges: Vec<IpNet> = vec!["10.42.2.0/24".parse().unwrap()];
        let now = Instant::now();
        let mut outages = Outages::default();
        outages.plan(
            &["two".to_owned()].into(),
            |_| Some(ranges.clone()),
            false,
            now,
        );
        let plan = outages.plan(&BTreeSet::new(), |_| None, false, now);
        assert_eq!(plan[&ResetAll]["two"], ranges);
    }

    #[test]
    fn only_a_long_outage_resets_connections() {
        // Columns: the time in seconds, whether the node is unreachable, whether the rules changed,
        // the expected actions, and the seconds until the next call.
        #[rustfmt::skip] // a table
        let steps = [
            (0, false, true, &[][..], None),
            (1, true, true, &[Redirect, Sample], Some(1)),
            (1, true, true, &[], Some(1)),
            (2, true, false, &[Redirect, Sample], Some(1)),
            (8, false, true, &[], Some(1)),
            (13, false, false, &[Verify], Some(1)),
            (38, false, false, &[Verify], None),
            (40, true, false, &[Sample], Some(1)),
            (41, false, false, &[], Some(1)),
            (42, true, false, &[Sample], Some(1)),
            (49, true, false, &[Sample], Some(1)),
            (50, true, false, &[Sample, Reset], Some(1)),
            (58, true, false, &[], Some(10)),
            (59, true, true, &[Redirect, Sample, Reset], Some(10)),
            (200, true, false, &[Sample, Reset], Some(10)),
            (202, true, true, &[], Some(10)),
            (700, true, false, &[Sample, Reset], Some(60)),
            (701, false, true, &[], Some(1)),
            (706, false, false, &[Verify], Some(1)),
        ];
        let start = Instant::now();
        let mut outages = Outages::default();
        for (second, is_unreachable, has_new_rules, actions, period) in steps {
            let now = start + Duration::from_secs(second);
            let nodes = BTreeSet::from_iter(is_unreachable.then(|| "two".to_owned()));
            let plan = outages.plan(&nodes, |_| Some(Vec::new()), has_new_rules, now);
            assert_eq!(Vec::from_iter(plan.into_keys()), actions, "{second}");
            assert_eq!(
                outages.period(now),
                period.map(Duration::from_secs),
                "{second}"
            );
        }
    }
}
