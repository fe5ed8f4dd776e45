//! Compares what `caravel doctor --what-if` predicted for a host's failure with what happened while
//! a chaos test injected a fault on that host. A [`Snapshot`] is the state of the cluster's pods at
//! one moment.

use crate::snapshot::{Phase, PodState, Snapshot};
use caravel_health::Reference;
use caravel_health::failure::{self, Outcome};
use serde::Serialize;

#[derive(Debug, Default, Serialize)]
pub struct Prediction {
    pub summary: String,
    pub impacts: Vec<Impact>,
}

/// The predicted outcome for one object, and what was observed.
#[derive(Debug, Serialize)]
pub struct Impact {
    pub outcome: Outcome,
    pub about: Reference,
    pub detail: String,
    /// This is `None` if the object is not a workload with pods, as for a server, a
    /// PersistentVolumeClaim, or a pod whose controller is not built in.
    pub observed: Option<Observed>,
}

/// The observed effect on a workload while the fault lasted.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Observed {
    /// The fewest ready pods that the workload had on the other hosts.
    pub ready_elsewhere: usize,
    /// The seconds from the injection until a new pod was first ready on another host.
    pub replaced_after_seconds: Option<f64>,
    /// Whether a new pod was left without a node.
    pub unschedulable: bool,
}

impl Prediction {
    pub(crate) fn new(report: failure::Report, host: &str, cluster: &Snapshot) -> Self {
        let incomplete = report.incomplete.iter();
        let incomplete = String::from_iter(incomplete.map(|why| format!(" (incomplete: {why})")));
        // The report was requested for `host` alone, so it has at most one machine.
        let Some(machine) = report.machines.into_iter().next() else {
            return Self::missing(&format!("the servers made none{incomplete}"));
        };
        let has_pods = |about: &Reference| pods(cluster, about).next().is_some();
        let impact = |impact: failure::Impact| Impact {
            observed: has_pods(&impact.about).then(|| Observed {
                ready_elsewhere: ready_elsewhere(cluster, &impact.about, host),
                replaced_after_seconds: None,
                unschedulable: false,
            }),
            outcome: impact.outcome,
            about: impact.about.clone(),
            detail: impact.detail,
        };
        Self {
            summary: machine.summary + incomplete.as_str(),
            impacts: machine.impacts.into_iter().map(impact).collect(),
        }
    }

    pub(crate) fn missing(why: &str) -> Self {
        Self {
            summary: format!("no prediction: {why}"),
            impacts: Vec::new(),
        }
    }

    /// Updates the observations from the snapshot `now`, which was taken `seconds` after the fault
    /// was injected on `host`. `before` is a snapshot from before the fault.
    pub(crate) fn observe(&mut self, host: &str, before: &Snapshot, now: &Snapshot, seconds: f64) {
        for impact in &mut self.impacts {
            let Some(observed) = &mut impact.observed else {
                continue;
            };
            let ready = ready_elsewhere(now, &impact.about, host);
            observed.ready_elsewhere = observed.ready_elsewhere.min(ready);
            // This flag describes only the latest snapshot, so it is computed anew.
            observed.unschedulable = false;
            for (uid, pod) in pods(now, &impact.about) {
                // Only a new pod that is not on the faulty host counts as a replacement.
                if before.pods.contains_key(uid) || pod.node == host {
                    continue;
                }
                observed.unschedulable |= pod.phase == Phase::Unschedulable;
                if pod.phase == Phase::Ready {
                    observed.replaced_after_seconds.get_or_insert(seconds);
                }
            }
        }
    }
}

impl Impact {
    pub(crate) fn subject(&self) -> String {
        let about = &self.about;
        let slash = if about.namespace.is_empty() { "" } else { "/" };
        format!("{} {}{slash}{}", about.kind, about.namespace, about.name)
    }

    /// Says what happened, given the seconds for which the API was unavailable.
    pub(crate) fn happened(&self, api_outage: f64) -> String {
        let Some(observed) = &self.observed else {
            return match self.outcome {
                Outcome::QuorumLost | Outcome::QuorumHolds if api_outage > 0.0 => {
                    format!("The API was unavailable for {api_outage:.0} s.")
                }
                Outcome::QuorumLost | Outcome::QuorumHolds => {
                    "The API stayed available.".to_owned()
                }
                _ => "This is not observed.".to_owned(),
            };
        };
        let replacement = match observed.replaced_after_seconds {
            _ if observed.unschedulable => "A replacement fitted on no node.".to_owned(),
            Some(seconds) => format!("A replacement was ready after {seconds:.0} s."),
            None => "No replacement was ready before the repair.".to_owned(),
        };
        format!(
            "It kept {} ready elsewhere. {replacement}",
            observed.ready_elsewhere
        )
    }
}

/// Returns the workload's pods, each with its UID.
fn pods<'a>(
    cluster: &'a Snapshot,
    workload: &'a Reference,
) -> impl Iterator<Item = (&'a String, &'a PodState)> {
    cluster.pods.iter().filter(move |(_, pod)| {
        let (kind, name) = &pod.workload;
        pod.namespace == workload.namespace && *kind == workload.kind && *name == workload.name
    })
}

fn ready_elsewhere(cluster: &Snapshot, workload: &Reference, host: &str) -> usize {
    pods(cluster, workload)
        .filter(|(_, pod)| pod.node != host && pod.phase == Phase::Ready)
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::parse_snapshot;
    use serde_json::json;

    #[test]
    fn a_workload_is_followed_through_the_fault() {
        // `|` separates the snapshots of successive seconds. `a@n` is the ready pod `a` on the node
        // `n`, and `:PHASE` gives a pod another phase. A name without `@` is a node. The fault is
        // on the node `n`.
        for (snapshots, expected) in [
            (
                "a@n b@m | a@n b@m",
                "It kept 1 ready elsewhere. No replacement was ready before the repair.",
            ),
            (
                "a@n b@m | b@m:starting | b@m c@n",
                "It kept 0 ready elsewhere. No replacement was ready before the repair.",
            ),
            (
                "a@n | b@:pending | b@m | b@m",
                "It kept 0 ready elsewhere. A replacement was ready after 2 s.",
            ),
            (
                "a@n | b@:pending",
                "It kept 0 ready elsewhere. A replacement fitted on no node.",
            ),
            ("n | n", "This is not observed."),
        ] {
            let about = json!({"namespace": "default", "name": "web", "kind": "Deployment", "resource": ""});
            let impact = json!({"outcome": "Survives", "about": about, "detail": "", "remedy": ""});
            let machine = json!({"name": "n", "isDown": false, "summary": "", "impacts": [impact], "omitted": 0});
            let report = serde_json::from_value(json!({"machines": [machine], "incomplete": []}));
            let snapshots = Vec::from_iter(snapshots.split('|').map(parse_snapshot));
            let mut prediction = Prediction::new(report.unwrap(), "n", &snapshots[0]);
            for (seconds, now) in snapshots.iter().enumerate() {
                prediction.observe("n", &snapshots[0], now, seconds as f64);
            }
            assert_eq!(prediction.impacts[0].happened(0.0), expected);
        }
    }
}
