//! Builds list responses. A list has a *shape* (whole objects, only their metadata, or the rows of
//! a Table) and an encoding (JSON, YAML, protobuf or a gRPC message).
//!
//! A large list is encoded piece by piece while it is sent (KEP-5116), so it needs memory for only
//! one piece beside the stored objects. For JSON, the stored bytes are joined without being parsed.
//!
//! A handler builds a [`List`] in one of the shapes, and calls [`List::respond`]. `List::encode`
//! then builds the body in one of three ways:
//!
//! - `List::joined` serves compact JSON whose items need no conversion.
//! - `pieces::stream` serves any other large list.
//! - `pieces::whole` serves any other small list, from a single buffer.

mod format;
mod item;
mod pieces;
#[cfg(test)]
mod tests;

use bytes::{Buf, Bytes};
use caravel_api::{ApiError, ResourceTypeRef, table};
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::connection::body::{Body, Footprint, ListBody};
use crate::connection::holder::Holder;
use crate::encoding::respond;
use crate::encoding::shape::Include;
use crate::request::context::RequestContext;
use crate::request::negotiate::{Accepted, Encoding};
use format::{Encoder, Format};
pub(crate) use format::{GRPC, ensure_type_meta};
pub(crate) use item::Item;
use item::{ItemShape, push_without_type_meta};

/// A list whose objects have at least this many bytes is streamed. A smaller one is encoded into a
/// single buffer.
const MIN_STREAMED_BYTES: usize = 256 * 1024;

pub(crate) struct List {
    api_version: String,
    kind: String,
    metadata: Value,
    items: Vec<Item>,
    shape: ItemShape,
}

impl List {
    /// A list of whole objects. `kind` is the list's kind. `built_in_item_kind` is `None` for
    /// custom resources. As in upstream, built-in items omit `apiVersion` and `kind`.
    pub(crate) fn objects(
        api_version: &str,
        kind: &str,
        metadata: Value,
        items: Vec<Item>,
        built_in_item_kind: Option<&str>,
    ) -> Self {
        let prefix = |kind| format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","#);
        Self {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            metadata,
            items,
            shape: built_in_item_kind
                .map(prefix)
                .map_or(ItemShape::Whole, ItemShape::WithoutType),
        }
    }

    /// A PartialObjectMetadataList. Its items have `apiVersion` and `kind`, as in Kubernetes.
    pub(crate) fn metadata(metadata: Value, items: Vec<Item>) -> Self {
        Self {
            shape: ItemShape::Metadata,
            ..Self::objects(
                "meta.k8s.io/v1",
                "PartialObjectMetadataList",
                metadata,
                items,
                None,
            )
        }
    }

    pub(crate) fn table(
        resource_type: &ResourceTypeRef,
        metadata: Value,
        items: Vec<Item>,
        include: Include,
    ) -> Self {
        Self {
            shape: ItemShape::Row(resource_type.clone(), include, caravel_api::time::now()),
            ..Self::objects("meta.k8s.io/v1", "Table", metadata, items, None)
        }
    }

    pub(crate) fn respond(self, context: &RequestContext) -> Result<Response<Body>, ApiError> {
        // The audit log cannot read a gRPC message, so an audited list is built as JSON, which the
        // gRPC layer converts later. A large list is exempt, because it must be streamed.
        let is_grpc = context.wants_list_message
            && (!context.is_response_audited || self.size() >= MIN_STREAMED_BYTES);
        self.encode(context.accepted, is_grpc, context.holder())
    }

    fn size(&self) -> usize {
        self.items.iter().map(|item| item.json.len()).sum()
    }

    /// `holder` is the user, namespace or address that the encoding work is charged to.
    fn encode(
        self,
        accepted: Accepted,
        is_grpc: bool,
        holder: Holder,
    ) -> Result<Response<Body>, ApiError> {
        let (head, field) = self.head();
        if self.items.is_empty() {
            let json = format!("{head},\"{field}\":[]}}\n");
            return Ok(respond::document(StatusCode::OK, json.into(), accepted));
        }
        let size = self.size();
        // Estimate the memory that the response holds until the client has read it. `retained`
        // counts the items that only this response has, and `pinned` also those in the store.
        let copies = self.items.iter().filter(|item| item.json.is_unique());
        let footprint = Footprint {
            retained: copies.map(|item| item.json.len()).sum::<usize>()
                + self.items.len() * size_of::<Item>(),
            pinned: size,
            owns_frames: false,
        };
        let is_large = size >= MIN_STREAMED_BYTES;
        let format = match accepted.encoding {
            _ if is_grpc => Format::Grpc,
            Encoding::Yaml => Format::Yaml,
            Encoding::Protobuf
                if format::protobuf_encoder(&self.api_version, &self.kind).is_ok() =>
            {
                Format::Protobuf
            }
            Encoding::Json if accepted.pretty => Format::Pretty,
            // A kind without a protobuf form falls back to JSON.
            Encoding::Json | Encoding::Protobuf => Format::Json,
        };
        // Whether no item needs a conversion to another shape or API version.
        let is_as_stored = matches!(self.shape, ItemShape::Whole | ItemShape::WithoutType(_))
            && self.items.iter().all(Item::is_as_stored);
        let body = if format == Format::Json && is_as_stored {
            self.joined(&head).boxed_unsync()
        } else {
            let encoder = Encoder {
                format,
                api_version: self.api_version,
                kind: self.kind,
                metadata: self.metadata,
                json_before_items: head,
                items_field: field,
                shape: self.shape,
            };
            if is_large {
                pieces::stream(encoder, self.items, holder)?
            } else {
                pieces::whole(&encoder, &self.items)?
            }
        };
        let mut response = respond::stream(StatusCode::OK, format.media_type(), body);
        response.extensions_mut().insert(footprint);
        Ok(response)
    }

    /// The list's JSON without its items and its closing brace, and the name of the field that
    /// holds the items. For example, `{"kind":"PodList","apiVersion":"v1","metadata":{}` and
    /// `items`.
    fn head(&self) -> (String, &'static str) {
        let Self {
            api_version,
            kind,
            metadata,
            ..
        } = self;
        let head =
            format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{metadata}"#);
        let ItemShape::Row(resource_type, ..) = &self.shape else {
            return (head, "items");
        };
        let columns = json!(table::columns(resource_type.typed_version()));
        (format!(r#"{head},"columnDefinitions":{columns}"#), "rows")
    }

    /// Builds the list's JSON from slices of the stored bytes, without copying them.
    fn joined(self, head: &str) -> ListBody {
        let mut parts = Vec::with_capacity(self.items.len() * 2 + 2);
        parts.push(Bytes::from(format!(r#"{head},"items":["#)));
        for (index, Item { mut json, .. }) in self.items.into_iter().enumerate() {
            let (separator, separator_and_brace) = if index == 0 { ("", "{") } else { (",", ",{") };
            match &self.shape {
                // `prefix` is text such as `{"kind":"Pod","apiVersion":"v1",`. Replacing it by `{`
                // removes both members.
                ItemShape::WithoutType(prefix) if json.starts_with(prefix.as_bytes()) => {
                    json.advance(prefix.len());
                    parts.extend([Bytes::from(separator_and_brace), json]);
                }
                // The item does not begin with that text, so the two members must be searched for.
                ItemShape::WithoutType(_) => {
                    parts.push(Bytes::from(separator));
                    push_without_type_meta(&mut parts, &json);
                }
                _ => parts.extend([Bytes::from(separator), json]),
            }
        }
        parts.push(Bytes::from_static(b"]}\n"));
        ListBody::new(parts)
    }
}
