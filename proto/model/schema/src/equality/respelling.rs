//! Finds respellings: values that are equal in an old and a new object, but are written
//! differently, such as `1Gi` and `1024Mi`. Once the respellings are resolved, the objects can be
//! decoded into Rust types and compared with `==`.
//!
//! Kubernetes's Go encoder omits some zero values, such as `subPath: ""`. Such a value in the new
//! object is also found, even if there is no old object. Resolving removes it, so it is not stored.
//!
//! [`respellings`] walks both objects, and [`Respelling::resolve`] then fixes each finding:
//!
//! ```text
//! old            new               both, once resolved
//! memory: 1Gi    memory: 1024Mi    memory: 1024Mi
//! resources: {}  (absent)          resources: {}
//! (absent)       subPath: ""       (absent)
//! ```

use caravel_codec::tape::{Node, outer_join};
use serde_json::Value;

use super::{Quantities, equal, is_omitted, members_except_unset, zero_value};
use crate::managed::UNOWNED_METADATA;
use crate::tree::TypeRef;

/// One value that is equal in an old and a new object, but is written differently.
pub struct Respelling {
    /// The object keys and list indexes from the root to the value.
    path: Vec<Value>,
    old: Option<Value>,
    new: Option<Value>,
}

/// Finds the respellings between two objects of a built-in kind. List items are paired by their
/// position. A `Node` is a parsed JSON value, and `ty` is its type in the schema.
pub fn respellings(old: Option<Node<'_>>, new: Node<'_>, ty: TypeRef<'_>) -> Vec<Respelling> {
    let mut found = Vec::new();
    compare(old, new, ty, None, &mut found);
    found
}

impl Respelling {
    /// Returns the value's path, without list indexes.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.path.iter().filter_map(Value::as_str)
    }

    /// Whether [`Self::resolve`] changes the old object instead of the new one, as it does for a
    /// quantity. Two strings that are equal but spelled differently can only be quantities.
    pub fn changes_old(&self) -> bool {
        self.old.is_some() && self.new.as_ref().is_some_and(Value::is_string)
    }

    /// Makes both objects use one spelling.
    ///
    /// - A quantity gets its new spelling, because the client expects to read back what it wrote.
    /// - A zero value or a number keeps its old spelling. A new one would change the hash of a pod
    ///   template and so start a rollout, and clients cannot tell the two apart.
    pub fn resolve(self, old: &mut Value, new: &mut Value) {
        if self.changes_old() {
            write_at(old, &self.path, self.new);
        } else {
            write_at(new, &self.path, self.old);
        }
    }
}

/// Writes `spelling` at `path` in `object`. If `spelling` is `None`, the member is removed.
fn write_at(object: &mut Value, path: &[Value], spelling: Option<Value>) {
    let Some((last_step, parent_steps)) = path.split_last() else {
        return;
    };
    let Some(parent) = parent_steps.iter().try_fold(object, child_mut) else {
        return;
    };
    match (parent, last_step, spelling) {
        (Value::Object(members), Value::String(key), None) => {
            members.remove(key);
        }
        (Value::Object(members), Value::String(key), Some(value)) => {
            members.insert(key.clone(), value);
        }
        (list, index, Some(value)) => {
            if let Some(item) = child_mut(list, index) {
                *item = value;
            }
        }
        // A list item is never removed.
        (_, _, None) => {}
    }
}

fn child_mut<'a>(value: &'a mut Value, step: &Value) -> Option<&'a mut Value> {
    match step {
        Value::String(key) => value.get_mut(key),
        index => value.get_mut(usize::try_from(index.as_u64()?).ok()?),
    }
}

/// The path to the current value, as a linked list on the call stack. It is only copied to the heap
/// when a respelling is found.
struct Path<'a> {
    parent: Option<&'a Path<'a>>,
    step: Step<'a>,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    /// A member's key, with its JSON escapes.
    Key(&'a str),
    Index(usize),
}

