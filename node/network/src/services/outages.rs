//! Decides when the TCP connections to an unreachable node's pods are redirected or reset. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;

/// The delay before a reset. Together with the time to detect an outage, it lets connections
/// survive an interruption of about 10 s.
const RESET_AFTER: Duration = Duration::from_secs(8);
/// How long redirects continue. By then the node's pods have been removed from their Services.
const REDIRECT_FOR: Duration = Duration::from_secs(120);
/// When to verify connections after a node has returned. A rebooted machine needs time to give its
/// pods their addresses again.
const VERIFY_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(30)];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Deletes the conntrack entries of unanswered SYNs, so that a retransmission picks a new
    /// endpoint.
    Redirect,
    /// Resets the open connections. It happens only once per outage, so later connections work if
    /// only the probes are blocked.
    Reset,
    /// Makes each client send a segment, to which a pod that has lost the connection replies with a
    /// reset.
    Verify,
}

#[derive(Clone, Copy)]
enum Phase {
    Waiting,
    Reset,
    Returned { verified: usize },
}

struct Outage {
    phase: Phase,
    /// When the node became unreachable, or returned.
    since: Instant,
    ranges: Vec<IpNet>,
}

/// The pod ranges of each node, by node name.
pub(super) type Ranges = BTreeMap<String, Vec<IpNet>>;

#[derive(Default)]
pub struct Outages {
    nodes: BTreeMap<String, Outage>,
    owes_redirect: bool,
    last_redirect: Option<Instant>,
}

impl Outages {
    /// The interval at which to call `plan` while [`Self::is_waiting`]. It is also the minimum time
    /// between redirects, each of which dumps the conntrack table.
    pub const PERIOD: Duration = Duration::from_secs(1);

    /// Returns the nodes for each action that is due. `ranges_of` returns `None` for a deleted Node.
    pub fn plan(
        &mut self,
        unreachable: &BTreeSet<String>,
        ranges_of: impl Fn(&str) -> Option<Vec<IpNet>>,
        has_new_rules: bool,
        now: Instant,
    ) -> BTreeMap<Action, Ranges> {
        for node in unreachable {
            if matches!(
                self.nodes.get(node).map(|outage| outage.phase),
                None | Some(Phase::Returned { .. })
            ) {
                let outage = Outage {
                    phase: Phase::Waiting,
                    since: now,
                    ranges: ranges_of(node).unwrap_or_default(),
                };
                self.nodes.insert(node.clone(), outage);
            }
        }
        self.owes_redirect |= has_new_rules && !unreachable.is_empty();
        let redirects = self.owes_redirect
            && self
                .last_redirect
                .is_none_or(|last| now >= last + Self::PERIOD);
        if redirects {
            self.owes_redirect = false;
            self.last_redirect = Some(now);
        }
        let mut plan = BTreeMap::<_, Ranges>::new();
        self.nodes.retain(|node, outage| {
            let Outage {
                phase,
                since,
                ranges,
            } = outage;
            let mut add = |action| {
                plan.entry(action)
                    .or_default()
                    .insert(node.clone(), ranges.clone())
            };
            let is_unreachable = unreachable.contains(node);
            if redirects && is_unreachable && now < *since + REDIRECT_FOR {
                add(Action::Redirect);
            }
            match phase {
                Phase::Reset => return is_unreachable,
                Phase::Waiting if !is_unreachable && ranges_of(node).is_some() => {
                    *phase = Phase::Returned { verified: 0 };
                    *since = now;
                }
                Phase::Waiting if !is_unreachable || now >= *since + RESET_AFTER => {
                    add(Action::Reset);
                    *phase = Phase::Reset;
                    return is_unreachable;
                }
                Phase::Returned { verified } if now >= *since + VERIFY_AFTER[*verified] => {
                    add(Action::Verify);
                    *verified += 1;
                    return *verified < VERIFY_AFTER.len();
                }
                Phase::Waiting | Phase::Returned { .. } => {}
            }
            true
        });
        plan
    }

    pub fn is_waiting(&self) -> bool {
        self.owes_redirect
            || self
                .nodes
                .values()
                .any(|outage| !matches!(outage.phase, Phase::Reset))
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Redirect, Reset, Verify};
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
        assert_eq!(plan[&Reset]["two"], ranges);
    }

    #[test]
    fn only_a_long_outage_resets_connections_and_only_once() {
        // Columns: the time in seconds, whether the node is unreachable, whether the rules changed,
        // the expected actions, and whether more are to come.
        #[rustfmt::skip] // a table
        let steps = [
            (0, false, true, &[][..], false),
            (1, true, true, &[Redirect], true),
            (1, true, true, &[], true),
            (2, true, false, &[Redirect], true),
            (8, false, true, &[], true),
            (13, false, false, &[Verify], true),
            (38, false, false, &[Verify], false),
            (40, true, false, &[], true),
            (41, false, false, &[], true),
            (42, true, false, &[], true),
            (49, true, false, &[], true),
            (50, true, false, &[Reset], false),
            (90, true, true, &[Redirect], false),
            (200, true, true, &[], false),
            (201, false, true, &[], false),
        ];
        let start = Instant::now();
        let mut outages = Outages::default();
        for (second, is_unreachable, has_new_rules, actions, is_waiting) in steps {
            let nodes = BTreeSet::from_iter(is_unreachable.then(|| "two".to_owned()));
            let plan = outages.plan(
                &nodes,
                |_| Some(Vec::new()),
                has_new_rules,
                start + Duration::from_secs(second),
            );
            assert_eq!(Vec::from_iter(plan.into_keys()), actions, "{second}");
            assert_eq!(outages.is_waiting(), is_waiting, "{second}");
        }
    }
}
