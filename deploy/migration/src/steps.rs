//! Lists the steps that migrate a machine from k3s or kubeadm to Caravel, and the steps that revert
//! the migration. The steps depend on the machine's role (ADR 102). The `title` functions describe
//! each step. This module does no I/O.
//!
//! The user runs the migration on every machine, and the `Await` steps keep the machines in order:
//!
//! 1. The first server waits until all servers are ready. It then *freezes* the old cluster, which
//!    blocks writes, and exports the objects.
//! 2. Once all servers know of the export, each stops its old installation.
//! 3. The first server waits until all have stopped, and starts Caravel.
//! 4. The other servers then start Caravel. Only now do the nodes stop their old pods, and follow.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The server that exports the objects, and creates the new cluster.
    FirstServer,
    Server,
    Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Confirm,
    ImportImages,
    AwaitServers,
    Export,
    AwaitExport,
    /// Each server announces that it has seen the export finish, and waits until all servers have
    /// announced the same. If a server stopped earlier, the old cluster could lose its quorum, and
    /// the other servers could no longer learn of the export.
    Release,
    AwaitCaravel,
    StopOld,
    MoveVolumes,
    AwaitOldServers,
    StartCaravel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevertStep {
    StopCaravel,
    ReturnFiles,
    AwaitMachines,
    StartOld,
    /// Removes the admission policy that has blocked writes to the old cluster since the export.
    Unfreeze,
}

pub fn forward(role: Role) -> &'static [Step] {
    use Step::*;
    match role {
        Role::FirstServer => &[
            Confirm,
            ImportImages,
            AwaitServers,
            Export,
            Release,
            StopOld,
            MoveVolumes,
            AwaitOldServers,
            StartCaravel,
        ],
        Role::Server => &[
            Confirm,
            ImportImages,
            AwaitExport,
            Release,
            StopOld,
            MoveVolumes,
            AwaitCaravel,
            StartCaravel,
        ],
        Role::Node => &[
            Confirm,
            ImportImages,
            AwaitCaravel,
            StopOld,
            MoveVolumes,
            StartCaravel,
        ],
    }
}

/// Whether `step` may have had an effect, which is the case once all steps before it are done.
pub fn has_begun(role: Role, done: &[Step], step: Step) -> bool {
    let mut earlier = forward(role).iter().take_while(|other| **other != step);
    earlier.all(|other| done.contains(other))
}

/// The steps that undo a migration which has completed the steps in `done`.
pub fn backward(role: Role, done: &[Step]) -> Vec<RevertStep> {
    let is_server = role != Role::Node;
    let is_stopped = has_begun(role, done, Step::StopOld);
    // Each row is a step of the revert, and whether it is needed.
    let steps = [
        (
            RevertStep::StopCaravel,
            has_begun(role, done, Step::StartCaravel),
        ),
        (RevertStep::ReturnFiles, true),
        (RevertStep::AwaitMachines, is_stopped),
        (RevertStep::StartOld, is_stopped),
        (RevertStep::Unfreeze, is_server),
    ];
    let needed = steps.into_iter().filter(|(_, is_needed)| *is_needed);
    needed.map(|(step, _)| step).collect()
}

impl Step {
    pub fn title(self) -> &'static str {
        match self {
            Self::Confirm => "Confirming the migration",
            Self::ImportImages => "Importing containerd's images",
            Self::AwaitServers => "Waiting for the other servers",
            Self::Export => "Freezing and exporting the old cluster",
            Self::AwaitExport => "Waiting for the first server's export",
            Self::Release => "Telling the servers to stop",
            Self::AwaitCaravel => "Waiting for Caravel's API",
            Self::StopOld => "Stopping the old installation and its pods",
            Self::MoveVolumes => "Moving the local volumes",
            Self::AwaitOldServers => "Waiting for the old servers to stop",
            Self::StartCaravel => "Starting Caravel",
        }
    }
}

impl RevertStep {
    pub fn title(self) -> &'static str {
        match self {
            Self::StopCaravel => "Stopping Caravel and its pods",
            Self::ReturnFiles => "Moving the local volumes back",
            Self::AwaitMachines => "Waiting for Caravel to stop on all machines",
            Self::StartOld => "Starting the old installation",
            Self::Unfreeze => "Unfreezing the old cluster",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RevertStep::*;
    use super::*;

    #[test]
    fn a_revert_undoes_every_step_that_has_begun() {
        let all = [StopCaravel, ReturnFiles, AwaitMachines, StartOld, Unfreeze];
        // Each row has a role, the step during which the migration stopped, and the revert's steps.
        for (role, interrupted, expected) in [
            (
                Role::FirstServer,
                Step::Export,
                &[ReturnFiles, Unfreeze][..],
            ),
            (
                Role::FirstServer,
                Step::StopOld,
                &[ReturnFiles, AwaitMachines, StartOld, Unfreeze],
            ),
            (Role::FirstServer, Step::StartCaravel, &all[..]),
            (Role::Server, Step::Release, &[ReturnFiles, Unfreeze]),
            (
                Role::Server,
                Step::AwaitCaravel,
                &[ReturnFiles, AwaitMachines, StartOld, Unfreeze],
            ),
            (Role::Node, Step::AwaitCaravel, &[ReturnFiles]),
            (
                Role::Node,
                Step::StartCaravel,
                &[StopCaravel, ReturnFiles, AwaitMachines, StartOld],
            ),
        ] {
            let steps = forward(role).iter().copied();
            let done = Vec::from_iter(steps.take_while(|step| *step != interrupted));
            assert_eq!(backward(role, &done), expected, "{role:?} {interrupted:?}");
        }
    }
}
