//! Finds respellings: values that are equal in an old and a new object, but are written
//! differently, such as `1Gi` and `1024Mi`. Once the respellings are resolved, the objects can be
//! decoded into Rust types and compared with `==`.
//!
//! A new zero value that Go would omit, such as `subPath: ""`, is also found, even if there is no
//! old object. Resolving such a value removes it, so that it is not stored.

use caravel_codec::tape::{Node, outer_join};
use serde_json::Value;

use super::{Quantities, equal, is_omitted, written_members, zero_value};
use crate::managed::UNOWNED_METADATA;
use crate::tree::TypeRef;

/// One value that is equal in an old and a new object, but is written differently.
pub struct Respelling {
    /// The object keys and list indexes from the root to the value.
    path: Vec<Value>,
    old: Option<Value>,
    new: Option<Value>,
}

impl Respelling {
    /// Returns the value's path, without list indexes.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.path.iter().filter_map(Value::as_str)
    }

    /// Whether [`Self::resolve`] changes the old object instead of the new one.
    pub fn changes_old(&self) -> bool {
        self.old.is_some() && self.new.as_ref().is_some_and(Value::is_string)
    }

    /// Makes both objects use one spelling.
    ///
    /// A zero value or a number keeps its old spelling. Clients cannot tell the two apart, whereas
    /// the new spelling would change the hash of a pod template and so start a rollout. A quantity
    /// gets its new spelling, because the client expects to read back what it wrote.
    pub fn resolve(self, old: &mut Value, new: &mut Value) {
        let (object, value) = if self.changes_old() {
            (old, self.new)
        } else {
            (new, self.old)
        };
        let Some((last, parents)) = self.path.split_last() else {
            return;
        };
        let parent = parents.iter().try_fold(object, child_mut);
        match (parent, last, value) {
            (Some(Value::Object(members)), Value::String(key), None) => drop(members.remove(key)),
            (Some(Value::Object(members)), Value::String(key), Some(value)) => {
                members.insert(key.clone(), value);
            }
            (Some(list), index, Some(value)) => {
                if let Some(item) = child_mut(list, index) {
                    *item = value;
                }
            }
            _ => {}
        }
    }
}

fn child_mut<'a>(value: &'a mut Value, step: &Value) -> Option<&'a mut Value> {
    match step {
        Value::String(key) => value.get_mut(key),
        index => value.get_mut(usize::try_from(index.as_u64()?).ok()?),
    }
}

/// Finds the respellings between two objects of a built-in kind. List items are paired by their
/// position. A `Node` is a parsed JSON value, and `ty` is its type in the schema.
pub fn respellings(old: Option<Node<'_>>, new: Node<'_>, ty: TypeRef<'_>) -> Vec<Respelling> {
    let mut found = Vec::new();
    compare(old, new, ty, None, &mut found);
    found
}

/// The path to the current value, as a linked list on the call stack. It is only copied to the heap
/// when a respelling is found.
struct Path<'a> {
    parent: Option<&'a Path<'a>>,
    /// `Ok` is a member's key with its JSON escapes, and `Err` is a list index.
    step: Result<&'a str, usize>,
}

fn compare(
    old: Option<Node<'_>>,
    new: Node<'_>,
    ty: TypeRef<'_>,
    parent: Option<&Path<'_>>,
    found: &mut Vec<Respelling>,
) {
    if old.is_some_and(|old| old.text() == new.text()) {
        return;
    }
    if new.is_object() {
        compare_members(old.filter(|old| old.is_object()), new, ty, parent, found);
    } else if new.is_array() {
        let old = old.filter(|old| old.is_array());
        let mut old = old.into_iter().flat_map(Node::children);
        for (index, new) in new.children().enumerate() {
            let step = Err(index);
            compare(
                old.next(),
                new,
                ty.item(),
                Some(&Path { parent, step }),
                found,
            );
        }
    } else if old.is_some_and(|old| equal(old, new, ty, Quantities::ByValue)) {
        found.push(respelling(parent, old, Some(new)));
    }
}

fn compare_members(
    old: Option<Node<'_>>,
    new: Node<'_>,
    ty: TypeRef<'_>,
    parent: Option<&Path<'_>>,
    found: &mut Vec<Respelling>,
) {
    // `zero` has the members that Go writes for an empty struct of this type.
    let zero = old.and_then(|_| zero_value(ty));
    // Skip the type fields of the root, and the metadata that no field manager can own.
    let ignored = match parent {
        None => &["apiVersion", "kind"],
        Some(Path {
            parent: None,
            step: Ok("metadata"),
        }) => UNOWNED_METADATA,
        Some(_) => &[],
    };
    // Whether Go would omit the member, or would write the same value for an empty struct.
    let is_zero = |member: Node<'_>| {
        let written = zero.and_then(|zero| zero.get(member.key()));
        let is_equal = |zero| {
            equal(
                member,
                zero,
                ty.child_or_untyped(member.key()),
                Quantities::AsText,
            )
        };
        is_omitted(member, ty) || written.is_some_and(is_equal)
    };
    let [old, new] = [old, Some(new)].map(|object| written_members(object, zero, ignored));
    // `pair` has the old and the new member of this name. Either may be missing.
    for (name, pair) in outer_join(old, new) {
        let step = Ok(name);
        let path = Some(&Path { parent, step });
        match pair {
            (Some(old), Some(new)) if old.text() == new.text() => {}
            (Some(old), None) if is_zero(old) => found.push(respelling(path, Some(old), None)),
            (None, Some(new)) if is_zero(new) => found.push(respelling(path, None, Some(new))),
            // The member has changed to a value that Go omits, so it is removed from the new
            // object.
            (_, Some(new)) if is_omitted(new, ty) => found.push(respelling(path, None, Some(new))),
            // A new scalar is a real change, and has nothing inside it to search.
            (None, Some(new)) if !new.is_object() && !new.is_array() => {}
            (old, Some(new)) => compare(old, new, ty.child_or_untyped(name), path, found),
            (_, None) => {}
        }
    }
}

fn respelling(path: Option<&Path<'_>>, old: Option<Node<'_>>, new: Option<Node<'_>>) -> Respelling {
    let parse = |json: &str| serde_json::from_str(json).unwrap_or_default();
    let steps = std::iter::successors(path, |path| path.parent).map(|path| match path.step {
        Ok(key) => parse(&format!("\"{key}\"")),
        Err(index) => Value::from(index),
    });
    let mut path = Vec::from_iter(steps);
    path.reverse();
    Respelling {
        path,
        old: old.map(|old| parse(old.text())),
        new: new.map(|new| parse(new.text())),
    }
}
