//! The fields that a write can own: those that its strategy does not reset. Upstream: `GetResetFields`.

/// Paths such as `metadata.labels`. They pass through lists without naming an item.
#[derive(Clone, Copy, Debug)]
pub enum Scope {
    Except(&'static [&'static str]),
    Only(&'static [&'static str]),
}

/// Nobody owns these members of an object.
pub(super) const TYPE_META: &[&str] = &["apiVersion", "kind"];
/// Nobody owns these members of its metadata.
pub(crate) const SERVERS_OWN: &[&str] = &[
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

/// A scope, as it applies below one field.
#[derive(Clone, Copy)]
pub(super) struct Position {
    scope: Scope,
    /// The field's path, with a final dot.
    prefix: &'static str,
}

impl Scope {
    pub const ALL: Self = Self::Except(&[]);

    /// Whether the field at this path is in scope.
    pub fn contains<'a>(self, mut path: impl Iterator<Item = &'a str>) -> bool {
        path.try_fold(self.root(), Position::enter).is_some()
    }

    pub(super) fn root(self) -> Position {
        Position {
            scope: self,
            prefix: "",
        }
    }
}

impl Position {
    /// Returns `None` if the member is out of scope.
    pub(super) fn enter(self, name: &str) -> Option<Self> {
        let (Scope::Except(paths) | Scope::Only(paths)) = self.scope;
        let is_inclusive = matches!(self.scope, Scope::Only(_));
        for path in paths {
            let rest = path.strip_prefix(self.prefix);
            match rest.and_then(|rest| rest.strip_prefix(name)) {
                Some("") => return is_inclusive.then(|| Scope::ALL.root()),
                Some(rest) if rest.starts_with('.') => {
                    let prefix = &path[..=path.len() - rest.len()];
                    return Some(Self { prefix, ..self });
                }
                _ => {}
            }
        }
        (!is_inclusive).then(|| Scope::ALL.root())
    }
}
