//! The results of an object's previous reconcile, as values that its next reconcile can branch on.
//!
//! A reconcile returns a *plan*, which is a list of actions (writes). An action that fails is
//! *refused*.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::{ApiError, Kind, ObjectName, ResourceTypeRef};

use crate::engine::writes::action::{Action, Attempts, Operation};

/// The type of an [`Action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
    UpdateStatus,
    Delete,
    /// Writes the approval of a CertificateSigningRequest.
    Approve,
    /// Stores an object again, in its kind's current storage version.
    Rewrite,
    /// Deletes the objects that extension API servers have in a namespace.
    EmptyExtensions,
    /// Removes an owner reference from the objects of extension API servers.
    OrphanExtensions,
    /// Deletes the objects of extension API servers whose owners no longer exist.
    CollectExtensions,
    /// Removes finalizers from a namespace's spec.
    Finalize,
    /// Binds a pod to a node.
    Bind,
    /// Creates a volume's directory on a node.
    Provision,
    /// Deletes a volume's directory on a node.
    Discard,
    /// Records an Event.
    Emit,
}

/// An action without its payload.
#[derive(Clone, Debug, PartialEq)]
pub struct Attempt {
    pub verb: Verb,
    /// The kind and name of the target. It is set only for the verbs that work on any kind, and is
    /// `None` for a special-purpose verb such as `Bind`. The name is empty for a create with
    /// `generateName`.
    pub object: Option<(ResourceTypeRef, ObjectName)>,
}

impl Attempt {
    pub fn of(action: &Action) -> Self {
        let target = |resource_type: &ResourceTypeRef, name: &ObjectName| {
            Some((resource_type.clone(), name.clone()))
        };
        let (verb, object) = match action {
            Action::Create {
                resource_type,
                namespace,
                object,
                ..
            } => {
                let name = object.name().unwrap_or_default();
                (
                    Verb::Create,
                    target(resource_type, &ObjectName::new(namespace.clone(), name)),
                )
            }
            Action::Update {
                resource_type,
                name,
                ..
            } => (Verb::Update, target(resource_type, name)),
            Action::UpdateStatus {
                resource_type,
                name,
                ..
            } => (Verb::UpdateStatus, target(resource_type, name)),
            Action::Delete {
                resource_type,
                name,
                ..
            } => (Verb::Delete, target(resource_type, name)),
            Action::Rewrite {
                resource_type,
                name,
            } => (Verb::Rewrite, target(resource_type, name)),
            Action::Approve { .. } => (Verb::Approve, None),
            Action::Extensions(Operation::Empty { .. }) => (Verb::EmptyExtensions, None),
            Action::Extensions(Operation::Orphan { .. }) => (Verb::OrphanExtensions, None),
            Action::Extensions(Operation::Collect) => (Verb::CollectExtensions, None),
            Action::Finalize { .. } => (Verb::Finalize, None),
            Action::Bind { .. } => (Verb::Bind, None),
            Action::Provision { .. } | Action::SharedDirectory { exists: true, .. } => {
                (Verb::Provision, None)
            }
            Action::Discard { .. } | Action::SharedDirectory { .. } => (Verb::Discard, None),
            // Neither of these is itself executed as a write, so neither can be refused. `Isolated`
            // only groups other actions.
            Action::Emit(_) | Action::Isolated(_) => (Verb::Emit, None),
            Action::Deferred(deferred) => return Attempt::of(&deferred.build()),
        };
        Attempt { verb, object }
    }

    /// Returns the target's name, if this attempt applied `verb` to an object of kind `K`.
    pub fn target<K: Kind>(&self, verb: Verb) -> Option<&ObjectName> {
        let (resource_type, name) = self.object.as_ref()?;
        (self.verb == verb && **resource_type == *K::resource_type()).then_some(name)
    }
}

/// The refusals of the previous plan, and the state that it passes to the next reconcile. Outcomes
/// are kept only in memory, and so are empty after a change of leader.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcomes {
    /// The actions that failed, each with its error.
    pub refused: Vec<(Attempt, ApiError)>,
    /// The attempt counters that the previous plan set, for the controller's own back-off.
    pub counters: BTreeMap<String, Attempts>,
    /// How long each timer in the previous plan's `running_timers` has run, by the monotonic clock.
    /// A timer starts with the first of the consecutive plans that list its name.
    pub timer_elapsed: BTreeMap<String, Duration>,
}

impl Outcomes {
    /// The error of the first refused action with this verb.
    pub fn refusal(&self, verb: Verb) -> Option<&ApiError> {
        self.first(|attempt| attempt.verb == verb)
    }

    /// The error of the first refused action with this verb on a `K`.
    pub fn refusal_of<K: Kind>(&self, verb: Verb) -> Option<&ApiError> {
        self.first(|attempt| attempt.target::<K>(verb).is_some())
    }

    fn first(&self, wanted: impl Fn(&Attempt) -> bool) -> Option<&ApiError> {
        let found = self.refused.iter().find(|(attempt, _)| wanted(attempt));
        found.map(|(_, error)| error)
    }
}
