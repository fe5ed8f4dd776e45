//! Finds the running containers' mounts of a volume, and decides which of those mounts are *lost*.
//! A mount is lost if it has gone stale, for example because its network file system was remounted.
//! Only a restart of the container repairs a lost mount.

use std::collections::BTreeSet;
use std::io;

use caravel_node_state::pods::PodView;
use caravel_runtime::{ContainerState, Runtime};
use caravel_volumes::health::{ContainerMount, MountState};

use crate::container::spec::absolute;
use crate::pod::plan::order;

/// Identifies a container that mounts the volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ContainerRef {
    pub name: String,
    pub id: String,
}

/// A running container that can read a network volume again only if it restarts.
#[derive(Debug)]
pub(crate) struct LostMount {
    pub holder: ContainerRef,
    pub volume: String,
}

/// Returns the volume's mounts in running containers, and the container of each. Ephemeral containers are left out, because they never
/// restart and the pod does not depend on them.
pub(super) async fn of_volume(
    runtime: &dyn Runtime,
    view: &PodView,
    volume: &str,
) -> (Vec<ContainerRef>, Vec<ContainerMount>) {
    let mut found = Vec::new();
    // `view` has the pod, and the agent's last known state of each container.
    let containers = Vec::from_iter(view.pod.spec.iter().flat_map(order::containers));
    for (container, _) in containers {
        let mounts = container.volume_mounts.iter().flatten();
        let mounts = Vec::from_iter(mounts.filter(|mount| mount.name == volume));
        let known = view.containers.get(&container.name);
        let running = known.filter(|known| known.running && !mounts.is_empty());
        let Some(id) = running.and_then(|known| known.id.as_ref()) else {
            continue;
        };
        let Ok(ContainerState::Running(started)) = runtime.state(id).await else {
            continue;
        };
        for mount in mounts {
            let holder = ContainerRef {
                name: container.name.clone(),
                id: id.clone(),
            };
            let mut sub_paths = mount.sub_path.iter().chain(&mount.sub_path_expr);
            let mount = ContainerMount {
                pid: started.pid,
                path: absolute(&mount.mount_path),
                is_sub_path: sub_paths.any(|path| !path.is_empty()),
            };
            found.push((holder, mount));
        }
    }
    found.into_iter().unzip()
}

/// Describes the first container that cannot read the volume.
pub(super) fn describe(states: &[(ContainerRef, MountState)]) -> Option<String> {
    states
        .iter()
        .find_map(|(ContainerRef { name, .. }, state)| {
            let why = match state {
                MountState::Readable => return None,
                MountState::Failing(errno) => io::Error::from_raw_os_error(*errno).to_string(),
                MountState::Lost => "its mount is stale".to_owned(),
            };
            Some(format!("cannot be read in container {name}: {why}"))
        })
}

/// The containers whose mounts were lost at the last check.
#[derive(Default)]
pub(super) struct PreviouslyLost(BTreeSet<ContainerRef>);

impl PreviouslyLost {
    /// Returns the containers whose mounts were lost in both this check and the previous one. One check is not enough, because an NFS
    /// server that is starting may reject valid file handles for a moment.
    pub fn confirm(&mut self, states: &[(ContainerRef, MountState)]) -> Vec<ContainerRef> {
        let lost = states
            .iter()
            .filter(|(_, state)| *state == MountState::Lost);
        let before = std::mem::replace(
            &mut self.0,
            lost.map(|(holder, _)| holder.clone()).collect(),
        );
        self.0.intersection(&before).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::MountState::{Failing, Lost, Readable};
    use super::*;

    #[test]
    fn a_container_is_reported_at_once_and_restarted_after_two_checks() {
        const EIO: i32 = 5;
        let mut previously_lost = PreviouslyLost::default();
        // The rows are consecutive checks. Each has the container's ID, the state of its mount, and
        // whether the container is restarted.
        for (id, state, restarts) in [
            ("1", Lost, false),
            ("1", Readable, false),
            ("1", Lost, false),
            ("1", Lost, true),
            // The restarted container has a new ID, so its count starts again.
            ("2", Lost, false),
            ("2", Failing(EIO), false),
            ("2", Failing(EIO), false),
        ] {
            let holder = ContainerRef {
                name: "main".into(),
                id: id.into(),
            };
            let states = [(holder, state)];
            assert_eq!(!previously_lost.confirm(&states).is_empty(), restarts);
            assert_eq!(describe(&states).is_some(), state != Readable);
        }
    }
}
