//! The result of a reconcile. A controller does not write to the API itself. It returns a [`Plan`],
//! which lists the writes ([`Action`]s), and an executor sends them to the API server.
//!
//! An action that fails is said to be *refused*. Actions carry the revision or the UID that the
//! controller read, so one that is based on stale data is refused. The controller's *key* (the
//! object's namespace and name) is then reconciled again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, iter};

use caravel_api::{Kind, NodeName, ObjectMetaExt, ObjectName, ResourceTypeRef, Revision, Uid};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeSpec};
use serde_json::Value;

use crate::engine::events::EventRecord;
use crate::engine::writes::payload::Payload;

/// The propagation policy of a deletion, which decides what happens to the object's dependents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    Background,
    Foreground,
    Orphan,
}

/// The preconditions and options of a deletion, as in `DeleteOptions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    /// The UID that the object must have. If it is empty, any object with the name is deleted.
    pub uid: Uid,
    pub grace_seconds: Option<i64>,
    pub propagation: Option<Propagation>,
    /// The revision (`resourceVersion`) that the object must have.
    pub revision: Option<Revision>,
}

/// The Events that report an action's success or failure, each as a reason and a message. `{name}`
/// in `on_success` is replaced by the object's name, and `{error}` in `on_failure` by the error. An
/// empty reason emits no Event.
#[derive(Clone, Debug, PartialEq)]
pub struct WriteEvents {
    /// The object that the Events are about (`involvedObject`).
    pub about: ObjectReference,
    pub on_success: (&'static str, String),
    pub on_failure: (&'static str, String),
}

/// A cleanup of the objects that are stored in extension (aggregated) API servers.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// Deletes the extension servers' objects in a namespace. It is refused while any remain.
    Empty { namespace: String },
    /// Removes an owner reference from the extension servers' objects. It is refused unless all of
    /// these servers were reached.
    Orphan { owner: Uid },
    /// Deletes the extension servers' objects whose owners no longer exist.
    Collect,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// `object` has `metadata.name` or `metadata.generateName`.
    Create {
        resource_type: ResourceTypeRef,
        namespace: String,
        object: Payload,
        events: Option<WriteEvents>,
    },
    /// `object` carries the resourceVersion it was read at.
    Update {
        resource_type: ResourceTypeRef,
        name: ObjectName,
        object: Payload,
    },
    UpdateStatus {
        resource_type: ResourceTypeRef,
        name: ObjectName,
        object: Payload,
    },
    Delete {
        resource_type: ResourceTypeRef,
        name: ObjectName,
        how: Deletion,
        events: Option<WriteEvents>,
    },
    /// Writes a CertificateSigningRequest's conditions (`approval`).
    Approve { name: ObjectName, object: Value },
    /// An empty patch, which stores the object in its kind's current storage version.
    Rewrite {
        resource_type: ResourceTypeRef,
        name: ObjectName,
    },
    /// A cleanup of the objects of extension API servers, which are not in this cluster's
    /// datastore.
    Extensions(Operation),
    /// Removes finalizers from a namespace's spec (`namespaces/<name>/finalize`).
    Finalize { namespace: String, object: Value },
    /// Binds a pod to a node. `uid` is a precondition, so that a newer pod with the same name is not bound.
    Bind {
        pod: ObjectName,
        uid: Uid,
        node: NodeName,
    },
    /// Creates a directory on a node, and then the local PersistentVolume for it. In `volume`,
    /// `spec.local.path` is only the directory's name, and not its full path. If the
    /// PersistentVolume already exists, it is resized.
    Provision { node: NodeName, volume: Value },
    /// Removes a provisioned directory from a node, if it exists.
    Discard { node: NodeName, path: String },
    /// Asks a node to create (if `exists` is true) or to delete a volume's directory on a shared
    /// file system. The action is refused with a conflict while that is in progress.
    SharedDirectory {
        node: NodeName,
        volume: Box<PersistentVolumeSpec>,
        exists: bool,
    },
    /// A create or an update whose object is built only when its batch is executed.
    Deferred(Deferred),
    /// Actions on which the rest of the plan does not depend, so their refusal does not stop the
    /// plan. See [`Plan::isolate`].
    Isolated(Vec<Action>),
    /// Records an Event. This action goes to the event recorder, and never to the executor.
    Emit(EventRecord),
}

/// Consecutive actions of a plan that have the same `Batching` are sent concurrently, unless it is `Alone`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Batching {
    /// Creates are sent in batches of 1, 2, 4 and so on, and no further batch follows a refusal.
    Create,
    Delete,
    /// A plan may have hundreds of pod updates, and none depends on another.
    PodUpdate,
    Alone,
}

