//! Lets `kubectl apply --server-side` work on objects that client-side `kubectl apply` also
//! manages.
//!
//! Client-side apply records its last configuration in an annotation. For a server-side apply by
//! kubectl, the fields in that annotation cause no conflicts, and the annotation is kept up to
//! date, so that a user can switch between both modes.
//!
//! Upstream: `managedfields/internal/{lastappliedupdater,lastappliedmanager}.go`.

use serde_json::Value;

use super::changes::Changes;
use super::set::FieldSet;
use super::{Writer, walk};
use crate::tree::TypeRef;

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The limit for all annotations of an object together. If updating [`ANNOTATION`] would exceed it,
/// that annotation is removed.
const MAX_ANNOTATION_BYTES: usize = 256 * 1024;

fn is_kubectl(writer: &Writer<'_>) -> bool {
    // Users opt out by choosing another field manager.
    writer.manager == "kubectl" && writer.subresource.is_empty()
}

fn annotation(object: &Value) -> Option<&str> {
    let text = object["metadata"]["annotations"]
        .get(ANNOTATION)?
        .as_str()?;
    (!text.is_empty()).then_some(text)
}

/// The fields that client-side apply set and that nobody has changed since.
pub(super) fn owned(live: &Value, ty: TypeRef<'_>, writer: &Writer<'_>) -> FieldSet {
    let last = annotation(live)
        .filter(|_| is_kubectl(writer))
        .and_then(|text| serde_json::from_str::<Value>(text).ok())
        .filter(|last| last["apiVersion"] == writer.api_version);
    let Some(last) = last else {
        return FieldSet::default();
    };
    // These are the differences between the last applied configuration and the live object.
    let Some(changes) = Changes::of_values(Some(&last), live, ty, writer.scope) else {
        return FieldSet::default();
    };
    walk::field_set(&last, ty)
        .minus(&changes.written())
        .minus(&changes.removed())
}

/// After an apply by kubectl, writes `applied` into [`ANNOTATION`] if the object already has that
/// annotation.
pub(super) fn update_annotation(object: &mut Value, applied: &Value, writer: &Writer<'_>) {
    if !is_kubectl(writer) || annotation(object).is_none() {
        return;
    }
    let mut applied = applied.clone();
    if let Some(Value::Object(annotations)) = applied.pointer_mut("/metadata/annotations") {
        annotations.remove(ANNOTATION);
    }
    let Some(annotations) = object["metadata"]["annotations"].as_object_mut() else {
        return;
    };
    annotations.insert(ANNOTATION.to_owned(), format!("{applied}\n").into());
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(size).sum::<usize>() > MAX_ANNOTATION_BYTES {
        annotations.remove(ANNOTATION);
    }
}
