//! Rewrites JSON that Go's decoder accepts but serde rejects, before the JSON is decoded into a
//! typed object. The kind's schema guides the rewriting.
//!
//! There are two recursive passes, and neither changes content that has no type in the schema:
//!
//! 1. [`fill`] replaces a null in a map or a list by the type's zero value, so `args: ["a", null]`
//!    becomes `["a", ""]`. A Helm template writes such a null for an unset value.
//! 2. `drop_empties` removes a field such as `args: []`. Go's encoder omits it (`omitempty`), and
//!    the object would otherwise change in a round trip.

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, PAD, STANDARD};
use caravel_schema::tree::{Scalar, Schema, Shape, TypeRef};
use serde_json::{Map, Value, json};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const CLAIM: &str = "io.k8s.api.core.v1.PersistentVolumeClaim";
const SCHEMA_OR_NAMES: &str =
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrStringArray";
const TIME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Time";
const MICRO_TIME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime";
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Replaces nulls in maps and lists by zero values, sets missing required times and quantities,
/// and makes base64 canonical. `ty` is the type of `value` in the schema.
pub fn fill(value: &mut Value, ty: TypeRef<'_>) {
    match (ty.shape(), value) {
        (Shape::List { .. }, Value::Array(items)) => fill_list(items, ty.item()),
        (Shape::Map { .. }, Value::Object(entries)) => {
            for (key, entry) in entries {
                if let Some(entry_type) = ty.child(key) {
                    fill_element(entry, entry_type);
                }
            }
        }
        (Shape::Struct { .. }, Value::Object(members)) => {
            set_required_fields(members, ty);
            for (name, member) in members {
                // A null in a struct's field stays, and means that the field is unset.
                if let Some(member_type) = ty.child(name) {
                    fill(member, member_type);
                }
            }
        }
        (Shape::Scalar(Scalar::Bytes), Value::String(text)) => canonical_base64(text),
        _ => {}
    }
}

fn fill_list(items: &mut [Value], item_type: TypeRef<'_>) {
    // Only a list of objects can hold claim templates. Checking that first saves the lookup by name
    // that `is_type` makes.
    let has_objects = matches!(items.first(), Some(Value::Object(_)));
    let are_claim_templates = has_objects && is_type(item_type, CLAIM);
    for item in items {
        fill_element(item, item_type);
        // Go ignores the `apiVersion` and `kind` of a StatefulSet's claim template, whereas serde
        // would reject wrong ones.
        if are_claim_templates && let Value::Object(members) = item {
            members.retain(|name, _| name != "apiVersion" && name != "kind");
        }
    }
}

/// Fills an item of a list or a value of a map, where a null stands for the zero value.
fn fill_element(element: &mut Value, ty: TypeRef<'_>) {
    if element.is_null() {
        *element = zero(ty);
    } else {
        fill(element, ty);
    }
}

/// Sets required times and quantities that are missing. The decoder has a valid zero value for
/// every other type.
fn set_required_fields(members: &mut Map<String, Value>, ty: TypeRef<'_>) {
    let Shape::Struct { fields, .. } = ty.shape() else {
        return;
    };
    for field in fields.iter().filter(|field| field.required) {
        let is_missing = members.get(&*field.name).is_none_or(Value::is_null);
        if is_missing
            && let Some(field_type) = ty.child(&field.name)
            && has_no_default(field_type)
        {
            members.insert(field.name.to_string(), zero(field_type));
        }
    }
}

/// Whether the decoder has no valid zero value for a missing field of this type.
pub(super) fn has_no_default(ty: TypeRef<'_>) -> bool {
    is_time(ty) || matches!(ty.shape(), Shape::Scalar(Scalar::Quantity))
}

fn is_time(ty: TypeRef<'_>) -> bool {
    is_type(ty, TIME) || is_type(ty, MICRO_TIME)
}

/// Returns the JSON of Go's zero value for the type.
fn zero(ty: TypeRef<'_>) -> Value {
    match ty.shape() {
        Shape::Struct { .. } => {
            let mut members = Map::new();
            set_required_fields(&mut members, ty);
            Value::Object(members)
        }
        Shape::Scalar(_) if is_time(ty) => json!(ZERO_TIME),
        Shape::Map { .. } => json!({}),
        Shape::List { .. } => json!([]),
        Shape::Scalar(Scalar::String | Scalar::Bytes) => json!(""),
        Shape::Scalar(Scalar::Quantity) => json!("0"),
        Shape::Scalar(Scalar::Number | Scalar::IntOrString) => json!(0),
        Shape::Scalar(Scalar::Boolean) => json!(false),
        // A value in a CRD schema's `dependencies` is a schema or a list of names, and never null.
        Shape::Untyped { .. } if is_type(ty, SCHEMA_OR_NAMES) => json!([]),
        Shape::Untyped { .. } | Shape::BuiltIn(_) => Value::Null,
    }
}

