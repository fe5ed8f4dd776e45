//! Decides when to redirect or reset the TCP connections to and from the pods of an unreachable
//! node. This module does no I/O.
//!
//! An outage begins when a node stops answering this node's probes. These [`Action`]s follow:
//!
//! - From the start, conntrack's packet counters are sampled, to find the connections that get no
//!   packets from the node. After 8 s, these *silent* connections are reset.
//! - Once the Service rules have changed, connections that are still in their handshake are
//!   redirected to another endpoint.
//! - If the node returns, its pods may have lost their connections. After 5 s and after 30 s, the
//!   clients are made to send a segment, so that they find out.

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
pub(crate) type RangesByNode = BTreeMap<String, Vec<IpNet>>;

/// The periodic work that is due in one call of `plan`. All unreachable nodes share it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Due {
    Nothing,
    Sample,
    SampleAndRedirect,
}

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
    ) -> BTreeMap<Action, RangesByNode> {
        self.start_outages(unreachable, &ranges_of, now);
        let due = self.take_due(unreachable, has_new_rules, now);
        let mut plan = BTreeMap::<_, RangesByNode>::new();
        self.nodes.retain(|node, outage| {
            let mut add = |action| {
                let nodes = plan.entry(action).or_default();
                nodes.insert(node.clone(), outage.ranges.clone());
            };
            let mut is_over = false;
            match outage.phase {
                // The outage continues.
                Phase::Unreachable if unreachable.contains(node) => {
                    if due == Due::SampleAndRedirect && now < outage.since + REDIRECT_FOR {
                        add(Action::Redirect);
                    }
                    if due != Due::Nothing {
                        add(Action::Sample);
                        if now >= outage.since + RESET_AFTER {
                            add(Action::Reset);
                        }
                    }
                }
                // The node has left `unreachable` because its Node was deleted.
                Phase::Unreachable if ranges_of(node).is_none() => {
                    add(Action::Sample);
                    add(Action::ResetAll);
                    is_over = true;
                }
                // The node has just returned.
                Phase::Unreachable => {
                    outage.phase = Phase::Returned { verified: 0 };
                    outage.since = now;
                }
                Phase::Returned { verified } if now >= outage.since + VERIFY_AFTER[verified] => {
                    add(Action::Verify);
                    let verified = verified + 1;
                    outage.phase = Phase::Returned { verified };
                    is_over = verified == VERIFY_AFTER.len();
                }
                Phase::Returned { .. } => {}
            }
            !is_over
        });
        plan
    }

    /// Starts an outage for each node that has become unreachable, or has become so again.
    fn start_outages(
        &mut self,
        unreachable: &BTreeSet<String>,
        ranges_of: impl Fn(&str) -> Option<Vec<IpNet>>,
        now: Instant,
    ) {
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
    }

    /// Returns the work that is due, and records it as done.
    ///
    /// A redirect is due only after the Service rules have changed, because with the old rules a
    /// SYN could pick the unreachable node again. The redirect then waits for the next sample.
    fn take_due(
        &mut self,
        unreachable: &BTreeSet<String>,
        has_new_rules: bool,
        now: Instant,
    ) -> Due {
        let is_recent = |node: &String| now < self.nodes[node].since + REDIRECT_FOR;
        self.is_redirect_pending =
            (self.is_redirect_pending || has_new_rules) && unreachable.iter().any(is_recent);
        let is_too_early = match (self.last_sample, self.period(now)) {
            (Some(last_sample), Some(period)) => now < last_sample + period,
            _ => false,
        };
        if unreachable.is_empty() || is_too_early {
            return Due::Nothing;
        }
        self.last_sample = Some(now);
        if self.is_redirect_pending {
            self.is_redirect_pending = false;
            return Due::SampleAndRedirect;
        }
        Due::Sample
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
        let (down, up) = (true, false);
        let (new_rules, same_rules) = (true, false);
        // Columns: the time in seconds, the node's state, the Service rules, the expected actions,
        // and the seconds until the next call.
        #[rustfmt::skip] // a table
        let steps = [
            (0, up, new_rules, &[][..], None),
            // An outage of 7 s resets nothing. The rules change twice in second 1, and the second
            // change causes a redirect only with the next sample, in second 2.
            (1, down, new_rules, &[Redirect, Sample], Some(1)),
            (1, down, new_rules, &[], Some(1)),
            (2, down, same_rules, &[Redirect, Sample], Some(1)),
            (8, up, new_rules, &[], Some(1)),
            (13, up, same_rules, &[Verify], Some(1)),
            (38, up, same_rules, &[Verify], None),
            // A brief return restarts the 8 s, so the first reset is at second 50 instead of 48.
            (40, down, same_rules, &[Sample], Some(1)),
            (41, up, same_rules, &[], Some(1)),
            (42, down, same_rules, &[Sample], Some(1)),
            (49, down, same_rules, &[Sample], Some(1)),
            (50, down, same_rules, &[Sample, Reset], Some(1)),
            // After 15 s, samples are 10 s apart, unless new rules need a redirect.
            (58, down, same_rules, &[], Some(10)),
            (59, down, new_rules, &[Redirect, Sample, Reset], Some(10)),
            (200, down, same_rules, &[Sample, Reset], Some(10)),
            // After 120 s, new rules cause no redirect. After 600 s, samples are a minute apart.
            (202, down, new_rules, &[], Some(10)),
            (700, down, same_rules, &[Sample, Reset], Some(60)),
            (701, up, new_rules, &[], Some(1)),
            (706, up, same_rules, &[Verify], Some(1)),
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
