//! The results of a key's previous plan, as values that the next reconcile can branch on.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::{ApiError, Kind, ObjectName, ResourceTypeRef};

use crate::engine::action::{Action, Attempts, Operation};

/// The type of an [`Action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
    UpdateStatus,
    Delete,
    Approve,
    Rewrite,
    EmptyExtensions,
    OrphanExtensions,
    CollectExtensions,
    Finalize,
    Bind,
    Provision,
    Discard,
    Emit,
}

/// An action without its payload.
#[derive(Clone, Debug, PartialEq)]
pub struct Attempt {
    pub verb: Verb,
    /// The target, for the verbs that apply to any kind. The name is empty for a create with
    /// `generateName`.
    pub object: Option<(ResourceTypeRef, ObjectName)>,
}

impl Attempt {
    pub fn of(action: &Action) -> Self {
        let on = |resource_type: &ResourceTypeRef, name: &ObjectName| {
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
                    on(resource_type, &ObjectName::new(namespace.clone(), name)),
                )
            }
            Action::Update {
                resource_type,
                name,
                ..
            } => (Verb::Update, on(resource_type, name)),
            Action::UpdateStatus {
                resource_type,
                name,
                ..
            } => (Verb::UpdateStatus, on(resource_type, name)),
            Action::Delete {
                resource_type,
                name,
                ..
            } => (Verb::Delete, on(resource_type, name)),
            Action::Rewrite {
                resource_type,
                name,
            } => (Verb::Rewrite, on(resource_type, name)),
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
            // Neither reaches an executor.
            Action::Emit(_) | Action::Isolated(_) => (Verb::Emit, None),
            Action::Deferred(deferred) => return Attempt::of(&deferred.build()),
        };
        Attempt { verb, object }
    }

    /// The name of its object, if this was `verb` on a `K`.
    pub fn target<K: Kind>(&self, verb: Verb) -> Option<&ObjectName> {
        let (resource_type, name) = self.object.as_ref()?;
        (self.verb == verb && **resource_type == *K::resource_type()).then_some(name)
    }
}

/// The refusals of a key's previous plan, and the state that the plan carries over. They are kept
/// in memory, and so are empty after a change of leader.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcomes {
    /// The actions that failed, each with its error.
    pub refused: Vec<(Attempt, ApiError)>,
    /// The previous plan's `tried`.
    pub tried: BTreeMap<String, Attempts>,
    /// For each name in the previous plan's `waits`, how long it has been awaited without a break,
    /// by the monotonic clock.
    pub waited: BTreeMap<String, Duration>,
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