/// Whether `ty` is the type with this name. The schema stores each named type once, so comparing
/// addresses is enough.
fn is_type(ty: TypeRef<'_>, definition: &str) -> bool {
    std::ptr::eq(ty.shape(), Schema::get().of(definition).shape())
}

/// Rewrites the metadata of a custom resource, which is decoded on its own.
pub(crate) fn metadata(mut meta: Value) -> Value {
    if let Value::Object(members) = &mut meta {
        members.retain(|name, value| {
            let is_empty_generate_name = name == "generateName" && *value == "";
            !value.is_null() && !is_empty_generate_name
        });
    }
    let ty = Schema::get().of(OBJECT_META);
    fill(&mut meta, ty);
    drop_empties(&mut meta, ty);
    meta
}

/// A client clears an object's managedFields by sending an empty list, which [`drop_empties`] would
/// remove. This replaces that list by `[{}]`, which has the same meaning and is kept.
pub(crate) fn keep_ownership_reset(meta: &mut Value) {
    if let Some(Value::Array(entries)) = meta.get_mut("managedFields")
        && entries.is_empty()
    {
        entries.push(json!({}));
    }
}

/// Rewrites base64 in its canonical form. Go's decoder skips CR and LF, and ignores the unused bits
/// before the padding. Invalid text is left for the decoder to report.
fn canonical_base64(text: &mut String) {
    const GO: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        PAD.with_decode_allow_trailing_bits(true),
    );
    if let Ok(bytes) = GO.decode(text.replace(['\r', '\n'], "")) {
        *text = STANDARD.encode(bytes);
    }
}

/// Removes fields that are empty lists or maps. An empty struct stays: `emptyDir: {}` means something.
pub(crate) fn drop_empties(value: &mut Value, ty: TypeRef<'_>) {
    match (ty.shape(), value) {
        (Shape::List { .. }, Value::Array(items)) => {
            for item in items {
                drop_empties(item, ty.item());
            }
        }
        (Shape::Struct { .. }, Value::Object(members)) => members.retain(|name, member| {
            let Some(member_type) = ty.child(name) else {
                // A field that the schema does not know is kept.
                return true;
            };
            drop_empties(member, member_type);
            !is_omitted_by_go(member, member_type)
        }),
        _ => {}
    }
}

/// Whether a field's value is an empty list or map. Untyped content is never omitted.
fn is_omitted_by_go(value: &Value, ty: TypeRef<'_>) -> bool {
    match (ty.shape(), value) {
        (Shape::Untyped { .. }, _) => false,
        (_, Value::Array(items)) => items.is_empty(),
        (Shape::Map { .. }, Value::Object(entries)) => entries.is_empty(),
        _ => false,
    }
}

/// Whether the JSON has a `[]`, `{}` or `null` outside of strings. This quick scan helps the caller
/// to decide whether a body can be decoded without rewriting.
pub(crate) fn has_empties(json: &[u8]) -> bool {
    let mut at = 0;
    while at < json.len() {
        match json[at] {
            b'"' => at = closing_quote(json, at),
            b'[' | b'{' => {
                let rest = &json[at + 1..];
                let next = rest.iter().find(|byte| !byte.is_ascii_whitespace());
                if matches!(next, Some(b']' | b'}')) {
                    return true;
                }
            }
            // Outside of strings, only `null` contains an `n`.
            b'n' => return true,
            _ => {}
        }
        at += 1;
    }
    false
}

