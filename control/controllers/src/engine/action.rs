//! Actions, the writes that a controller can request. A plan is a list of them, and one executor
//! applies every plan.
//!
//! Actions are values that can be printed and compared. They carry the revision or UID that they
//! were decided on as a precondition, so a stale decision is refused and the key is reconciled
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, iter};

use caravel_api::{Kind, NodeName, ObjectMetaExt, ObjectName, ResourceTypeRef, Revision, Uid};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeSpec};
use serde_json::Value;

use crate::engine::events::EventRecord;
use crate::engine::payload::Payload;

/// What becomes of the dependents of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    Background,
    Foreground,
    Orphan,
}

/// How an object is to be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    /// Delete only the object that has this uid; empty: whichever has the name.
    pub uid: Uid,
    pub grace_seconds: Option<i64>,
    pub propagation: Option<Propagation>,
    /// Delete only at this revision.
    pub revision: Option<Revision>,
}

/// Which event (reason and message) tells how an action ended. `{name}` in `done` is the object's name, `{error}` in
/// `failed` the refusal; an empty reason tells nothing.
#[derive(Clone, Debug, PartialEq)]
pub struct Note {
    pub about: ObjectReference,
    pub done: (&'static str, String),
    pub failed: (&'static str, String),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// Deletes what they hold in a namespace; refused while anything remains.
    Empty { namespace: String },
    /// Takes an owner off its dependents there; refused unless all were reached.
    Orphan { owner: Uid },
    /// Deletes what has no owner any more.
    Collect,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// `object` has metadata.name or metadata.generateName.
    Create {
        resource_type: ResourceTypeRef,
        namespace: String,
        object: Payload,
        note: Option<Note>,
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
        note: Option<Note>,
    },
    /// Writes a CertificateSigningRequest's conditions (`approval`).
    Approve { name: ObjectName, object: Value },
    /// An empty patch, which stores the object in its kind's current storage version.
    Rewrite {
        resource_type: ResourceTypeRef,
        name: ObjectName,
    },
    /// Work on the objects of extension servers, which no snapshot shows.
    Extensions(Operation),
    /// Takes finalizers out of a namespace's spec (`namespaces/<name>/finalize`).
    Finalize { namespace: String, object: Value },
    /// `uid`: only the pod that was looked at.
    Bind {
        pod: ObjectName,
        uid: Uid,
        node: NodeName,
    },
    /// Has a node make a directory, and creates the volume that lies in it. Until then `spec.local.path` is only its name.
    /// For a stored volume, resizes it.
    Provision { node: NodeName, volume: Value },
    /// Has a node remove such a directory, if it is there.
    Discard { node: NodeName, path: String },
    /// Has a node create or delete a volume's directory on a shared file system. Refused as a conflict while that is in progress.
    SharedDirectory {
        node: NodeName,
        volume: Box<PersistentVolumeSpec>,
        exists: bool,
    },
    /// A create or an update that is built when its turn comes.
    Deferred(Deferred),
    /// Actions on which the rest of the plan does not depend, so their refusal does not stop it. See [`Plan::isolate`].
    Isolated(Vec<Action>),
    /// Never reaches a hand: the recorder turns it into writes of Events.
    Emit(EventRecord),
}

/// Which neighbours in a plan an action is sent together with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Batching {
    /// In batches of 1, 2, 4, ... that stop at the first refusal.
    Create,
    Delete,
    /// There may be hundreds in a plan, and none depends on another.
    PodUpdate,
    Alone,
}

/// An action that is built when its turn comes; `deferred` has the constructors.
#[derive(Clone)]
pub struct Deferred {
    pub(crate) batching: Batching,
    /// It is built only during a turn for large objects.
    pub(crate) is_large: bool,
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
            note: None,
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

    /// Deletes exactly this object, by its uid, with the kind's own propagation.
    pub fn delete<K: Kind>(object: &K) -> Self {
        let uid = Uid::from(object.metadata().uid());
        Action::Delete {
            resource_type: K::resource_type().into(),
            name: name_of(object),
            how: Deletion {
                uid,
                ..Deletion::default()
            },
            note: None,
        }
    }

    pub fn provision(node: &str, volume: &PersistentVolume) -> Self {
        Action::Provision {
            node: NodeName::new(node),
            volume: value(volume),
        }
    }

    pub fn noted(mut self, with: Note) -> Self {
        if let Action::Create { note, .. } | Action::Delete { note, .. } = &mut self {
            *note = Some(with);
        }
        self
    }
}

/// The actions in their order, with isolated ones in place of their group.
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

/// An object as it goes to the API, `apiVersion` and `kind` included.
fn value<K: Kind>(object: &K) -> Value {
    caravel_codec::to_value(object)
}

pub fn name_of<K: Kind>(object: &K) -> ObjectName {
    let metadata = object.metadata();
    ObjectName::new(metadata.namespace().to_owned(), metadata.name().to_owned())
}

/// A reference to `object`, as events and notes carry it.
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

/// One line, as tests and traces show it.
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

/// What is to be done, in order, and when to look again even if nothing changes.
///
/// Consecutive creates are carried out in batches of 1, 2, 4, ... and end at the first batch in which one fails
/// (upstream's slow start); consecutive deletes go together, and so do updates of pods. An action that fails ends the plan, unless it is
/// [isolated](Plan::isolate).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub actions: Vec<Action>,
    pub again_at: Option<Timestamp>,
    /// What the next look is to know of attempts, by a name of the controller's choice.
    pub tried: BTreeMap<String, Attempts>,
    /// What it waits for. The next decision on the same key is told for how long already ([`crate::Outcomes::waited`]).
    pub waits: BTreeSet<String>,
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

    /// Adds actions on which no later one depends. A refusal among them stops only the rest of them.
    pub fn isolate(&mut self, actions: impl IntoIterator<Item = Action>) {
        let actions = flattened(actions);
        if !actions.is_empty() {
            self.push(Action::Isolated(actions));
        }
    }

    /// Adds actions on which no other one depends.
    pub fn isolate_each(&mut self, actions: impl IntoIterator<Item = Action>) {
        let mut rest = actions.into_iter().peekable();
        while let Some(first) = rest.next() {
            // All actions of such a batch are attempted anyway.
            let batching = first.batching();
            let is_batch = matches!(batching, Batching::Delete | Batching::PodUpdate);
            let others =
                iter::from_fn(|| rest.next_if(|next| is_batch && next.batching() == batching));
            self.isolate(iter::once(first).chain(others));
        }
    }

    /// Adds the status of a plan's owner. It is last, so that it delays nothing, unless the previous plan was refused: then it is
    /// first, because it reports the refusal.
    pub fn report(&mut self, status: Action, after_refusal: bool) {
        if after_refusal {
            self.actions.insert(0, Action::Isolated(vec![status]));
        } else {
            self.push(status);
        }
    }

    /// Looks again at `at`, or sooner if that was wanted already.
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
