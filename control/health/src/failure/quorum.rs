//! Decides whether a majority of the Raft voters remains if one machine fails.

use super::machine::{Machine, Voter};
use super::report::{Impact, Outcome};
use crate::report::{Reference, count};

/// The impact of the machine's failure on the quorum, or `None` if the machine runs no voter.
pub(super) fn impact(machine: &Machine, voters: &[Voter]) -> Option<Impact> {
    let machine_voter = voters.iter().find(|voter| machine.runs(voter))?;
    // If the machine is up, its failure is hypothetical, and its voter is counted as lost. If the
    // machine is already down, that means only that its Node has stopped reporting. Its server may
    // still run, so its voter remains if it is reachable.
    let remains = |voter: &&Voter| voter.is_reachable && (machine.is_down || !machine.runs(voter));
    let remaining = voters.iter().filter(remains).count();
    let needed = voters.len() / 2 + 1;
    let about = Reference {
        namespace: String::new(),
        name: machine_voter.name.clone(),
        kind: "Server".to_owned(),
        resource: String::new(),
    };
    let mut detail = format!(
        "That leaves {remaining} of {}, and the quorum is {needed}.",
        count(voters.len(), "voter")
    );
    if remaining >= needed {
        return Some(Impact::new(
            Outcome::QuorumHolds,
            about,
            &detail,
            String::new(),
        ));
    }
    detail += " No pod is replaced, and pods with fencing stop on all nodes.";
    let remedy = if voters.iter().all(|voter| voter.is_reachable) {
        "run servers on three machines, and keep snapshots on another machine"
    } else {
        "start or replace the unreachable servers"
    };
    Some(Impact::new(
        Outcome::QuorumLost,
        about,
        &detail,
        remedy.to_owned(),
    ))
}
