//! Finds the values that two objects spell differently, so that typed code can compare the objects with `==` once they agree.

use caravel_codec::tape::{Node, outer_join};
use serde_json::Value;

use super::{Quantities, equal, written_members, zero_value};
use crate::tree::TypeRef;

/// One value that is equal in an old and a new object, but is written differently.
pub struct Respelling {
    /// The keys and the indexes that lead to it.
    path: Vec<Value>,
    old: Option<Value>,
    new: Option<Value>,
}

impl Respelling {
    /// Its path, without the indexes of lists.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.path.iter().filter_map(Value::as_str)
    }

    /// Whether [`Self::resolve`] changes the old object instead of the new one.
    pub fn changes_old(&self) -> bool {
        self.old.is_some() && self.new.is_some()
    }

    /// Makes both objects use one spelling.
    ///
    /// A zero value keeps its old spelling: clients see no difference, and a new one would change the hash of a pod template.
    /// A quantity gets its new spelling, which its writer expects to read back.
    pub fn resolve(self, old: &mut Value, new: &mut Value) {
        let (object, value) = if self.changes_old() {
            (old, self.new)
        } else {
            (new, self.old)
        };
        let Some((last, parents)) = self.path.split_last() else {
            return;
        };
        let parent = parents.iter().try_fold(object, step);
        match (parent, last, value) {
            (Some(Value::Object(members)), Value::String(key), None) => drop(members.remove(key)),
            (Some(Value::Object(members)), Value::String(key), Some(value)) => {
                members.insert(key.clone(), value);
            }
            (Some(list), index, Some(value)) => {
                if let Some(item) = step(list, index) {
                    *item = value;
                }
            }
            _ => {}
        }
    }
}

fn step<'a>(value: &'a mut Value, step: &Value) -> Option<&'a mut Value> {
    match step {
        Value::String(key) => value.get_mut(key),
        index => value.get_mut(usize::try_from(index.as_u64()?).ok()?),
    }
}

/// The respelled values outside `metadata`. The items of lists are paired by their position.
pub fn respellings(old: Node<'_>, new: Node<'_>, ty: TypeRef<'_>) -> Vec<Respelling> {
    let mut found = Vec::new();
    compare(old, new, ty, None, &mut found);
    found
}

/// A path on the call stack, which costs nothing unless something is found.
struct Path<'a> {
    parent: Option<&'a Path<'a>>,
    /// The escaped key of a member, or else the index of an item.
    step: Result<&'a str, usize>,
}

fn compare(
    old: Node<'_>,
    new: Node<'_>,
    ty: TypeRef<'_>,
    parent: Option<&Path<'_>>,
    found: &mut Vec<Respelling>,
) {
    if old.text() == new.text() {
        return;
    }
    if old.is_object() && new.is_object() {
        let zero = zero_value(ty);
        let ignored: &[&str] = match parent {
            None => &["apiVersion", "kind", "metadata"],
            Some(_) => &[],
        };
        let [old, new] = [old, new].map(|object| written_members(Some(object), zero, ignored));
        for (name, pair) in outer_join(old, new) {
            let (step, ty) = (Ok(name), ty.child_or_untyped(name));
            let path = Path { parent, step };
            match pair {
                (Some(old), Some(new)) => compare(old, new, ty, Some(&path), found),
                (old, new) => {
                    let pair = old.or(new).zip(zero.and_then(|zero| zero.get(name)));
                    if pair.is_some_and(|(value, zero)| equal(value, zero, ty, Quantities::AsText))
                    {
                        found.push(respelling(Some(&path), old, new));
                    }
                }
            }
        }
    } else if old.is_array() && new.is_array() {
        for (index, (old, new)) in old.children().zip(new.children()).enumerate() {
            let step = Err(index);
            compare(old, new, ty.item(), Some(&Path { parent, step }), found);
        }
    } else if equal(old, new, ty, Quantities::ByValue) {
        found.push(respelling(parent, Some(old), Some(new)));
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
