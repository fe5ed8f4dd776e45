//! Decides whether two JSON values are equal, as kube-apiserver does after it has decoded them into
//! Go types.
//!
//! - The order of a list's items matters, but the way a value is written does not: `1.0` equals
//!   `1`, and the quantity `1Gi` equals `1073741824`.
//! - An absent field equals its Go zero value. This holds both for a field that Go always writes,
//!   such as a container's `resources`, and for one with `omitempty`, such as a mount's `subPath`.
//! - An absent field that is a pointer in Go, such as `replicas`, does not equal zero.
//!
//! Each value is a [`Node`] of a [`Tape`], which is an index over JSON text. The text must be
//! compact, with sorted keys. Only `null` fields may be out of order, because they are appended to
//! an object when it is stored.

mod respelling;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use caravel_api::Quantity;
use caravel_codec::tape::{Node, Tape, outer_join};
use serde_json::Number;

use crate::tree::{Scalar, Schema, Shape, TypeRef};

pub use respelling::{Respelling, respellings};

/// The old and the new value of a field.
pub(crate) type Pair<'a> = (Option<Node<'a>>, Option<Node<'a>>);

/// How two quantities are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Quantities {
    ByValue,
    /// `1Gi` and `1024Mi` differ. The tracking of managedFields uses this, because it counts a
    /// different unit as a change.
    AsText,
}

/// How Go writes the zero values of a struct's fields.
struct Zeros {
    /// The JSON that Go writes for an empty struct: the fields without `omitempty`, each with its
    /// zero value. It is `None` if that JSON is `{}`.
    written: Option<Tape<'static>>,
    /// The fields that Go omits when they are zero.
    omitted: Vec<&'static str>,
}

/// The zero values of all built-in types, indexed by `TypeRef::built_in_index`.
static ZEROS: LazyLock<Vec<Zeros>> = LazyLock::new(|| {
    let zero_json = |definition: &str| {
        let json = caravel_protobuf::zero_value(definition)?;
        // Decode and encode the JSON to sort its keys.
        let decoded: serde_json::Value = serde_json::from_slice(&json).ok()?;
        let sorted = decoded.to_string();
        if sorted == "{}" {
            return None;
        }
        Tape::new(sorted.leak().as_bytes())
    };
    let zeros = |definition: Option<&str>| Zeros {
        written: definition.and_then(zero_json),
        omitted: definition.map_or_else(Vec::new, caravel_protobuf::omitted_if_zero),
    };
    Schema::get().definitions().into_iter().map(zeros).collect()
});

/// The members that Go writes for an empty struct of this type, if there are any.
pub(crate) fn zero_value(ty: TypeRef<'_>) -> Option<Node<'static>> {
    let zeros = ZEROS.get(ty.built_in_index()?)?;
    zeros.written.as_ref().map(Tape::root)
}

/// Whether Go would omit this member from a struct of the type `ty`.
fn is_omitted(member: Node<'_>, ty: TypeRef<'_>) -> bool {
    let zeros_of_type = || ZEROS.get(ty.built_in_index()?);
    matches!(member.text(), r#""""# | "0" | "false" | "[]" | "{}")
        && zeros_of_type().is_some_and(|zeros| zeros.omitted.contains(&member.key()))
}

/// Whether two values of the type `ty` are equal.
pub fn equal(a: Node<'_>, b: Node<'_>, ty: TypeRef<'_>, quantities: Quantities) -> bool {
    if a.text() == b.text() {
        return true;
    }
    if a.is_object() && b.is_object() {
        return differing_members((Some(a), Some(b)), ty, &[]).all(|(name, pair)| match pair {
            (Some(a), Some(b)) => equal(a, b, ty.child_or_untyped(name), quantities),
            // A member that only one side has must be a zero that Go omits, such as `subPath: ""`.
            (a, b) => a.or(b).is_some_and(|member| is_omitted(member, ty)),
        });
    }
    if a.is_array() && b.is_array() {
        let mut items = a.children().zip(b.children());
        return a.children().count() == b.children().count()
            && items.all(|(a, b)| equal(a, b, ty.item(), quantities));
    }
    if quantities == Quantities::ByValue && matches!(ty.shape(), Shape::Scalar(Scalar::Quantity)) {
        let value = |node: Node<'_>| Some(Quantity::parse(node.string()?).ok()?.nanos());
        return match (value(a), value(b)) {
            (Some(a), Some(b)) => a == b,
            _ => false,
        };
    }
    equal_numbers(a, b)
}

/// Whether two values with different text are the same number, such as `1.0` and `1`.
fn equal_numbers(a: Node<'_>, b: Node<'_>) -> bool {
    let number = |node: Node<'_>| {
        let is_number = node
            .text()
            .starts_with(|first: char| first == '-' || first.is_ascii_digit());
        if !is_number {
            return None;
        }
        node.text().parse::<Number>().ok()
    };
    match (number(a), number(b)) {
        // Two different large integers can round to the same float. Comparing as floats is
        // therefore valid only if at least one of the numbers is written as a float.
        (Some(a), Some(b)) => a.as_f64() == b.as_f64() && (a.is_f64() || b.is_f64()),
        _ => false,
    }
}

/// The members whose JSON text differs between two objects, apart from the `ignored` ones. An
/// absent member counts as its zero value if Go always writes that member. For example, the
/// containers `{"name":"a"}` and `{"name":"b","resources":{}}` differ only in `name`.
pub(crate) fn differing_members<'a>(
    (old, new): Pair<'a>,
    ty: TypeRef<'_>,
    ignored: &'static [&'static str],
) -> impl Iterator<Item = (&'a str, Pair<'a>)> + use<'a> {
    let zero: Option<Node<'a>> = zero_value(ty);
    // Complete each object with the members of `zero` that it lacks. `outer_join` pairs two sorted
    // lists of members by name, with `None` for a side that lacks the name.
    let [old, new] = [old, new].map(|object| {
        let zero_if_object = if object.is_some_and(Node::is_object) {
            zero
        } else {
            None
        };
        let zero_members = zero_if_object.into_iter().flat_map(Node::members);
        let members = outer_join(members_except_unset(object, zero, ignored), zero_members);
        members.filter_map(|(name, (own, zero_member))| Some((name, own.or(zero_member)?)))
    });
    outer_join(old, new).filter(|(_, (old, new))| old.map(Node::text) != new.map(Node::text))
}

/// Returns an object's members in key order, without the `ignored` and the unset ones. If Go writes
/// an unset member as `null`, as it does a Role's `rules`, then `[]` counts as unset too.
fn members_except_unset<'a>(
    object: Option<Node<'a>>,
    zero: Option<Node<'a>>,
    ignored: &'static [&'static str],
) -> impl Iterator<Item = (&'a str, Node<'a>)> {
    let members = object.into_iter().flat_map(Node::members);
    members.filter(move |(name, value)| {
        let is_unset = matches!(value.text(), "null" | "[]")
            && zero.is_some_and(|zero| zero.get(name).is_some_and(Node::is_null));
        !is_unset && !ignored.contains(name)
    })
}
