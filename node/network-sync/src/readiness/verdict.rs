//! Decides whether a failed self-test of the pod network makes the node NotReady. The test probes
//! cluster DNS and the API load balancer, from the host and from a network namespace that imitates
//! a pod. This module does no I/O.
//!
//! A fault counts only if it repeats. A block by a firewall counts after a short time. The other
//! faults could be caused by mere overload, so they must last much longer.

use std::time::Duration;

use caravel_network::NetworkError;
use caravel_network::firewall::Hook;
use caravel_network::probe::ProbeResults;
use caravel_node_state::phrases::FIREWALL_BLOCKS;

#[derive(Debug)]
pub(super) enum Fault {
    /// The host itself gets no response from its DNS server or API load balancer.
    Silent(ProbeResults),
    /// The host gets responses, but a pod would not.
    Blocked(ProbeResults),
    /// The probe's network namespaces could not be attached to the bridge.
    NoProbe(NetworkError),
}

impl Fault {
    /// Whether the fault makes the node NotReady after `failures` consecutive failures over `time`.
    pub fn is_persistent(&self, failures: u32, time: Duration) -> bool {
        match self {
            Self::Blocked(_) => failures >= 3 && time >= Duration::from_secs(10),
            Self::Silent(_) | Self::NoProbe(_) => failures >= 10 && time >= Duration::from_secs(60),
        }
    }

    /// Returns the netfilter hooks at which a firewall blocks the pods.
    pub fn hooks(&self) -> Vec<Hook> {
        let Self::Blocked(reached) = self else {
            return Vec::new();
        };
        let mut hooks = Vec::new();
        if !reached.dns || !reached.api {
            hooks.push(Hook::Input);
        }
        if !reached.neighbour {
            hooks.push(Hook::Forward);
        }
        hooks
    }

    /// Describes the fault. `commands` are the shell commands that would open the firewall at
    /// [`Self::hooks`].
    pub fn message(&self, commands: &str) -> String {
        match self {
            Self::Silent(reached) => format!(
                "the node gets no response from its own {}: see the node's log, and whether a firewall filters the loopback interface",
                missing(*reached, "API load balancer")
            ),
            Self::Blocked(reached) => {
                format!(
                    "the host's {FIREWALL_BLOCKS} {}: {commands}",
                    missing(*reached, "the API")
                )
            }
            Self::NoProbe(error) => format!("a pod cannot be connected to the bridge: {error}"),
        }
    }
}

/// Lists the targets that the probe did not reach. `neighbour` says whether one pod reached
/// another.
fn missing(reached: ProbeResults, api_name: &str) -> String {
    let all = [
        (reached.dns, "cluster DNS"),
        (reached.api, api_name),
        (reached.neighbour, "each other"),
    ];
    let missing = all.into_iter().filter(|(is_reached, _)| !is_reached);
    Vec::from_iter(missing.map(|(_, name)| name)).join(" and ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_counts_only_once_it_has_repeated_and_lasted() {
        let reached = ProbeResults {
            dns: false,
            ..ProbeResults::ALL
        };
        // Columns: the fault, its consecutive failures, their duration, and whether the node is
        // NotReady.
        for (fault, failures, seconds, expected) in [
            (Fault::Blocked(reached), 3, 10, true),
            (Fault::Blocked(reached), 20, 9, false),
            // A long duration is not enough, because the daemon may have been paused between two
            // failures.
            (Fault::Blocked(reached), 2, 600, false),
            (Fault::Silent(reached), 50, 59, false),
            (Fault::Silent(reached), 9, 600, false),
            (Fault::Silent(reached), 10, 60, true),
        ] {
            let time = Duration::from_secs(seconds);
            assert_eq!(
                fault.is_persistent(failures, time),
                expected,
                "{fault:?} {failures} {seconds}"
            );
        }
        assert_eq!(Fault::Blocked(reached).hooks(), [Hook::Input]);
        assert_eq!(
            Fault::Blocked(reached).message("run `x`"),
            "the host's firewall keeps pods from reaching cluster DNS: run `x`"
        );
    }
}
