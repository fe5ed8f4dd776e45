//! The fields that a write can own in `managedFields`.
//!
//! The API server ignores some fields of each write. For example, a write to the `status`
//! subresource cannot change `spec`, so its scope is `Except(&["spec"])`. Upstream:
//! `GetResetFields`.

/// A set of fields. `Only` contains the fields at and below the given paths, and `Except` contains
/// all other fields. A path has no list indexes: `spec.containers.resources` means the resources of
/// every container.
#[derive(Clone, Copy, Debug)]
pub enum Scope {
    Except(&'static [&'static str]),
    Only(&'static [&'static str]),
}

/// The top-level fields that no manager can own.
pub(super) const TYPE_META: &[&str] = &["apiVersion", "kind"];
/// The fields of `metadata` that no manager can own.
pub(crate) const UNOWNED_METADATA: &[&str] = &[
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "clusterName",
    "generation",
    "managedFields",
    "resourceVersion",
];

/// The state of a walk down an object: a scope, and the field that the walk has reached.
#[derive(Clone, Copy)]
pub(super) struct ScopeCursor {
    scope: Scope,
    /// The field's path, with a final dot.
    prefix: &'static str,
}

impl Scope {
    pub const ALL: Self = Self::Except(&[]);

    /// Whether the field at this path is in scope.
    pub fn contains<'a>(self, mut path: impl Iterator<Item = &'a str>) -> bool {
        path.try_fold(self.root(), ScopeCursor::enter).is_some()
    }

    pub(super) fn root(self) -> ScopeCursor {
        ScopeCursor {
            scope: self,
            prefix: "",
        }
    }
}

impl ScopeCursor {
    /// Descends into the field `name`. Returns `None` if that field is out of scope.
    pub(super) fn enter(self, name: &str) -> Option<Self> {
        let (Scope::Except(paths) | Scope::Only(paths)) = self.scope;
        // The results for a field that is listed in `paths`, and for one that no path mentions.
        let everything_below = Some(Scope::ALL.root());
        let (if_listed, if_unlisted) = match self.scope {
            Scope::Only(_) => (everything_below, None),
            Scope::Except(_) => (None, everything_below),
        };
        for path in paths {
            let rest = path.strip_prefix(self.prefix);
            match rest.and_then(|rest| rest.strip_prefix(name)) {
                Some("") => return if_listed,
                // The path continues below this field.
                Some(rest) if rest.starts_with('.') => {
                    let dot_index = path.len() - rest.len();
                    let prefix = &path[..=dot_index];
                    return Some(Self { prefix, ..self });
                }
                _ => {}
            }
        }
        if_unlisted
    }
}