/// Searches one value. Objects and lists are descended into. Two scalars are a respelling if they
/// are equal although their text differs.
fn compare(
    old: Option<Node<'_>>,
    new: Node<'_>,
    ty: TypeRef<'_>,
    path: Option<&Path<'_>>,
    found: &mut Vec<Respelling>,
) {
    if old.is_some_and(|old| old.text() == new.text()) {
        return;
    }
    if new.is_object() {
        compare_members(old.filter(|old| old.is_object()), new, ty, path, found);
    } else if new.is_array() {
        let old_list = old.filter(|old| old.is_array());
        let mut old_items = old_list.into_iter().flat_map(Node::children);
        for (index, new_item) in new.children().enumerate() {
            let step = Step::Index(index);
            compare(
                old_items.next(),
                new_item,
                ty.item(),
                Some(&Path { parent: path, step }),
                found,
            );
        }
    } else if old.is_some_and(|old| equal(old, new, ty, Quantities::ByValue)) {
        found.push(respelling(path, old, Some(new)));
    }
}

/// Searches the members of an object. Kubernetes's Go types treat an empty member in three ways:
///
/// ```text
/// subPath: ""     omitted: Go does not write this zero value
/// resources: {}   always written: Go writes it even for an empty struct
/// rules: null     unset: Go always writes it, as null, and [] means the same
/// ```
///
/// Unset members are skipped. The other two mean the same as an absent member, so they are a
/// respelling if only one object has them.
fn compare_members(
    old: Option<Node<'_>>,
    new: Node<'_>,
    ty: TypeRef<'_>,
    path: Option<&Path<'_>>,
    found: &mut Vec<Respelling>,
) {
    // Without an old object, there is no earlier spelling to keep, so members that Go always writes
    // stay as the client sent them.
    let always_written = old.and_then(|_| zero_value(ty));
    // Skip the type fields of the root, and the metadata that no field manager can own.
    let ignored = match path {
        None => &["apiVersion", "kind"],
        Some(Path {
            parent: None,
            step: Step::Key("metadata"),
        }) => UNOWNED_METADATA,
        Some(_) => &[],
    };
    let equals_absent = |member: Node<'_>| {
        let zero_member = always_written.and_then(|members| members.get(member.key()));
        let is_equal = |other| {
            equal(
                member,
                other,
                ty.child_or_untyped(member.key()),
                Quantities::AsText,
            )
        };
        is_omitted(member, ty) || zero_member.is_some_and(is_equal)
    };
    let old_members = members_except_unset(old, always_written, ignored);
    let new_members = members_except_unset(Some(new), always_written, ignored);
    // `pair` has the old and the new member of this name. Either may be missing.
    for (name, pair) in outer_join(old_members, new_members) {
        let step = Step::Key(name);
        let member_path = Some(&Path { parent: path, step });
        match pair {
            (Some(old), Some(new)) if old.text() == new.text() => {}
            // One object has an empty member that the other lacks.
            (Some(old), None) if equals_absent(old) => {
                found.push(respelling(member_path, Some(old), None))
            }
            (None, Some(new)) if equals_absent(new) => {
                found.push(respelling(member_path, None, Some(new)))
            }
            // The member has changed to a value that Go omits. The old value is recorded as `None`,
            // so that `resolve` removes the member from the new object.
            (_, Some(new)) if is_omitted(new, ty) => {
                found.push(respelling(member_path, None, Some(new)))
            }
            // A new scalar is a real change, and has nothing inside it to search.
            (None, Some(new)) if !new.is_object() && !new.is_array() => {}
            (old, Some(new)) => compare(old, new, ty.child_or_untyped(name), member_path, found),
            // A removed member is a real change.
            (_, None) => {}
        }
    }
}

fn respelling(path: Option<&Path<'_>>, old: Option<Node<'_>>, new: Option<Node<'_>>) -> Respelling {
    let parse = |json: &str| serde_json::from_str(json).unwrap_or_default();
    let steps = std::iter::successors(path, |path| path.parent).map(|path| match path.step {
        Step::Key(key) => parse(&format!("\"{key}\"")),
        Step::Index(index) => Value::from(index),
    });
    let mut path = Vec::from_iter(steps);
    path.reverse();
    Respelling {
        path,
        old: old.map(|old| parse(old.text())),
        new: new.map(|new| parse(new.text())),
    }
}
