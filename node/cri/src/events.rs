//! Delivers the events of `GetContainerEvents` from the runtime to subscribers, in order.
//!
//! The runtime publishes *transitions*, which may arrive twice or out of order. A [`Tracker`] turns
//! them into one event for each *stage* that a container or sandbox passes: Created, Started,
//! Stopped and Deleted. In this example, a container's exit arrives after its removal:
//!
//! ```text
//! transition   events
//! Started      Created, Started
//! Removed      Stopped, Deleted   (the exit has not been reported yet)
//! Exited       (no event: the container is already deleted)
//! ```
//!
//! Publishing never waits. A subscriber that falls behind is dropped.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_kubelet::cri;
pub use caravel_kubelet::cri::container_event::Type as Stage;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::container::Container;
use crate::sandbox::{Sandbox, nanos, sandbox_id};
use crate::snapshot::Snapshot;

pub(crate) const MAX_SUBSCRIBERS: usize = 32;
/// The number of transitions that may be queued for one subscriber.
pub(crate) const MAX_QUEUED_TRANSITIONS: usize = 1024;
const STAGES: [Stage; 4] = [
    Stage::Created,
    Stage::Started,
    Stage::Stopped,
    Stage::Deleted,
];

/// A change that the runtime has made. A change may be reported twice, and a container's exit may
/// arrive before its start or after its removal. `pod` is the pod's UID, and `id` is the
/// container's ID.
#[derive(Clone, Debug)]
pub enum Transition {
    SandboxCreated { pod: String },
    SandboxRemoved { pod: String },
    Started { pod: String, id: String },
    Exited { id: String },
    Removed { id: String },
}

/// Broadcasts transitions to the subscribers.
#[derive(Clone, Default)]
pub struct Feed(Arc<Mutex<Vec<mpsc::Sender<Transition>>>>);

impl Feed {
    pub fn publish(&self, transition: impl Fn() -> Transition) {
        (self.0.lock()).retain(|subscriber| subscriber.try_send(transition()).is_ok());
    }

    /// Returns `None` if there are too many subscribers. The channel closes if it overflows.
    pub fn subscribe(&self) -> Option<mpsc::Receiver<Transition>> {
        let mut subscribers = self.0.lock();
        subscribers.retain(|subscriber| !subscriber.is_closed());
        (subscribers.len() < MAX_SUBSCRIBERS).then(|| {
            let (sender, receiver) = mpsc::channel(MAX_QUEUED_TRANSITIONS);
            subscribers.push(sender);
            receiver
        })
    }
}

/// An event, before the statuses of its pod are added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub pod: String,
    pub id: String,
    pub stage: Stage,
}

/// Maps the ID of each sandbox and container to its pod's UID and its last reported stage. With
/// that, a subscriber gets each stage once and in order.
pub struct Tracker(BTreeMap<String, (String, Stage)>);

fn stage_of(container: &Container) -> Option<Stage> {
    match container.cri_state() {
        cri::ContainerState::Created => None,
        cri::ContainerState::Running => Some(Stage::Started),
        cri::ContainerState::Exited | cri::ContainerState::Unknown => Some(Stage::Stopped),
    }
}

impl Tracker {
    /// Starts from the current state. Stages that existing sandboxes and containers have already passed produce no events.
    pub fn new(snapshot: &Snapshot) -> Self {
        // A sandbox has no `runtime` if only its containers from before a reboot are left.
        let sandboxes = snapshot
            .sandboxes
            .iter()
            .filter(|sandbox| sandbox.runtime.is_some());
        let sandboxes =
            sandboxes.map(|sandbox| (sandbox.id.clone(), (sandbox.uid.clone(), Stage::Started)));
        let containers = snapshot.containers.iter().filter_map(|container| {
            let pod = container.sandbox.uid.clone();
            Some((container.id().to_owned(), (pod, stage_of(container)?)))
        });
        Self(sandboxes.chain(containers).collect())
    }

    /// The IDs of a pod's containers.
    pub fn containers_of(&self, pod: &str) -> Vec<String> {
        let sandbox = sandbox_id(pod);
        let own = (self.0.iter()).filter(|(id, (uid, _))| uid == pod && **id != sandbox);
        own.map(|(id, _)| id.clone()).collect()
    }

    pub fn apply(&mut self, transition: Transition) -> Vec<Event> {
        match transition {
            Transition::SandboxCreated { pod } => {
                self.advance(&sandbox_id(&pod), Some(&pod), Stage::Created)
            }
            Transition::SandboxRemoved { pod } => {
                self.advance(&sandbox_id(&pod), None, Stage::Deleted)
            }
            // A sandbox counts as started when its first container starts, because only then is the
            // sandbox known to have its network.
            Transition::Started { pod, id } => [sandbox_id(&pod), id]
                .iter()
                .flat_map(|id| self.advance(id, Some(&pod), Stage::Started))
                .collect(),
            Transition::Exited { id } => self.advance(&id, None, Stage::Stopped),
            Transition::Removed { id } => self.advance(&id, None, Stage::Deleted),
        }
    }

    /// Moves `id` to the stage `to`, and returns an event for each stage that it passes. An unknown ID is ignored unless `pod` is given.
    fn advance(&mut self, id: &str, pod: Option<&str>, to: Stage) -> Vec<Event> {
        let (pod, from) = match (self.0.remove(id), pod) {
            (Some((pod, from)), _) => (pod, Some(from)),
            (None, Some(pod)) => (pod.to_owned(), None),
            (None, None) => return Vec::new(),
        };
        if to != Stage::Deleted {
            // A late transition must not move the stage back.
            let latest = from.map_or(to, |from| from.max(to));
            self.0.insert(id.to_owned(), (pod.clone(), latest));
        }
        let passed = STAGES
            .into_iter()
            .filter(|stage| from.is_none_or(|from| from < *stage) && *stage <= to);
        let event = |stage| Event {
            pod: pod.clone(),
            id: id.to_owned(),
            stage,
        };
        passed.map(event).collect()
    }
}

impl Event {
    /// Builds the CRI message, with the pod's statuses from `snapshot`. If the sandbox no longer
    /// exists, its status has only its ID and the pod's UID.
    pub fn message(self, snapshot: &Snapshot, now: Timestamp) -> cri::ContainerEvent {
        let sandbox = snapshot
            .sandboxes
            .iter()
            .find(|sandbox| sandbox.uid == self.pod);
        let containers = sandbox
            .iter()
            .flat_map(|sandbox| snapshot.containers_of(sandbox));
        let deleted = Sandbox {
            id: sandbox_id(&self.pod),
            uid: self.pod.clone(),
            ..Sandbox::default()
        };
        cri::ContainerEvent {
            id: self.id,
            r#type: self.stage.into(),
            created_at: nanos(now),
            sandbox: Some(sandbox.map_or(&deleted, |sandbox| sandbox).status()),
            containers: containers.map(|container| container.status(None)).collect(),
        }
    }
}
