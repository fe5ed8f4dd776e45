//! JSON patch (RFC 6902), with limits on the number of operations, the bytes that copies add, the
//! list items that are shifted, and the nesting depth.
//!
//! Upstream: `jsonpatch` as used by `patch.go` (`maxJSONPatchOperations`, `AccumulatedCopySizeLimit`).

mod lenient;

use json_patch::PatchOperation;
use serde_json::Value;

use super::PatchError;
use super::budget::{Budget, weight};

/// Upstream's `maxJSONPatchOperations`.
const MAX_OPERATIONS: usize = 10_000;
/// The bytes of JSON that a patch's `copy` operations may add in total (upstream: twice the 1.5 MiB
/// request limit).
const MAX_COPIED_BYTES: usize = 3 * 1024 * 1024;

/// The most list items that the insertions and removals of one patch may shift in total. Each
/// insertion at the start of a long list moves the whole list in memory.
const MAX_SHIFTED_ITEMS: usize = 50_000_000;

/// The deepest nesting that the JSON decoder accepts. Repeated `move` operations could otherwise
/// build an object that cannot be read back.
const MAX_DEPTH: usize = 127;
/// How many times one patch may cause the whole object's depth to be measured. A patch that needs
/// more measurements is refused as too deep.
const MAX_DEPTH_MEASUREMENTS: usize = 64;

/// Applies a JSON patch to a copy of `original`. It fails as a whole if any operation fails.
///
/// For each operation, the loop first checks the limits on copied bytes and shifted items. It then
/// calls [`perform`], and finally checks the depth of the result.
pub fn apply(original: &Value, patch: &[u8]) -> Result<Value, PatchError> {
    let operations = lenient::decode(patch)
        .map_err(|error| PatchError::Malformed(format!("error decoding patch: {error}")))?;
    if operations.len() > MAX_OPERATIONS {
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
            operations.len()
        )));
    }
    let mut patched = original.clone();
    let (mut copied, mut shifted) = (0, 0);
    // `budget` limits the copied bytes to a multiple of the size of the object and the patch.
    let mut budget = Budget::new(weight(original) + patch.len());
    // Measuring the depth is slow, so track an upper bound, and measure only if that is too high.
    let mut depth_bound = depth(&patched);
    let mut depth_measurements = 0;
    for operation in operations {
        // Kubernetes accepts some deviations from RFC 6902. They are converted to standard
        // operations, or skipped if they have no effect.
        let Some(operation) = &lenient::to_standard_operation(&patched, operation) else {
            continue;
        };
        if let PatchOperation::Copy(copy) = operation {
            let size = patched.pointer(copy.from.as_str()).map_or(0, weight);
            copied += size;
            if !budget.spend(size) {
                return Err(PatchError::DoesNotFit(format!(
                    "Unable to complete the copy, the accumulated size increase of copy is {copied}, many times the size of the object"
                )));
            }
            if copied > MAX_COPIED_BYTES {
                return Err(PatchError::DoesNotFit(format!(
                    "Unable to complete the copy, the accumulated size increase of copy is {copied}, exceeding the limit {MAX_COPIED_BYTES}"
                )));
            }
        }
        shifted += shifts(&patched, operation);
        if shifted > MAX_SHIFTED_ITEMS {
            return Err(PatchError::TooLarge(
                "the patch inserts into or removes from long lists too many times".into(),
            ));
        }
        perform(&mut patched, operation)?;
        depth_bound = depth_bound.max(depth_bound_after(operation, depth_bound));
        if depth_bound > MAX_DEPTH {
            depth_bound = depth(&patched);
            depth_measurements += 1;
        }
        if depth_bound > MAX_DEPTH || depth_measurements > MAX_DEPTH_MEASUREMENTS {
            return Err(PatchError::DoesNotFit(format!(
                "the patched object is nested deeper than {MAX_DEPTH} levels"
            )));
        }
    }
    Ok(patched)
}

/// Applies one operation. The `json_patch` crate treats `1.0` and `1` as equal in a `test`, and can
/// move the root onto itself. Kubernetes fails both operations, and so does this function.
fn perform(document: &mut Value, operation: &PatchOperation) -> Result<(), PatchError> {
    match operation {
        PatchOperation::Test(test) if document.pointer(test.path.as_str()) != Some(&test.value) => {
            Err(explain(operation, "the values differ"))
        }
        PatchOperation::Move(moved) if moved.from.is_root() && moved.path.is_root() => {
            Err(explain(operation, "the whole document cannot be moved"))
        }
        _ => json_patch::patch_unsafe(document, std::slice::from_ref(operation))
            .map_err(|error| explain(operation, &error.to_string())),
    }
}

/// Returns the number of list items that an operation shifts.
fn shifts(document: &Value, operation: &PatchOperation) -> usize {
    let items_after = |path: &str| {
        let (list, index) = path.rsplit_once('/')?;
        let index: usize = index.parse().ok()?;
        document.pointer(list)?.as_array()?.len().checked_sub(index)
    };
    let paths = match operation {
        PatchOperation::Move(moved) => [Some(moved.path.as_str()), Some(moved.from.as_str())],
        PatchOperation::Replace(_) | PatchOperation::Test(_) => [None, None],
        other => [Some(other.path().as_str()), None],
    };
    paths.into_iter().flatten().filter_map(items_after).sum()
}

