//! Estimates the memory that a body takes once it is decoded, and rejects a body that would take
//! too much, before that memory is allocated.
//!
//! A Rust struct holds all its fields inline, so the three bytes `{},` in a list of volumes become
//! kilobytes.

use caravel_schema::tree::{Shape, TypeRef};
use serde_json::Value;

/// The memory that one object's list items may use, in bytes: about 8,000 volumes or 60,000
/// environment variables.
const MAX_FOOTPRINT: usize = 32 << 20;
/// An upper bound for the size of any API struct, in bytes.
const LARGEST_STRUCT: usize = 16 << 10;
/// An object with at most this many list items cannot exceed the limit.
pub(super) const MAX_UNCHECKED_ITEMS: usize = MAX_FOOTPRINT / LARGEST_STRUCT;
/// The inline size of a string, list or map.
const FIELD_SIZE: usize = size_of::<String>();

/// Whether `json` has too few objects to exceed the limit, whatever their types.
pub(crate) fn is_small(json: &[u8]) -> bool {
    memchr::memchr_iter(b'{', json).count() <= MAX_UNCHECKED_ITEMS
}

/// Fails if `value` would exceed the limit once it is decoded. `ty` is its type in the schema.
pub(crate) fn check(value: &Value, ty: TypeRef<'_>) -> Result<(), String> {
    if count_items(value) <= MAX_UNCHECKED_ITEMS || size_of_lists(value, ty) <= MAX_FOOTPRINT {
        return Ok(());
    }
    Err(format!(
        "too many list items: the decoded object would take more than {} MiB",
        MAX_FOOTPRINT >> 20
    ))
}

/// Counts the items of all lists in `value`. That is much cheaper than [`size_of_lists`], which
/// looks up the type of every member.
fn count_items(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| 1 + count_items(item)).sum(),
        Value::Object(members) => members.values().map(count_items).sum(),
        _ => 0,
    }
}

/// Estimates the bytes that the items of all lists in `value` take once they are decoded.
fn size_of_lists(value: &Value, ty: TypeRef<'_>) -> usize {
    match (ty.shape(), value) {
        (Shape::List { .. }, Value::Array(items)) if !items.is_empty() => {
            let item_size = inline_size(ty.item());
            items
                .iter()
                .map(|item| item_size + size_of_lists(item, ty.item()))
                .sum()
        }
        (Shape::Struct { .. } | Shape::Map { .. }, Value::Object(members)) => members
            .iter()
            .filter_map(|(name, member)| Some(size_of_lists(member, ty.child(name)?)))
            .sum(),
        _ => 0,
    }
}

/// Estimates `size_of` the Rust type for `ty`, which excludes anything on the heap.
fn inline_size(ty: TypeRef<'_>) -> usize {
    let Shape::Struct { fields, .. } = ty.shape() else {
        return FIELD_SIZE;
    };
    let mut size = 0;
    for field_type in fields.iter().filter_map(|field| ty.child(&field.name)) {
        // A struct can contain its own type only in a box.
        let is_own_type = std::ptr::eq(field_type.shape(), ty.shape());
        size += if is_own_type {
            FIELD_SIZE
        } else {
            inline_size(field_type)
        };
    }
    size
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::Kind;
    use k8s_openapi::api::core::v1::{Container, Pod, Volume};

    #[test]
    fn the_estimate_is_close_to_the_size_of_the_types() {
        for (name, size) in [
            ("Volume", size_of::<Volume>()),
            ("Container", size_of::<Container>()),
        ] {
            let estimate = inline_size(
                caravel_schema::Schema::get().of(&format!("io.k8s.api.core.v1.{name}")),
            );
            assert!(
                (size / 2..size * 2).contains(&estimate),
                "{name}: {estimate} for {size}"
            );
            assert!(size < LARGEST_STRUCT);
        }
    }

    #[test]
    fn a_small_body_cannot_decode_into_a_huge_object() {
        for item in ["{}", "null", r#"{"name":"v"}"#] {
            let decode_error = |count| {
                let body = format!(
                    r#"{{"spec":{{"volumes":[{}]}}}}"#,
                    vec![item; count].join(",")
                );
                crate::resource(Pod::resource_type())
                    .decode(body.as_bytes())
                    .err()
            };
            assert_eq!(decode_error(3000), None);
            assert!(
                decode_error(30_000)
                    .unwrap()
                    .to_string()
                    .contains("too many list items")
            );
        }
    }
}
