//! Predicts the impact of each machine's failure on the quorum, on workloads and on volumes. For a
//! machine that is already down, it reports the workloads and volumes that cannot recover without
//! that machine.
//!
//! Predictions are kept apart from the problems that `caravel doctor` reports, because a healthy
//! cluster may well have a single copy of something.

mod data;
mod machine;
mod quorum;
mod report;
mod workloads;

use crate::scan::{Request, Scan};
use caravel_scheduler::Config;
use caravel_scheduler::cache::deadline::Deadline;
use caravel_scheduler::failover::Simulation;
use caravel_store::Snapshot;
pub use machine::Voter;
pub use report::{Impact, MachineReport, Outcome, Report};
use std::collections::BTreeSet;

/// The most impacts that a report lists, for all machines together.
const MAX_IMPACTS: usize = 5000;
const MAX_IMPACTS_PER_MACHINE: usize = 500;

/// The parameters of a prediction.
pub struct Question<'a> {
    /// The machine whose failure is assumed. `None` predicts the failure of each machine in turn.
    pub machine: Option<&'a str>,
    pub voters: &'a [Voter],
    pub scheduler: &'a Config,
    /// Limits only the simulated scheduling. The other checks continue after this deadline.
    pub deadline: Deadline,
}

/// Predicts the failures. The requesting user must be allowed to list all nodes and pods. This
/// function blocks, at most until `request.is_overdue` returns true.
pub fn predict(snapshot: &Snapshot, request: &Request<'_>, question: &Question<'_>) -> Report {
    let catalog = snapshot.catalog();
    // All objects are read through the scan, which enforces the user's permissions and a limit on
    // the work.
    let scan = Scan::new(snapshot, &catalog, request);
    let mut machines = machine::all(&scan, question.voters);
    let volumes = data::Volumes::read(&scan, &mut machines);
    machines.retain(|machine| question.machine.is_none_or(|name| name == machine.name));
    // Failed machines come first, in case the scan reaches its limit of work or time.
    machines.sort_by_key(|machine| !machine.is_down);
    let mut simulation = Simulation::new(snapshot, question.scheduler, question.deadline);
    let mut reports = Vec::new();
    let mut impacts_left = MAX_IMPACTS;
    for machine in &machines {
        let quorum = quorum::impact(machine, question.voters);
        let has_quorum = quorum
            .as_ref()
            .is_none_or(|impact| impact.outcome != Outcome::QuorumLost);
        let mut impacts =
            workloads::impacts(&scan, machine, &volumes, simulation.as_mut(), has_quorum);
        impacts.extend(volumes.impacts(&scan, machine));
        impacts.extend(quorum);
        if scan.is_exhausted() {
            break;
        }
        let report =
            MachineReport::new(machine, impacts, impacts_left.min(MAX_IMPACTS_PER_MACHINE));
        impacts_left -= report.impacts.len();
        reports.push(report);
    }
    // Report what the scan could not read.
    let unread = scan.into_unread_report();
    let forbidden = unread
        .forbidden
        .iter()
        .map(|resource| format!("you may not list {resource}"));
    let mut incomplete = BTreeSet::from_iter(forbidden.chain(unread.incomplete));
    if reports.len() < machines.len() {
        incomplete.insert(format!(
            "{} machine(s) were left out",
            machines.len() - reports.len()
        ));
    }
    Report {
        machines: reports,
        incomplete,
    }
}
