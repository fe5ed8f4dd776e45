//! A fast path for patches of the status, as nodes send them. It decodes only the status, and
//! within that only the fields that the patch names.
//!
//! The fast path never returns an error or a warning. In any unusual case it returns `None`. The
//! caller then patches the whole object, and reports any errors and warnings.
//!
//! For example, a patch of a Node has only `status.conditions`. `patched_status` then merges the
//! conditions, and copies the stored text of other fields, such as `images`. `apply_to_status`
//! decodes that new status alone, and moves it into a copy of the current object.

use std::collections::BTreeMap;

use caravel_codec::splice;
use caravel_registry::{Object, members};
use caravel_schema::TypeRef;
use caravel_schema::patch::{merge, strategic};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::{Patch, PatchType};
use crate::endpoints::verbs::decode;
use crate::request::options::Validation;
use crate::write::{Current, Target};

/// The largest size of the object and the patch together. A larger result could exceed a limit that applies to the whole object.
const MAX_BYTES: usize = 48 << 10;
const ORDER_DIRECTIVE: &str = "$setElementOrder/";

/// A patched status. `kept` has the stored JSON of the fields that the patch does not name, and
/// `changed` has the patched fields.
#[derive(Serialize)]
struct Patched<'a> {
    #[serde(flatten)]
    kept: BTreeMap<&'a str, &'a RawValue>,
    #[serde(flatten)]
    changed: Value,
}

impl Patch {
    /// Returns the patched object, or `None` if the fast path does not apply. The fast path copies
    /// stored JSON, so that JSON must match the decoded object exactly (`is_verbatim`).
    pub(super) fn apply_to_status(
        &self,
        target: &Target,
        current: &Current<'_>,
        validation: Validation,
    ) -> Option<Box<dyn Object>> {
        if target.subresource != "status"
            || !current.is_verbatim
            || current.json.len() + self.bytes.len() > MAX_BYTES
            || !members::has_separable_status(current.old)
            || has_empty_collection(current.old.meta())
            || !names_only_status(self.value.as_object()?)
        {
            return None;
        }
        let ty = caravel_registry::types(&target.version).child("status")?;
        let status = self.patched_status(splice::find(current.json, &["status"])?, ty)?;
        // Decode `{"status":...}` as an object that has nothing but its status.
        let mut json = Vec::with_capacity(current.json.len());
        json.extend(br#"{"status":"#);
        serde_json::to_writer(&mut json, &status).ok()?;
        json.push(b'}');
        let (mut decoded, warnings) = decode(&target.version, &json, validation).ok()?;
        if !warnings.is_empty() {
            return None;
        }
        let mut object = current.copy();
        members::move_status(&mut *decoded, &mut *object);
        // Copy the patch's preconditions into the object, where the write checks them.
        let meta = object.meta_mut();
        for (name, field) in [
            ("uid", &mut meta.uid),
            ("resourceVersion", &mut meta.resource_version),
        ] {
            if let Some(precondition) = self.value["metadata"][name].as_str() {
                precondition.clone_into(field.get_or_insert_default());
            }
        }
        Some(object)
    }

    /// Applies the patch to `stored`, which is the JSON of the current status.
    fn patched_status<'a>(&self, stored: &'a [u8], ty: TypeRef<'_>) -> Option<Patched<'a>> {
        let patch = &self.value["status"];
        let mut kept: BTreeMap<&str, &RawValue> = serde_json::from_slice(stored).ok()?;
        // The old values of the fields that the patch merges into. A field that it replaces needs
        // no old value.
        let mut to_merge = Map::new();
        // Keys are sorted, so a `$setElementOrder/` directive comes before the list that it orders.
        for (key, value) in patch.as_object()? {
            let ordered_list = key.strip_prefix(ORDER_DIRECTIVE);
            let name = ordered_list.unwrap_or(key);
            // Any other directive, such as `$patch`, is not a field, so the lookup fails and the
            // fast path is abandoned. Such a directive can affect fields that the patch does not
            // name.
            let field = ty.field(name)?;
            // The patch merges into a list with a merge strategy or an order, and into an object.
            let is_merged = field.merge || ordered_list.is_some() || value.is_object();
            let old = kept.remove(name);
            if is_merged && let Some(old) = old {
                to_merge.insert(name.to_owned(), serde_json::from_str(old.get()).ok()?);
            }
        }
        let changed = match self.patch_type {
            PatchType::Merge => merge::apply_owned(to_merge.into(), patch),
            PatchType::Strategic => {
                strategic::apply_owned(to_merge.into(), patch.clone(), ty).ok()?
            }
            PatchType::Json | PatchType::Apply => return None,
        };
        Some(Patched { kept, changed })
    }
}

/// Whether the patch changes only the status. It may also have the preconditions `uid` and `resourceVersion`.
fn names_only_status(patch: &Map<String, Value>) -> bool {
    patch
        .iter()
        .all(|(name, value)| match (name.as_str(), value) {
            ("metadata", Value::Object(metadata)) => metadata.iter().all(|(name, value)| {
                matches!(name.as_str(), "uid" | "resourceVersion") && value.is_string()
            }),
            _ => name == "status",
        })
}

/// Whether the metadata has an empty map or list. Decoding the whole object would drop it, while
/// the fast path would keep it and give another result.
fn has_empty_collection(meta: &ObjectMeta) -> bool {
    meta.labels
        .iter()
        .chain(&meta.annotations)
        .any(BTreeMap::is_empty)
        || meta.finalizers.iter().any(Vec::is_empty)
        || meta.owner_references.iter().any(Vec::is_empty)
}