/// An action that is built only when its batch is executed. The module `deferred` has the constructors.
#[derive(Clone)]
pub struct Deferred {
    pub(crate) batching: Batching,
    /// Whether the object is large. To bound memory, only a few plans at a time build such objects.
    pub(crate) is_large: bool,
    /// Whether the object is slow to encode, so that its plan must run off the async workers.
    pub(crate) is_offloaded: bool,
    pub(crate) build: Arc<dyn Fn() -> Action + Send + Sync>,
}

impl Deferred {
    pub fn build(&self) -> Action {
        (self.build)()
    }
}

impl PartialEq for Deferred {
    fn eq(&self, other: &Self) -> bool {
        self.build() == other.build()
    }
}

impl fmt::Debug for Deferred {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.build().fmt(f)
    }
}

impl Action {
    pub fn create<K: Kind>(object: &K) -> Self {
        let namespace = object.metadata().namespace().to_owned();
        Action::Create {
            resource_type: K::resource_type().into(),
            namespace,
            object: Payload::of(object),
            events: None,
        }
    }

    pub fn update<K: Kind>(object: &K) -> Self {
        Action::Update {
            resource_type: K::resource_type().into(),
            name: name_of(object),
            object: Payload::of(object),
        }
    }

    pub fn update_status<K: Kind>(object: &K) -> Self {
        Action::UpdateStatus {
            resource_type: K::resource_type().into(),
            name: name_of(object),
            object: Payload::of(object),
        }
    }

    pub fn approve<K: Kind>(request: &K) -> Self {
        Action::Approve {
            name: name_of(request),
            object: value(request),
        }
    }

    /// Deletes this object, with its UID as a precondition and its kind's default propagation policy.
    pub fn delete<K: Kind>(object: &K) -> Self {
        let uid = Uid::from(object.metadata().uid());
        Action::Delete {
            resource_type: K::resource_type().into(),
            name: name_of(object),
            how: Deletion {
                uid,
                ..Deletion::default()
            },
            events: None,
        }
    }

    pub fn provision(node: &str, volume: &PersistentVolume) -> Self {
        Action::Provision {
            node: NodeName::new(node),
            volume: value(volume),
        }
    }

    /// Attaches the Events that report the result of a create or a delete. Other actions are left
    /// unchanged.
    pub fn with_events(mut self, with: WriteEvents) -> Self {
        if let Action::Create { events, .. } | Action::Delete { events, .. } = &mut self {
            *events = Some(with);
        }
        self
    }
}

/// Replaces each [`Action::Isolated`] by the actions in it, and keeps their order.
pub fn flattened(actions: impl IntoIterator<Item = Action>) -> Vec<Action> {
    let mut flat = Vec::new();
    for action in actions {
        match action {
            Action::Isolated(group) => flat.extend(group),
            single => flat.push(single),
        }
    }
    flat
}

/// Encodes an object as JSON, including `apiVersion` and `kind`.
fn value<K: Kind>(object: &K) -> Value {
    caravel_codec::to_value(object)
}

pub fn name_of<K: Kind>(object: &K) -> ObjectName {
    let metadata = object.metadata();
    ObjectName::new(metadata.namespace().to_owned(), metadata.name().to_owned())
}

/// A reference to `object`, for an Event's `involvedObject`.
pub fn reference<K: Kind>(object: &K) -> ObjectReference {
    let metadata = object.metadata();
    ObjectReference {
        api_version: Some(K::resource_type().api_version()),
        kind: Some(K::resource_type().kind.to_string()),
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        resource_version: metadata.resource_version.clone(),
        uid: metadata.uid.clone(),
        field_path: None,
    }
}

