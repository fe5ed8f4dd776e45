//! Accepts the deviations from RFC 6902 that Kubernetes' Go library accepts. Webhooks and scripts
//! rely on them.
//!
//! A missing `value` means null. `replace` can set an absent member. In a `test`, an absent member
//! equals null. Negative list indices count from the end.

use json_patch::jsonptr::{Pointer, PointerBuf};
use json_patch::{AddOperation, PatchOperation};
use serde_json::{Map, Value};

pub(super) fn decode(patch: &[u8]) -> serde_json::Result<Vec<PatchOperation>> {
    // If the patch is not valid as it is, try again with null for each missing `value`.
    serde_json::from_slice(patch).or_else(|strict_error| {
        let operations: Vec<Map<String, Value>> =
            serde_json::from_slice(patch).map_err(|_| strict_error)?;
        let complete = |mut operation: Map<String, Value>| {
            operation.entry("value").or_insert(Value::Null);
            serde_json::from_value(operation.into())
        };
        operations.into_iter().map(complete).collect()
    })
}

/// Returns the RFC 6902 operation with the same effect on `document`, or `None` if `operation` is a
/// `test` of an absent member against null, which succeeds and changes nothing.
pub(super) fn to_standard_operation(
    document: &Value,
    mut operation: PatchOperation,
) -> Option<PatchOperation> {
    let (path, path_use) = match &mut operation {
        PatchOperation::Add(op) => (&mut op.path, PathUse::Insert),
        PatchOperation::Remove(op) => (&mut op.path, PathUse::Existing),
        PatchOperation::Replace(op) => (&mut op.path, PathUse::Existing),
        PatchOperation::Test(op) => (&mut op.path, PathUse::Existing),
        PatchOperation::Move(op) => {
            resolve_negative_indices(document, &mut op.from, PathUse::Existing);
            (&mut op.path, PathUse::MoveFrom(&op.from))
        }
        PatchOperation::Copy(op) => {
            resolve_negative_indices(document, &mut op.from, PathUse::Existing);
            (&mut op.path, PathUse::Insert)
        }
    };
    resolve_negative_indices(document, path, path_use);
    let is_absent_member = |path: &PointerBuf| {
        let parent = path
            .parent()
            .and_then(|parent| document.pointer(parent.as_str()));
        parent.is_some_and(Value::is_object) && document.pointer(path.as_str()).is_none()
    };
    match operation {
        PatchOperation::Replace(op) if is_absent_member(&op.path) => {
            let (path, value) = (op.path, op.value);
            Some(PatchOperation::Add(AddOperation { path, value }))
        }
        PatchOperation::Test(op) if op.value.is_null() && is_absent_member(&op.path) => None,
        other => Some(other),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum PathUse<'a> {
    /// The path names an existing value, so -1 is a list's last item.
    Existing,
    /// The path names the place for a new value, so a final -1 is the position after the last item.
    Insert,
    /// Like `Insert`, in the document from which the value at this other path has been removed.
    MoveFrom(&'a Pointer),
}

impl PathUse<'_> {
    /// The index of the item that a move takes out of the list at `list`.
    fn removed_from(self, list: &Pointer) -> Option<usize> {
        let Self::MoveFrom(from) = self else {
            return None;
        };
        let (parent, last) = from.split_back()?;
        last.decoded().parse().ok().filter(|_| parent == list)
    }
}

/// Rewrites negative list indices as ordinary ones.
fn resolve_negative_indices(document: &Value, path: &mut PointerBuf, path_use: PathUse<'_>) {
    if !path.as_str().contains("/-") {
        return;
    }
    // `at` is the value that the path so far refers to, if it exists.
    let (mut at, mut resolved) = (Some(document), PointerBuf::new());
    let mut tokens = path.tokens().peekable();
    while let Some(token) = tokens.next() {
        let mut name = token.decoded().into_owned();
        at = match at {
            Some(Value::Array(items)) => {
                let inserts_here = path_use != PathUse::Existing && tokens.peek().is_none();
                let removed = path_use.removed_from(&resolved);
                let positions = (items.len() + usize::from(inserts_here))
                    .saturating_sub(usize::from(removed.is_some()));
                if let Some(index) = index_from_end(&name, positions) {
                    name = index.to_string();
                }
                name.parse().ok().and_then(|index: usize| {
                    let has_shifted = removed.is_some_and(|removed| removed <= index);
                    items.get(index.saturating_add(usize::from(has_shifted)))
                })
            }
            other => other.and_then(|value| value.get(&name)),
        };
        resolved.push_back(name);
    }
    *path = resolved;
}

/// Converts a negative index, if it is valid in a list with this many positions.
fn index_from_end(token: &str, positions: usize) -> Option<usize> {
    let distance: usize = token.strip_prefix('-')?.parse().ok()?;
    if distance == 0 {
        return None;
    }
    positions.checked_sub(distance)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn the_same_deviations_as_upstream_are_accepted() {
        let original = json!({"l": [{"a": 1}, {"a": 2}], "-1": 0});
        // The second column is a path and its expected value after the operation, or `None` if the
        // operation must fail.
        #[rustfmt::skip] // a table
        let cases = [
            (json!({"op": "replace", "path": "/b", "value": 1}), Some(("/b", json!(1)))),
            (json!({"op": "replace", "path": "/b/c", "value": 1}), None),
            (json!({"op": "replace", "path": "/l/2", "value": 1}), None),
            (json!({"op": "add", "path": "/b"}), Some(("/b", json!(null)))),
            (json!({"op": "test", "path": "/b", "value": null}), Some(("/-1", json!(0)))),
            (json!({"op": "test", "path": "/b/c", "value": null}), None),
            (json!({"op": "test", "path": "/b", "value": 1}), None),
            (json!({"op": "remove", "path": "/l/-1"}), Some(("/l", json!([{"a": 1}])))),
            (json!({"op": "remove", "path": "/l/-3"}), None),
            (json!({"op": "add", "path": "/l/-1", "value": 3}), Some(("/l/2", json!(3)))),
            (json!({"op": "add", "path": "/l/-1/b", "value": 3}), Some(("/l/1/b", json!(3)))),
            (json!({"op": "copy", "from": "/l/-2/a", "path": "/-1"}), Some(("/-1", json!(1)))),
            (json!({"op": "move", "from": "/l/0", "path": "/l/-1"}), Some(("/l", json!([{"a": 2}, {"a": 1}])))),
            (json!({"op": "move", "from": "/l/-1", "path": "/l/-2"}), Some(("/l", json!([{"a": 2}, {"a": 1}])))),
            (json!({"op": "move", "from": "/l/0", "path": "/l/-3"}), None),
            (json!({"op": "move", "from": "/l/1", "path": "/l/-1/b"}), Some(("/l", json!([{"a": 1, "b": {"a": 2}}])))),
            (json!({"op": "move", "from": "/-1", "path": "/l/-1"}), Some(("/l/2", json!(0)))),
            (json!({"op": "add", "value": 1}), None),
        ];
        for (operation, expected) in cases {
            let patched = super::super::apply(&original, json!([operation]).to_string().as_bytes());
            match expected {
                Some((at, value)) => {
                    assert_eq!(patched.unwrap().pointer(at), Some(&value), "{operation}")
                }
                None => assert!(patched.is_err(), "{operation}"),
            }
        }
    }
}