/// Returns the position of the quote that ends the string which begins at `opening_quote`. If the
/// string never ends, the position is only as far as the search got.
fn closing_quote(json: &[u8], opening_quote: usize) -> usize {
    let mut at = opening_quote + 1;
    // Strings are most of a large body, so they are skipped with `memchr`.
    while let Some(distance) = memchr::memchr2(b'"', b'\\', json.get(at..).unwrap_or_default()) {
        at += distance;
        if json[at] == b'"' {
            break;
        }
        // Skip the backslash and the byte that it escapes.
        at += 2;
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::kinds::KINDS;

    fn decoded(kind: &str, body: &Value) -> Result<Value, String> {
        let resource_type = KINDS
            .iter()
            .find(|resource_type| resource_type.kind == kind && resource_type.conversion.is_none());
        let object = crate::resource(resource_type.unwrap()).decode(body.to_string().as_bytes());
        Ok(object.map_err(|error| error.to_string())?.to_value())
    }

    #[test]
    fn bodies_decode_as_in_go() {
        // Columns: kind, request body, a JSON pointer, and the decoded value there (null if
        // absent).
        #[rustfmt::skip]
        let cases = [
            // A null in a list becomes the zero value.
            ("Pod", json!({"spec": {"securityContext": {"supplementalGroups": [null]}}}), "/spec/securityContext/supplementalGroups", json!([0])),
            ("Pod", json!({"spec": {"containers": [{"args": ["a", null]}]}}), "/spec/containers/0/args", json!(["a", ""])),
            // An empty list or map is dropped, but an empty struct stays.
            ("Pod", json!({"spec": {"containers": [{"args": []}]}}), "/spec/containers/0/args", Value::Null),
            ("Pod", json!({"spec": {"volumes": [{"emptyDir": {}}]}}), "/spec/volumes/0/emptyDir", json!({})),
            ("Pod", json!({"metadata": {"labels": { }}}), "/metadata/labels", Value::Null),
            // A null in a map becomes the zero value.
            ("Service", json!({"spec": {"selector": {"app": null}}}), "/spec/selector", json!({"app": ""})),
            // A required time or quantity that is missing becomes the zero value.
            ("Service", json!({"status": {"conditions": [{"type": "A"}]}}), "/status/conditions/0/lastTransitionTime", json!(ZERO_TIME)),
            ("PodDisruptionBudget", json!({"status": {"conditions": [{"lastTransitionTime": null}]}}), "/status/conditions/0/lastTransitionTime", json!(ZERO_TIME)),
            ("ResourceSlice", json!({"spec": {"sharedCounters": [{"counters": {"a": {}, "b": {"value": "1024Ki"}}}]}}), "/spec/sharedCounters/0/counters", json!({"a": {"value": "0"}, "b": {"value": "1Mi"}})),
            // The wrong kind of a claim template is ignored.
            ("StatefulSet", json!({"spec": {"volumeClaimTemplates": [{"kind": ""}]}}), "/spec/volumeClaimTemplates/0/kind", json!("PersistentVolumeClaim")),
            // The zero value of a string is "", and that of a quantity is "0".
            ("StorageClass", json!({"parameters": {"zone": null}}), "/parameters", json!({"zone": ""})),
            ("ResourceQuota", json!({"spec": {"hard": {"pods": null}}}), "/spec/hard", json!({"pods": "0"})),
            // Untyped content is not changed.
            ("ControllerRevision", json!({"data": {"a": [null], "b": []}}), "/data", json!({"a": [null], "b": []})),
            // Base64 becomes canonical, but not in a ConfigMap's `data`, which is plain text.
            ("Secret", json!({"data": {"a": "c2Vz\r\nYW1l\n", "b": "YR=="}}), "/data", json!({"a": "c2VzYW1l", "b": "YQ=="})),
            ("ConfigMap", json!({"binaryData": {"a": "YQ==\n"}}), "/binaryData/a", json!("YQ==")),
            ("ConfigMap", json!({"data": {"a": "YQ==\n"}}), "/data/a", json!("YQ==\n")),
        ];
        for (kind, body, pointer, expected) in cases {
            let object = decoded(kind, &body).unwrap();
            assert_eq!(
                object.pointer(pointer).unwrap_or(&Value::Null),
                &expected,
                "{body}"
            );
        }
    }

    /// For each map and list that `ty` contains, returns a JSON value of type `ty` in which that
    /// map or list holds a null. `enclosing` holds the types that are being visited, which stops
    /// the recursion.
    fn values_with_a_null(ty: TypeRef<'_>, enclosing: &mut Vec<*const Shape>) -> Vec<Value> {
        if enclosing.contains(&std::ptr::from_ref(ty.shape())) {
            return Vec::new();
        }
        enclosing.push(ty.shape());
        let mut found = Vec::new();
        match ty.shape() {
            Shape::List { .. } => {
                for item in values_with_a_null(ty.item(), enclosing) {
                    found.push(json!([item]));
                }
                found.push(json!([null]));
            }
            Shape::Map { .. } => {
                for value in values_with_a_null(ty.child("k").unwrap(), enclosing) {
                    found.push(json!({"k": value}));
                }
                found.push(json!({"k": null}));
            }
            Shape::Struct { fields, .. } => {
                for name in fields.iter().map(|field| &*field.name) {
                    for value in values_with_a_null(ty.child(name).unwrap(), enclosing) {
                        found.push(json!({name: value}));
                    }
                }
            }
            _ => {}
        }
        enclosing.pop();
        found
    }

    #[test]
    fn null_is_accepted_in_every_map_and_list_of_every_kind() {
        let (mut tried, mut refused) = (0, Vec::new());
        for resource_type in KINDS
            .iter()
            .filter(|resource_type| resource_type.conversion.is_none())
        {
            let Some(resource) = crate::resource_for(resource_type) else {
                continue;
            };
            for body in values_with_a_null(crate::types(resource_type), &mut Vec::new()) {
                let result = resource.decode(body.to_string().as_bytes());
                if let Err(error) = result {
                    refused.push(format!("{body}: {error}"));
                }
                tried += 1;
            }
        }
        assert!(refused.is_empty(), "{refused:#?}");
        assert!(tried > 500, "{tried}");
    }
}