/// Formats the action as one line, for tests and logs.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Create {
                resource_type,
                namespace,
                object,
                ..
            } => {
                let name = match (object.name(), object.generate_name()) {
                    (Some(name), _) => name.to_owned(),
                    (None, base) => format!("{}*", base.unwrap_or_default()),
                };
                write!(
                    f,
                    "create {} {}",
                    resource_type.singular,
                    ObjectName::new(namespace.clone(), name)
                )
            }
            Action::Update {
                resource_type,
                name,
                ..
            } => write!(f, "update {} {name}", resource_type.singular),
            Action::UpdateStatus {
                resource_type,
                name,
                ..
            } => write!(f, "status {} {name}", resource_type.singular),
            Action::Delete {
                resource_type,
                name,
                how,
                ..
            } => {
                write!(f, "delete {} {name}", resource_type.singular)?;
                match how.propagation {
                    Some(propagation) => {
                        write!(f, " {}", format!("{propagation:?}").to_lowercase())
                    }
                    None => Ok(()),
                }
            }
            Action::Extensions(Operation::Empty { namespace }) => {
                write!(f, "empty extensions of {namespace}")
            }
            Action::Extensions(Operation::Orphan { owner }) => {
                write!(f, "orphan extensions of {owner}")
            }
            Action::Extensions(Operation::Collect) => write!(f, "collect extensions"),
            Action::Approve { name, .. } => write!(f, "approve {name}"),
            Action::Rewrite {
                resource_type,
                name,
            } => write!(f, "rewrite {} {name}", resource_type.singular),
            Action::Finalize { namespace, .. } => write!(f, "finalize namespace {namespace}"),
            Action::Bind { pod, node, .. } => write!(f, "bind {pod} to {node}"),
            Action::Provision { node, volume } => {
                let name = volume["metadata"]["name"].as_str().unwrap_or_default();
                write!(f, "provision {name} on {node}")
            }
            Action::Discard { node, path } => write!(f, "discard {path} on {node}"),
            Action::SharedDirectory { node, exists, .. } => {
                let verb = if *exists { "provision" } else { "discard" };
                write!(f, "{verb} a shared directory on {node}")
            }
            Action::Deferred(deferred) => write!(f, "{}", deferred.build()),
            Action::Isolated(actions) => {
                let lines = Vec::from_iter(actions.iter().map(Action::to_string));
                f.write_str(&lines.join("\n"))
            }
            Action::Emit(record) => write!(f, "event {record}"),
        }
    }
}

/// The result of a reconcile: the writes to apply, in order, and when to reconcile again even if nothing changes.
///
/// Consecutive creates are sent in batches of 1, 2, 4, ... and stop after the first batch in which one fails
/// (upstream's slow start). Consecutive deletes are sent concurrently, and so are updates of pods. A refused action
/// stops the plan, unless it is [isolated](Plan::isolate).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub actions: Vec<Action>,
    pub again_at: Option<Timestamp>,
    /// Counters of attempts, for a controller that implements its own back-off. The controller
    /// chooses their names. The next reconcile of the key receives them in
    /// [`crate::Outcomes::counters`].
    pub counters: BTreeMap<String, Attempts>,
    /// The names of the timers to start or to keep running. A timer runs as long as every plan of
    /// the key lists its name. The key's next reconcile reads the time from
    /// [`crate::Outcomes::timer_elapsed`].
    pub running_timers: BTreeSet<String>,
}

/// The number of consecutive attempts, and the time of the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempts {
    pub times: u32,
    pub last: Timestamp,
}

impl Plan {
    pub fn nothing() -> Self {
        Plan::default()
    }

    pub fn of(actions: Vec<Action>) -> Self {
        Plan {
            actions,
            ..Plan::default()
        }
    }

    pub fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Adds a group of actions on which the rest of the plan does not depend. If one is refused,
    /// the rest of the group is skipped, but the plan continues.
    pub fn isolate(&mut self, actions: impl IntoIterator<Item = Action>) {
        let actions = flattened(actions);
        if !actions.is_empty() {
            self.push(Action::Isolated(actions));
        }
    }

    /// Adds actions that are independent of each other and of the rest of the plan, so that a refusal stops nothing
    /// else.
    pub fn isolate_each(&mut self, actions: impl IntoIterator<Item = Action>) {
        let mut rest = actions.into_iter().peekable();
        while let Some(first) = rest.next() {
            // A batch of deletes or pod updates continues after a refusal anyway, so it can stay one group.
            let batching = first.batching();
            let is_batch = matches!(batching, Batching::Delete | Batching::PodUpdate);
            let others =
                iter::from_fn(|| rest.next_if(|next| is_batch && next.batching() == batching));
            self.isolate(iter::once(first).chain(others));
        }
    }

    /// Adds the status update of the reconciled object, normally last, so that it delays no write.
    ///
    /// If the previous plan was refused (`after_refusal`), the update comes first instead. It
    /// reports that error, and must be written even if the same action fails again.
    pub fn push_status(&mut self, status: Action, after_refusal: bool) {
        if after_refusal {
            self.actions.insert(0, Action::Isolated(vec![status]));
        } else {
            self.push(status);
        }
    }

    /// Requeues the key at `at`, unless an earlier time is already set.
    pub fn again(&mut self, at: Timestamp) {
        self.again_at = Some(self.again_at.map_or(at, |before| before.min(at)));
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for action in &self.actions {
            writeln!(f, "{action}")?;
        }
        match self.again_at {
            Some(at) => writeln!(f, "again at {at}"),
            None => Ok(()),
        }
    }
}
