//! Parses the new version of an object that another replica has updated. If the text of the
//! metadata is unchanged, the parsed `Meta` of the previous version is reused.
//!
//! A status update or a pod's binding then needs only one pass over the JSON, which checks the
//! syntax. If the JSON has an unexpected layout, it is parsed in full.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use caravel_api::Encoded;
use caravel_api::meta::MetaError;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::objects::entry::Entry;

/// The fast path needs `metadata` to begin within this many bytes. If it begins later, the object's
/// content precedes it, as in a ConfigMap. That content has probably changed, so comparing would be
/// wasted.
const MAX_METADATA_OFFSET: usize = 160;

#[derive(Deserialize)]
struct RawFields<'a> {
    #[serde(borrow)]
    metadata: BTreeMap<&'a str, &'a RawValue>,
    #[serde(borrow, default)]
    spec: BTreeMap<&'a str, &'a RawValue>,
}

/// Returns the same result as the full parse, `Encoded::new(json)`. `json` is the next version of
/// `old`. The result's field `slot` is the byte range of the `resourceVersion`'s value in `json`.
pub(super) fn updated(old: &Entry, json: Vec<u8>) -> Result<Encoded, MetaError> {
    let Some((slot, node)) = with_same_metadata(&old.json, &json) else {
        return Encoded::new(json);
    };
    let mut meta = old.meta.clone();
    if meta.node != node {
        Arc::make_mut(&mut meta).node = node;
    }
    Ok(Encoded {
        json: json.into(),
        slot,
        meta,
    })
}

/// Returns the byte range of the `resourceVersion` in `new`, and the new object's `spec.nodeName`.
/// Returns `None` unless the two texts are equal up to the end of the metadata, apart from
/// `managedFields` and `resourceVersion`.
///
/// ```text
/// old: {"metadata":{"name":"a","resourceVersion":"7","uid":"u"},"status":{"phase":"Pending"}}
/// new: {"metadata":{"name":"a","resourceVersion":"","uid":"u"},"status":{"phase":"Running"}}
///      |--------------- compared ---------------|  |compared-|
/// ```
fn with_same_metadata(old: &[u8], new: &[u8]) -> Option<(Range<usize>, Option<String>)> {
    if !has_early_metadata(new) {
        return None;
    }
    let RawFields { metadata, spec } = serde_json::from_str(std::str::from_utf8(new).ok()?).ok()?;
    // A raw value borrows from `new`, so its address gives its byte range in `new`.
    let span = |raw: &&RawValue| {
        let start = raw.get().as_ptr().addr() - new.as_ptr().addr();
        start..start + raw.get().len()
    };
    let resource_version = span(metadata.get("resourceVersion")?);
    // The expected position of the brace that closes `metadata`.
    let closing_brace = metadata.values().map(|raw| span(raw).end).max()?;
    if new[resource_version.start] != b'"' || new[closing_brace] != b'}' {
        return None;
    }
    let mut ignored = [
        Some(resource_version.clone()),
        metadata.get("managedFields").map(span),
    ];
    // Put the ignored values in the order of the text.
    ignored.sort_by_key(|range| Some(range.as_ref()?.start));
    // Compare the text before each ignored value, and then skip that value in both versions.
    let mut old_rest = old;
    let mut new_offset = 0;
    for value in ignored.into_iter().flatten() {
        let old_at_value = old_rest.strip_prefix(&new[new_offset..value.start])?;
        old_rest = after_value(old_at_value)?;
        new_offset = value.end;
    }
    let node = spec
        .get("nodeName")
        .and_then(|raw| serde_json::from_str(raw.get()).ok());
    let is_rest_equal = old_rest.starts_with(&new[new_offset..=closing_brace]);
    let without_quotes = resource_version.start + 1..resource_version.end - 1;
    is_rest_equal.then_some((without_quotes, node))
}

fn has_early_metadata(json: &[u8]) -> bool {
    let beginning = &json[..json.len().min(MAX_METADATA_OFFSET)];
    memchr::memmem::find(beginning, br#""metadata":"#).is_some()
}

/// Returns the text after the first JSON value.
fn after_value(json: &[u8]) -> Option<&[u8]> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    json.get(values.byte_offset()..)
}
