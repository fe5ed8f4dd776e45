//! The items of a list. An item is converted only when it is sent: to the requested API version,
//! and to the requested *shape*, which is the object, its metadata or a Table row.

use std::sync::Arc;

use bytes::Bytes;
use caravel_api::{ApiError, ResourceTypeRef, Revision};
use caravel_codec::splice;
use caravel_store::{Entry, Serialization};

use crate::encoding::cached::Cacheable;
use crate::encoding::shape::{self, Include};

pub(crate) struct Item {
    pub(super) json: Bytes,
    /// The API version to convert the object to, and the revision at which the object was written.
    /// It is `None` if `json` can be served unchanged.
    conversion: Option<(ResourceTypeRef, Revision)>,
    /// The store's cache of the object's serializations, if it applies to this item.
    pub(super) cacheable: Option<Cacheable>,
}

pub(super) enum ItemShape {
    Whole,
    /// The object without `kind` and `apiVersion`. The string is those two members as a JSON
    /// prefix, which the list's encoder can simply strip if an object begins with it.
    WithoutType(String),
    Metadata,
    /// A Table row. `Include` says how much of the object the row embeds. The timestamp is the
    /// current time, from which ages are computed.
    Row(ResourceTypeRef, Include, jiff::Timestamp),
}

impl From<Bytes> for Item {
    fn from(json: Bytes) -> Self {
        Self {
            json,
            conversion: None,
            cacheable: None,
        }
    }
}

impl Item {
    pub(crate) fn stored(resource_type: &ResourceTypeRef, entry: &Arc<Entry>) -> Self {
        let cacheable = Cacheable::new(resource_type, entry);
        let cached_json = cacheable
            .as_ref()
            .and_then(|cacheable| cacheable.without_encoding(Serialization::Json));
        let needs_conversion = cached_json.is_none()
            && !shape::is_served_as_stored(resource_type, &entry.json, entry.revision);
        Self {
            json: cached_json.unwrap_or_else(|| entry.json.clone()),
            conversion: needs_conversion.then(|| (resource_type.clone(), entry.revision)),
            cacheable,
        }
    }

    pub(super) fn is_as_stored(&self) -> bool {
        self.conversion.is_none()
    }

    /// The item's JSON in the requested version and in `shape`.
    pub(super) fn shown(&self, shape: &ItemShape) -> Result<Bytes, ApiError> {
        let json = match (&self.conversion, &self.cacheable) {
            (None, _) => self.json.clone(),
            (Some(_), Some(cacheable)) => cacheable.json(),
            (Some((resource_type, written)), None) => {
                shape::to_version(resource_type, self.json.clone(), *written)?
            }
        };
        match shape {
            ItemShape::Whole => Ok(json),
            ItemShape::WithoutType(_) => {
                let mut parts = Vec::new();
                push_without_type_meta(&mut parts, &json);
                Ok(parts.concat().into())
            }
            ItemShape::Metadata => shape::metadata(&json),
            ItemShape::Row(resource_type, include, now) => {
                let row = shape::row_of(resource_type, &json, *include, *now)?;
                serde_json::to_vec(&row)
                    .map(Bytes::from)
                    .map_err(ApiError::internal)
            }
        }
    }
}

/// Appends slices of `item` that leave out `apiVersion` and `kind`. The two need not be adjacent:
/// with sorted keys, a ConfigMap has its `data` between them.
pub(super) fn push_without_type_meta(parts: &mut Vec<Bytes>, item: &Bytes) {
    // Each span covers a member and one adjacent comma.
    let mut spans: Vec<_> = ["apiVersion", "kind"]
        .into_iter()
        .filter_map(|name| splice::span(item, &[name]))
        .collect();
    spans.sort_by_key(|span| span.start);
    let mut from = 0;
    for mut span in spans {
        // If these are the object's first two members, both spans include the comma between them.
        // Remove the comma after the second member instead.
        if span.start < from {
            span.start = from;
            if item.get(span.end) == Some(&b',') {
                span.end += 1;
            }
        }
        parts.push(item.slice(from..span.start));
        from = span.end;
    }
    parts.push(item.slice(from..));
}
