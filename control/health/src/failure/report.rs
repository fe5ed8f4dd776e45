//! The predicted impact of each machine's failure, as the API server returns it for a list of Nodes
//! with `?report=failure`.

use super::machine::Machine;
use crate::report::{Reference, Severity, truncated};
use crate::scan::MAX_CAUSE_BYTES;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Report {
    pub machines: Vec<MachineReport>,
    /// The checks that could not finish, each with its reason.
    pub incomplete: BTreeSet<String>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineReport {
    pub name: String,
    /// Whether the machine is already down, so that the impacts are facts and not predictions.
    pub is_down: bool,
    /// The number of impacts of each outcome, in words. It includes the omitted impacts.
    pub summary: String,
    /// The impacts, worst first.
    pub impacts: Vec<Impact>,
    /// The number of impacts that were left out to limit the report's size.
    pub omitted: usize,
}

#[derive(Debug, Deserialize, Serialize)]
pub struct Impact {
    pub outcome: Outcome,
    /// `None` if the outcome is harmless.
    pub severity: Option<Severity>,
    /// The affected workload, claim or server. For a server, `resource` is empty.
    pub about: Reference,
    pub detail: String,
    /// The remedy for an operator, or empty. Commands are in backticks, and contain only names that
    /// the API has validated.
    pub remedy: String,
}

/// The effect of the failure on the quorum, a volume or a workload. The variants are ordered from
/// worst to harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum Outcome {
    QuorumLost,
    /// The machine has the only copy of a volume's data.
    OnlyCopy,
    /// Pods are not replaced until a person acts, or the machine returns.
    Stranded,
    Unschedulable,
    /// The backup is old, or it is unknown whether it can be restored.
    OldBackup,
    /// The workload's recovery cannot be predicted.
    Unknown,
    /// A replacement pod fits only by preempting other pods.
    Preempts,
    /// The workload has no ready pod until a replacement pod becomes ready.
    Interrupted,
    /// The volume has a recent, verified backup in the repository that its StorageClass points to.
    BackedUp,
    /// The workload has ready pods on other machines.
    Survives,
    QuorumHolds,
}

impl Outcome {
    fn severity(self) -> Option<Severity> {
        match self {
            Self::QuorumLost | Self::OnlyCopy | Self::Stranded | Self::Unschedulable => {
                Some(Severity::Problem)
            }
            Self::OldBackup
            | Self::Unknown
            | Self::Preempts
            | Self::Interrupted
            | Self::BackedUp => Some(Severity::Warning),
            Self::Survives | Self::QuorumHolds => None,
        }
    }

    fn summary(self, impacts: usize) -> String {
        let workloads = crate::report::count(impacts, "workload");
        let volumes = crate::report::count(impacts, "volume");
        match self {
            Self::QuorumLost => "the quorum is lost".to_owned(),
            Self::OnlyCopy => format!("{volumes} without a copy"),
            Self::Stranded => format!("{workloads} stranded"),
            Self::Unschedulable => format!("{workloads} unschedulable"),
            Self::OldBackup => format!("{volumes} with an old or unverified backup"),
            Self::Unknown => format!("{workloads} not predicted"),
            Self::Preempts => format!("{workloads} preempting others"),
            Self::Interrupted => format!("{workloads} interrupted"),
            Self::BackedUp => format!("{volumes} with a backup"),
            Self::Survives => format!("{workloads} still available"),
            Self::QuorumHolds => "the quorum holds".to_owned(),
        }
    }
}

impl Impact {
    pub(super) fn new(outcome: Outcome, about: Reference, detail: &str, remedy: String) -> Self {
        Impact {
            outcome,
            severity: outcome.severity(),
            about,
            detail: truncated(detail, MAX_CAUSE_BYTES),
            remedy,
        }
    }
}

impl MachineReport {
    pub(super) fn new(machine: &Machine, mut impacts: Vec<Impact>, limit: usize) -> Self {
        impacts.sort_by(|a, b| (a.outcome, &a.about).cmp(&(b.outcome, &b.about)));
        let groups = impacts.chunk_by(|a, b| a.outcome == b.outcome);
        let mut summary =
            Vec::from_iter(groups.map(|group| group[0].outcome.summary(group.len()))).join(", ");
        if impacts.is_empty() {
            summary.push_str("nothing depends on it");
        }
        let omitted = impacts.len().saturating_sub(limit);
        impacts.truncate(limit);
        MachineReport {
            name: machine.name.clone(),
            is_down: machine.is_down,
            summary,
            impacts,
            omitted,
        }
    }
}