/// An upper bound of the depth at the operation's target once it has been applied. `before` is the
/// document's depth before the operation.
///
/// A moved or copied value is not measured. In a document of depth 5, the value at `/a` has a depth
/// of at most 4. Moving it to `/b/c` therefore gives a depth of at most 2 + 4.
fn depth_bound_after(operation: &PatchOperation, before: usize) -> usize {
    let levels = |path: &str| path.matches('/').count();
    match operation {
        PatchOperation::Add(add) => levels(add.path.as_str()) + depth(&add.value),
        PatchOperation::Replace(replace) => levels(replace.path.as_str()) + depth(&replace.value),
        PatchOperation::Move(moved) => {
            levels(moved.path.as_str()) + before - levels(moved.from.as_str()).min(before)
        }
        PatchOperation::Copy(copy) => {
            levels(copy.path.as_str()) + before - levels(copy.from.as_str()).min(before)
        }
        PatchOperation::Remove(_) | PatchOperation::Test(_) => 0,
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Object(object) => 1 + object.values().map(depth).max().unwrap_or(0),
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Builds the error with the message of the Go library, which users search for.
fn explain(operation: &PatchOperation, error: &str) -> PatchError {
    PatchError::DoesNotFit(match operation {
        PatchOperation::Test(test) => {
            return PatchError::TestFailed {
                path: test.path.to_string(),
            };
        }
        PatchOperation::Remove(remove) => format!(
            "remove operation does not apply: doc is missing path: {}: missing value",
            remove.path
        ),
        PatchOperation::Replace(replace) => format!(
            "replace operation does not apply: doc is missing key: {}: missing value",
            replace.path
        ),
        PatchOperation::Add(add) => format!(
            "add operation does not apply: doc is missing path: \"{}\": missing value",
            add.path
        ),
        PatchOperation::Move(_) | PatchOperation::Copy(_) => error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn operations() {
        // Each case is an object, a patch, and the result or the HTTP status of the error.
        let cases = [
            (
                json!({"a": 1}),
                json!([{"op": "add", "path": "/b", "value": [1]}]),
                Ok(json!({"a": 1, "b": [1]})),
            ),
            (
                json!({"a": [1]}),
                json!([{"op": "add", "path": "/a/-", "value": 2}]),
                Ok(json!({"a": [1, 2]})),
            ),
            (
                json!({"a": 1}),
                json!([{"op": "remove", "path": "/a"}]),
                Ok(json!({})),
            ),
            (
                json!({"a": 1}),
                json!([{"op": "replace", "path": "/a", "value": 2}, {"op": "test", "path": "/a", "value": 2}]),
                Ok(json!({"a": 2})),
            ),
            (
                json!({"a": 1}),
                json!([{"op": "move", "from": "/a", "path": "/b"}]),
                Ok(json!({"b": 1})),
            ),
            (
                json!({"a": 1}),
                json!([{"op": "test", "path": "/a", "value": 3}]),
                Err(422),
            ),
            (
                json!({"a": 1}),
                json!([{"op": "test", "path": "/a", "value": 1.0}]),
                Err(422),
            ),
            (
                json!({}),
                json!([{"op": "move", "from": "", "path": ""}]),
                Err(422),
            ),
            (json!({}), json!([{"op": "remove", "path": "/a"}]), Err(422)),
            (json!({}), json!({"op": "remove"}), Err(400)),
        ];
        for (original, patch, expected) in cases {
            let patched =
                apply(&original, patch.to_string().as_bytes()).map_err(|error| error.code());
            assert_eq!(patched, expected, "{original} with {patch}");
        }
    }

    #[test]
    fn nesting_depth_is_limited() {
        let nest = |times: usize| {
            let nest_once = [
                json!({"op": "move", "from": "/a", "path": "/t"}),
                json!({"op": "add", "path": "/a", "value": {}}),
                json!({"op": "move", "from": "/t", "path": "/a/x"}),
            ];
            let operations: Vec<Value> = (0..times).flat_map(|_| nest_once.clone()).collect();
            apply(&json!({"a": {}}), json!(operations).to_string().as_bytes())
        };
        assert_eq!(depth(&nest(100).unwrap()), 102);
        assert_eq!(nest(3000).unwrap_err().code(), 422);
    }

    #[test]
    fn shifts_are_bounded() {
        let patch =
            |path| json!(vec![json!({"op": "add", "path": path, "value": 0}); 1000]).to_string();
        let long = json!({"a": vec![0; 100_000]});
        assert!(apply(&long, patch("/a/-").as_bytes()).is_ok());
        assert_eq!(
            apply(&long, patch("/a/0").as_bytes()).unwrap_err().code(),
            413
        );
    }

    #[test]
    fn json_patch_copy_operations_have_a_size_limit() {
        let mut operations = vec![json!({"op": "add", "path": "/a", "value": ["x".repeat(100)]})];
        operations.extend((0..40).map(|_| json!({"op": "copy", "from": "/a", "path": "/a/-"})));
        let refused = apply(&json!({}), json!(operations).to_string().as_bytes()).unwrap_err();
        assert_eq!(refused.code(), 422);
    }
}
