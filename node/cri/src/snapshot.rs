//! Finds sandboxes and containers by a prefix of their ID, and by filters.

use std::sync::Arc;

use caravel_kubelet::cri;
use tonic::Status;

use crate::container::Container;
use crate::sandbox::{Labels, Sandbox};

/// The node's sandboxes and containers at one moment.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub sandboxes: Vec<Arc<Sandbox>>,
    pub containers: Vec<Container>,
}

/// The only item whose ID starts with `prefix`. `kind` names the type of the items in errors.
pub(crate) fn by_prefix<'a, T>(
    kind: &str,
    items: &'a [T],
    id: impl Fn(&T) -> &str,
    prefix: &str,
) -> Result<&'a T, Status> {
    if prefix.is_empty() {
        return Err(Status::invalid_argument(format!("the {kind} ID is empty")));
    }
    let mut found = items.iter().filter(|item| id(item).starts_with(prefix));
    match (found.next(), found.next()) {
        (Some(item), None) => Ok(item),
        (Some(_), Some(_)) => Err(Status::invalid_argument(format!(
            "more than one {kind} has an ID that starts with \"{prefix}\""
        ))),
        (None, _) => Err(Status::not_found(format!(
            "{kind} \"{prefix:.100}\" not found"
        ))),
    }
}

fn has_labels(wanted: &Labels, labels: impl FnOnce() -> Labels) -> bool {
    if wanted.is_empty() {
        return true;
    }
    let labels = labels();
    (wanted.iter()).all(|(key, value)| labels.get(key) == Some(value))
}

impl Snapshot {
    pub fn sandbox(&self, prefix: &str) -> Result<&Arc<Sandbox>, Status> {
        by_prefix("sandbox", &self.sandboxes, |sandbox| &sandbox.id, prefix)
    }

    pub fn container(&self, prefix: &str) -> Result<&Container, Status> {
        by_prefix("container", &self.containers, Container::id, prefix)
    }

    pub fn running_container(&self, prefix: &str) -> Result<&Container, Status> {
        let container = self.container(prefix)?;
        // Only a running container has a PID.
        if container.pid().is_none() {
            let message = format!("container {} is not running", container.id());
            return Err(Status::failed_precondition(message));
        }
        Ok(container)
    }

    pub fn ready_sandbox(&self, prefix: &str) -> Result<&Arc<Sandbox>, Status> {
        let sandbox = self.sandbox(prefix)?;
        if sandbox.state() != cri::SandboxState::Ready {
            let message = format!("sandbox {} is not ready", sandbox.id);
            return Err(Status::failed_precondition(message));
        }
        Ok(sandbox)
    }

    pub fn containers_of<'a>(
        &'a self,
        sandbox: &'a Sandbox,
    ) -> impl Iterator<Item = &'a Container> {
        (self.containers.iter()).filter(|container| container.sandbox.id == sandbox.id)
    }

    /// The sandboxes that match `filter`. An ambiguous ID prefix selects nothing, so that a script does not act on the wrong pod.
    pub fn select_sandboxes(&self, filter: &cri::SandboxFilter) -> Vec<&Arc<Sandbox>> {
        let id = self.sandbox(&filter.id).ok().map(|sandbox| &sandbox.id);
        let selected = self.sandboxes.iter().filter(|sandbox| {
            (filter.id.is_empty() || id == Some(&sandbox.id))
                && (filter.state).is_none_or(|wanted| wanted.state == i32::from(sandbox.state()))
                && has_labels(&filter.labels, || sandbox.labels())
        });
        selected.collect()
    }

    pub fn select_containers(&self, filter: &cri::ContainerFilter) -> Vec<&Container> {
        let id = self.container(&filter.id).ok().map(Container::id);
        let sandbox = self.sandbox(&filter.sandbox_id).ok();
        let sandbox = sandbox.map(|sandbox| &sandbox.id);
        let selected = self.containers.iter().filter(|container| {
            let state = i32::from(container.cri_state());
            (filter.id.is_empty() || id == Some(container.id()))
                && (filter.sandbox_id.is_empty() || sandbox == Some(&container.sandbox.id))
                && filter.state.is_none_or(|wanted| wanted.state == state)
                && has_labels(&filter.labels, || container.labels())
        });
        selected.collect()
    }
}
