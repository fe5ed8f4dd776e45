//! The types that the CEL type checker infers. A type carries the maximum size of its values, for
//! the cost estimate.

use std::collections::BTreeMap;
use std::rc::Rc;

#[derive(Clone, Debug)]
pub enum Type {
    /// A scalar or opaque type: its name, such as `string`, and its maximum size, such as the
    /// length of a string.
    Simple(&'static str, u64),
    /// The type of the items, and their maximum number.
    List(Rc<Type>, u64),
    /// The name of the keys' type, the values' type, and the maximum number of entries.
    Map(&'static str, Rc<Type>, u64),
    Object(Rc<BTreeMap<String, Type>>),
    Optional(Rc<Type>),
}

impl Type {
    pub const DYN: Type = Type::named("dyn");
    pub const BOOL: Type = Type::named("bool");

    /// A simple type whose values have a fixed size, which counts as 1.
    pub const fn named(name: &'static str) -> Type {
        Type::Simple(name, 1)
    }

    pub fn name(&self) -> &'static str {
        match self {
            Type::Simple(name, _) => name,
            Type::List(..) => "list",
            Type::Map(..) => "map",
            Type::Object(_) => "object",
            Type::Optional(_) => "optional_type",
        }
    }

    /// Whether a value of this type may have the type `name` at run time. `dyn` matches every type.
    pub fn may_be(&self, name: &str) -> bool {
        name == "dyn" || self.name() == "dyn" || self.name() == name
    }

    pub(crate) fn size(&self) -> u64 {
        match self {
            Type::Simple(_, size) | Type::List(_, size) | Type::Map(_, _, size) => *size,
            Type::Object(_) | Type::Optional(_) => 0,
        }
    }

    /// The type of a list's items, a map's values or an optional's content. Otherwise it is `dyn`.
    pub(crate) fn element(&self) -> Type {
        match self {
            Type::List(inner, _) | Type::Map(_, inner, _) | Type::Optional(inner) => {
                (**inner).clone()
            }
            _ => Type::DYN,
        }
    }

    /// The common supertype, or `None` if the types conflict. `dyn` and `null` conflict with no
    /// type.
    pub(crate) fn join(&self, other: &Type) -> Option<Type> {
        let is_dyn_or_null = |candidate: &Type| matches!(candidate.name(), "dyn" | "null_type");
        if is_dyn_or_null(self) || is_dyn_or_null(other) {
            return Some(Type::DYN);
        }
        let size = self.size().max(other.size());
        let joined = match (self, other) {
            (Type::Simple(a, _), Type::Simple(b, _)) if a == b => Type::Simple(a, size),
            (Type::List(a, _), Type::List(b, _)) => Type::List(Rc::new(a.join(b)?), size),
            (Type::Map(key, a, _), Type::Map(_, b, _)) => Type::Map(key, Rc::new(a.join(b)?), size),
            (Type::Optional(a), Type::Optional(b)) => Type::Optional(Rc::new(a.join(b)?)),
            // Object types are compared by identity, and not field by field.
            (Type::Object(a), Type::Object(b)) if Rc::ptr_eq(a, b) => self.clone(),
            (Type::Object(_), Type::Object(_)) => Type::DYN,
            _ => return None,
        };
        Some(joined)
    }
}
