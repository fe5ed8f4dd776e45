//! The annotation in which client-side apply keeps what it applied last, where `kubectl apply --server-side` takes over or shares
//! an object: it still holds then, and what it tells to be kubectl's own is no conflict.
//!
//! Upstream: `managedfields/internal/{lastappliedupdater,lastappliedmanager}.go`.

use serde_json::Value;

use super::changes::Changes;
use super::set::Set;
use super::{Writer, walk};
use crate::tree::TypeRef;

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// All annotations of an object together; the annotation goes where they are larger.
const MOST: usize = 256 * 1024;

fn follows(writer: &Writer<'_>) -> bool {
    // Another field manager is how users say that they do not want this.
    writer.manager == "kubectl" && writer.subresource.is_empty()
}

fn text(object: &Value) -> Option<&str> {
    let text = object["metadata"]["annotations"]
        .get(ANNOTATION)?
        .as_str()?;
    (!text.is_empty()).then_some(text)
}

/// What client-side apply set and nobody has changed since.
pub(super) fn owned(live: &Value, ty: TypeRef<'_>, writer: &Writer<'_>) -> Set {
    let last = text(live)
        .filter(|_| follows(writer))
        .and_then(|text| serde_json::from_str::<Value>(text).ok())
        .filter(|last| last["apiVersion"] == writer.api_version);
    let Some(last) = last else {
        return Set::default();
    };
    let Some(changes) = Changes::of_values(Some(&last), live, ty, writer.scope) else {
        return Set::default();
    };
    walk::field_set(&last, ty)
        .minus(&changes.written())
        .minus(&changes.removed())
}

/// Writes `applied` into the annotation of an object that has one.
pub(super) fn renew(object: &mut Value, applied: &Value, writer: &Writer<'_>) {
    if !follows(writer) || text(object).is_none() {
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
    if annotations.iter().map(size).sum::<usize>() > MOST {
        annotations.remove(ANNOTATION);
    }
}
